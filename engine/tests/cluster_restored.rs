//! A cluster that continues with data from before: stored values above its limits, and versions after restores and recoveries.

use std::fs;

use net::resp::Value;

use crate::cluster_dump;
use crate::harness::{Cluster, MIB, Operator, Redis, SOON, Said, Settings, noise, patient_client, until};

/// Adds lines to the section `limits` that a test's settings cannot express.
fn add_limits(cluster: &Cluster, lines: &str) {
    for node in cluster.nodes() {
        node.edit_config("[limits]\n", &format!("[limits]\n{lines}\n"));
    }
}

/// Returns settings for values of 40 MiB.
fn raised(settings: Settings) -> Settings {
    Settings {
        value_bytes_max: 40 * MIB,
        segment_bytes: 96 * MIB,
        inflight_bytes_max: 96 * MIB,
        connection_bytes_max: 96 * MIB,
        peer_bytes_max: 96 * MIB,
        request_timeout_ms: 60_000,
        ..settings
    }
}

#[test]
fn entry_above_a_lowered_limit_reaches_a_follower() {
    let small = Settings { shards: 1, ..Settings::steady() };
    let (mut cluster, large) = (Cluster::start(raised(small.clone())), noise(1, 34 << 20));
    cluster.node_mut(3).kill();
    patient_client(&cluster).put("large", large).expect("a write");
    cluster.kill_all();
    let segment_bytes = std::mem::replace(&mut cluster.settings, small).segment_bytes;
    cluster.configure(3, &[1, 2, 3]);
    cluster.settings.segment_bytes = segment_bytes;
    (1..=2).for_each(|node| cluster.configure(node, &[1, 2, 3]));
    cluster.start_all();
    cluster.node(3).wait_to_say_within("raise wal.segment_bytes", 1, SOON);
    assert!(cluster.node_mut(3).is_running());
    cluster.node_mut(3).kill();
    cluster.configure(3, &[1, 2, 3]);
    cluster.node_mut(3).start();
    cluster.wait_until_all_shards_have_leaders();
    cluster.wait_until_all_caught_up(SOON);
    assert_eq!(cluster.node(3).says("installed a snapshot"), 0);
}

#[test]
fn stored_keys_and_values_above_the_limits_are_read_dumped_and_backed_up() {
    let small = Settings::single(1);
    let mut source = Cluster::prepare(raised(small.clone()));
    source.start_until_led();
    let (operator, large) = (Operator::of(&source), noise(1, 34 << 20));
    // Pages end after the large value, and between the long keys.
    let long = |number: u64| format!("{{large}}{number}{}", "k".repeat(60_000));
    let client = patient_client(&source);
    client.put("large", large.clone()).expect("a write");
    (0..80).for_each(|number| _ = client.put(long(number), "v").expect("a write"));
    operator.run(0, "backup create URL --key key --timeout 60");

    let mut restored = source.prepare_beside(Settings { request_timeout_ms: 60_000, ..small });
    add_limits(&restored, "client_bytes_max = 67108864\nkey_bytes_max = 100");
    operator.restore(restored.node(1), 0, "URL --key key");
    restored.start_until_led();
    let operator = Operator::of(&restored);
    operator.run(0, "dump dump --all --timeout 60");
    let dumped = cluster_dump::parse(&fs::read(operator.path("dump")).expect("a dump"));
    assert!(dumped.len() == 81 && dumped[&(0, "large".to_owned())].0 == large);
    operator.run(0, "backup create URL --key key --timeout 60");
    assert!(patient_client(&restored).get("large").expect("a read").is_some_and(|it| it.data == large));
    let reply = Redis::connect(restored.node(1).resp).ask("GET large");
    assert!(reply == Value::Bulk(large), "{:.200}", format!("{reply:?}"));

    // A limit on memory stays one.
    restored.kill_all();
    restored.configure(1, &[1]);
    add_limits(&restored, "client_bytes_max = 16777216");
    restored.start_until_led();
    operator.run(3, "dump dump --force --timeout 60").has("raise limits.client_bytes_max");
}

#[test]
fn keys_as_long_as_both_limits_are_listed_once() {
    let settings = Settings { nodes: 1, shards: 1, value_bytes_max: 512, ..Settings::default() };
    let mut cluster = Cluster::start(settings);
    cluster.kill_all();
    add_limits(&cluster, "key_bytes_max = 512");
    cluster.start_all();
    cluster.wait_until_all_shards_have_leaders();
    let mut redis = Redis::connect(cluster.node(1).resp);
    // They need two pages.
    let keys = Vec::from_iter((0..1100).map(|number| format!("{{a}}{number:0509}")));
    keys.iter().for_each(|key| assert_eq!(redis.ask(&format!("SET {key} 1")), Value::OK));
    assert_eq!(redis.ask("KEYS *"), Value::Array(keys.into_iter().map(Value::bulk).collect()));
    assert_eq!(redis.ask_all(&["FLUSHDB", "DBSIZE"]), [Value::OK, Value::Integer(0)]);
}

#[test]
fn key_above_a_lowered_limit_is_refused_by_name_and_flushed() {
    let mut cluster = Cluster::start(Settings::single(1));
    let key = "k".repeat(101);
    assert_eq!(Redis::connect(cluster.node(1).resp).ask(&format!("SET {key} 1")), Value::OK);
    cluster.kill_all();
    add_limits(&cluster, "key_bytes_max = 100");
    cluster.start_until_led();
    let mut redis = Redis::connect(cluster.node(1).resp);
    let reply = redis.ask(&format!("GET {key}"));
    assert!(matches!(&reply, Value::Error(text) if text.contains("limits.key_bytes_max")), "{reply:?}");
    assert_eq!(
        redis.ask_all(&["DBSIZE", "FLUSHDB", "DBSIZE"]),
        [Value::Integer(1), Value::OK, Value::Integer(0)]
    );
}

#[test]
fn versions_rise_over_restores_and_recoveries() {
    let mut highest = 0;
    let mut rises = |cluster: &Cluster| {
        let version = patient_client(cluster).put("lock", "holder").expect("a write");
        assert!(version > highest, "the version has fallen from {highest} to {version}");
        highest = version;
    };
    let recover = |operator: &Operator, cluster: &mut Cluster| {
        cluster.kill_all();
        let mut command = operator.command("recover --yes --config");
        command.arg(cluster.node(1).config_path());
        Said::of(command, 0);
        cluster.node_mut(1).start();
        until("the recovered node", SOON, || cluster.node(1).status().map(drop).map_err(|it| it.to_string()));
    };
    let settings = Settings { shards: 1, ..Settings::default() };
    let mut original = Cluster::start(settings.clone());
    let operator = Operator::of(&original);
    rises(&original);
    operator.run(0, "backup create URL --key key");
    original.kill_all();

    let mut restored = original.prepare_beside(settings);
    operator.restore(restored.node(1), 0, "URL --key key --write-plan plan");
    restored.nodes().iter().for_each(|node| drop(operator.restore(node, 0, "URL --key key --plan plan")));
    restored.start_until_led();
    rises(&restored);
    recover(&operator, &mut restored);
    rises(&restored);
    rises(&operator.restore_beside(&original, "").0);
    recover(&operator, &mut original);
    rises(&original);
}
