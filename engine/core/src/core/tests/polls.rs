//! Tests of the requests that a leader holds: waits for keys, and polls for messages.

use net::protocol::Watched;

use super::collections::{DATABASE, SHARD, cluster, cluster_with, program, run, send};
use super::*;

/// A request, and the node that has it.
type Held = (u64, RequestId);

fn ask(cluster: &mut Cluster, line: &str, watched: &[(&str, u64)]) -> Held {
    let mut program = program(Space::OneShard, &[line]);
    let watch =
        |(key, version): &(&str, u64)| Watched { namespace: DATABASE, key: bytes(key), version: *version };
    program.watched = watched.iter().map(watch).collect();
    let leader = cluster.leader(SHARD).expect("a leader");
    (leader, cluster.ask_shard(leader, Op::Execute { program, consistency: READ }, SHARD))
}

fn hold(cluster: &mut Cluster, line: &str, watched: &[(&str, u64)]) -> Held {
    let held = ask(cluster, line, watched);
    cluster.settle();
    held
}

/// Waits for an element of the absent key `q`.
fn wait(cluster: &mut Cluster, since_us: u64) -> Held {
    hold(cluster, &format!("RINGKV.WAIT {since_us} 60000 one"), &[("q", 0)])
}

/// Returns for each waiter whether it was woken since the last call.
fn woken<const N: usize>(cluster: &mut Cluster, waiters: [Held; N]) -> [bool; N] {
    waiters.map(|(node, id)| match cluster.answer(node, id) {
        None => false,
        Some(Ok(Answer::Executed { replies: None, .. })) => true,
        other => panic!("{other:?}"),
    })
}

fn reply(cluster: &mut Cluster, (node, id): Held) -> Option<Value> {
    cluster.answer(node, id).map(|answer| replies(answer).remove(0))
}

/// Returns the next position and the contents of the messages.
fn messages(reply: Option<Value>) -> (i64, Vec<Value>) {
    let Some(Value::Array(parts)) = reply else { panic!("{reply:?}") };
    let [Value::Integer(next), Value::Array(messages)] = &parts[..] else { panic!("{parts:?}") };
    let payload = |message: &Value| if let Value::Array(it) = message { it[1].clone() } else { Value::Null };
    (*next, messages.iter().map(payload).collect())
}

fn position(cluster: &mut Cluster) -> i64 {
    messages(Some(run(cluster, READ, "RINGKV.MESSAGES $ 0"))).0
}

#[test]
fn the_oldest_waiters_are_woken_one_per_element() {
    let mut cluster = cluster();
    let waiters = [4, 1, 3, 2].map(|since_us| wait(&mut cluster, since_us));
    run(&mut cluster, WRITE, "RPUSH other x");
    assert_eq!(woken(&mut cluster, waiters), [false; 4]);
    run(&mut cluster, WRITE, "RPUSH q a b");
    assert_eq!(woken(&mut cluster, waiters), [false, true, false, true]);
    run(&mut cluster, WRITE, "LPOP q");
    run(&mut cluster, WRITE, "LPOP q");
    cluster.pass(500);
    assert_eq!(woken(&mut cluster, waiters), [false; 4], "no element is left");
    run(&mut cluster, WRITE, "RPUSH q c");
    assert_eq!(woken(&mut cluster, waiters), [false, false, true, false]);
    cluster.pass(50);
    assert_eq!(woken(&mut cluster, waiters), [true, false, false, false], "the third has not popped");
}

#[test]
fn flush_ends_the_waits_of_its_shard() {
    let mut cluster = Cluster::at_level(FLOOR).settled();
    run(&mut cluster, WRITE, "XADD q 1-1 field value");
    let consumer = consume(&mut cluster, 1, 7);
    assert_eq!(reply(&mut cluster, consumer), None);
    run(&mut cluster, WRITE, "RINGKV.FLUSH");
    assert_eq!(reply(&mut cluster, consumer), Some(Value::Simple("TIMEOUT".into())));
}

/// Waits as a consumer of a group that has found nothing in the stream `q`.
fn consume(cluster: &mut Cluster, since_us: u64, group: u64) -> Held {
    let Value::Integer(version) = run(cluster, READ, "RINGKV.VERSION q") else { panic!("no version") };
    hold(cluster, &format!("RINGKV.WAIT {since_us} 60000 group:{group}"), &[("q", version.cast_unsigned())])
}

#[test]
fn an_entry_wakes_one_consumer_of_each_group() {
    let mut cluster = cluster();
    for line in ["XADD q 1 f v", "XADD q 2 f v", "XGROUP CREATE q g $"] {
        run(&mut cluster, WRITE, line);
    }
    let first = [1, 2, 3, 4].map(|since_us| consume(&mut cluster, since_us, 7));
    let second = [5, 6, 7].map(|since_us| consume(&mut cluster, since_us, 8));
    let two = program(Space::OneShard, &["XADD q MAXLEN 2 3 f v", "XADD q MAXLEN 2 4 f v"]);
    send(&mut cluster, two, WRITE).unwrap();
    assert_eq!(woken(&mut cluster, first), [true, true, false, false]);
    assert_eq!(woken(&mut cluster, second), [true, true, false]);
    run(&mut cluster, WRITE, "XREADGROUP GROUP g c STREAMS q >");
    assert_eq!((woken(&mut cluster, first), woken(&mut cluster, second)), ([false; 4], [false; 3]));
    let back = consume(&mut cluster, 1, 7);
    cluster.pass(500);
    assert_eq!((woken(&mut cluster, first), woken(&mut cluster, [back])), ([false; 4], [false]));
    assert_eq!(woken(&mut cluster, second), [false, false, true], "no consumer of this group has come back");
    run(&mut cluster, WRITE, "XGROUP DESTROY q g");
    cluster.pass(500);
    assert_eq!(woken(&mut cluster, [back, first[2], first[3]]), [true; 3]);
}

#[test]
fn a_wait_ends_at_once_if_a_version_differs() {
    let mut cluster = cluster();
    run(&mut cluster, WRITE, "RPUSH q a");
    let late = wait(&mut cluster, 1);
    assert_eq!(woken(&mut cluster, [late]), [true]);
    let Value::Integer(version) = run(&mut cluster, READ, "RINGKV.VERSION q") else { panic!("no version") };
    let seen = [("q", version.cast_unsigned()), ("q", version.cast_unsigned())];
    let waiters = ["one", "all"].map(|mode| hold(&mut cluster, &format!("RINGKV.WAIT 1 9000 {mode}"), &seen));
    cluster.pass(500);
    assert_eq!(woken(&mut cluster, waiters), [false, false]);
    run(&mut cluster, WRITE, "DEL q");
    assert_eq!(woken(&mut cluster, waiters), [false, true]);
}

#[test]
fn a_write_that_is_being_applied_wakes_a_new_waiter() {
    let mut cluster = cluster_with(Settings { nodes: 1, ..Settings::default() });
    let push = Op::Execute { program: program(Space::OneShard, &["RPUSH q a"]), consistency: WRITE };
    cluster.ask_shard(1, push, SHARD);
    let taken = cluster.run_until_apply();
    assert!(!taken.is_empty(), "the push is committed");
    let waiter = wait(&mut cluster, 1);
    assert_eq!(woken(&mut cluster, [waiter]), [false]);
    cluster.node(1).perform(Effect::Apply(taken));
    cluster.settle();
    assert_eq!(woken(&mut cluster, [waiter]), [true]);
}

#[test]
fn a_wait_ends_after_its_time_or_when_it_is_cancelled() {
    let mut cluster = cluster();
    let timeout = Some(Value::Simple("TIMEOUT".into()));
    let (short, long) = (hold(&mut cluster, "RINGKV.WAIT 1 3000 one", &[("q", 0)]), wait(&mut cluster, 2));
    cluster.pass(2_950);
    assert_eq!(reply(&mut cluster, short), None, "the request timeout does not apply");
    cluster.pass(50);
    assert_eq!((reply(&mut cluster, short), reply(&mut cluster, long)), (timeout.clone(), None));
    let cancel = hold(&mut cluster, "RINGKV.WAIT 2 0 one", &[("q", 0)]);
    assert_eq!([reply(&mut cluster, cancel), reply(&mut cluster, long)], [timeout.clone(), timeout]);
}

#[test]
fn held_requests_do_not_wake_their_group() {
    let mut cluster = cluster_with(Settings { hibernate: true, ..Settings::default() });
    let hibernates =
        |cluster: &mut Cluster| cluster.nodes.iter().all(|node| node.shard(SHARD).unwrap().asleep);
    cluster.pass_until("the group hibernates", 30_000, hibernates);
    let after = position(&mut cluster);
    let poll = hold(&mut cluster, &format!("RINGKV.MESSAGES {after} 100"), &[]);
    let waiter = wait(&mut cluster, 1);
    cluster.pass(100);
    assert!(hibernates(&mut cluster));
    assert_eq!(messages(reply(&mut cluster, poll)), (after, vec![]));
    run(&mut cluster, WRITE, "RPUSH q a");
    assert_eq!(woken(&mut cluster, [waiter]), [true]);
}

#[test]
fn waiters_have_a_budget_of_their_own() {
    let mut cluster = cluster_with(Settings { inflight_bytes_max: 64 << 10, ..Settings::default() });
    let waiters: Vec<Held> = (0..100).map(|since_us| wait(&mut cluster, since_us)).collect();
    let is_busy = |(node, id): &&Held| matches!(cluster.answer(*node, *id), Some(Err(Refusal::Busy { .. })));
    assert!((1..50).contains(&waiters.iter().filter(is_busy).count()));
    assert_eq!(run(&mut cluster, WRITE, "RPUSH q a"), Value::Integer(1));
    assert_eq!(run(&mut cluster, READ, "LLEN q"), Value::Integer(1));
}

#[test]
fn held_requests_end_with_the_leadership() {
    for shuts_down in [false, true] {
        let mut cluster =
            cluster_with(Settings { nodes: if shuts_down { 1 } else { 3 }, ..Settings::default() });
        let waiter = wait(&mut cluster, 1);
        let (node, poll) = hold(&mut cluster, "RINGKV.MESSAGES 0 60000", &[]);
        match shuts_down {
            true => cluster.node(node).events.push_back(Event::Shutdown),
            false => cluster.transfer(SHARD, node % 3 + 1),
        }
        cluster.pass(50);
        assert_eq!(reply(&mut cluster, waiter), Some(Value::Simple("TIMEOUT".into())), "no key has changed");
        assert!(matches!(cluster.answer(node, poll), Some(Err(Refusal::NotLeader { .. }))));
    }
}

#[test]
fn a_poll_continues_with_the_next_leader() {
    let mut cluster = cluster();
    run(&mut cluster, WRITE, "PUBLISH c before");
    let after = position(&mut cluster);
    let poll = hold(&mut cluster, &format!("RINGKV.MESSAGES {after} 5000"), &[]);
    assert_eq!(reply(&mut cluster, poll), None);
    send(&mut cluster, program(Space::OneShard, &["PUBLISH c 1", "PUBLISH c 2"]), WRITE).unwrap();
    let (after, first) = messages(reply(&mut cluster, poll));
    assert_eq!(first, [Value::bulk("1"), Value::bulk("2")]);
    send(&mut cluster, program(Space::Sharded, &["PUBLISH c 3"]), WRITE).unwrap();
    cluster.transfer(SHARD, poll.0 % 3 + 1);
    let poll = format!("RINGKV.MESSAGES {after} 0");
    let (next, second) = messages(Some(run(&mut cluster, READ, &poll)));
    assert_eq!(second, [Value::bulk("3")]);
    cluster.pass(31_000);
    assert_eq!(run(&mut cluster, READ, &poll), Value::error("GAP"));
    assert_eq!(messages(Some(run(&mut cluster, READ, &format!("RINGKV.MESSAGES {next} 0")))).1, []);
}

#[test]
fn messages_are_bounded_in_answers_and_in_memory() {
    let mut cluster = cluster();
    let (first, publish) = (position(&mut cluster), format!("PUBLISH c {}", "x".repeat(60 << 10)));
    (0..30).for_each(|_| drop(run(&mut cluster, WRITE, &publish)));
    let poll = |cluster: &mut Cluster, after| run(cluster, READ, &format!("RINGKV.MESSAGES {after} 0"));
    let (next, some) = messages(Some(poll(&mut cluster, first)));
    assert_eq!((some.len(), messages(Some(poll(&mut cluster, next))).1.len()), (18, 12));
    (0..250).for_each(|_| drop(run(&mut cluster, WRITE, &publish)));
    assert_eq!(poll(&mut cluster, first), Value::error("GAP"));
}

#[test]
fn a_burst_costs_only_the_messages_of_its_channel() {
    let mut cluster = cluster();
    let (first, publish) = (position(&mut cluster), format!("PUBLISH busy {}", "x".repeat(60 << 10)));
    for round in 0..300 {
        run(&mut cluster, WRITE, if round == 10 { "PUBLISH quiet news" } else { &publish });
    }
    let Value::Array(mut parts) = run(&mut cluster, READ, &format!("RINGKV.MESSAGES {first} 0 partial"))
    else {
        panic!("a gap")
    };
    assert_eq!(parts.pop(), Some(Value::Array(vec![Value::bulk("busy")])));
    assert_eq!(messages(Some(Value::Array(parts))).1[0], Value::bulk("news"));
}

#[test]
fn messages_that_outlast_a_burst_in_another_shard_still_expire() {
    let mut cluster = cluster();
    let poll = format!("RINGKV.MESSAGES {} 0", position(&mut cluster));
    run(&mut cluster, WRITE, "PUBLISH quiet news");
    let mut burst = program(Space::Sharded, &[&format!("PUBLISH busy {}", "x".repeat(60 << 10))]);
    burst.slot = 0;
    for _ in 0..300 {
        send(&mut cluster, burst.clone(), WRITE).unwrap();
    }
    assert_eq!(messages(Some(run(&mut cluster, READ, &poll))).1, [Value::bulk("news")]);
    cluster.pass(31_000);
    assert_eq!(run(&mut cluster, READ, &poll), Value::error("GAP"));
}

#[test]
fn a_split_ends_waits_and_its_child_has_the_later_messages() {
    let mut cluster = cluster();
    run(&mut cluster, WRITE, "PUBLISH c parent");
    run(&mut cluster, WRITE, "SET a 1");
    let waiter = wait(&mut cluster, 1);
    split::want_split(&mut cluster);
    cluster.pass_until("the child has a leader", 5_000, |cluster| cluster.leader(SHARDS + 1).is_some());
    assert_eq!(reply(&mut cluster, waiter), Some(Value::Simple("TIMEOUT".into())), "no key has changed");
    split::list_child(&mut cluster);
    cluster.pass(200);
    let moved = Op::Execute { program: program(Space::OneShard, &["DBSIZE"]), consistency: READ };
    assert!(matches!(cluster.do_at_shard(SHARD, moved), Err(Refusal::WrongShard { .. })));
    assert_eq!(run(&mut cluster, READ, "GET a"), Value::bulk("1"));
    run(&mut cluster, WRITE, "PUBLISH c child");
    assert_eq!(messages(Some(run(&mut cluster, READ, "RINGKV.MESSAGES 0 0"))).1, [Value::bulk("child")]);
}
