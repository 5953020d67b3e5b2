//! Nodes that stop responding, but keep their connections open.

use super::*;

/// Lets time pass until the client asks node 2 for the map, and answers that `leader` leads shard 1.
fn report_leader(script: &mut Script, two: ConnectionId, leader: u64) {
    for _ in 0..50 {
        if script.sent.is_empty() {
            script.pass(Duration::from_millis(10));
        }
    }
    let (connection, fetch) = script.take_sent();
    assert_eq!((connection, &fetch.op), (two, &Op::ClusterMap));
    let mut map = test_map(1);
    map.shards[1].leader = Some(leader);
    script.reply(two, &fetch, Ok(Answer::ClusterMap(map)));
}

#[test]
fn a_write_leaves_a_frozen_leader_when_another_is_elected() {
    let (mut script, one, two) = Script::connected(config());
    script.submit(put("bar"), 1);
    let (connection, first) = script.take_sent();
    assert_eq!(connection, one);
    report_leader(&mut script, two, 1);
    assert!(script.sent.is_empty(), "a leader that is only slow keeps the write");
    report_leader(&mut script, two, 2);
    let (connection, second) = script.take_sent();
    assert!(connection == two && identity(&second) == identity(&first) && stamp(&second).retry);
    assert!(script.now < Nanos(0).after(config().silence_timeout / 2) && script.closed.is_empty());
    script.reply(one, &first, Err(Refusal::Timeout));
    script.reply(two, &second, written());
    assert!(matches!(script.take_completed(), (1, Ok(_))) && script.sent.is_empty());
}

#[test]
fn a_write_without_a_session_waits_for_its_frozen_leader() {
    let (mut script, one, two) = Script::connected(ClientConfig { sessions: false, ..config() });
    script.submit(put("bar"), 1);
    let (_, first) = script.take_sent();
    report_leader(&mut script, two, 2);
    assert!(script.sent.is_empty() && script.completed.is_empty());
    script.reply(one, &first, written());
    assert!(matches!(script.take_completed(), (1, Ok(_))));
}

#[test]
fn a_new_client_does_not_wait_for_a_frozen_endpoint() {
    let mut script = Script::new(config());
    assert_eq!(script.take_dialled().1, "n1:7050");
    script.pass(config().connect_timeout / 2 - Duration::from_millis(1));
    let (two, address) = script.take_dialled();
    assert_eq!(address, "n2:7050");
    script.up(two, 2);
    assert_eq!(script.ready, 1);
}
