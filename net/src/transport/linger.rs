//! Decides when a client sends the writes that it has queued on a connection.
//!
//! A TCP segment costs both ends several times as much as a small write in it. So writes wait for the answer to the batch
//! before them, as in Nagle's algorithm, but only if they would otherwise wait at the node: the client has many requests in
//! progress, and answers take much longer than the fastest one did. A high but constant latency delays nothing.
//!
//! **Invariant**: only writes that wait for a majority linger. Any other request flushes the queue at once.

use std::time::{Duration, Instant};

use crate::protocol::{Op, Reply, Request, WriteConsistency};
use crate::types::RequestId;

/// Number of a client's unfinished requests from which its writes may linger.
const PENDING_MIN: usize = 16;
/// A batch of this size is worth its cost.
const BATCH_WRITES: usize = 32;
const BATCH_BYTES: usize = 128 << 10;
/// The node counts as busy if answers take this many times as long as the fastest one.
const BUSY_FACTOR: u32 = 2;
/// The least latency grows by 1/N with each batch, because a disk or a route may become permanently slower.
const AGING_PARTS: u32 = 16_384;
/// Age at which an unanswered batch keeps no other one waiting, so that a shard in trouble delays others only a little.
const AGE_MAX: Duration = Duration::from_millis(20);

/// The state of one connection. Call [`Linger::delay`] before each send.
#[derive(Debug, Default)]
pub(super) struct Linger {
    /// The last queued write, and the number of queued writes.
    queued: Option<(RequestId, usize)>,
    /// True if the queue must be sent now.
    is_due: bool,
    /// The last write of an unanswered batch, and the time at which it was sent.
    sent: Option<(RequestId, Instant)>,
    /// The moving average of the latencies of such writes, and the least one.
    latency: Option<(Duration, Duration)>,
}

impl Linger {
    /// Notes a request that has grown the queue to `queued_bytes`. The client has `pending` unfinished requests. Returns
    /// true if that ends a delay.
    pub(super) fn on_request(&mut self, request: &Request, queued_bytes: usize, pending: usize) -> bool {
        let was_waiting = self.waits_until().is_some();
        if matches!(request.op, Op::Write { consistency: WriteConsistency::Strong, .. }) {
            let writes = 1 + self.queued.map_or(0, |(_, writes)| writes);
            self.queued = Some((request.id, writes));
            self.is_due |= pending < PENDING_MIN || writes >= BATCH_WRITES || queued_bytes >= BATCH_BYTES;
        } else {
            self.is_due = true;
        }
        was_waiting && self.is_due
    }

    /// Notes a reply. Returns true if that ends a delay.
    pub(super) fn on_reply(&mut self, reply: &Reply, now: impl FnOnce() -> Instant) -> bool {
        let Some((_, sent_at)) = self.sent.take_if(|(id, _)| *id == reply.id) else { return false };
        // A refusal has not waited for a disk.
        if reply.result.is_ok() {
            let last = now().duration_since(sent_at);
            self.latency = Some(self.latency.map_or((last, last), |(usual, least)| {
                ((7 * usual + last) / 8, last.min(least + least / AGING_PARTS))
            }));
        }
        self.queued.is_some()
    }

    /// Returns the longest time for which the queue should still wait. After `None`, the caller must send it.
    pub(super) fn delay(&mut self, now: impl FnOnce() -> Instant) -> Option<Duration> {
        if let Some((last, _)) = self.queued {
            let now = now();
            if let Some(until) = self.waits_until().filter(|until| now < *until) {
                return Some(until - now);
            }
            self.sent.get_or_insert((last, now));
        }
        (self.queued, self.is_due) = (None, false);
        None
    }

    fn waits_until(&self) -> Option<Instant> {
        let ((_, sent_at), (usual, least)) = (self.sent?, self.latency?);
        let may_wait = self.queued.is_some() && !self.is_due && usual >= BUSY_FACTOR * least;
        may_wait.then(|| sent_at + AGE_MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::{Answer, Refusal};

    const MS: Duration = Duration::from_millis(1);

    fn request(id: u64, op: Op) -> Request {
        Request { id: RequestId(id), shard: 1, epoch: 1, namespace: 0, op }
    }

    fn write(id: u64) -> Request {
        request(id, Op::Write { session: None, consistency: WriteConsistency::Strong, mutations: Vec::new() })
    }

    fn written(id: u64) -> Reply {
        Reply { id: RequestId(id), result: Ok(Answer::Written { index: 1, outcomes: Vec::new() }) }
    }

    /// Returns a connection whose `first` reply took 1 ms, and all later ones `usual`. Write 1 is in flight since `now`,
    /// and write 2 is queued.
    fn after(first: Reply, usual: Duration, now: Instant) -> Linger {
        let mut linger = Linger::default();
        for (reply, latency) in [(first, MS)].into_iter().chain(vec![(written(1), usual); 30]) {
            linger.on_request(&write(1), 0, PENDING_MIN);
            assert_eq!(linger.delay(|| now), None, "nothing is in flight");
            linger.on_reply(&reply, || now + latency);
        }
        linger.on_request(&write(1), 0, PENDING_MIN);
        assert_eq!(linger.delay(|| now), None);
        assert!(!linger.on_request(&write(2), 0, PENDING_MIN));
        linger
    }

    #[test]
    fn writes_to_a_busy_node_wait_for_the_batch_before_them() {
        let now = Instant::now();
        let mut linger = after(written(1), 3 * MS, now);
        assert!(!linger.on_reply(&written(9), || now));
        assert_eq!(linger.delay(|| now + MS), Some(AGE_MAX - MS));
        assert!(linger.on_reply(&written(1), || now + 3 * MS));
        assert_eq!(linger.delay(|| now + 3 * MS), None);
    }

    #[test]
    fn a_steady_latency_delays_nothing() {
        let now = Instant::now();
        assert_eq!(after(written(1), MS, now).delay(|| now), None);
        let refusal = Reply { id: RequestId(1), result: Err(Refusal::PositionRequired { position: 1 }) };
        assert_eq!(after(refusal, 10 * MS, now).delay(|| now), None);
    }

    #[test]
    fn an_unanswered_batch_delays_others_only_once() {
        let now = Instant::now();
        let mut linger = after(written(1), 3 * MS, now);
        assert_eq!(linger.delay(|| now + AGE_MAX), None);
        linger.on_request(&write(3), 0, PENDING_MIN);
        assert_eq!(linger.delay(|| now + AGE_MAX), None);
    }

    #[test]
    fn other_requests_full_batches_and_shallow_clients_end_the_delay() {
        let quick = Op::Write { session: None, consistency: WriteConsistency::Leader, mutations: Vec::new() };
        let cases = [
            (request(3, Op::Status), 1, 0, PENDING_MIN),
            (request(3, quick), 1, 0, PENDING_MIN),
            (write(3), BATCH_WRITES - 1, 0, PENDING_MIN),
            (write(3), 1, BATCH_BYTES, PENDING_MIN),
            (write(3), 1, 0, PENDING_MIN - 1),
        ];
        for (request, count, bytes, pending) in cases {
            let now = Instant::now();
            let mut linger = after(written(1), 3 * MS, now);
            let ended_by = (1..100).find(|_| linger.on_request(&request, bytes, pending));
            assert_eq!((ended_by, linger.delay(|| now)), (Some(count), None), "{request:?}");
        }
    }
}
