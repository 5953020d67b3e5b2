//! Redis commands that are answered as they are parsed: without a program, a turn or a view of the state.
//!
//! Invariant: the state does not change during such a read. All committed entries are applied, and only this executor could
//! pass on another one. So the reads of several shards in one wake-up also see one moment.

use bytes::Bytes;
use net::resp::Value;
use raft::Nanos;

use super::programs::{LIGHT_ARGS_MAX, is_light};
use crate::core::Core;
use crate::core::replica::ShortRead;
use crate::machine::redis::table::{self, CommandFlags, CommandSpec};
use crate::width::usize_of;

impl ShortRead<'_> {
    /// True for a command of a client that only reads its keys, and takes little time unless it reads many rows.
    pub fn is_possible(spec: &CommandSpec, args: &[Bytes]) -> bool {
        spec.flags.contains(CommandFlags::READONLY)
            && !spec.flags.intersects(CommandFlags::BLOCKING | CommandFlags::INTERNAL)
            && spec.has_keys()
            && args.len() <= LIGHT_ARGS_MAX
            && is_light(spec)
    }
}

impl Core {
    /// Returns the reply to a command and its size, if this core has the shard's only voter or its lease, and all that the
    /// command reads is in memory. It has no effects. After `None`, send the command as a program, which also reports any error.
    ///
    /// `time` is as for [`Self::start_read`].
    pub fn read_command(
        &mut self,
        time: impl FnOnce() -> (Nanos, u64),
        shard: u32,
        read: &ShortRead<'_>,
    ) -> Option<(Value, usize)> {
        let ShortRead { space, namespace, spec, args } = *read;
        if self.cluster.map.level_in_use() < spec.level || !self.leads_between_turns(time, shard) {
            return None;
        }
        for key in table::keys(spec, args).ok()? {
            self.checks()
                .check_key_size(key)
                .and_then(|()| self.checks().check_slot(shard, space.owner_slot(namespace, key)))
                .ok()?;
        }
        let (clock, value_bytes_max) = (self.clock(), usize_of(self.config.value_bytes_max));
        let replica = self.shards.replica_mut(shard);
        let (reply, bytes) = replica.read_command(read, clock, value_bytes_max, self.counters.requests)?;
        self.outputs.count_read_bytes(bytes);
        self.counters.requests += 1;
        Some((reply, bytes))
    }
}
