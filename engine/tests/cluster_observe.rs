//! What an operator sees of requests: latency, errors, the load of shards, the busiest keys, and Redis's own tools.

use std::time::{Duration, Instant};

use net::protocol::{Op, ReadConsistency};
use net::resp::Value;
use serde_json::Value as Json;

use crate::client::{Http, percent_encode};
use crate::harness::{Cluster, Redis, SOON, Settings, Wire, key_in, shard_of, until, with_client};

/// Starts a node with two cores. It spreads connections over them in turn.
fn one_node() -> Cluster {
    Cluster::start(Settings { cores: 2, ..Settings::single(2) })
}

/// Opens a connection, and waits until the node knows it.
fn redis(cluster: &Cluster) -> Redis {
    let mut redis = Redis::connect(cluster.node(1).resp);
    assert!(matches!(redis.ask("CLIENT ID"), Value::Integer(_)));
    redis
}

fn http(cluster: &Cluster, node: u64) -> Http {
    Http::connect(cluster.node(node).http, SOON)
}

fn text(value: &Value) -> String {
    match value {
        Value::Bulk(text) | Value::Verbatim { text, .. } => String::from_utf8_lossy(text).into_owned(),
        Value::Error(text) => text.clone(),
        Value::Integer(number) => number.to_string(),
        other => panic!("{other:?}"),
    }
}

fn items(value: &Value) -> &[Value] {
    let Value::Array(items) = value else { panic!("{value:?}") };
    items
}

/// Returns the sum of the samples of a node that begin with `ringkv_SERIES` and contain `part`.
fn metric(cluster: &Cluster, node: u64, series: &str, part: &str) -> f64 {
    let document = String::from_utf8(http(cluster, node).get("/metrics").body).expect("text");
    let samples =
        document.lines().filter(|it| it.starts_with(&format!("ringkv_{series}")) && it.contains(part));
    samples.map(|line| line.rsplit(' ').next().and_then(|it| it.parse::<f64>().ok()).expect("a number")).sum()
}

/// Returns the commands of the slow log, the newest first.
fn slow_commands(redis: &mut Redis) -> Vec<String> {
    let line = |entry: &Value| items(&items(entry)[3]).iter().map(text).collect::<Vec<_>>().join(" ");
    items(&redis.ask("SLOWLOG GET -1")).iter().map(line).collect()
}

#[test]
fn requests_count_by_protocol_operation_and_reason() {
    let cluster = one_node();
    for mut redis in [redis(&cluster), redis(&cluster)] {
        redis.ask_all(&["SET a 1", "GET a", "GET a", "STRLEN a", "INCRBY a x", "DEL a", "KEYS *"]);
        redis.ask_all(&[
            "DEBUG SLEEP 0.05",
            "ACL SETUSER weak on >secret +ping",
            "AUTH weak secret",
            "GET a",
        ]);
    }
    let mut client = http(&cluster, 1);
    let statuses = [
        client.request("PUT", "/v1/kv/b", &[], b"1").status,
        client.request("PUT", "/v1/kv/b", &[("if-none-match", "*")], b"2").status,
        client.request("POST", "/set", &[], b"no JSON").status,
        client.get("/v1/kv/missing").status,
    ];
    assert_eq!(statuses, [200, 412, 400, 404]);
    let (map, consistency) = (cluster.map(), ReadConsistency::Linearizable);
    for core in 0..2 {
        let (mut wire, _) = Wire::connect(cluster.node(1).binary, Some(core)).expect("the node accepts");
        let get = || Op::Get { key: "b".into(), consistency };
        (0..20).for_each(|_| assert!(wire.call(shard_of(&map, b"b"), get()).is_ok()));
        assert!(wire.call(u32::MAX, get()).is_err());
    }
    let expected = [
        ("redis", "get", 6, "denied", 2),
        ("redis", "set", 2, "", 0),
        ("redis", "delete", 2, "", 0),
        ("redis", "read", 2, "", 0),
        ("redis", "write", 2, "invalid", 2),
        ("redis", "scan", 2, "", 0),
        ("http", "set", 3, "invalid", 1),
        ("http", "get", 1, "", 0),
        ("binary", "get", 42, "redirected", 2),
    ];
    for (protocol, operation, requests, reason, errors) in expected {
        let labels = format!("protocol=\"{protocol}\",operation=\"{operation}\"");
        let of_reason = format!("{labels},reason=\"{reason}\"");
        let found = [
            metric(&cluster, 1, "request_seconds_count", &labels),
            metric(&cluster, 1, "request_errors_total", &labels),
            metric(&cluster, 1, "request_errors_total", &of_reason),
        ];
        assert_eq!(found, [requests, errors, errors].map(f64::from), "{labels}");
    }
    let seconds = |labels| metric(&cluster, 1, "request_seconds_sum", labels);
    assert!(seconds("protocol=\"redis\",operation=\"other\"") >= 0.1, "two clients have slept");
    assert!(seconds("protocol=\"binary\",operation=\"get\"") > 0.0);
}

#[test]
fn load_of_shards_is_in_metrics_and_admin_map() {
    let cluster = Cluster::start(Settings { shards: 2, cores: 2, ..Settings::steady() });
    let (leader, map) = (cluster.wait_for_preferred_leaders()[&1], cluster.map());
    let keys: Vec<_> = (0..100).map(|number| key_in(&map, 1, &format!("key-{number}-"))).collect();
    let busy = keys[0].clone();
    with_client(cluster.endpoints(), async move |client| {
        for key in keys.iter().chain(&keys) {
            client.put(key.clone(), vec![7; 1000]).await.expect("the cluster works");
        }
    });
    // The executor applies puts itself, within one turn.
    assert!(metric(&cluster, leader, "stage_seconds_sum", "core=\"1\",stage=\"apply\"") > 0.0);
    let mut redis = Redis::connect(cluster.node(leader % 3 + 1).resp);
    let get = format!("GET {}", String::from_utf8_lossy(&busy));
    let load = until("the load of shard 1", SOON, || {
        redis.ask_all(&[get.as_str(); 50]);
        let map: Json = serde_json::from_str(&cluster.run(0, "admin map --output json").out).expect("JSON");
        let load = map["load"].clone();
        let is_known = load[0]["keys"] == 100 && load[0]["reads_per_s"].as_f64() > Some(0.0);
        if is_known && load[1].is_object() { Ok(load) } else { Err(load.to_string()) }
    });
    assert!(load[0]["shard"] == 1 && load[0]["bytes"].as_u64() >= Some(100_000), "{load}");
    assert!(load[1]["shard"] == 2 && load[1]["keys"] == 0 && load[1]["reads_per_s"] == 0.0, "{load}");
    let table = cluster.run(0, "admin map").out;
    let row = table.lines().find(|line| line.contains(" 0-8191 ")).expect("the row of shard 1");
    assert!(table.contains("requests/s") && row.contains(" 100 ") && row.contains(" KiB "), "{table}");
    until("the metrics of shard 1", SOON, || {
        let of = |series, part| metric(&cluster, leader, series, part);
        let found = [
            of("shard_keys", "shard=\"1\""),
            of("shard_requests_total", "shard=\"1\",kind=\"write\""),
            of("shard_requests_total", "shard=\"1\",kind=\"read\""),
        ];
        let is_known = found[0] == 100.0 && found[1] >= 200.0 && found[2] >= 50.0;
        is_known.then_some(()).ok_or(format!("{found:?}"))
    });
    assert_eq!(metric(&cluster, leader, "shard_requests_total", "shard=\"2\""), 0.0);
}

#[test]
fn describe_tells_hibernating_from_dead() {
    let mut cluster = Cluster::start(Settings { shards: 1, ..Settings::default() });
    let leader = cluster.wait_for_preferred_leaders()[&1];
    let mut awake_at = Instant::now();
    let mut describe_asleep = |cluster: &Cluster| {
        if metric(cluster, leader, "shard_asleep", "shard=\"1\"") != 1.0 {
            awake_at = Instant::now();
        }
        // For an election timeout the followers still count as heard, and the shard is described like an active one.
        if awake_at.elapsed() < Duration::from_secs(2) {
            return Err("the shard has not hibernated for long enough".to_owned());
        }
        Ok(cluster.run(0, "admin describe 1").out)
    };
    let has = |table: String, hibernating, silent| {
        let found = (table.matches("  hibernating").count(), table.matches("no recent contact").count());
        if found == (hibernating, silent) { Ok(()) } else { Err(table) }
    };
    until("a hibernating shard", SOON, || has(describe_asleep(&cluster)?, 3, 0));
    cluster.node_mut(leader % 3 + 1).kill();
    until("a dead follower", SOON, || has(cluster.run(0, "admin describe 1").out, 0, 1));
}

#[test]
fn hot_keys_are_shown_only_to_users_who_may_list_them() {
    let cluster = one_node();
    let mut redis = redis(&cluster);
    for rules in [
        "monitor ~* +metrics",
        "shop ~shop:* +metrics +scan",
        "other-db ~* db=1 +metrics +scan",
        "app ~* +scan",
    ] {
        assert_eq!(redis.ask(&format!("ACL SETUSER {rules} on >secret")), Value::OK);
    }
    let (markup, mut client) = (format!("/v1/kv/{}", percent_encode(b"<b>\xff")), http(&cluster, 1));
    let mut hot_keys = |user: &str| {
        redis.ask_all(&["INCR shop:cart"; 30]);
        (0..5).for_each(|_| assert_eq!(client.get(&markup).status, 404));
        let login = format!("Bearer {user}:secret");
        client.request("GET", "/v1/hot-keys", &[("authorization", login.as_str())], b"")
    };
    let all = until("two hot keys", SOON, || {
        let all = hot_keys("default").json();
        let is_known = all["keys"][0]["key"] == "shop:cart" && all["keys"][1].is_object();
        if is_known { Ok(all) } else { Err(all.to_string()) }
    });
    assert_eq!(all["keys"][0]["shard"], shard_of(&cluster.map(), b"shop:cart"));
    assert!(all["keys"][1]["key_base64"] == "PGI+/w==" && all["hidden"] == 0, "{all}");
    for (user, shown, hidden) in [("shop", 1, 1), ("monitor", 0, 2), ("other-db", 0, 2)] {
        let seen = hot_keys(user).json();
        assert!(
            seen["keys"].as_array().map(Vec::len) == Some(shown) && seen["hidden"] == hidden,
            "{user}: {seen}"
        );
    }
    assert_eq!(hot_keys("app").status, 403);
    for route in ["/metrics", "/status"] {
        assert!(!String::from_utf8_lossy(&client.get(route).body).contains("shop:cart"), "{route}");
    }
}

#[test]
fn slow_log_has_slow_commands_of_all_cores() {
    let cluster = one_node();
    let (mut first, mut second) = (redis(&cluster), redis(&cluster));
    let defaults = first.ask("CONFIG GET slowlog-*");
    let defaults: Vec<String> = items(&defaults).iter().map(text).collect();
    assert_eq!(defaults, ["slowlog-log-slower-than", "10000", "slowlog-max-len", "128"]);
    assert_eq!(second.ask_all(&["CLIENT SETNAME worker", "DEBUG SLEEP 0.02"]), [Value::OK; 2]);
    let latest = first.ask("SLOWLOG GET 1");
    let [_, wall_s, us, args, peer, name] = items(&items(&latest)[0]) else { panic!("{latest:?}") };
    assert!(
        matches!((wall_s, us), (Value::Integer(1_700_000_000..), Value::Integer(20_000..))),
        "{latest:?}"
    );
    assert_eq!(items(args).iter().map(text).collect::<Vec<_>>(), ["DEBUG", "SLEEP", "0.02"]);
    let address = second.stream.local_addr().expect("a socket").to_string();
    assert_eq!((text(peer), text(name)), (address, "worker".to_owned()));

    assert_eq!(first.ask("CONFIG SET slowlog-log-slower-than 0 slowlog-max-len 3"), Value::OK);
    let (value, keys) = ("v".repeat(130), vec!["k"; 40].join(" "));
    second.ask_all(&["PING", "GET k", &format!("SET k {value}"), &format!("DEL {keys}")]);
    let expected = [
        format!("DEL {} ... (10 more arguments)", &keys[..59]),
        format!("SET k {}... (2 more bytes)", &value[..128]),
        "GET k".to_owned(),
    ];
    assert_eq!(slow_commands(&mut first), expected);
    assert!(text(&first.ask("CONFIG SET slowlog-max-len 9 port 1")).contains("immutable"));
    assert_eq!(first.ask("SLOWLOG LEN"), Value::Integer(3), "a failed CONFIG SET changes nothing");
    for command in ["CONFIG SET slowlog-log-slower-than -1", "SLOWLOG RESET", "DEBUG SLEEP 0.02"] {
        assert_eq!(first.ask(command), Value::OK);
    }
    assert_eq!(second.ask("SLOWLOG LEN"), Value::Integer(0));
}

#[test]
fn slow_log_hides_passwords_and_foreign_data() {
    let cluster = one_node();
    let (mut admin, mut limited) = (redis(&cluster), redis(&cluster));
    assert_eq!(admin.ask("CONFIG SET slowlog-log-slower-than 0"), Value::OK);
    assert_eq!(admin.ask("ACL SETUSER limited on >hunter2 ~own:* +@all"), Value::OK);
    admin.ask_all(&[
        "SET foreign confidential",
        "CONFIG SET requirepass hunter2",
        "AUTH hunter2",
        "AUHT hunter2",
    ]);
    admin.ask_all(&["HELLO hunter2", "HELLO 2 AUTH hunter2 x", "MULTI", "AUTH x hunter2", "EXEC"]);
    assert_eq!(limited.ask("AUTH limited hunter2"), Value::OK);
    let all = slow_commands(&mut admin).join("\n");
    assert!(!all.contains("hunter2") && all.contains("AUTH (redacted) (redacted)"), "{all}");
    assert!(all.contains("SET foreign confidential") && all.contains("slowlog-log-slower-than 0"), "{all}");
    let seen = slow_commands(&mut limited).join("\n");
    assert!(!seen.contains("foreign") && seen.contains("SET (redacted) (redacted)"), "{seen}");
}

#[test]
fn commandstats_add_up_all_cores_until_a_reset() {
    let cluster = one_node();
    let (mut first, mut second) = (redis(&cluster), redis(&cluster));
    for redis in [&mut first, &mut second] {
        redis.ask_all(&[
            "SET a x",
            "GET a",
            "get a",
            "GET",
            "INCR a",
            "NOPE",
            "RENAME a b",
            "OBJECT ENCODING a",
        ]);
    }
    let stats = text(&first.ask("INFO commandstats"));
    let expected = [
        ("get", 4, 2, 0),
        ("set", 2, 0, 0),
        ("incr", 2, 0, 2),
        ("rename", 0, 2, 0),
        ("object|encoding", 2, 0, 0),
    ];
    for (name, calls, rejected, failed) in expected {
        let (start, end) =
            (format!("cmdstat_{name}:calls={calls},usec="), format!("={rejected},failed_calls={failed}"));
        assert!(
            stats.lines().any(|line| line.starts_with(&start) && line.ends_with(&end)),
            "{name}: {stats}"
        );
    }
    assert!(!stats.contains("cmdstat_set:calls=2,usec=0,") && !stats.contains("nope"), "{stats}");
    assert!(
        text(&first.ask("INFO all")).contains("cmdstat_get") && !text(&first.ask("INFO")).contains("cmdstat")
    );
    assert_eq!(first.ask("CONFIG RESETSTAT"), Value::OK);
    second.ask("GET a");
    let stats = text(&first.ask("INFO commandstats"));
    assert!(stats.contains("cmdstat_get:calls=1,") && !stats.contains("cmdstat_set"), "{stats}");
}

#[test]
fn info_counts_hits_misses_expired_keys_and_rejected_connections() {
    let settings = Settings { cores: 2, one_shard: true, ..Settings::single(2) };
    let cluster = Cluster::start(Settings { connections_max: 8, ..settings });
    let mut client = redis(&cluster);
    client.ask_all(&["SET a x", "SET b x PX 1", "SET foo x PX 1", "MGET a no none", "EXISTS a no"]);
    assert_eq!([client.ask("GET a"), client.ask("GET no")], [Value::bulk("x"), Value::Null]);
    let stats = until("the removal of two keys", SOON, || match text(&client.ask("INFO stats")) {
        stats if stats.contains("expired_keys:2\r") => Ok(stats),
        stats => Err(stats),
    });
    assert!(stats.contains("keyspace_hits:3\r\nkeyspace_misses:4\r"), "{stats}");
    assert!(text(&client.ask("INFO server")).contains("ringkv_databases:sharded\r"));
    let mut one_shard = Redis::connect(cluster.node(1).resp_one_shard);
    assert!(text(&one_shard.ask("INFO server")).contains("ringkv_databases:one-shard\r"));
    let _too_many = [(); 8].map(|()| Redis::connect(cluster.node(1).resp));
    until("a refusal", SOON, || match text(&client.ask("INFO stats")) {
        stats if stats.contains("rejected_connections:") && !stats.contains("rejected_connections:0") => {
            Ok(())
        }
        stats => Err(stats),
    });
}

#[test]
fn client_kill_closes_connections_of_all_cores() {
    let cluster = one_node();
    let mut admin = redis(&cluster);
    assert_eq!(admin.ask("ACL SETUSER app on >secret ~* +@all -@admin"), Value::OK);
    let mut others: Vec<Redis> = (0..7).map(|_| redis(&cluster)).collect();
    let address = |redis: &Redis| redis.stream.local_addr().expect("a socket");
    assert_eq!(admin.ask(&format!("CLIENT KILL {}", address(&others[0]))), Value::OK);
    assert_eq!(text(&admin.ask(&format!("CLIENT KILL {}", address(&others[0])))), "ERR No such client");
    let id = text(&others[1].ask("CLIENT ID"));
    assert_eq!(admin.ask(&format!("CLIENT KILL ID {id} ADDR {}", address(&others[2]))), Value::Integer(0));
    assert_eq!(admin.ask(&format!("CLIENT KILL ID {id}")), Value::Integer(1));
    for app in &mut others[2..4] {
        assert_eq!(app.ask("AUTH app secret"), Value::OK);
        assert!(text(&app.ask("CLIENT KILL TYPE normal")).starts_with("NOPERM"));
    }
    assert_eq!(admin.ask("CLIENT KILL USER app"), Value::Integer(2));
    // A client that kills itself gets the reply, and its further commands are not executed.
    let own = format!("CLIENT KILL {}", address(&others[4]));
    others[4].send(&[&own, "SET after 1"]);
    assert_eq!((others[4].read(), others[4].read()), (Some(Value::OK), None));
    others.remove(4);
    until("three connections", SOON, || {
        let list = text(&admin.ask("CLIENT LIST"));
        if list.lines().count() == 3 { Ok(()) } else { Err(list) }
    });
    assert_eq!(admin.ask(&format!("CLIENT KILL LADDR {}", cluster.node(1).resp)), Value::Integer(2));
    assert!(others.iter_mut().all(|other| other.read().is_none()));
    assert_eq!(admin.ask("EXISTS after"), Value::Integer(0));
    until("the slots of the killed connections", SOON, || match metric(&cluster, 1, "connections ", "") {
        ..=2.0 => Ok(()),
        count => Err(format!("{count} connections")),
    });
    assert_eq!((admin.ask("CLIENT KILL TYPE normal SKIPME no"), admin.read()), (Value::Integer(1), None));
    assert_eq!(cluster.node(1).wait_to_say_within("client kill USER app", 1, SOON), 1);
}
