//! What users and other accounts must not learn or do, although nothing forbids it by name.

use std::os::unix::fs::PermissionsExt;

use net::protocol::{Access, Op, Program, ProgramCommand, ReadConsistency, Refusal};
use net::resp::Value;

use super::{SOON, is_error};
use crate::client::Http;
use crate::harness::{Cluster, Redis, Secured, Settings, files_below};

/// Starts a single node, and waits until it supports all features.
fn start() -> (Cluster, Redis) {
    let cluster = Cluster::start(Settings { engine: "memory", ..Settings::single(1) });
    let admin = Redis::connect(cluster.node(1).resp);
    (cluster, admin)
}

/// Adds the user `app`, and returns a connection of it.
fn log_in(cluster: &Cluster, admin: &mut Redis, rules: &str) -> Redis {
    assert_eq!(admin.ask(&format!("ACL SETUSER app reset on >secret {rules}")), Value::OK);
    let mut app = Redis::connect(cluster.node(1).resp);
    assert_eq!(app.ask("AUTH app secret"), Value::OK);
    app
}

#[test]
fn notifications_name_only_keys_that_the_subscriber_may_read() {
    let (cluster, mut admin) = start();
    assert_eq!(admin.ask("CONFIG SET notify-keyspace-events KE$"), Value::OK);
    let mut app = log_in(&cluster, &mut admin, "~jobs:* %W~log:* db=1 allchannels +@all");
    app.ask("PSUBSCRIBE __key*");
    admin.ask_all(&["SET jobs:hidden 1", "SELECT 1", "SET hidden 1", "SET log:hidden 1", "SET jobs:1 1"]);
    for channel in ["__keyspace@1__:jobs:1", "__keyevent@1__:set"] {
        let message = format!("{:?}", app.read());
        assert!(message.contains(channel) && message.contains("jobs:1"), "{message}");
    }
}

#[test]
fn listings_and_reports_name_only_keys_that_the_user_may_read() {
    let (cluster, mut admin) = start();
    assert_eq!(admin.ask("ACL SETUSER other on >secret +get"), Value::OK);
    let (mut app, mut other) =
        (log_in(&cluster, &mut admin, "~app:* +@all"), Redis::connect(cluster.node(1).resp));
    admin.ask_all(&["CONFIG SET slowlog-log-slower-than 0", "SET hidden 1", "SET app:1 1"]);
    assert!(is_error(&other.ask_all(&["AUTH other secret", "GET hidden"])[1], "NOPERM"));
    let mut subscriber = Redis::connect(cluster.node(1).resp);
    subscriber.ask("SUBSCRIBE __keyspace@0__:hidden");
    assert!(!format!("{:?}", app.ask("PUBSUB CHANNELS")).contains("hidden"));
    for command in
        ["SCAN 0", "KEYS *", "RANDOMKEY", "SLOWLOG GET", "ACL LOG", "CLIENT LIST", "INFO everything"]
    {
        let reply = format!("{:?}", app.ask(command));
        assert!(!reply.contains("hidden"), "{command}: {reply}");
    }
    assert!(format!("{:?}", admin.ask("ACL LOG")).contains("hidden"));
    assert_eq!(app.ask("KEYS app:*"), Value::Array(vec![Value::bulk("app:1")]));
    let mut http = Http::connect(cluster.node(1).http, SOON);
    for (target, status) in
        [("/v1/scan", 403), ("/v1/watch?prefix=h&values=false", 403), ("/v1/scan?prefix=app:", 200)]
    {
        assert_eq!(
            http.request("GET", target, &[("authorization", "Bearer app:secret")], b"").status,
            status,
            "{target}"
        );
    }
}

#[test]
fn broadcast_names_only_keys_that_the_user_may_read() {
    let (cluster, mut admin) = start();
    let mut app = log_in(&cluster, &mut admin, "~app:* +@all");
    app.ask("HELLO 3");
    app.send(&["CLIENT TRACKING ON BCAST"]);
    let mut pushes = String::new();
    while !pushes.contains("app:1") {
        // The first writes may come before the broadcast begins.
        admin.ask_all(&["SET hidden 1", "SET app:1 1"]);
        pushes += &format!("{:?}", app.read().expect("an invalidation"));
    }
    assert!(!pushes.contains("hidden"), "{pushes}");
}

#[test]
fn new_user_has_no_channels() {
    let (cluster, mut admin) = start();
    let mut app = log_in(&cluster, &mut admin, "+@all ~*");
    assert_eq!(admin.ask("ACL SETUSER app resetkeys ~app:*"), Value::OK);
    assert!(is_error(&app.ask("SUBSCRIBE news"), "NOPERM"));
}

#[test]
fn removed_password_ends_its_connections_except_that_of_the_change() {
    let (cluster, mut admin) = start();
    let (mut thief, mut owner) =
        (log_in(&cluster, &mut admin, "+@all ~*"), Redis::connect(cluster.node(1).resp));
    assert_eq!(thief.ask("ACL SETUSER app on"), Value::OK);
    assert!(is_error(&thief.ask("ACL SETUSER app >mine +nothing"), "ERR"));
    let replies = owner.ask_all(&["AUTH app secret", "ACL SETUSER app resetpass >new"]);
    assert_eq!((replies, owner.ask("SET k v")), (vec![Value::OK, Value::OK], Value::OK));
    assert!(is_error(&thief.ask("GET k"), "NOAUTH"));
    assert_eq!(admin.ask("ACL SETUSER app resetpass >third"), Value::OK);
    assert!(is_error(&owner.ask("GET k"), "NOAUTH"));
}

#[test]
fn internal_commands_are_only_for_nodes_without_a_secret_too() {
    let (cluster, mut admin) = start();
    let mut wire = cluster.node(1).wire();
    let mut http = Http::connect(cluster.node(1).http, SOON);
    for name in ["STEP", "EARLY", "TRY", "BATCH", "MESSAGES", "SUBSCRIBERS", "OVERVIEW", "COMPUTED"] {
        let name = format!("RINGKV.{name}");
        let command = ProgramCommand { namespace: 0, args: vec![name.clone().into(), "1".into()] };
        let program = Program { commands: vec![command], ..Program::default() };
        let answer =
            wire.call(1, Op::Execute { program, consistency: Access::Read(ReadConsistency::Linearizable) });
        assert!(matches!(answer, Err(Refusal::Denied { .. })), "{name}: {answer:?}");
        for command in [format!("{name} 1"), format!("EVAL return(redis.call('{name}','1')) 1 k")] {
            assert!(matches!(admin.ask(&command), Value::Error(_)), "{command}");
        }
        let body = format!(r#"{{"then": [["{name}", "1"], ["SET", "k", "v"]]}}"#);
        assert_eq!(http.request("POST", "/v1/transaction", &[], body.as_bytes()).status, 400, "{name}");
    }
}

#[test]
fn files_with_data_or_secrets_are_private_whatever_the_umask() {
    let cluster = Secured::start("");
    cluster.run(
        "export RINGKV_PROFILE=shop/admin; umask 022; mkdir out out/backup
         ringkv set k v
         ringkv user add app --can read > out/password
         ringkv dump - > out/dump
         ringkv backup create out/backup --no-encryption",
    );
    let files = files_below(&cluster.path("out"));
    assert!(files.len() > 2, "{files:?}");
    for (file, metadata) in files {
        assert_eq!(metadata.permissions().mode() & 0o077, 0, "{file:?}");
    }
}
