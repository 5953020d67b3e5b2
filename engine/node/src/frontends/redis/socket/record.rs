//! Counts each answered command of a core: in the metrics, in `INFO commandstats`, and in the slow log.

use std::cell::{Cell, RefCell};
use std::sync::Arc;

use super::answers::Answered;
use super::refusals::{RefusalLog, is_limit};
use super::{RedisServer, lookups, wall_us};
use crate::driver::Protocol;
use crate::driver::meter::{Operation, Reason, micros};
use crate::frontends::redis::command_stats::{Counts, Lookup, Stage, Trace};
use crate::frontends::redis::{Registry, Session};
use crate::width::u64_of;

/// Number of commands per second that a core adds to the slow log. Under overload every command is slow, and logging all
/// of them would make it worse.
const LOGGED_PER_S_MAX: u32 = 1000;
/// Errors that say that a command was not executed.
const REJECTIONS: [&str; 5] = ["MOVED", "CROSSSLOT", "CLUSTERDOWN", "TRYAGAIN", "OOM"];
/// The reasons of errors, by the beginning of their text. All other errors are those of invalid commands.
const REASONS: [(&str, Reason); 11] = [
    ("MOVED", Reason::Redirected),
    ("TRYAGAIN", Reason::Busy),
    ("BUSY ", Reason::Busy),
    ("CLUSTERDOWN no answer in time", Reason::Timeout),
    ("CLUSTERDOWN", Reason::Unavailable),
    ("INDETERMINATE", Reason::Timeout),
    ("OOM", Reason::DiskFull),
    ("NOAUTH", Reason::Denied),
    ("NOPERM", Reason::Denied),
    ("WRONGPASS", Reason::Denied),
    ("ERR internal error", Reason::Internal),
];

/// The state of one core.
pub(super) struct Recorder {
    counts: Arc<Counts>,
    refusals: RefusalLog,
    /// A second since the start of the process, and the number of commands that were logged in it.
    logged: Cell<(u64, u32)>,
    /// The successful reads that are not counted yet, each with the time at which it was parsed, and its reply. They
    /// share one reading of the clock. The list is empty between two wake-ups.
    reads: RefCell<Vec<(Trace, u64, Answered)>>,
}

impl Recorder {
    pub fn new(registry: &Registry) -> Recorder {
        Recorder {
            counts: registry.command_stats.add_core(),
            refusals: RefusalLog::default(),
            logged: Cell::new((0, 0)),
            reads: RefCell::default(),
        }
    }

    fn may_log(&self, now_us: u64) -> bool {
        let (second, (last, count)) = (now_us / 1_000_000, self.logged.get());
        let count = if second == last { count.saturating_add(1) } else { 1 };
        self.logged.set((second, count));
        count <= LOGGED_PER_S_MAX
    }
}

impl RedisServer {
    /// Returns the microseconds since the start of the process.
    pub(super) fn now_us(&self) -> u64 {
        micros(self.gateway.uptime())
    }

    /// Notes a successful read. [`Self::record_reads`] must follow before another task runs.
    pub(super) fn note_read(&self, trace: Trace, begun_us: u64, reply: Answered) {
        self.recorder.reads.borrow_mut().push((trace, begun_us, reply));
    }

    /// Counts the noted reads, which are those of `session`.
    pub(super) fn record_reads(&self, session: &Session) {
        let mut reads = self.recorder.reads.borrow_mut();
        if reads.is_empty() {
            return;
        }
        let now_us = self.now_us();
        for (trace, begun_us, reply) in reads.drain(..) {
            self.record(&trace, begun_us, now_us, &reply, session);
        }
    }

    /// Counts a command that was parsed at `begun_us` and answered at `now_us`.
    pub(super) fn record(
        &self,
        trace: &Trace,
        begun_us: u64,
        now_us: u64,
        reply: &Answered,
        session: &Session,
    ) {
        let (us, error) = (now_us.saturating_sub(begun_us), reply.error());
        // The work of a queued command is done by `EXEC`.
        let operation = trace.command.filter(|_| trace.stage != Stage::Queued).map(|it| it.operation);
        let failure = match error {
            None if operation == Some(Operation::Write) => failed_part(reply),
            error => error,
        };
        let failed = failure.map(|error| reason_of(error).unwrap_or(Reason::Invalid));
        if let (Some(error), Some(Reason::Limit)) = (failure, failed) {
            let name = trace.command.map_or("", |command| command.name);
            self.recorder.refusals.note(now_us, &session.row.peer, name, error);
        }
        self.gateway.meter().record(Protocol::Redis, operation.unwrap_or(Operation::Other), us, failed);
        let Some(command) = trace.command else { return };
        let is_rejected = error.is_some_and(|error| REJECTIONS.into_iter().any(|start| begins(error, start)));
        match is_rejected || trace.stage == Stage::Rejected {
            true => self.recorder.counts.rejected(command),
            false => self.recorder.counts.called(command, us, error.is_some()),
        }
        if let Some(lookup) = command.lookup.filter(|_| error.is_none() && trace.stage == Stage::Run) {
            let keys = if matches!(lookup, Lookup::One { .. }) { 1 } else { u64_of(trace.arg_count - 1) };
            self.recorder.counts.looked_up(command, keys, lookups::misses(lookup, keys, reply));
        }
        let slow_log = &self.registry.slow_log;
        if slow_log.is_slow(us)
            && trace.stage == Stage::Run
            && !command.may_wait
            && self.recorder.may_log(now_us)
        {
            slow_log.add(trace, us, wall_us(), session);
        }
    }
}

fn begins(error: &[u8], start: &str) -> bool {
    error.starts_with(start.as_bytes())
}

fn reason_of(error: &[u8]) -> Option<Reason> {
    if is_limit(error) {
        return Some(Reason::Limit);
    }
    REASONS.into_iter().find(|(start, _)| begins(error, start)).map(|(_, reason)| reason)
}

/// Returns the first error in the reply of a transaction that is no mistake of the client: a shard did not execute its part, or
/// a read has met a limit.
fn failed_part(reply: &Answered) -> Option<&[u8]> {
    let Answered::Each(replies) = reply else { return None };
    replies.iter().filter_map(Answered::error).find(|error| reason_of(error).is_some())
}

#[cfg(test)]
mod tests {
    use net::resp::Value;

    use super::*;

    #[test]
    fn split_transaction_fails_only_with_its_shard() {
        let reply =
            |error: &str| Answered::Each([Value::OK, Value::error(error)].map(Answered::Value).into());
        let failed_part = |reply: &Answered| failed_part(reply).and_then(reason_of);
        assert_eq!(failed_part(&reply("OOM a transaction may write at most 1 bytes")), Some(Reason::Limit));
        assert_eq!(failed_part(&reply("ERR value is not an integer or out of range")), None);
        assert_eq!(failed_part(&reply("CLUSTERDOWN Hash slot not served")), Some(Reason::Unavailable));
        assert_eq!(failed_part(&reply("CLUSTERDOWN no answer in time: x")), Some(Reason::Timeout));
    }
}
