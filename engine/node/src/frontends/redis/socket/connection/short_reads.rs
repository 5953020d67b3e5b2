//! Reads that are answered as they are parsed, because no earlier command is in progress and this core has their data in memory.

use bytes::Bytes;
use net::resp::{Value, Version};

use super::Connection;
use crate::core::ShortRead;
use crate::driver::BatchTime;
use crate::frontends::redis::Node;
use crate::frontends::redis::data::slots_of;
use crate::frontends::redis::socket::answers::Answered;
use crate::machine::redis::resp2;
use crate::machine::redis::table::CommandSpec;
use crate::transaction::is_splittable;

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
        // No shard of this core changes while its thread reads them, so all keys are read at one instant.
        let shards = slots_of(spec, args).into_iter().map(|slot| server.shard_of_slot(slot));
        let mut keys = Vec::from_iter(shards.zip(1..));
        if session.cluster || !is_splittable(&spec.name) || !keys.iter().all(|it| server.gateway.leads(it.0))
        {
            return None;
        }
        keys.sort_unstable();
        let (mut values, mut sum) = (vec![Value::Null; keys.len()], 0);
        for part in keys.chunk_by(|one, next| one.0 == next.0) {
            let own =
                Vec::from_iter([0].into_iter().chain(part.iter().map(|it| it.1)).map(|at| args[at].clone()));
            match read(part[0].0, &own)? {
                Value::Array(found) => {
                    part.iter().zip(found).for_each(|(key, value)| values[key.1 - 1] = value)
                }
                Value::Integer(count) => sum += count,
                _ => return None,
            }
        }
        Some(if spec.name == "mget" { Value::Array(values) } else { Value::Integer(sum) })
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
