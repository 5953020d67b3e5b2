//! Decides when a client sends the requests that it has queued on its connections.
//!
//! A TCP segment costs both ends several times as much as a request in it. A client that replaces each finished request
//! at once spreads the successors of one node's answers over all nodes, so its batches crumble. Such a client sends in
//! *rounds* instead: new requests linger until the earlier ones are answered. Two conditions keep that from adding latency:
//!
//! - The number of unfinished requests is steady. The mean latency is then that number divided by the throughput.
//! - Even the fastest answers are late, which is the sign of a standing queue, as in CoDel. The nodes then have other work
//!   meanwhile. A long route, one slow node or some slow requests are no such sign.
//!
//! **Invariant**: while requests linger, there is a deadline.

use std::collections::VecDeque;
use std::time::Duration;

use crate::protocol::{Op, Reply, Request, WriteConsistency};
use crate::types::{Nanos, RequestId};

/// Number of unfinished requests from which rounds pay: in all, and for each connection.
const DEPTH_MIN: usize = 16;
const CONNECTION_DEPTH_MIN: usize = 4;
/// The depth is steady after this many requests. Each overdue round doubles that, and each full one undoes a doubling.
const STEADY_REQUESTS: usize = 32;
const DOUBLINGS_MAX: u32 = 8;
/// The doublings end after this time without an overdue round: some loads are never steady for long enough to undo them.
const DOUBLINGS_TIME: Duration = Duration::from_secs(10);
/// The depth may fall by 1/N, because callers on other threads may be between two requests.
const SLACK_PARTS: usize = 8;
/// A batch of this size on one connection is worth its cost.
const BATCH_REQUESTS: usize = 32;
const BATCH_BYTES: usize = 128 << 10;
/// A shorter queue would run empty between two rounds.
const QUEUE_MIN: Duration = Duration::from_micros(300);
/// The least latency grows by 1/N with each sample, because a disk or a route may become permanently slower.
const AGING_PARTS: u32 = 16_384;
/// Limits on the requests whose send time is recorded: at once, and in the life of a client. Without the second limit, rare
/// fast answers would make the usual latency look like a queue.
const DEPARTURES_MAX: usize = 64;
const DEPARTED_MAX: usize = 4096;
/// Limits on the wait, so that a shard in trouble delays others only a little: a multiple of the latency, and a time.
const WAIT_FACTOR: u32 = 4;
const WAIT_MAX: Duration = Duration::from_millis(50);

/// What a client has in progress, including its newest request.
#[derive(Clone, Copy, Debug)]
pub(super) struct Backlog {
    /// Number of unfinished requests.
    pub requests: usize,
    pub connections: usize,
    /// Unsent bytes on the connection of the newest request.
    pub queued_bytes: usize,
}

/// The queues that the driver must send now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Flush {
    Nothing,
    /// That of the newest request; no others linger.
    Own,
    All,
}

/// The requests of a round are of one kind, so that reads never wait for the disks of writes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Kind {
    Get,
    StrongWrite,
    #[default]
    Other,
}

/// The state of one client.
#[derive(Debug, Default)]
pub(super) struct Linger {
    kind: Kind,
    /// The number of unfinished requests, and for how many requests it has been steady.
    depth: usize,
    steady_requests: usize,
    doublings: u32,
    doubled_until: Nanos,
    round: Option<Round>,
    /// True if nothing was left to wait for after the last replies.
    is_drained: bool,
    /// A request, and the time at which it was sent. The first answer to it or to a later one is a sample of the latency.
    probe: Option<(RequestId, Nanos)>,
    /// The send times of the first requests outside of rounds. Their answers only lower the least latency. A busy cluster seldom
    /// answers fast, so a new client would need seconds to see that with its probes.
    departures: VecDeque<(RequestId, Nanos)>,
    /// Number of send times that were ever recorded.
    departed: usize,
    /// By kind: the moving average of the samples, and the least one.
    latencies: [Option<(Duration, Duration)>; 3],
}

/// The requests that linger.
#[derive(Debug)]
struct Round {
    first: RequestId,
    requests: usize,
    deadline: Nanos,
}

impl Linger {
    /// Notes a request that was appended to the queue of its connection.
    pub(super) fn on_request(&mut self, request: &Request, backlog: Backlog, now: Nanos) -> Flush {
        self.observe(&request.op, backlog.requests);
        if now >= self.doubled_until {
            self.doublings = 0;
        }
        let has_room = self.lingering() + 1 < backlog.requests.min(BATCH_REQUESTS * backlog.connections)
            && backlog.queued_bytes < BATCH_BYTES;
        if has_room && !self.is_drained && self.is_steady(backlog.connections) {
            if self.round.is_none() {
                let round = |wait| Round { first: request.id, requests: 0, deadline: now.after(wait) };
                self.round = self.longest_wait().map(round);
            }
            if let Some(round) = &mut self.round {
                round.requests += 1;
                return Flush::Nothing;
            }
        }
        let (first, flush) =
            self.round.take().map_or((request.id, Flush::Own), |round| (round.first, Flush::All));
        self.doublings = self.doublings.saturating_sub((flush == Flush::All && !has_room).into());
        if flush == Flush::Own
            && self.depth >= DEPTH_MIN
            && self.departures.len() < DEPARTURES_MAX
            && self.departed < DEPARTED_MAX
        {
            self.departed += 1;
            self.departures.push_back((first, now));
        }
        self.probe.get_or_insert((first, now));
        flush
    }

    /// Notes a reply.
    pub(super) fn on_reply(&mut self, reply: &Reply, now: Nanos) {
        self.is_drained = false;
        // The ids of a client rise, and wrap around.
        let is_reached = |(id, _): &mut (RequestId, Nanos)| reply.id.0.wrapping_sub(id.0).cast_signed() >= 0;
        let probe = self.probe.take_if(is_reached);
        let mut departure = None;
        while self.departures.front_mut().is_some_and(is_reached) {
            departure = self.departures.pop_front();
        }
        // A refusal has not waited for a disk.
        if reply.result.is_err() {
            return;
        }
        let latency = &mut self.latencies[self.kind as usize];
        if let (Some((_, sent_at)), Some((_, least))) = (departure, &mut *latency) {
            *least = now.since(sent_at).min(*least);
        }
        if let Some((_, sent_at)) = probe {
            let last = now.since(sent_at);
            *latency = Some(latency.map_or((last, last), |(usual, least)| {
                // One answer after an outage is no standing queue.
                ((7 * usual + last.min(4 * usual + QUEUE_MIN)) / 8, last.min(least + least / AGING_PARTS))
            }));
        }
    }

    /// True if a round would have no answer to wait for. `unanswered` counts the requests on all connections, sent or not.
    /// Ask after a batch of replies; if true, let their callers run, and then call [`Linger::after_callers`].
    pub(super) fn runs_dry(&self, unanswered: impl FnOnce() -> usize) -> bool {
        self.depth >= DEPTH_MIN && unanswered() <= self.lingering()
    }

    /// Returns true if the driver must send all queues, because the callers have not filled the round.
    pub(super) fn after_callers(&mut self, unanswered: usize, now: Nanos) -> bool {
        self.is_drained = self.runs_dry(|| unanswered);
        let Some(round) = self.round.take_if(|_| self.is_drained) else { return false };
        self.probe.get_or_insert((round.first, now));
        true
    }

    /// Returns the earlier of `other` and the time at which to call [`Linger::on_deadline`].
    pub(super) fn deadline_or(&self, other: Option<Nanos>) -> Option<Nanos> {
        self.round.as_ref().map(|round| round.deadline).into_iter().chain(other).min()
    }

    /// Returns true if the driver must send all queues.
    pub(super) fn on_deadline(&mut self, now: Nanos) -> bool {
        let is_overdue = self.round.take_if(|round| round.deadline <= now).is_some();
        if is_overdue {
            (self.steady_requests, self.doublings) = (0, DOUBLINGS_MAX.min(self.doublings + 1));
            self.doubled_until = now.after(DOUBLINGS_TIME);
        }
        is_overdue
    }

    fn lingering(&self) -> usize {
        self.round.as_ref().map_or(0, |round| round.requests)
    }

    fn observe(&mut self, op: &Op, depth: usize) {
        let kind = match op {
            Op::Get { .. } => Kind::Get,
            Op::Write { consistency: WriteConsistency::Strong, .. } => Kind::StrongWrite,
            _ => Kind::Other,
        };
        if kind != self.kind {
            (self.kind, self.steady_requests, self.probe) = (kind, 0, None);
            self.departures.clear();
        }
        if (self.depth - self.depth / SLACK_PARTS..=self.depth).contains(&depth) {
            self.steady_requests += 1;
        } else {
            (self.depth, self.steady_requests) = (depth, 0);
        }
    }

    fn is_steady(&self, connections: usize) -> bool {
        self.kind != Kind::Other
            && self.steady_requests >= STEADY_REQUESTS << self.doublings
            && self.depth >= DEPTH_MIN.max(CONNECTION_DEPTH_MIN * connections)
    }

    /// Returns `None` unless requests spend at least half of their time in queues.
    fn longest_wait(&self) -> Option<Duration> {
        let (usual, least) = self.latencies[self.kind as usize]?;
        (usual >= least + least.max(QUEUE_MIN)).then(|| WAIT_MAX.min(WAIT_FACTOR * usual))
    }
}

#[cfg(test)]
mod tests;
