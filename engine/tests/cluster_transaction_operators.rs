//! What operators see of transactions across shards: status, metrics, dumps, backups and recoveries. The tests send the steps
//! of a coordinator themselves, so that they can stop between them.

use std::fs;

use bytes::Bytes;
use engine_node::machine::directive::Space;
use engine_node::machine::transaction::{Attempt, Kind, Prepared, Step};
use net::ClientConfig;
use net::blocking::Client;
use net::client::Target;
use net::credentials::Secret;
use net::protocol::{Access, Answer, Op, Program, WriteConsistency};
use net::resp::Value;
use net::slot::slot_of;

use crate::client::Http;
use crate::cluster_dump;
use crate::harness::{Cluster, Operator, Redis, SOON, Said, Settings, await_no_locks, key_in, now_ms, until};

/// Returns a client with the cluster secret, because only nodes may send steps.
fn client_as_node(cluster: &Cluster) -> Client {
    let mut config = ClientConfig { request_timeout: SOON, ..ClientConfig::new(cluster.endpoints()) };
    config.credentials.secret = Some(Secret::load(&cluster.secret_file()).expect("a secret"));
    Client::connect(config).expect("a node answers")
}

fn start(settings: Settings) -> (Cluster, Operator, Client) {
    let cluster = Cluster::prepare(settings);
    cluster.share_secret();
    let cluster = Cluster::start_prepared(cluster);
    let (operator, client) = (Operator::of(&cluster), client_as_node(&cluster));
    (cluster, operator, client)
}

/// Sends a step to the shard of a key. A prepare sets that key to `new`. Returns the step's entry.
fn send(client: &Client, step: &Step, key: &Bytes) -> Prepared {
    send_in((Space::Sharded, 0), client, step, key)
}

fn send_in((space, namespace): (Space, u8), client: &Client, step: &Step, key: &Bytes) -> Prepared {
    let slot = space.owner_slot(namespace, key);
    let mut program = Program::single(slot, namespace, vec!["SET".into(), key.clone(), "new".into()]);
    program.commands.truncate((step.kind == Kind::Prepare).into());
    program.commands.splice(..0, [step.directive()].into_iter().chain(space.directive()));
    let op = Op::Execute { program, consistency: Access::Write(WriteConsistency::Strong) };
    let shards = client.cluster_map().shards;
    let shard =
        shards.iter().find(|it| it.slots.is_some_and(|it| it.contains(slot))).expect("each slot has one");
    match client.call(Target::Shard(shard.id), op) {
        Ok(Answer::Executed { index, replies: Some(_), .. }) => Prepared { slot, index },
        other => panic!("{other:?}"),
    }
}

fn text(key: &Bytes) -> &str {
    str::from_utf8(key).expect("a text")
}

fn value_of(client: &Client, key: &Bytes) -> Bytes {
    client.get(key.clone()).expect("a read").expect("a value").data
}

#[test]
fn status_and_metrics_show_a_lock_whose_home_is_down() {
    let (mut cluster, operator, client) =
        start(Settings { shards: 3, replicas: 1, cores: 2, ..Settings::steady() });
    let (map, leaders) = (cluster.map(), cluster.wait_until_all_shards_have_leaders());
    let home = (1..=3).find(|it| leaders[it] != leaders[&0]).expect("the shards are spread");
    let shard = (1..=3).find(|it| leaders[it] != leaders[&home]).expect("the shards are spread");
    let (key, node) = (key_in(&map, shard, "secret"), leaders[&shard]);
    let mut redis = Redis::connect(cluster.node(node).resp);
    assert_eq!(redis.ask("ACL SETUSER monitor ~* +metrics on >word"), Value::OK);
    client.put(key.clone(), "old").expect("a write");
    cluster.node_mut(leaders[&home]).kill();
    let attempt =
        Attempt { id: 1, began_ms: now_ms(), home: slot_of(&key_in(&map, home, "k")), patience_ms: 1_600 };
    send(&client, &Step::new(Kind::Prepare, attempt, Vec::new()), &key);
    // Steps that may not wait are refused at once, and count as waits.
    let step = Step { waits: false, ..Step::new(Kind::Prepare, Attempt { id: 2, ..attempt }, Vec::new()) };
    let mut program = Program::single(slot_of(&key), 0, vec!["GET".into(), key.clone()]);
    program.commands.insert(0, step.directive());
    let op = Op::Execute { program, consistency: Access::Write(WriteConsistency::Strong) };
    (0..500).for_each(|_| assert!(client.call(Target::Shard(shard), op.clone()).is_err()));

    let said = until("an old lock", SOON, || {
        let said = operator.run(1, "status").out;
        if said.contains("#ringkvkeyslocked") { Ok(said) } else { Err(said) }
    });
    assert!(said.contains(&format!("shard {shard}: transactions lock 1 key,")), "{said}");
    assert!(said.contains(&format!(" s for shard {home}, which has no leader")), "{said}");
    assert!(said.contains(&format!("most for \"{}\" (", text(&key))), "{said}");
    let mut as_monitor = operator.command("status");
    as_monitor.env("RINGKV_USER", "monitor").env("RINGKV_PASSWORD", "word");
    let said = Said::of(as_monitor, 1).out;
    assert!(said.contains("needs the permission `scan`") && !said.contains("secret"), "{said}");
    let metric = |name: &str| cluster.node(node).metric(name).expect("a metric");
    assert_eq!(metric("ringkv_transaction_locks"), 1);
    assert!(metric("ringkv_transaction_waits_total") >= 500 && metric("ringkv_transaction_key_waits") >= 100);
    let mut http = Http::connect(cluster.node(node).http, SOON);
    let [metrics, status] =
        ["/metrics", "/status"].map(|it| String::from_utf8_lossy(&http.get(it).body).into_owned());
    assert!(!metrics.contains("secret") && !status.contains("secret"));
    let name = format!("ringkv_transaction_lock_age_seconds{{shard=\"{shard}\"}} ");
    let age = metrics.lines().find_map(|line| line.strip_prefix(&name)?.parse::<f64>().ok());
    assert!(age.is_some_and(|seconds| seconds > 3.0), "{age:?}");

    cluster.node_mut(leaders[&home]).start();
    assert!(!operator.run(0, "status --wait 60").out.contains("oldest lock"));
    await_no_locks(&cluster).expect("the home aborts the attempt");
    assert_eq!(value_of(&client, &key), "old");
}

#[test]
fn dump_finishes_committed_parts_and_drops_the_others() {
    let (cluster, operator, client) = start(Settings { nodes: 1, shards: 2, ..Settings::steady() });
    let home = key_in(&cluster.map(), 1, "home");
    let keys = ["committed", "undecided"].map(|name| key_in(&cluster.map(), 2, name));
    let [(attempt, parts), _] = [(1, &keys[0]), (2, &keys[1])].map(|(id, key)| {
        client.put(key.clone(), "old").expect("a write");
        let attempt = Attempt { id, began_ms: now_ms(), home: slot_of(&home), patience_ms: u16::MAX };
        (attempt, vec![send(&client, &Step::new(Kind::Prepare, attempt, Vec::new()), key)])
    });
    send(&client, &Step::new(Kind::Decide, attempt, parts), &home);
    operator.run(0, "dump all.dump");
    let dumped = cluster_dump::parse(&fs::read(operator.path("all.dump")).expect("a dump"));
    assert_eq!(keys.map(|key| dumped[&(0, text(&key).to_owned())].0.clone()), [b"new", b"old"]);
    assert_eq!(cluster.node(1).metric("ringkv_transaction_locks").expect("a metric"), 2);
}

#[test]
fn backup_get_and_recover_handle_open_parts() {
    let (mut cluster, operator, client) = start(Settings { nodes: 1, shards: 2, ..Settings::steady() });
    let home = key_in(&cluster.map(), 1, "home");
    let [committed, undecided] = ["committed", "undecided"].map(|name| key_in(&cluster.map(), 2, name));
    let prepare = |id, key: &Bytes| {
        client.put(key.clone(), "old").expect("a write");
        let attempt = Attempt { id, began_ms: now_ms(), home: slot_of(&home), patience_ms: u16::MAX };
        (attempt, vec![send(&client, &Step::new(Kind::Prepare, attempt, Vec::new()), key)])
    };
    let backup = operator.start_backup("");
    operator.wait_for_present();
    let (attempt, parts) = prepare(1, &committed);
    prepare(2, &undecided);
    send(&client, &Step::new(Kind::Decide, attempt, parts.clone()), &home);
    assert_eq!(cluster.node(1).metric("ringkv_transaction_decisions").expect("a metric"), 1);
    operator.wait_for_present();
    drop(backup);
    for (key, file) in [(&committed, "committed.dump"), (&undecided, "undecided.dump")] {
        operator.run(0, &format!("backup get URL --key key --dump {file} {}", text(key)));
    }

    let finish = send(&client, &Step::new(Kind::Finish, attempt, parts), &committed).index;
    cluster.kill_all();
    let mut recover = operator.command(&format!("recover --yes --skip 2:{finish} --config"));
    recover.arg(cluster.node(1).config_path());
    let said = Said::of(recover, 0).out;
    assert!(said.contains("may remain in some of them only"), "{said}");
    let listed = format!("with the keys \"{}\"; it takes effect only if shard 1 has", text(&undecided));
    assert!(said.contains(&listed) && !said.contains(text(&committed)), "{said}");
    cluster.start_until_led();
    let client = client_as_node(&cluster);
    assert_eq!(value_of(&client, &committed), "old");

    send(&client, &Step::new(Kind::Finish, Attempt { id: 2, ..attempt }, Vec::new()), &undecided);
    client.put(undecided.clone(), "later").expect("a write");
    ["load committed.dump", "load undecided.dump"].into_iter().for_each(|line| _ = operator.run(0, line));
    assert_eq!([&committed, &undecided].map(|key| value_of(&client, key)), ["new", "old"]);
}

#[test]
fn open_part_in_a_redis_database_is_seen_or_awaited() {
    let (cluster, operator, client) =
        start(Settings { nodes: 1, shards: 2, one_shard: true, ..Settings::steady() });
    let (key, connect) = (Bytes::from("k"), || Redis::when_serving(cluster.node(1).resp_one_shard, 9));
    let backup = operator.start_backup("");
    operator.wait_for_present();
    let attempt = Attempt { id: 1, began_ms: now_ms(), home: 0, patience_ms: u16::MAX };
    let send = |database, kind, parts| {
        send_in((Space::OneShard, database), &client, &Step::new(kind, attempt, parts), &key)
    };
    let parts = vec![send(9, Kind::Prepare, Vec::new())];
    send(0, Kind::Decide, parts.clone());
    operator.wait_for_present();
    drop(backup);
    operator.run(0, "backup get URL --key key --one-shard --namespace 9 --dump backup.dump k");
    operator.run(0, "dump live.dump");

    let reads = ["KEYS *", "DBSIZE", "RANDOMKEY", "EVAL return(redis.call('GET','k')) 0"];
    let waiting = reads.map(|read| {
        let mut redis = connect();
        redis.send(&[read]);
        redis
    });
    // A read that does not wait for the part gets time to return the old state.
    std::thread::sleep(std::time::Duration::from_millis(200));
    send(9, Kind::Finish, parts);
    let expected =
        [Value::Array(vec![Value::bulk("k")]), Value::Integer(1), Value::bulk("k"), Value::bulk("new")];
    assert_eq!(waiting.map(|mut redis| redis.read().expect("a reply")), expected);
    for dump in ["backup.dump", "live.dump"] {
        connect().ask("DEL k");
        operator.run(0, &format!("load {dump}"));
        assert_eq!(connect().ask("GET k"), Value::bulk("new"), "{dump}");
    }
}
