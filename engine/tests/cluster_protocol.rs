//! The test vectors of the binary protocol, and the client crate `ringkv`, on real nodes.

use std::collections::BTreeSet;
use std::time::Duration;

use net::protocol::{Answer, Refusal};
use net::slot::slot_of;
use redis::table::{self, CommandFlags};
use ringkv::{
    Bytes, Client, Command, Config, Error, Expected, Mutation, MutationOutcome, PutOptions, ReadConsistency,
    Reply, Scan, Swap, Transaction, WriteConsistency,
};
use serde_json::Value as Json;
use tokio::runtime::Runtime;

use crate::harness::{Cluster, Incoming, MIB, Secured, Settings, Wire, cut_at, until};

const SOON: Duration = Duration::from_secs(30);

fn runtime() -> Runtime {
    tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap()
}

fn connect(runtime: &Runtime, cluster: &Cluster) -> Client {
    runtime.block_on(Client::connect(Config::new(&cluster.endpoints().join(",")).timeout(SOON))).unwrap()
}

fn command(line: &str) -> Command {
    let mut words = line.split(' ');
    Command::new(words.next().unwrap()).args(words)
}

#[test]
fn node_answers_the_test_vectors() {
    let vectors: Json = serde_json::from_str(include_str!("../../net/vectors.json")).unwrap();
    let cluster = Cluster::start(Settings::single(2));
    let mut wire = Wire::dial(cluster.node(1).addresses().binary).unwrap();
    let mut exchange = |name: &str| {
        let case = vectors["messages"].as_array().unwrap().iter().find(|case| case["name"] == name).unwrap();
        let frame = hex::decode(case["frame"].as_str().unwrap()).unwrap();
        until("an answer", SOON, || {
            wire.send_bytes(&frame).unwrap();
            match wire.receive(SOON).unwrap() {
                Incoming::Hello(hello) => Ok(Ok(Answer::ClusterMap(hello.map))),
                Incoming::Reply(reply) => match reply.result {
                    Err(later @ (Refusal::Unavailable { .. } | Refusal::Busy { .. })) => {
                        Err(later.to_string())
                    }
                    result => Ok(result),
                },
                other => panic!("{name}: {other:?}"),
            }
        })
    };
    assert!(matches!(exchange("hello"), Ok(Answer::ClusterMap(map)) if map.shards.len() == 3));
    assert!(matches!(exchange("put_without_position"), Err(Refusal::PositionRequired { position: 1.. })));
    let Ok(Answer::Written { index, outcomes }) = exchange("put") else { panic!("not written") };
    assert_eq!(outcomes, [MutationOutcome::Put { version: index }]);
    assert!(
        matches!(exchange("put_retry"), Ok(Answer::Written { outcomes: again, .. }) if again == outcomes)
    );
    let value = Some(net::Value { data: "bar".into(), version: index });
    assert_eq!(exchange("get"), Ok(Answer::Value { value, freshness: None }), "the retry was not executed");
    let requests = vectors["messages"].as_array().unwrap().iter().filter(|case| case["kind"] == "Request");
    for name in requests.map(|case| case["name"].as_str().unwrap()).filter(|it| *it != "put_without_position")
    {
        let answer = exchange(name);
        assert!(answer.is_ok(), "{name}: {answer:?}");
    }
}

#[test]
fn commands_know_their_keys_and_access() {
    let numbered = |line: &str| Command::new(line).args(1..=3);
    for spec in table::all().iter().filter(|spec| !spec.flags.contains(CommandFlags::INTERNAL)) {
        for leaf in std::iter::once(spec).chain(&spec.subcommands).filter(|leaf| leaf.has_keys()) {
            if !leaf.flags.intersects(CommandFlags::READONLY | CommandFlags::WRITE) {
                continue;
            }
            let mut args: Vec<String> = match spec.name.as_str() {
                "xread" => ["COUNT", "1", "STREAMS", "key", "0"].map(String::from).into(),
                "xreadgroup" => ["GROUP", "g", "streams", "STREAMS", "key", ">"].map(String::from).into(),
                _ => (1..leaf.arity.unsigned_abs().max(6)).map(|number| number.to_string()).collect(),
            };
            let command = Command::new(&spec.name.to_uppercase()).args(args.clone());
            args.insert(0, spec.name.clone());
            let args: Vec<bytes::Bytes> = args.into_iter().map(Into::into).collect();
            let first = match usize::try_from(leaf.first_key).unwrap() {
                0 => leaf.keys_at(&args).unwrap().next().unwrap(),
                first => first,
            };
            assert_eq!(command.key(), Some(&args[first]), "{}", leaf.name);
            assert_eq!(command.is_read_only(), leaf.flags.contains(CommandFlags::READONLY), "{}", leaf.name);
        }
    }
    assert!(numbered("GET").is_read_only() && !numbered("FUTURE").is_read_only());
}

#[test]
fn client_reads_writes_and_runs_commands() {
    let (cluster, runtime) = (Cluster::start(Settings { cores: 2, ..Settings::default() }), runtime());
    let client = connect(&runtime, &cluster);
    // Spawning also checks that the futures are `Send`.
    runtime.block_on(runtime.spawn(keys(client.with_namespace(200)))).unwrap();
    runtime.block_on(runtime.spawn(commands(client.with_namespace(3)))).unwrap();
    runtime.block_on(runtime.spawn(refusals(client.clone()))).unwrap();
    assert_eq!(runtime.block_on(client.scan_prefix("").try_collect()), Ok(Vec::new()));
}

async fn keys(client: Client) {
    let key = String::from("key");
    let version = client.put(&key, b"one").await.unwrap();
    assert_eq!(client.get(key.as_str()).await, Ok(Some(ringkv::Value { data: "one".into(), version })));
    let mismatch = Ok(Swap::Mismatch { current: Some(version) });
    assert_eq!(client.compare_and_swap(&key, Expected::Absent, 2).await, mismatch);
    let swapped = client.compare_and_swap(&key, Expected::Version(version), 2).await;
    assert!(matches!(swapped, Ok(Swap::Done { .. })));
    assert_eq!(client.get_with(&key, ReadConsistency::Follower).await.unwrap().unwrap().data, "2");
    assert!(client.get_stale(&key).await.unwrap().1.is_some());
    assert!(matches!(
        client.compare_and_delete(&key, Expected::Value("2".into())).await,
        Ok(Swap::Done { .. })
    ));
    assert_eq!(client.exists(&key).await, Ok(false));

    let options = PutOptions { ttl: Some(Duration::from_secs(3600)), ..PutOptions::default() };
    client.put_with("{a}1", vec![0, 255], options).await.unwrap();
    assert!((1..=3600).contains(&client.execute::<i64>(command("TTL {a}1")).await.unwrap()));
    let put = Mutation::Put { key: "{a}2".into(), value: "2".into(), ttl_ms: None };
    let outcomes =
        client.batch(vec![Mutation::Delete { key: "{a}1".into() }, put], WriteConsistency::Strong).await;
    assert_eq!(outcomes.unwrap()[0], MutationOutcome::Deleted { existed: true });
    assert_eq!(client.delete("{a}2").await, Ok(true));
    assert_eq!(client.delete_with("{a}2", WriteConsistency::Strong).await, Ok(Some(false)));
}

async fn commands(client: Client) {
    assert_eq!(client.execute(Command::new("incrby").arg("{n}1").arg(5)).await, Ok(5_i64));
    assert_eq!(client.execute(command("INCRBYFLOAT {n}1 0.5")).await, Ok(5.5));
    assert_eq!(client.execute(command("SET {n}1 x NX")).await, Ok(false));
    assert_eq!(client.execute(command("MGET {n}1 {n}2")).await, Ok(vec![Some("5.5".to_owned()), None]));
    assert_eq!(client.execute(command("BITOP NOT {n}2 {n}1")).await, Ok(3_usize));
    assert_eq!(client.execute(command("TYPE {n}2")).await, Ok(Bytes::from("string")));
    assert!(matches!(client.execute(command("LCS {n}1 {n}1 IDX")).await, Ok(Reply::Map(_))));
    assert!(matches!(client.execute::<()>(command("INCR {n}1")).await, Err(Error::Command(_))));
    assert!(matches!(client.execute::<i64>(command("GET {n}1")).await, Err(Error::UnexpectedReply(_))));

    let version = client.get("{n}1").await.unwrap().unwrap().version;
    let both = Transaction::new().watch("{n}1", Some(version)).watch("{n}3", None);
    let both = both.command(command("GETSET {n}1 7")).command(command("INCR {n}1"));
    assert_eq!(client.transaction(both.clone()).await, Ok(Some((5.5, 8_i64))));
    assert_eq!(client.transaction::<()>(both).await, Ok(None));
    assert_eq!(client.execute(command("GET {n}1")).await, Ok(8_u64));
}

/// None of these requests may leave a key behind.
async fn refusals(client: Client) {
    let failure = |result: Result<(), Error>| result.err().filter(|error| !error.may_have_executed());
    for line in ["NOSUCH a", "SET a", "GET", "PING"] {
        assert!(matches!(failure(client.execute(command(line)).await), Some(Error::Refused(_))), "{line}");
    }
    assert!(matches!(client.transaction::<()>(Transaction::new()).await, Err(Error::Refused(_))));
    assert!(matches!(
        failure(client.execute(command("MSET foo 1 bar 2")).await),
        Some(Error::SpansShards(_))
    ));
    let apart = ["foo", "bar"].map(|key| Mutation::Put { key: key.into(), value: "1".into(), ttl_ms: None });
    assert!(matches!(client.batch(apart.into(), WriteConsistency::Strong).await, Err(Error::SpansShards(_))));
    let long = vec![0; usize::try_from(MIB).unwrap() + 1];
    assert!(matches!(failure(client.put("long", long).await.map(drop)), Some(Error::TooLarge(_))));
}

/// Reads at most `count` keys.
fn take(runtime: &Runtime, scan: &mut Scan, count: usize) -> Vec<Bytes> {
    std::iter::from_fn(|| runtime.block_on(scan.try_next()).unwrap())
        .take(count)
        .map(|item| item.key)
        .collect()
}

#[test]
fn prefix_scan_returns_each_key_once_across_splits() {
    let (mut cluster, runtime) = (Cluster::start(Settings { shards: 2, ..Settings::default() }), runtime());
    let client = connect(&runtime, &cluster);
    let keys: Vec<Bytes> = ["a", "user:", "user:{foo}", "z"]
        .iter()
        .flat_map(|prefix| (0..150).map(move |at| format!("{prefix}{at}").into()))
        .collect();
    let put = |key: &Bytes| {
        let (client, key) = (client.clone(), key.clone());
        runtime.spawn(async move { client.put(&key, &key).await })
    };
    for written in keys.iter().map(put).collect::<Vec<_>>() {
        runtime.block_on(written).unwrap().unwrap();
    }
    let expected = |prefix: &str| -> Vec<Bytes> {
        let matching = keys.iter().filter(|key| key.starts_with(prefix.as_bytes()));
        let ordered: BTreeSet<_> = matching.map(|key| (slot_of(key), key.clone())).collect();
        ordered.into_iter().map(|(_, key)| key).collect()
    };

    // The last page of a shard is the hard case: it does not say where the shard ended. So the first scan reads whole
    // shards. Each scan has a client of its own, which learns of the splits only through that scan.
    let mut scans: Vec<_> = [("user:", 1000), ("user:", 7), ("", 50), ("user:{foo}1", 5)]
        .map(|(prefix, page)| {
            (prefix, connect(&runtime, &cluster).scan_prefix(prefix).page_size(page), Vec::new())
        })
        .into();
    for slot in [8000, 16000, slot_of(b"foo")] {
        cut_at(&cluster, slot);
        scans.iter_mut().for_each(|(_, scan, found)| found.extend(take(&runtime, scan, 20)));
    }
    cluster.node_mut(1).kill();
    for (prefix, mut scan, mut found) in scans {
        found.extend(take(&runtime, &mut scan, usize::MAX));
        assert_eq!(found, expected(prefix), "{prefix}");
    }

    let items = runtime.block_on(client.scan_prefix("z").try_collect()).unwrap();
    assert!(items.len() == 150 && items.iter().all(|item| item.value.data == item.key));
    let names = client.scan_prefix("z").keys_only().consistency(ReadConsistency::Follower);
    let items = runtime.block_on(names.try_collect()).unwrap();
    assert!(items.len() == 150 && items.iter().all(|item| item.value.data.is_empty()));
}

#[test]
fn client_refuses_only_the_collections_that_it_is_asked_to_read() {
    let (cluster, runtime) = (Cluster::start(Settings::single(2)), runtime());
    let client = connect(&runtime, &cluster);
    assert_eq!(runtime.block_on(client.execute::<i64>(command("HSET {a}hash f v"))), Ok(1));
    runtime.block_on(async {
        // The hash lies between strings of its slot.
        let keys = ["user:1", "user:2", "user:3", "user:{a}", "{a}string"];
        for key in keys {
            client.put(key, key).await.unwrap();
        }
        let refused = client.get("{a}hash").await;
        assert!(matches!(&refused, Err(Error::Refused(why)) if why.starts_with("WRONGTYPE")), "{refused:?}");

        for page in [1, 2, 1000] {
            let mut items = client.scan_prefix("user:").page_size(page).try_collect().await.unwrap();
            items.sort_by_key(|item| item.key.clone());
            assert_eq!(items.iter().map(|item| item.key.clone()).collect::<Vec<_>>(), keys[..4], "{page}");
            assert!(items.iter().all(|item| item.value.data == item.key), "{items:?}");
        }

        let mut scan = client.scan_prefix("{a}");
        for _ in 0..2 {
            let refused = scan.try_next().await;
            assert!(matches!(&refused, Err(Error::Refused(why)) if why.contains("'{a}hash'")), "{refused:?}");
        }
        let items = client.scan_prefix("{a}").keys_only().try_collect().await.unwrap();
        assert_eq!(items.into_iter().map(|item| item.value.data).collect::<Vec<_>>(), ["hash", ""]);
    });
}

#[test]
fn client_logs_in_over_tls() {
    let (cluster, runtime) = (Secured::start("--tls"), runtime());
    cluster.add_user("reader", "+@read ~*");
    let config = Config::new(&cluster.nodes[0].addresses().binary.to_string()).timeout(SOON);
    runtime.block_on(async {
        let admin = Client::connect(Config::from_profile(cluster.path("shop/admin")).unwrap()).await.unwrap();
        admin.put("key", "value").await.unwrap();
        let secure = config.clone().tls(cluster.tls());
        let reader = Client::connect(secure.clone().login("reader", "reader-password")).await.unwrap();
        assert_eq!(reader.execute(command("GET key")).await, Ok("value".to_owned()));
        assert!(matches!(reader.delete("key").await, Err(Error::Denied(_))));
        for wrong in [secure.login("reader", "wrong"), config] {
            assert!(matches!(Client::connect(wrong).await, Err(Error::Unauthenticated(_))));
        }
        assert!(matches!(Config::from_profile(cluster.path("none")), Err(Error::Config(_))));
        assert!(matches!(Client::connect("").await, Err(Error::Config(_))));
    });
}

#[test]
fn blocking_commands_wait_and_scripts_run() {
    let (cluster, runtime) = (Cluster::start(Settings::single(2)), runtime());
    let client = connect(&runtime, &cluster);
    runtime.block_on(async {
        client.execute::<()>(command("XADD s 1 old 1")).await.unwrap();
        for (waits, adds) in [("BLPOP q 0", "RPUSH q new"), ("XREAD BLOCK 0 STREAMS s $", "XADD s * new 1")] {
            let other = client.clone();
            let waiting = tokio::spawn(async move { other.execute::<Reply>(command(waits)).await });
            tokio::time::sleep(Duration::from_millis(500)).await;
            while !waiting.is_finished() {
                client.execute::<()>(command(adds)).await.unwrap();
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
            let reply = format!("{:?}", waiting.await.unwrap().unwrap());
            assert!(reply.contains("new") && !reply.contains("old"), "{waits}: {reply}");
        }
        assert_eq!(client.execute::<Option<Reply>>(command("BZPOPMIN z 0.05")).await, Ok(None));
        let script = Command::new("EVAL").args(["return redis.call('INCRBY', KEYS[1], 5)", "1", "n"]);
        assert_eq!(client.execute::<i64>(script).await, Ok(5));
    });
}
