//! A move does not harm its server, and gives each kind of server the right advice.

use std::net::TcpStream;
use std::process::Command;

use net::resp::Value;

use super::safety::replica_of;
use super::{arrives, check, follow, has, load, redis_cluster, start};
use crate::harness::{
    Process, Redis, SOON, Said, Signal, Source, free_ports, load_command, scratch, text_of, until,
};

/// A module without commands, which writes a record into each snapshot, as some of Redis Stack do.
const MODULE: &str = r#"
    typedef int Api(const char *, void *);
    static void (*save)(void *, unsigned long);
    static void aux_save(void *io, int when) { save(io, 7); }
    int RedisModule_OnLoad(void *ctx) {
        struct { long version; void *others[7], *aux_save; int when; } methods = {2, {0}, aux_save, 1};
        void (*name)(void *, const char *, int, int);
        void *(*create)(void *, const char *, int, void *);
        Api *api = *(Api **)ctx;
        api("RedisModule_SaveUnsigned", &save);
        api("RedisModule_SetModuleAttribs", &name);
        api("RedisModule_CreateDataType", &create);
        name(ctx, "idle", 1, 1);
        return !create(ctx, "idle-type", 0, &methods);
    }"#;

/// Waits until the reply to a command has these words.
#[track_caller]
fn shows(source: &Source, command: &str, words: &str) {
    source.client().ask_until(command, SOON, |reply| text_of(reply.clone()).contains(words));
}

#[test]
fn server_saves_and_buffers_nothing_while_the_cluster_stalls() {
    let cluster = start(1);
    let options = "--repl-diskless-sync yes --rdbcompression no --rdb-key-save-delay 5000";
    let source = Source::start(Source::SYSTEM, options);
    // Each time, this is more than the memory and the sockets of the follower take.
    let fill = "EVAL for\ti=1,300\tdo\tredis.call('set',i,string.rep(ARGV[1],100000))\tend 0";
    source.client().ask(&format!("{fill} a"));
    let follower = follow(&cluster, &format!("{} --timeout 600", source.url()));
    Redis::connect(cluster.node(1).resp_one_shard)
        .ask_until("RANDOMKEY", SOON, |it| matches!(it, Value::Bulk(_)));
    cluster.node(1).signal(Signal::Stop);
    shows(&source, "BGSAVE", "Background saving started");
    source.client().ask_all(&["CONFIG SET rdb-key-save-delay 0", &format!("{fill} b"), "SET last 1"]);
    // The last block of the buffer always stays.
    shows(&source, "CLIENT LIST TYPE replica", " oll=1 ");
    cluster.node(1).signal(Signal::Continue);
    arrives(&cluster, &follower, "last", "1");
    has(&text_of(source.client().ask("INFO stats")), &["sync_full:1\r"]);
    has(&load(&cluster, 0, &format!("{} --compare", source.url())), &["equal in all 301 keys"]);
}

#[test]
fn failover_of_the_server_chooses_its_real_replica() {
    let (cluster, master) = (start(1), Source::start(Source::SYSTEM, ""));
    let follower = follow(&cluster, &master.url());
    follower.wait_to_say("is complete");
    let replica = replica_of(&master);
    arrives(&cluster, &follower, "first", "1");
    assert_eq!(master.client().ask("FAILOVER"), Value::OK);
    shows(&replica, "SET last 1", "OK");
    arrives(&cluster, &follower, "last", "1");
}

#[test]
fn check_tries_the_handshake_without_a_fork() {
    let others = ["redis-6.2", "redis-8.8", "valkey-9.1"].into_iter().filter_map(Source::installed);
    for program in others.chain([Source::SYSTEM.to_owned()]) {
        let source = Source::start(&program, "");
        has(&check(&source.url(), 0), &["found nothing that RingKV lacks", "the Redis port"]);
        source.client().ask("ACL SETUSER default -psync");
        has(&check(&source.url(), 1), &["obstacle", "refuses PSYNC", "lists the permissions"]);
        has(&text_of(source.client().ask("INFO stats")), &["sync_full:0", "total_forks:0"]);
    }
}

#[test]
fn hosted_server_is_led_to_a_snapshot_of_its_provider() {
    let cluster = start(1);
    for name in ["PSYNC", "REPLCONF"] {
        let options =
            format!("--rename-command {name} x --rename-command CONFIG y --rename-command MODULE z");
        let source = Source::start(Source::SYSTEM, &options);
        let words = [&format!("refuses {name}"), "through the provider", "--rdb"];
        let said = check(&source.url(), 1);
        has(&said, &words);
        assert!(!said.contains("found nothing") && !said.contains("CONFIG"), "{said}");
        has(&load(&cluster, 3, &format!("{} --follow", source.url())), &words);
        assert_eq!(Redis::connect(cluster.node(1).resp_one_shard).ask("DEL a"), Value::Integer(0));
    }
}

#[test]
fn sentinel_is_refused_with_its_masters() {
    let dir = scratch();
    let (master, address) = (Source::start(Source::SYSTEM, ""), free_ports(1)[0]);
    let (file, watched) = (dir.path().join("sentinel.conf"), master.address);
    let (own, monitor) = (address.ip(), format!("sentinel monitor m {} {} 1", watched.ip(), watched.port()));
    let settings = format!("bind {own}\nport {}\nprotected-mode no\n{monitor}\n", address.port());
    std::fs::write(&file, settings).expect("it is writable");
    let mut command = Command::new(Source::SYSTEM);
    command.arg(file).arg("--sentinel");
    let sentinel = Process::start(command);
    until("the Sentinel to listen", SOON, || TcpStream::connect(address).map_err(|_| sentinel.log()));
    // The password is that of the master.
    for (task, password) in [("--check", ""), ("--follow", ""), ("--check", "secret")] {
        let mut command = load_command(&[address.to_string()], &format!("redis://{address} {task}"));
        command.env("RINGKV_SOURCE_PASSWORD", password);
        Said::of(command, 1).has("is a Sentinel").has(&watched.to_string());
    }
}

#[test]
fn data_of_an_unused_module_are_left_out_on_request() {
    let (cluster, dir) = (start(1), scratch());
    let mut compiler = Command::new("cc");
    compiler.args(["-shared", "-fPIC", "-xc", "-", "-o", "idle.so"]).current_dir(dir.path());
    Said::fed(&mut compiler, MODULE.as_bytes()).exits(0);
    let source = Source::start(Source::SYSTEM, &format!("--loadmodule {}/idle.so", dir.path().display()));
    source.client().ask("SET n 1");
    let url = source.url();
    has(&check(&url, 0), &["\"idle\"", "--skip-unsupported", "found nothing else"]);
    has(
        &load(&cluster, 1, &format!("{url} --follow")),
        &["idle-type", "same command with --skip-unsupported"],
    );
    let follower = follow(&cluster, &format!("{url} --skip-unsupported"));
    arrives(&cluster, &follower, "n", "1");
    has(&follower.log(), &["leaving out", "idle-type"]);
    load(&cluster, 0, &format!("{url} --finish"));
    load(&cluster, 0, &format!("{url} --compare"));
    has(&load(&cluster, 2, "file --skip-unsupported"), &["needs --rdb"]);
}

#[test]
fn masters_are_reached_where_their_clients_reach_them() {
    let (cluster, sources) = (start(1), redis_cluster(Source::SYSTEM, ""));
    let (mut first, url) = (sources[0].client(), sources[0].url());
    // A user may lack the permission for the addresses.
    assert_eq!(first.ask_all(&["SET b 1", "ACL SETUSER default -cluster +cluster|nodes"]), [Value::OK; 2]);
    has(&load(&cluster, 0, &url), &["the copy of 1 keys", "listen.resp_cluster"]);
    has(&check(&url, 0), &["+cluster|slots"]);
    // The server does not listen at this name.
    let changes = ["ACL SETUSER default +cluster", "CONFIG SET cluster-announce-hostname 127.0.0.254"];
    assert_eq!(first.ask_all(&changes), [Value::OK; 2]);
    has(&check(&url, 0), &["with 1 keys", "the cluster port"]);
    has(&load(&cluster, 0, &format!("{url} --one-shard")), &["the copy of 1 keys", "the Redis port"]);

    // Two masters have one address, as behind a load balancer.
    let port = sources[0].address.port();
    assert_eq!(sources[1].client().ask(&format!("CONFIG SET cluster-announce-port {port}")), Value::OK);
    first.ask_until("CLUSTER NODES", SOON, |it| {
        text_of(it.clone()).matches(&format!(":{port}@")).count() == 2
    });
    for task in ["--check", "--compare", "--namespace 3"] {
        has(&load(&cluster, 3, &format!("{url} {task}")), &["is not the master of slot 5001"]);
    }
}

#[test]
fn atomic_migration_of_slots_makes_the_follower_copy_again() {
    for name in ["valkey-9.1", "redis-8.8"] {
        let Some(program) = Source::installed(name) else { continue };
        let (cluster, sources) = (start(1), redis_cluster(&program, ""));
        let (mut from, mut to) = (sources[0].client(), sources[1].client());
        from.ask_each((0..50).map(|key| format!("SET {{b}}{key} 1")));
        let arguments = format!("{} --one-shard", sources[0].url());
        let follower = follow(&cluster, &arguments);
        follower.wait_to_say("is complete");
        // The migration outlasts the follower's first look at the masters.
        from.ask("CONFIG SET rdb-key-save-delay 30000");
        let started = match name {
            "valkey-9.1" => {
                let id = text_of(to.ask("CLUSTER MYID"));
                from.ask(&format!("CLUSTER MIGRATESLOTS SLOTSRANGE 3000 4000 NODE {id}"))
            }
            _ => to.ask("CLUSTER MIGRATION IMPORT 3000 4000"),
        };
        assert!(!matches!(started, Value::Error(_)), "{started:?}");
        shows(&sources[1], "SET b last", "OK");
        arrives(&cluster, &follower, "b", "last");
        has(&follower.log(), &["copying all keys again, because slots of the Redis Cluster have moved"]);
        load(&cluster, 0, &format!("{arguments} --finish"));
        has(&load(&cluster, 0, &format!("{arguments} --compare")), &["equal in all 51 keys"]);
    }
}

#[test]
fn option_that_ringkv_lacks_is_named_with_a_cure_that_works() {
    let Some(program) = Source::installed("redis-8.8") else { return };
    let (cluster, source) = (start(1), Source::start(&program, ""));
    source.client().ask("SET n 6");
    for (write, option) in [
        ("SET n 7 IFNE 1", "IFNE"),
        ("XADD log idmp producer first * a b", "IDMP"),
        ("BITOP DIFF bits n other", "DIFF"),
    ] {
        let mut follower = follow(&cluster, &format!("{} --replace", source.url()));
        follower.wait_to_say("is complete");
        source.client().ask(write);
        assert_eq!(follower.wait_exit(), Some(3));
        has(&follower.log(), &[&format!("the option {option},"), "copy again with --replace"]);
        assert!(!follower.log().contains("same command"), "{}", follower.log());
    }
}
