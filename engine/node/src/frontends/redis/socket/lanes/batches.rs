//! Chooses the calls of a lane that share its next request.

use net::protocol::Op;

use super::{Form, Lane, POPS, RedisServer, has_command};
use crate::cluster::level;
use crate::frontends::redis::{Call, Node, batch, scripts};
use crate::machine::directive::Space;
use crate::scripting::has_scripts;

/// Reads join scripts only if their replies are expected to be this short, because those enter the log.
const SCRIPTED_REPLY_BYTES_MAX: usize = 1024;

impl Lane {
    /// Returns the first calls, as far as they may share a request.
    pub(super) fn joinable(&self) -> impl Iterator<Item = &Call> + Clone {
        let (_, first) = &self.queue[0];
        // A program uses one one-shard database.
        let is_one_shard =
            matches!(&first.op, Op::Execute { program, .. } if Space::of(program) == Space::OneShard);
        let joins = move |(number, call): &&(u64, Call)| {
            *number < self.held_from
                && call.shard == first.shard
                && (!is_one_shard || call.slot == first.slot)
        };
        self.queue.iter().take_while(joins).map(|(_, call)| call)
    }

    /// Returns the number of calls for the next request, and its form. Unless it `may_mix`, it has only reads or only writes.
    pub(super) fn count(&self, server: &RedisServer, reads_max: usize, may_mix: bool) -> (usize, Form) {
        if self.alone > 0 || self.queue.len() == 1 {
            return (1, Form::Whole);
        }
        let calls = self.joinable();
        let is_write = self.queue[0].1.touches.write;
        let calls = calls.take_while(move |call| may_mix || call.touches.write == is_write);
        let plain = batch::count(calls.clone(), server.longest, reads_max);
        let only_reads = !self.queue.range(..plain).any(|(_, call)| call.touches.write);
        // Their replies may be far longer than expected, and must not get the room of a transaction.
        if only_reads && plain > 2 && server.gateway.level() >= level::REDIS_LIMITS {
            return (plain, Form::Marked);
        }
        // Without the mark, watchers would get the events of a transaction: one for each key.
        let is_program = || !batch::are_mutations(self.queue.range(..plain).map(|(_, call)| call));
        let form = match plain > 1 && !only_reads && is_program() {
            true if server.gateway.level() >= level::EACH_CHANGE => Form::Marked,
            _ => Form::Whole,
        };
        // Reads at the start need not go through the log if the shard answers them in a request of their own.
        if plain == self.queue.len() || only_reads {
            return (plain, form);
        }
        let marked = match server.gateway.level() >= level::REDIS_TYPES {
            true => batch::count_stoppable(calls, server.longest, false),
            false => batch::count_marked(calls, server.longest),
        };
        match marked {
            marked if marked > plain && server.registry().has_level(server, level::BATCHES) => {
                (marked, Form::Marked)
            }
            _ => (plain, form),
        }
    }

    /// Like [`Self::count`], for a request with scripts or transactions; `None` if the next one has neither. Each read is expected to
    /// return `reply_bytes`.
    pub(super) fn count_steps(&self, server: &RedisServer, reply_bytes: usize) -> Option<(usize, Form)> {
        let (first, level) = (&self.queue[0].1, server.gateway.level());
        // A read at the start needs no commit.
        if self.alone > 0 || self.queue.len() == 1 || !(first.touches.write || has_scripts(&first.op)) {
            return None;
        }
        // A request with scripts is not repeated for as long as a pop must be.
        let may_join = |call: &Call| match call.touches.write {
            true => !has_command(&call.op, &POPS),
            false => reply_bytes <= SCRIPTED_REPLY_BYTES_MAX,
        };
        if let count @ 2.. = scripts::count(self.joinable(), level, may_join) {
            return Some((count, Form::Scripts));
        }
        let transaction = self.joinable().take(batch::COMMANDS_MAX).position(batch::is_transaction)?;
        let count = batch::count_stoppable(self.joinable(), server.longest, level >= level::SHARED_COMMITS);
        (count > transaction.max(1)).then_some((count, Form::Marked))
    }
}
