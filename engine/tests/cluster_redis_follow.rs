//! `ringkv load redis://…` with real servers: the check, the copy, their later writes, the comparison, and the end of the move.

#[path = "redis_follow/safety.rs"]
mod safety;
#[path = "redis_follow/sources.rs"]
mod sources;

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use std::{fs, thread};

use net::resp::Value;

use crate::harness::{
    Cluster, Process, RandomWriter, Redis, SOON, Said, Settings, Source, load_command, scratch, text_of,
    until,
};

fn start(nodes: u64) -> Cluster {
    Cluster::start(Settings {
        nodes,
        shards: 3,
        one_shard: true,
        request_timeout_ms: 15_000,
        ..Settings::steady()
    })
}

/// Runs `ringkv load`, checks its exit code, and returns all that it wrote.
#[track_caller]
fn load(cluster: &Cluster, code: i32, arguments: &str) -> String {
    let mut process = Process::start(load_command(&cluster.endpoints(), arguments));
    assert_eq!(process.wait_exit(), Some(code), "{arguments}: {}", process.log());
    process.log()
}

/// Runs `--check`, which needs no cluster, and returns its report.
#[track_caller]
fn check(arguments: &str, code: i32) -> String {
    let mut command = load_command(&[], &format!("{arguments} --check"));
    command.env_remove("RINGKV_ENDPOINTS");
    Said::of(command, code).out
}

fn follow(cluster: &Cluster, arguments: &str) -> Process {
    Process::start(load_command(&cluster.endpoints(), &format!("{arguments} --follow")))
}

#[track_caller]
fn has(said: &str, words: &[&str]) {
    words.iter().for_each(|words| assert!(said.contains(words), "`{words}` is missing in: {said}"));
}

/// Waits until a key of the first one-shard database has a value.
#[track_caller]
fn arrives(cluster: &Cluster, follower: &Process, key: &str, value: &'static str) {
    let mut client = Redis::connect(cluster.node(1).resp_one_shard);
    until("the write to arrive", SOON, || match client.ask(&format!("GET {key}")) {
        found if found == Value::bulk(value) => Ok(()),
        found => Err(format!("{found:?}\n{}", follower.log())),
    });
}

/// Writes all the time, while the follower is killed five times and a node once. Then both sides must be equal.
fn stays_equal(sources: &[Source], options: &str) {
    let (mut cluster, is_writing) = (start(3), AtomicBool::new(true));
    let arguments = format!("{}{options}", sources[0].url());
    let mut writer = RandomWriter::new(sources, sources.len() == 1, 7);
    writer.write(2_000);
    for source in sources {
        let fill = "EVAL for\ti=1,9000\tdo\tredis.call('rpush',KEYS[1],string.rep(i,30))\tend 1 long";
        source.client().ask(fill);
    }
    let follower = thread::scope(|scope| {
        scope.spawn(|| {
            for _ in (0..20_000).take_while(|_| is_writing.load(Ordering::Relaxed)) {
                writer.write(10);
                thread::sleep(Duration::from_millis(5));
            }
        });
        let mut follower = follow(&cluster, &arguments);
        for kill in 0..5 {
            if kill > 0 {
                follower.wait_to_say("following: lag");
            }
            thread::sleep(Duration::from_millis(150));
            if kill == 2 {
                let leader = cluster.wait_until_all_shards_have_leaders()[&1];
                cluster.node_mut(leader).kill();
                cluster.node_mut(leader).start();
            }
            let said = follower.kill();
            assert!(kill < 2 || !said.contains("copying all keys again"), "{said}");
            // Keys expire meanwhile, whose life the server has extended.
            thread::sleep(Duration::from_millis(if kill == 3 { 2_500 } else { 0 }));
            follower = follow(&cluster, &arguments);
        }
        follower.wait_to_say("following: lag");
        is_writing.store(false, Ordering::Relaxed);
        follower
    });
    has(&load(&cluster, 0, &format!("{arguments} --finish")), &["continuing", "the move is finished"]);
    assert_eq!({ follower }.wait_exit(), Some(0));
    has(&load(&cluster, 0, &format!("{arguments} --compare")), &["equal in all"]);
}

#[test]
fn copy_of_the_system_redis_stays_equal() {
    stays_equal(&[Source::start(Source::SYSTEM, "--repl-diskless-sync no")], "");
}

#[test]
fn copies_of_other_versions_stay_equal() {
    for (name, options) in [("redis-6.2", " --sharded"), ("redis-8.8", ""), ("valkey-9.1", " --sharded")] {
        let Some(program) = Source::installed(name) else { continue };
        stays_equal(&[Source::start(&program, "--repl-diskless-sync yes")], options);
    }
}

#[test]
fn copy_of_a_redis_cluster_stays_equal() {
    stays_equal(&redis_cluster(Source::SYSTEM, ""), "");
}

/// Starts three masters, and gives them all slots.
fn redis_cluster(program: &str, options: &str) -> [Source; 3] {
    let sources = [(); 3]
        .map(|()| Source::start(program, &format!("--cluster-enabled yes --cluster-port # {options}")));
    let Value::Array(bus) = sources[0].client().ask("CONFIG GET cluster-port") else { panic!("a setting") };
    let (Value::Bulk(bus), first) = (&bus[1], sources[0].address) else { panic!("a port") };
    for (source, slots) in sources.iter().zip(["0 5000", "5001 11000", "11001 16383"]) {
        let meet = format!("CLUSTER MEET {} {} {}", first.ip(), first.port(), bus.escape_ascii());
        assert_eq!(
            source.client().ask_all(&[&format!("CLUSTER ADDSLOTSRANGE {slots}"), &meet]),
            [Value::OK; 2]
        );
    }
    for source in &sources {
        until("the masters to meet", SOON, || match format!("{:?}", source.client().ask("CLUSTER INFO")) {
            info if info.contains("cluster_state:ok") => Ok(()),
            info => Err(info),
        });
    }
    sources
}

#[test]
fn comparison_finds_each_kind_of_difference_and_no_default_deletes() {
    let (cluster, source) = (start(1), Source::start(Source::SYSTEM, ""));
    let writes = [
        "MSET gone 1 text 1 kind 1 time 1",
        "RPUSH list a b",
        "HSET hash a 1",
        "ZADD zset 1 a",
        "XADD log 1-1 a b",
    ];
    source.client().ask_all(&writes);
    has(&load(&cluster, 0, &source.url()), &["the copy of 8 keys is complete", "the move is finished"]);
    let changes = [
        "DEL gone kind",
        "APPEND text 2",
        "SADD kind 1",
        "EXPIRE time 900",
        "LMOVE list list LEFT RIGHT",
        "HSET hash a 2",
        "ZINCRBY zset 0.5 a",
        "XGROUP CREATE log g 0",
        "SET extra 1",
    ];
    Redis::connect(cluster.node(1).resp_one_shard).ask_all(&changes);
    let words = [
        "keys that differ: 9",
        "missing in the cluster",
        "another type",
        "another expiry",
        "missing on the server",
    ];
    has(&load(&cluster, 1, &format!("{} --compare", source.url())), &words);
    has(&load(&cluster, 1, &format!("{} --follow", source.url())), &["nothing was written", "--replace"]);
    has(&load(&cluster, 1, &format!("{} --finish", source.url())), &["no move"]);
    load(&cluster, 0, &format!("{}/0 --namespace 5", source.url()));
    load(&cluster, 0, &format!("{} --replace", source.url()));
    load(&cluster, 0, &format!("{} --compare", source.url()));
}

#[test]
fn follower_continues_after_a_failover_or_says_why_it_copies_again() {
    let (cluster, old) = (start(1), Source::start(Source::SYSTEM, ""));
    let replica = format!("--replicaof {} {}", old.address.ip(), old.address.port());
    let [new, behind] = [(); 2].map(|()| Source::start(Source::SYSTEM, &replica));
    let follower = follow(&cluster, &old.url());
    follower.wait_to_say("is complete");
    until("the replicas", SOON, || {
        (old.client().ask_all(&["SET n 0", "WAIT 2 3000"])[1] == Value::Integer(2))
            .then_some(())
            .ok_or(follower.log())
    });
    arrives(&cluster, &follower, "n", "0");
    let counted = old.client().ask_all(&["SET n 0", "WAIT 3 1500"]).pop();
    assert!(matches!(counted, Some(Value::Integer(..3))), "the follower is no copy that can take over");
    behind.client().ask("REPLICAOF NO ONE");
    old.client().ask_all(&["SELECT 2", "SET gone 1", "FLUSHDB", "SELECT 0", "INCR n", "WAIT 1 20000"]);
    arrives(&cluster, &follower, "n", "1");
    drop((follower, old));
    new.client().ask_all(&["REPLICAOF NO ONE", "INCR n"]);
    let follower = follow(&cluster, &new.url());
    arrives(&cluster, &follower, "n", "2");
    assert!(!follower.log().contains("again"), "{}", follower.log());

    safety::is_refused(
        &Redis::connect(cluster.node(1).resp_one_shard).ask_all(&["SELECT 5", "SET own 1"])[1],
    );
    let long = format!("SET long {}", "x".repeat(100_000));
    new.client().ask_all(&[
        "CONFIG SET repl-backlog-size 16kb",
        "MULTI",
        "CLIENT KILL TYPE replica",
        &long,
        &long,
        "EXEC",
        &long,
        "INCR n",
    ]);
    arrives(&cluster, &follower, "n", "3");
    has(&follower.log(), &["copying all keys again", "repl-backlog-size"]);
    has(&text_of(new.client().ask("INFO stats")), &["sync_full:1\r"]);
    new.client().ask("SWAPDB 0 1");
    let mut follower = follower;
    assert_eq!(follower.wait_exit(), Some(3));
    has(&follower.log(), &["SWAPDB", "which RingKV lacks"]);
    has(&load(&cluster, 1, &format!("{} --follow", behind.url())), &["another server"]);
}

#[test]
fn replica_names_the_selected_database_only_in_its_snapshot() {
    let (cluster, master) = (start(1), Source::start(Source::SYSTEM, ""));
    let of_master = format!("--replicaof {} {}", master.address.ip(), master.address.port());
    let (replica, mut client) = (Source::start(Source::SYSTEM, &of_master), master.client());
    client.ask("SELECT 3");
    client.ask_until("WAIT 1 1000", SOON, |it| *it == Value::Integer(1));
    client.ask_all(&["SET n 1", "WAIT 1 20000"]);
    let follower = follow(&cluster, &format!("{}/3 --namespace 0", replica.url()));
    arrives(&cluster, &follower, "n", "1");
    client.ask("INCR n");
    arrives(&cluster, &follower, "n", "2");
}

#[test]
fn large_writes_and_functions_arrive_and_an_impossible_one_is_named() {
    let cluster = Cluster::start(Settings {
        nodes: 1,
        one_shard: true,
        value_bytes_max: 64 << 10,
        ..Settings::steady()
    });
    let source = Source::start(Source::SYSTEM, "");
    let mut follower = follow(&cluster, &source.url());
    follower.wait_to_say("is complete");
    let script = "EVAL local\tall={}\tfor\ti=1,5000\tdo\tall[i]=string.rep(i,20)\tend\tredis.call('sadd','set',unpack(all))\t\
                  redis.call('restore','copy',900000,redis.call('dump','set'))\tredis.call('set','text',string.rep('ab',99000),'ex',900) 0";
    let library =
        "FUNCTION LOAD #!lua\tname=shop\nredis.register_function('answer',function()\treturn\t42\tend)";
    source.client().ask_all(&[script, "MOVE set 3", library, "SET last 1"]);
    arrives(&cluster, &follower, "last", "1");
    has(&load(&cluster, 0, &format!("{} --compare", source.url())), &["all 4 keys"]);
    assert_eq!(Redis::connect(cluster.node(1).resp_one_shard).ask("FCALL answer 0"), Value::Integer(42));
    source.client().ask_all(&["SET before 1", &format!("RPUSH jobs {}", "x".repeat(200_000))]);
    assert_eq!(follower.wait_exit(), Some(3));
    has(&follower.log(), &["the key \"jobs\"", "limits.value_bytes_max"]);
}

#[test]
fn user_with_a_password_copies_over_tls() {
    let (cluster, dir) = (start(1), scratch());
    let made = rcgen::generate_simple_self_signed([crate::harness::free_ports(1)[0].ip().to_string()])
        .expect("a certificate");
    let [cert, key, password] =
        ["cert", "key", "password"].map(|name| dir.path().join(name).display().to_string());
    for (path, text) in [
        (&cert, made.cert.pem()),
        (&key, made.signing_key.serialize_pem()),
        (&password, "se cret\r\n".into()),
    ] {
        fs::write(path, text).expect("it is writable");
    }
    let options = format!("--tls-port # --tls-cert-file {cert} --tls-key-file {key} --tls-auth-clients no");
    let source = Source::start(Source::SYSTEM, &options);
    let mut client = source.client();
    let Value::Array(port) = client.ask("CONFIG GET tls-port") else { panic!("a setting") };
    let Value::Bulk(port) = &port[1] else { panic!("a port") };
    let hash = hex::encode(aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, b"se cret"));
    client.ask_all(&[
        &format!("ACL SETUSER mover on #{hash} +psync +replconf +info +cluster|nodes"),
        "SET key 1",
    ]);
    let url = format!("rediss://mover@{}:{}", source.address.ip(), port.escape_ascii());
    has(&load(&cluster, 3, &url), &["TLS has failed"]);
    has(&load(&cluster, 3, &format!("{url} --source-ca {cert}")), &["WRONGPASS", "RINGKV_SOURCE_PASSWORD"]);
    assert!(!load(&cluster, 2, &url.replace('@', ":hidden@")).contains("hidden"));
    let said = load(&cluster, 0, &format!("{url} --source-ca {cert} --source-password-file {password}"));
    assert!(said.contains("the copy of 1 keys") && !said.contains("cret"), "{said}");
}

#[test]
fn check_names_obstacles_and_leads_to_the_redis_port() {
    let source = Source::start(Source::SYSTEM, "--databases 20");
    let url = source.url();
    source.client().ask("MSET a 1 b 2");
    let said = check(&url, 0);
    has(&said, &["with 2 keys", "found nothing", "connect to the Redis port", "client-output-buffer-limit"]);
    assert!(!said.contains("shard") && !said.contains("plain"), "{said}");
    source.client().ask_all(&["RENAME a c", "DEL b", "SELECT 17", "SET b 2"]);
    has(&check(&format!("{url}/0"), 0), &["with 1 keys", "connect to the Redis port"]);
    has(
        &check(&format!("{url}/17 --namespace 5 --sharded"), 0),
        &["RENAME need a common hash tag", "plain port"],
    );
    source.client().ask("MOVE missing 1");
    has(&check(&format!("{url}/0"), 0), &["connect to the Redis port"]);
    let commands =
        ["SWAPDB 1 2", "SETRANGE big 17000000 x", "CONFIG SET maxmemory 1gb maxmemory-policy allkeys-lru"];
    source.client().ask_all(&commands);
    has(&check(&url, 1), &["SWAPDB", "\"big\"; raise limits.value_bytes_max", "allkeys-lru", "database 17"]);
}
