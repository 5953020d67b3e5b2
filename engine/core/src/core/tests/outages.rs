//! The documented limits on the time without writes, in simulated time and with the shipped timeouts. Real nodes can show them
//! only on an idle machine.

use super::*;

const KEY: &str = "k";

/// Writes a key in every tick for ten seconds, and returns the longest time without an acknowledgement in milliseconds.
fn longest_outage_ms(cluster: &mut Cluster, key: &str) -> u64 {
    let (mut served, mut longest, mut asked) = (cluster.now, Nanos::ZERO, Vec::new());
    for _ in 0..200 {
        for node in Vec::from_iter((1..).take(cluster.nodes.len()).filter(|node| !cluster.cut.contains(node)))
        {
            let shard = cluster.node(node).shard_with(slot_of(key.as_bytes())).id;
            asked.push((node, cluster.ask_shard(node, put(key, "v"), shard)));
        }
        cluster.pass(50);
        longest = longest.max(cluster.now.since(served));
        asked.retain(|(node, id)| {
            let answer = cluster.answer(*node, *id);
            if matches!(answer, Some(Ok(_))) {
                served = cluster.now;
            }
            answer.is_none()
        });
    }
    longest.0 / 1_000_000
}

#[test]
fn shard_takes_writes_two_seconds_after_its_leader_dies() {
    for (hibernate, key) in [false, true].into_iter().flat_map(|it| ["a", "b", "c", "d"].map(|key| (it, key)))
    {
        let mut cluster = Cluster::with(Settings { hibernate, ..Settings::default() }).settled();
        let leader = cluster.leader_of(key);
        cluster.cut.push(leader);
        let outage_ms = longest_outage_ms(&mut cluster, key);
        assert!((300..=2_000).contains(&outage_ms), "{outage_ms} ms for {key}; hibernation: {hibernate}");
    }
}

#[test]
fn shutdown_costs_no_election_timeout() {
    let mut cluster = Cluster::new().settled();
    let leader = cluster.leader_of(KEY);
    cluster.node(leader).events.push_back(Event::Shutdown);
    cluster.pass_until("it has stopped", 200, |cluster| cluster.node(leader).stopped);
    cluster.cut.push(leader);
    assert_eq!(longest_outage_ms(&mut cluster, KEY), 50);
}

#[test]
fn move_of_the_leader_pauses_writes_briefly() {
    let mut cluster = Cluster::with(Settings { nodes: 4, replicas: 3, ..Settings::default() }).settled();
    let leader = cluster.leader_of(KEY);
    let nodes = (1..=4).filter(|node| *node != leader).collect();
    operate(&mut cluster, &ClusterOp::Move { shard: shard_of(KEY), nodes, dry_run: false }).unwrap();
    assert_eq!(cluster.leader_of(KEY), leader, "the measurement begins before the transfer");
    let outage_ms = longest_outage_ms(&mut cluster, KEY);
    assert!(outage_ms <= 200 && cluster.leader_of(KEY) != leader, "{outage_ms} ms");
}

#[test]
fn both_halves_take_writes_a_second_after_a_split() {
    const AT: u16 = 6000;
    for slots in [4096..AT, AT..8192] {
        let key =
            (0..).map(|it| format!("k{it}")).find(|key| slots.contains(&slot_of(key.as_bytes()))).unwrap();
        let mut cluster = Cluster::new().settled();
        let (leader, split) =
            (cluster.leader(0).unwrap(), ClusterOp::Split { shard: 2, at: Some(AT), dry_run: false });
        cluster.ask_shard(leader, Op::Cluster(split), 0);
        let outage_ms = longest_outage_ms(&mut cluster, &key);
        assert!(outage_ms <= 1_000 && cluster.leader(SHARDS + 1).is_some(), "{outage_ms} ms for {slots:?}");
    }
}
