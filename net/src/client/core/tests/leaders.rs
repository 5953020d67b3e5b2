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
