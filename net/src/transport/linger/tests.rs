//! When requests linger, and what ends their wait.

use super::*;
use crate::protocol::{Answer, ReadConsistency, Refusal};

const MS: Duration = Duration::from_millis(1);
const STEADY: Backlog = Backlog { requests: 32, connections: 3, queued_bytes: 0 };

fn write(consistency: WriteConsistency) -> Op {
    Op::Write { session: None, consistency, mutations: Vec::new() }
}

fn get() -> Op {
    Op::Get { key: "a".into(), consistency: ReadConsistency::Linearizable }
}

struct Client {
    linger: Linger,
    now: Nanos,
    last: RequestId,
    op: Op,
}

impl Client {
    fn new(op: Op) -> Client {
        // The ids wrap around during a test.
        Client { linger: Linger::default(), now: Nanos(0), last: RequestId(u64::MAX - 10), op }
    }

    /// Returns a client whose first answer took `least`, and all later ones `usual`.
    fn after(op: Op, least: Duration, usual: Duration) -> Client {
        let mut client = Client::new(op);
        client.call(least);
        (0..50).for_each(|_| client.call(usual));
        client
    }

    /// Returns a client of busy nodes, with one lingering request.
    fn lingering(backlog: Backlog) -> Client {
        let mut client = Client::after(get(), MS, 3 * MS);
        assert_eq!(client.requests_until(Flush::Nothing, backlog), Some(STEADY_REQUESTS + 1));
        client
    }

    fn request(&mut self, backlog: Backlog) -> Flush {
        self.last.0 = self.last.0.wrapping_add(1);
        let request = Request { id: self.last, shard: 1, epoch: 1, namespace: 0, op: self.op.clone() };
        self.linger.on_request(&request, backlog, self.now)
    }

    fn answer(&mut self, id: RequestId, after: Duration) {
        self.now = self.now.after(after);
        self.linger
            .on_reply(&Reply { id, result: Ok(Answer::Value { value: None, freshness: None }) }, self.now);
    }

    fn send(&mut self) -> RequestId {
        assert_eq!(self.request(Backlog { requests: 1, ..STEADY }), Flush::Own);
        self.last
    }

    fn call(&mut self, latency: Duration) {
        let id = self.send();
        self.answer(id, latency);
    }

    fn requests_until(&mut self, flush: Flush, backlog: Backlog) -> Option<usize> {
        (1..1000).find(|_| self.request(backlog) == flush)
    }

    fn lingers(mut self, backlog: Backlog) -> bool {
        self.requests_until(Flush::Nothing, backlog).is_some()
    }
}

#[test]
fn a_round_leaves_when_all_earlier_requests_are_replaced() {
    let mut client = Client::lingering(STEADY);
    assert_eq!(client.requests_until(Flush::All, STEADY), Some(31));
    assert_eq!(client.linger.deadline_or(None), None);
    assert_eq!(client.requests_until(Flush::All, STEADY), Some(32));
}

#[test]
fn full_batches_leave() {
    let deep = Backlog { requests: 500, ..STEADY };
    assert_eq!(Client::lingering(deep).requests_until(Flush::All, deep), Some(3 * BATCH_REQUESTS - 1));
    assert_eq!(
        Client::lingering(STEADY).request(Backlog { queued_bytes: BATCH_BYTES, ..STEADY }),
        Flush::All
    );
}

#[test]
fn another_depth_or_kind_ends_the_round() {
    for (requests, flush) in [(33, Flush::All), (28, Flush::Nothing), (27, Flush::All)] {
        assert_eq!(Client::lingering(STEADY).request(Backlog { requests, ..STEADY }), flush, "{requests}");
    }
    for op in [Op::Status, write(WriteConsistency::Strong)] {
        let mut client = Client { op, ..Client::lingering(STEADY) };
        assert_eq!(client.request(STEADY), Flush::All);
        assert!(!client.lingers(STEADY), "the latency of reads says nothing about other requests");
    }
}

#[test]
fn only_deep_pipelines_of_gets_or_strong_writes_linger() {
    let busy = |op| Client::after(op, MS, 3 * MS);
    assert!(busy(write(WriteConsistency::Strong)).lingers(STEADY));
    assert!(!busy(write(WriteConsistency::Leader)).lingers(STEADY));
    assert!(!busy(get()).lingers(Backlog { requests: DEPTH_MIN - 1, ..STEADY }));
    assert!(!busy(get()).lingers(Backlog { connections: 9, ..STEADY }));
    let mut bursts = busy(get());
    assert!(
        (1..=64)
            .cycle()
            .take(640)
            .all(|requests| bursts.request(Backlog { requests, ..STEADY }) == Flush::Own)
    );
}

#[test]
fn nothing_lingers_without_a_standing_queue() {
    assert!(!Client::after(get(), 30 * MS, 50 * MS).lingers(STEADY), "a long route");
    assert!(!Client::after(get(), MS / 20, MS / 4).lingers(STEADY), "a short queue");
    let mut client = Client::after(get(), MS, MS);
    for _ in 0..50 {
        let slow = client.send();
        client.call(MS);
        client.answer(slow, 10 * MS);
    }
    assert!(!client.lingers(STEADY), "one slow node");
}

#[test]
fn refusals_and_answers_to_earlier_requests_are_no_samples() {
    let mut client = Client::new(get());
    let refused = client.send();
    let earlier = client.send();
    client.linger.on_reply(&Reply { id: refused, result: Err(Refusal::SessionExpired) }, client.now);
    let probe = client.send();
    client.answer(earlier, MS);
    client.answer(probe, MS);
    assert_eq!(client.linger.latencies[Kind::Get as usize], Some((2 * MS, 2 * MS)));
}

#[test]
fn an_unanswered_request_delays_others_only_until_the_deadline() {
    let mut client = Client::lingering(STEADY);
    let deadline = client.linger.deadline_or(None).unwrap();
    assert!((11 * MS..=12 * MS).contains(&deadline.since(client.now)));
    assert_eq!(client.linger.deadline_or(Some(client.now)), Some(client.now));
    assert!(!client.linger.on_deadline(Nanos(deadline.0 - 1)));
    assert!(client.linger.on_deadline(deadline));
    assert_eq!(client.request(STEADY), Flush::Own);
    assert_eq!(Client::after(get(), MS, 100 * MS).linger.longest_wait(), Some(WAIT_MAX));
}

#[test]
fn a_round_that_nobody_fills_leaves_after_the_last_answer() {
    let mut client = Client::lingering(STEADY);
    assert!(!client.linger.runs_dry(|| 2) && !client.linger.after_callers(2, client.now));
    assert!(client.linger.runs_dry(|| 1) && client.linger.after_callers(1, client.now));
    assert_eq!(client.request(STEADY), Flush::Own, "a caller that comes late has nothing to wait for");
    client.answer(client.last, 3 * MS);
    assert_eq!(client.request(STEADY), Flush::Nothing);
}

#[test]
fn a_stuck_request_makes_rounds_rare() {
    let mut client = Client::lingering(STEADY);
    for doublings in 1..=4 {
        assert!(client.linger.on_deadline(client.now.after(WAIT_MAX)));
        assert_eq!(client.requests_until(Flush::Nothing, STEADY), Some(STEADY_REQUESTS << doublings));
    }
    assert_eq!(client.requests_until(Flush::All, STEADY), Some(31));
    assert_eq!(client.linger.doublings, 3);
}

#[test]
fn rounds_return_some_time_after_the_trouble() {
    let mut client = Client::lingering(STEADY);
    assert!(client.linger.on_deadline(client.now.after(WAIT_MAX)));
    client.now = client.now.after(WAIT_MAX + DOUBLINGS_TIME);
    assert_eq!(client.requests_until(Flush::Nothing, STEADY), Some(STEADY_REQUESTS));
}

#[test]
fn one_unusual_call_does_not_change_the_verdict() {
    let mut busy = Client { op: Op::ClusterMap, ..Client::after(get(), MS, 3 * MS) };
    busy.call(MS);
    assert!(Client { op: get(), ..busy }.lingers(STEADY));
    let mut idle = Client::after(get(), MS, MS);
    idle.call(2000 * MS);
    assert!(!idle.lingers(STEADY));
}

#[test]
fn a_fast_answer_behind_the_probe_reveals_the_queue() {
    for (latency, lingers) in [(MS, true), (6 * MS, false)] {
        let mut client = Client::after(get(), 10 * MS, 10 * MS);
        client.request(STEADY);
        client.now = client.now.after(10 * MS - latency);
        client.request(STEADY);
        let answered = client.last;
        client.now = client.now.after(latency);
        client.request(STEADY);
        client.answer(answered, Duration::ZERO);
        assert_eq!(client.lingers(STEADY), lingers, "{latency:?}");
    }
}

#[test]
fn departures_are_bounded_and_of_one_kind() {
    let mut client = Client::new(get());
    assert_eq!(client.requests_until(Flush::Nothing, STEADY), None);
    assert_eq!(client.linger.departures.len(), DEPARTURES_MAX);
    client.op = write(WriteConsistency::Strong);
    client.request(STEADY);
    assert_eq!(client.linger.departures, [(client.last, client.now)]);
}

#[test]
fn a_deep_pipeline_does_not_mistake_refusals_or_a_slow_node_for_a_queue() {
    let mut client = Client::new(get());
    for _ in 0..DEPARTED_MAX {
        let [refused, slow, fast] = [(); 3].map(|()| {
            assert_eq!(client.request(STEADY), Flush::Own);
            client.last
        });
        client.linger.on_reply(&Reply { id: refused, result: Err(Refusal::SessionExpired) }, client.now);
        client.answer(fast, 30 * MS);
        client.answer(slow, 100 * MS);
        client.request(STEADY);
        client.answer(client.last, 40 * MS);
    }
    client.request(STEADY);
    client.now = client.now.after(40 * MS);
    client.request(STEADY);
    client.answer(client.last, MS);
    assert!(!client.lingers(STEADY), "an old client ignores a fast answer behind its probe");
}
