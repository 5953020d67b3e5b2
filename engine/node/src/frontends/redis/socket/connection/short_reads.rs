//! Reads that are answered as they are parsed, because no earlier command is in progress and this core has their data in memory.

use bytes::Bytes;
use net::resp::{Value, Version};

use super::Connection;
use crate::core::ShortRead;
use crate::driver::BatchTime;
use crate::frontends::redis::Node;
use crate::frontends::redis::data::{pieces, slots_of};
use crate::frontends::redis::socket::answers::{Answered, merged};
use crate::machine::redis::resp2;
use crate::machine::redis::table::CommandSpec;

impl Connection {
    /// Returns the reply to the command of an [`Action::Read`](super::Action::Read); `None` if it needs a request.
    pub(super) fn read_now(&self, spec: &'static CommandSpec, time: &BatchTime) -> Option<Value> {
        let (session, server) = (&self.session, &*self.server);
        let (space, namespace, args) = (session.space, session.namespace, &session.trace.args);
        let read = |shard, args: &[Bytes]| {
            server.gateway.read_command(time, shard, &ShortRead { space, namespace, spec, args })
        };
        if let Some(slot) = session.only_slot(spec, args) {
            let reply = read(server.shard_of_slot(slot), args)?;
            return Some(if session.version == Version::Resp2 { resp2::reshape(args, reply) } else { reply });
        }
        let (kind, slots) = (session.way_to_split(spec)?, slots_of(spec, args));
        if !slots.iter().all(|slot| server.gateway.leads(server.shard_of_slot(*slot))) {
            return None;
        }
        let pieces = pieces(kind, args, &slots, server).ok()?;
        let replies = pieces.iter().map(|piece| read(piece.shard, &piece.args)).collect::<Option<_>>()?;
        Some(merged(&kind.merge(&pieces), replies))
    }

    /// Ends a read that was answered at once.
    pub(super) fn answer_read(&mut self, reply: Answered, silent: bool, version: Version) {
        if !silent {
            self.output.append(reply.bytes(), |output| reply.append(version, output));
        }
        let (trace, begun_us) =
            (std::mem::take(&mut self.session.trace), self.parsed_us.max(self.resumed_us));
        self.server.note_read(trace, begun_us, reply);
    }
}
