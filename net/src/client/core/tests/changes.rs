//! Servers report changes of leaders, replicas, addresses and limits, and the client adapts.

use super::*;

fn put_of(value_bytes: usize) -> Op {
    let value = vec![0; value_bytes].into();
    let mutations = vec![Mutation::Put { key: "bar".into(), value, ttl_ms: None }];
    Op::Write { session: None, consistency: WriteConsistency::Strong, mutations }
}

#[test]
fn a_leader_that_the_map_gives_no_replica_is_followed() {
    let (mut script, one, two) = Script::connected(config());
    let mut map = test_map(2);
    map.nodes.push(NodeInfo { id: 4, binary_addr: "n4:7050".into(), ..map.nodes[0].clone() });
    script.event(Event::Connected { connection: one, hello: hello(1, map) });
    script.submit(put("bar"), 1);
    let (to, request) = script.take_sent();
    assert_eq!(to, one);
    script.reply(one, &request, Err(Refusal::NotLeader { leader: Some(4), epoch: 2 }));
    let (four, address) = script.take_dialled();
    assert_eq!(address, "n4:7050");
    script.up(four, 4);
    let (to, request) = script.take_sent();
    assert_eq!(to, four);
    // The node loses its replica: the client asks the others, whatever the map says.
    script.reply(four, &request, Err(Refusal::WrongShard { epoch: 2 }));
    script.pass(Duration::from_millis(50));
    let asked = script.sent.iter().filter(|(_, it)| it.op.is_write()).map(|(to, _)| *to).next();
    assert!(asked != Some(four) && (asked.is_some() || !script.dialled.is_empty()), "{asked:?} {two:?}");
}

#[test]
fn connections_follow_a_node_that_moves_and_leave_one_that_goes() {
    let (mut script, one, two) = Script::connected(config());
    let mut map = test_map(2);
    map.nodes[0].binary_addr = "n1:8050".into();
    map.nodes.remove(2);
    map.shards.iter_mut().for_each(|shard| shard.replicas.truncate(2));
    script.submit(put("bar"), 1);
    script.sent.clear();
    script.event(Event::Connected { connection: two, hello: hello(2, map) });
    assert_eq!(script.closed, [one], "what was dialled under the old address");
    let mut dialled: Vec<String> = script.dialled.drain(..).map(|(_, address)| address).collect();
    let mut sent: Vec<ConnectionId> = script.sent.iter().map(|(to, _)| *to).collect();
    script.pass(Duration::from_secs(1));
    dialled.extend(script.dialled.drain(..).map(|(_, address)| address));
    sent.extend(script.sent.iter().map(|(to, _)| *to));
    assert!(dialled.iter().all(|address| address == "n1:8050"), "{dialled:?}");
    assert!(sent.iter().all(|to| *to == two), "{sent:?}");
    assert!(!dialled.is_empty() || !sent.is_empty(), "the write continues");
}

#[test]
fn node_with_a_lower_limit_does_not_hide_that_of_the_others() {
    let (mut script, _, two) = Script::connected(config());
    script.event(Event::Connected {
        connection: two,
        hello: HelloReply { value_bytes_max: 10, ..hello(2, test_map(1)) },
    });
    script.submit(put_of(1000), 1);
    assert!(matches!(script.refused(put_of(1001)), ClientError::TooLarge { limit: 1000, .. }));
}

#[test]
fn frames_may_be_as_long_as_the_servers_say() {
    let (mut script, one, _) = Script::connected(ClientConfig { frame_bytes_max: 500, ..config() });
    let big = || put_of(400);
    let limit = |error| match error {
        ClientError::TooLarge { what: Oversize::Request, limit, .. } => limit,
        other => panic!("{other}"),
    };
    assert_eq!(limit(script.refused(big())), 500);
    let hello_reply = HelloReply { frame_bytes_max: Some(10_000), ..hello(1, test_map(1)) };
    script.event(Event::Connected { connection: one, hello: hello_reply });
    script.submit(big(), 1);
    let hello_reply = HelloReply { frame_bytes_max: Some(300), ..hello(1, test_map(1)) };
    script.event(Event::Connected { connection: one, hello: hello_reply });
    assert_eq!(limit(script.refused(big())), 300);
    script.event(Event::Connected { connection: one, hello: hello(1, test_map(1)) });
    assert_eq!(limit(script.refused(big())), 500, "a server that does not say");
}

#[test]
fn an_unconfirmed_leader_does_not_outweigh_a_refusal() {
    let (mut script, one, two) = Script::connected(config());
    script.submit(put("bar"), 1);
    let (_, request) = script.take_sent();
    script.reply(one, &request, Err(Refusal::NotLeader { leader: Some(2), epoch: 1 }));
    let leader = |script: &Script| script.core.cluster_map().unwrap().shard(1).unwrap().leader;
    script.event(Event::Connected { connection: two, hello: hello(2, test_map(1)) });
    assert_eq!(leader(&script), Some(2), "node 2 repeats an old rumour about node 1");
    script.event(Event::Connected { connection: one, hello: hello(1, test_map(1)) });
    assert_eq!(leader(&script), Some(1), "node 1 reports its own leadership");
}

#[test]
fn a_batch_fails_at_once_if_a_split_separates_its_keys() {
    let (mut script, one, _) = Script::connected(config());
    // The slots of these keys are 3,300 and 5,061.
    let mutations = ["b", "bar"].map(|key| Mutation::Delete { key: key.into() }).to_vec();
    script.submit(Op::Write { session: None, consistency: WriteConsistency::Strong, mutations }, 1);
    let (_, request) = script.take_sent();
    script.reply(one, &request, Err(Refusal::WrongShard { epoch: 2 }));
    let mut map = test_map(2);
    map.shards[1].slots = Some(SlotRange { first: 0, last: 4095 });
    let child =
        ShardInfo { id: 3, slots: Some(SlotRange { first: 4096, last: 8191 }), ..map.shards[1].clone() };
    map.shards.push(child);
    let (asked, fetch) = script.take_sent();
    script.reply(asked, &fetch, Ok(Answer::ClusterMap(map)));
    script.pass(Duration::from_millis(50));
    assert_eq!(script.take_completed(), (1, Err(ClientError::BatchSpansShards)));
}

#[test]
fn pauses_start_short_again_in_the_new_shard_of_a_split() {
    let (mut script, one, _) = Script::connected(config());
    // With a single node, every attempt uses the same connection.
    let mut map = test_map(2);
    map.nodes.truncate(1);
    for shard in &mut map.shards {
        shard.replicas.truncate(1);
        shard.leader = Some(1);
    }
    script.event(Event::Connected { connection: one, hello: hello(1, map.clone()) });
    // The client has closed its connection to the removed node, and so asks for the map.
    let (to, query) = script.take_sent();
    script.reply(to, &query, Ok(Answer::ClusterMap(map.clone())));
    script.submit(put("bar"), 1);
    let refuse = |script: &mut Script, pause| {
        let (to, request) = script.take_sent();
        script.reply(to, &request, Err(Refusal::Unavailable { why: "splitting".into() }));
        script.pass(pause);
        request.shard
    };
    for _ in 0..8 {
        assert_eq!(refuse(&mut script, config().retry_backoff_max), 1);
    }
    let slots = Some(SlotRange { first: 4096, last: 8191 });
    map.shards.push(ShardInfo { id: 3, slots, ..map.shards[1].clone() });
    (map.epoch, map.shards[1].slots) = (3, Some(SlotRange { first: 0, last: 4095 }));
    script.event(Event::Connected { connection: one, hello: hello(1, map) });
    assert_eq!(refuse(&mut script, config().retry_backoff_max), 1);
    assert_eq!(refuse(&mut script, config().retry_backoff_min * 2), 3);
    assert_eq!(script.take_sent().1.shard, 3);
}

#[test]
fn shard_without_known_replicas_is_found_through_any_node() {
    let (mut script, one, two) = Script::connected(config());
    // A node whose own replica waits for its first snapshot may know no members.
    let mut map = test_map(2);
    map.nodes.truncate(2);
    map.shards.iter_mut().for_each(|shard| shard.replicas.truncate(2));
    (map.shards[2].replicas, map.shards[2].leader) = (Vec::new(), None);
    script.event(Event::Connected { connection: one, hello: hello(1, map) });
    script.submit(get("foo"), 1);
    let (mut to, mut request) = script.take_sent();
    if to == one {
        script.reply(one, &request, Err(Refusal::NotLeader { leader: Some(2), epoch: 2 }));
        (to, request) = script.take_sent();
    }
    script.reply(two, &request, none());
    assert_eq!((to, script.take_completed().0), (two, 1));
}
