//! New requests follow every change of the routing, although the ways to the leaders are cached.

use super::*;

/// Submits a read of shard 1, and returns its connection and its request.
fn read(script: &mut Script) -> (ConnectionId, Request) {
    script.sent.clear();
    script.submit(get("bar"), 1);
    script.take_sent()
}

#[test]
fn cached_leader_is_replaced_by_a_redirect() {
    let (mut script, one, two) = Script::connected(config());
    let (to, request) = read(&mut script);
    assert_eq!(to, one);
    script.reply(one, &request, Err(Refusal::NotLeader { leader: Some(2), epoch: 1 }));
    assert_eq!(read(&mut script).0, two);
}

#[test]
fn cached_leader_is_replaced_by_a_new_map() {
    let (mut script, one, two) = Script::connected(config());
    assert_eq!(read(&mut script).0, one);
    script.submit(Op::ClusterMap, 2);
    let (to, fetch) = script.take_sent();
    let mut map = test_map(2);
    (map.shards[1].id, map.shards[1].leader) = (7, Some(2));
    script.reply(to, &fetch, Ok(Answer::ClusterMap(map)));
    let (to, request) = read(&mut script);
    assert_eq!((to, request.shard, request.epoch), (two, 7, 2));
}

#[test]
fn cached_connection_is_forgotten_when_it_closes() {
    let (mut script, one, two) = Script::connected(config());
    let (_, request) = read(&mut script);
    script.reply(one, &request, none());
    script.down(one);
    assert_eq!(read(&mut script).0, two);
}

#[test]
fn cached_leader_survives_an_early_timer() {
    let (mut script, ..) = Script::connected(config());
    read(&mut script);
    let due = script.core.next_deadline().unwrap();
    script.now = Nanos(due.0 - 1);
    script.event(Event::Deadline);
    assert!(!script.core.leaders.is_empty());
    script.now = due;
    script.event(Event::Deadline);
    assert!(script.core.leaders.is_empty());
}

#[test]
fn a_new_leader_is_found_within_one_pause() {
    for election_ms in (500..1500).step_by(7) {
        let (mut script, one, two) = Script::connected(config());
        script.core.random = SplitMix64::seed_from_u64(election_ms);
        let elected_at = script.now.after(Duration::from_millis(election_ms));
        script.down(one);
        script.submit(put("bar"), 1);
        while script.completed.is_empty() {
            let leader = Some(if script.now < elected_at { 1 } else { 3 });
            if let Some((connection, address)) = script.dialled.pop() {
                if address == "n1:7050" { script.down(connection) } else { script.up(connection, 3) }
            } else if let Some((to, request)) = script.sent.pop() {
                let mut map = test_map(1);
                map.shards[1].leader = leader;
                let result = match request.op {
                    Op::ClusterMap => Ok(Answer::ClusterMap(map)),
                    _ if to != two && leader == Some(3) => written(),
                    _ => Err(Refusal::NotLeader { leader, epoch: 1 }),
                };
                script.reply(to, &request, result);
            } else {
                script.pass(Duration::from_millis(1));
            }
        }
        assert_eq!(script.take_completed().1.ok(), written().ok());
        let late = script.now.since(elected_at);
        assert!(late <= config().retry_backoff_max, "{late:?} after an election of {election_ms} ms");
    }
}
