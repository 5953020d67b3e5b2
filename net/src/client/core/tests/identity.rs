//! Other clusters and other timelines answer at the addresses that the client knows.

use super::*;

/// Returns a client of the cluster with the id 7, which is connected to nodes 1 and 2.
fn connected() -> (Script, ConnectionId, ConnectionId) {
    let (mut script, one, two) = Script::connected(config());
    script.core.identity = Some(ClusterIdentity::new(0, 0, [7]));
    (script, one, two)
}

/// Lets the client connect to node 1 again, which names this identity. Returns the connection.
fn reconnect(script: &mut Script, former: ConnectionId, identity: Option<ClusterIdentity>) -> ConnectionId {
    script.down(former);
    script.pass(Duration::from_millis(100));
    script.submit(put("bar"), 1);
    script.sent.clear();
    let (new, address) = script.take_dialled();
    assert_eq!(address, "n1:7050");
    script
        .event(Event::Connected { connection: new, hello: HelloReply { identity, ..hello(1, test_map(1)) } });
    new
}

fn writes_to(script: &Script, connection: ConnectionId) -> bool {
    script.sent.iter().any(|(to, request)| *to == connection && request.op.is_write())
}

#[test]
fn only_servers_of_the_same_cluster_get_requests() {
    for (ids, is_accepted) in [(Some([7, 8]), true), (Some([8, 9]), false), (None, true)] {
        let (mut script, one, _) = connected();
        let new = reconnect(&mut script, one, ids.map(|ids| ClusterIdentity::new(0, 0, ids)));
        assert_eq!((writes_to(&script, new), script.closed.contains(&new)), (is_accepted, !is_accepted));
    }
}

#[test]
fn a_client_follows_a_recovery_and_never_returns() {
    let (mut script, one, two) = connected();
    let recovered = reconnect(&mut script, one, Some(ClusterIdentity::new(50, 1, [7, 50])));
    assert_eq!(script.closed, [two], "node 2 has the former data");
    assert!(writes_to(&script, recovered) && script.sent.iter().all(|(to, _)| *to != two));

    let (mut script, one, _) = connected();
    script.core.identity = Some(ClusterIdentity::new(50, 1, [7, 50]));
    let outdated = reconnect(&mut script, one, Some(ClusterIdentity::new(0, 0, [7])));
    assert!(script.closed == [outdated] && !writes_to(&script, outdated));
}

#[test]
fn a_restricted_client_stays_in_its_timeline() {
    let (mut script, one, _) = connected();
    script.core.restrict_to(ClusterIdentity::new(0, 0, [7]));
    let recovered = reconnect(&mut script, one, Some(ClusterIdentity::new(50, 1, [7, 50])));
    assert!(script.closed == [recovered] && !writes_to(&script, recovered));
}

#[test]
fn a_node_that_joined_is_recognized_by_its_entry_in_the_map() {
    let (mut script, one, two) = connected();
    let mut map = test_map(2);
    map.nodes[0].store = 8;
    script.event(Event::Connected { connection: two, hello: hello(2, map) });
    let joined = reconnect(&mut script, one, Some(ClusterIdentity::new(0, 0, [8])));
    assert!(writes_to(&script, joined));
}
