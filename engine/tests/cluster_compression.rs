//! Compressed values: every reader gets the original bytes, from every replica.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use net::protocol::Expected;
use net::resp::Value;

use crate::client::Http;
use crate::cluster_dump::parse;
use crate::harness::{Cluster, Groups, Redis, Settings, noise, until, voters, with_client, within};

const SOON: Duration = Duration::from_secs(30);

/// The values that a test has written, by key.
type Written = BTreeMap<String, String>;

fn settings() -> Settings {
    Settings { shards: 1, compression: None, ..Settings::default() }
}

/// Returns JSON records without spaces, which compress to less than half.
fn json(seed: u64, bytes: usize) -> String {
    let record =
        |id: &[u8]| format!(r#"{{"id":"{:x}{:x}","score":{},"state":"active"}},"#, id[0], id[1], id[2]);
    noise(seed, bytes / 8).chunks_exact(3).map(record).collect::<String>()[..bytes].to_owned()
}

/// Returns the size of the values that the nodes have compressed, before and after.
fn compressed_bytes(cluster: &Cluster) -> [usize; 2] {
    let names = ["ringkv_compression_input_bytes_total", "ringkv_compression_output_bytes_total"];
    names.map(|name| cluster.nodes().iter().map(|node| node.metric(name).unwrap() as usize).sum())
}

/// Writes values in every way. Their compressed forms are small, large, and too much for a program on an executor.
fn write(cluster: &Cluster, round: u64) -> Written {
    let mut written = Written::new();
    let mut new = |way: &str, bytes: usize| {
        let (key, value) =
            (format!("{way}-{round}-{bytes}"), json(100 * round + written.len() as u64, bytes));
        written.insert(key.clone(), value.clone());
        (key, value)
    };
    let node = cluster.node(1);
    for bytes in [1_000, 8_000, 300_000] {
        let (key, value) = new("http", bytes);
        let put =
            Http::connect(node.http, SOON).request("PUT", &format!("/v1/kv/{key}"), &[], value.as_bytes());
        assert_eq!(put.status, 200);
        let [a, b, c] = ["set", "mset", "options"]
            .map(|way| new(way, bytes))
            .map(|(key, value)| format!("{key} {value}"));
        let commands = [format!("SET {a}"), format!("MSET {b}"), format!("SET {c} NX EX 3600")];
        let replies = Redis::connect(node.resp).ask_each(commands.iter());
        assert_eq!(replies, [Value::OK; 3]);
        let (puts, (key, value)) = (["a", "b", "c"].map(|way| new(way, bytes)), new("swap", bytes));
        with_client(cluster.endpoints(), async move |client| {
            let tasks = puts.map(|(key, value)| {
                let client = client.clone();
                glommio::spawn_local(async move { client.put(key, value).await })
            });
            for task in tasks {
                task.await.expect("a put");
            }
            let old = Bytes::from(json(0, bytes));
            client.put(key.clone(), old.clone()).await.expect("a put");
            client.compare_and_swap(key, Expected::Value(old), Some(value.into())).await.expect("a swap");
        });
    }
    written
}

/// Reads the values in every way.
fn check(cluster: &Cluster, written: &Written) {
    let node = cluster.node(1);
    let (mut redis, mut http) = (Redis::connect(node.resp), Http::connect(node.http, SOON));
    for (key, value) in written {
        assert!(http.get(&format!("/v1/kv/{key}")).body == value.as_bytes(), "{key} over HTTP");
        let commands = ["GET", "STRLEN", "EXISTS"].map(|name| format!("{name} {key}"));
        let length = Value::Integer(value.len().try_into().expect("small"));
        let expected = [Value::Bulk(value.clone().into()), length, Value::Integer(1)];
        assert!(redis.ask_each(commands.iter()) == expected, "{key} in a pipeline");
        assert_eq!(
            redis.ask(&format!("GETRANGE {key} 900 909")),
            Value::Bulk(value[900..910].to_owned().into())
        );
    }
    let all = written.clone();
    with_client(cluster.endpoints(), async move |client| {
        for (key, value) in all {
            assert!(
                client.get(key.clone()).await.expect("a get").is_some_and(|it| it.data == value),
                "{key}"
            );
        }
    });
    let dumped = parse(&cluster.run(0, "dump").bytes);
    let dumped = dumped.iter().map(|((_, key), (value, _))| (key, &value[..]));
    assert!(dumped.eq(written.iter().map(|(key, value)| (key, value.as_bytes()))), "the dump differs");
}

fn assert_all_compressed(cluster: &Cluster, written: &Written) {
    let [before, after] = compressed_bytes(cluster);
    // The first values of the swaps are not in `written`.
    assert!(before >= written.values().map(String::len).sum::<usize>() + 309_000, "{before} bytes");
    assert!(after < before / 2, "{after} of {before} bytes");
}

#[test]
fn compressed_values_survive_restarts_and_snapshots() {
    let mut cluster = Cluster::start(settings());
    let mut written = write(&cluster, 1);
    assert_all_compressed(&cluster, &written);
    check(&cluster, &written);

    // A follower gets the values in a snapshot, and then serves them.
    let follower = cluster.wait_for_preferred_leaders()[&1] % 3 + 1;
    let groups = Groups::at(cluster.endpoints());
    until("the log to be compacted", SOON, || {
        groups.ask(async |client| client.compact(1).await).expect("the leader compacts");
        within(Duration::from_secs(2), || {
            let described = groups.describe(1)?;
            if described.first_index > 1 { Ok(()) } else { Err(format!("{described:?}")) }
        })
    });
    cluster.node_mut(follower).restart_wiped();
    cluster.wait_until_caught_up(follower, SOON);
    let node = cluster.node(follower);
    until("a snapshot to be installed", SOON, || {
        match node.metric("ringkv_snapshots_installed_total").unwrap() {
            0 => Err("none yet".to_owned()),
            _ => Ok(()),
        }
    });
    let mut http = Http::connect(node.http, SOON);
    for (key, value) in &written {
        let read = until("the follower to answer", SOON, || {
            match http.get(&format!("/v1/kv/{key}?consistency=stale")) {
                read if read.status == 200 => Ok(read.body),
                read => Err(format!("status {}", read.status)),
            }
        });
        assert!(read == value.as_bytes(), "{key} from the snapshot");
    }
    groups.wait("the follower to vote under a new name", 1, SOON, |shard| {
        let is_settled = !shard.joint && shard.members.len() == 3;
        voters(shard).get(&follower).filter(|raft_id| is_settled && **raft_id != follower).map(drop)
    });
    written.extend(write(&cluster, 2));
    check(&cluster, &written);

    // Nodes that do not compress replay and read compressed values.
    cluster.kill_all();
    cluster.settings.compression = Some(false);
    (1..=3).for_each(|id| cluster.configure(id, &[1, 2, 3]));
    cluster.start_all();
    cluster.wait_for_preferred_leaders();
    written.extend(write(&cluster, 3));
    assert_eq!(compressed_bytes(&cluster), [0, 0]);
    check(&cluster, &written);
}
