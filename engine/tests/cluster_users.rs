//! Users and permissions on every port. The lists of requests come from the tables of the code, so a new request fails
//! these tests until it has a rule.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use engine_node::data_dir::map_file;
use engine_node::frontends::http::route;
use net::map::{NodeInfo, SlotRange};
use net::protocol::{
    Access, AdminOp, Answer, Assignment, ClientHello, ClusterOp, Encoder, ErrorCode, Expected, Mutation, Op,
    PROTOCOL_VERSIONS, Program, ProgramCommand, ReadConsistency, Refusal, Request, WriteConsistency,
    decode_error, decode_hello_reply, decode_reply,
};
use net::resp::Value;
use net::{Login, RequestId};
use redis::table::{self, CommandFlags};

use crate::harness::{Redis, Secured, exchange, frames_of, replies_of, until};

#[path = "users/leaks.rs"]
mod leaks;

const SOON: Duration = Duration::from_secs(30);

/// Starts a cluster with TLS, and with users that lack all commands, all keys, or the first database. The user `allowed` has
/// what the tests need, but not everything, so that its requests are checked.
fn with_users() -> Secured {
    let cluster = Secured::start("--tls");
    cluster.add_user("no-commands", "~*");
    cluster.add_user("no-keys", "+@all ~other");
    cluster.add_user("no-database", "+@all ~* db=1");
    cluster.add_user("allowed", "+@slow +@fast ~*");
    cluster
}

/// Waits until all nodes have saved the current cluster map. A node uses a change of the users before it has saved it,
/// and starts with the users of the saved map.
fn wait_until_users_are_saved(cluster: &Secured) {
    let client = net::blocking::Client::connect(cluster.profile("admin")).unwrap();
    let epoch = client.cluster(ClusterOp::Users).unwrap().epoch;
    for node in &cluster.nodes {
        let dir = cluster.path(&format!("data/node-{}", node.id));
        until("a node to save the users", SOON, || {
            let saved = map_file::read(&dir).unwrap().map_or(0, |map| map.epoch);
            (saved >= epoch).then_some(()).ok_or(format!("node {} has epoch {saved} of {epoch}", node.id))
        });
    }
}

/// Returns each user, and whether it is denied a request that needs a command, and perhaps a key or a database.
fn denied_users(uses_key: bool, uses_database: bool) -> [(&'static str, bool); 4] {
    [("no-commands", true), ("no-keys", uses_key), ("no-database", uses_database), ("allowed", false)]
}

fn is_error(reply: &Value, word: &str) -> bool {
    matches!(reply, Value::Error(text) if text.starts_with(word))
}

/// Returns a call of a command that names a key if the command can have one, and that does not block.
fn example_of(spec: &table::CommandSpec) -> Vec<&str> {
    let mut words: Vec<&str> = spec.name.split('|').collect();
    let arity = spec.arity.unsigned_abs() as usize;
    match words[0] {
        "xread" => words.extend(["streams", "1", "0"]),
        "xreadgroup" => words.extend(["group", "g", "c", "streams", "1", "0"]),
        // One of the arguments is the number of keys.
        _ if spec.flags.contains(CommandFlags::MOVABLEKEYS) => words.resize(arity + 1, "1"),
        _ if spec.flags.contains(CommandFlags::BLOCKING) && spec.has_keys() => words.resize(arity, "-1"),
        _ => words.resize(arity, "0"),
    }
    words
}

#[test]
fn every_redis_command_needs_a_login_and_a_permission() {
    let mut cluster = with_users();
    cluster.run("sed -i 's/^debug_commands = false/debug_commands = true/' shop/node-1/ringkv.toml");
    wait_until_users_are_saved(&cluster);
    cluster.nodes[0].kill();
    cluster.start_node(1, &[]);
    cluster.wait_until_healthy();
    let (node, tls) = (&cluster.nodes[0], cluster.tls());
    let commands = table::all().iter().filter(|spec| !spec.flags.contains(CommandFlags::INTERNAL));
    let commands = commands.flat_map(|spec| std::iter::once(spec).chain(&spec.subcommands));
    for spec in commands.filter(|spec| spec.subcommands.is_empty() || spec.check_arity(1)) {
        let words = example_of(spec);
        let line = words.join(" ") + "\r\n";
        let is_public = ["auth", "hello", "quit", "reset"].contains(&words[0]);
        let flushes = spec.name.starts_with("flush");
        let lists = ["keys", "scan", "randomkey", "cluster|getkeysinslot"].contains(&spec.name.as_str());
        let on_database = ["select", "dbsize"].contains(&words[0]) || spec.name.ends_with("inslot");
        let uses_key = (spec.has_keys() && !spec.flags.contains(CommandFlags::PUBSUB))
            || flushes
            || lists
            || words[0] == "swapdb";
        // None of the users has a channel.
        let on_channel = ["publish", "spublish", "subscribe", "psubscribe", "ssubscribe"].contains(&words[0]);
        for port in [node.resp, node.resp_cluster] {
            assert!(
                is_error(&replies_of(exchange(port, None, &line))[0], "ERR this port requires TLS"),
                "{line}"
            );
            let anonymous = &replies_of(exchange(port, Some(&tls), &line))[0];
            assert!(is_public || is_error(anonymous, "NOAUTH"), "{line}: {anonymous:?}");
            for (user, is_denied) in denied_users(uses_key, uses_key || on_database) {
                let replies =
                    replies_of(exchange(port, Some(&tls), format!("AUTH {user} {user}-password\r\n{line}")));
                assert_eq!(replies[0], Value::OK);
                assert_eq!(
                    is_error(&replies[1], "NOPERM"),
                    (is_denied || on_channel) && !is_public,
                    "{user}: {line}: {replies:?}"
                );
            }
        }
    }
}

#[test]
fn every_http_route_needs_a_login_and_a_permission() {
    let cluster = with_users();
    let (port, tls) = (cluster.nodes[0].http, cluster.tls());
    for (path, method) in
        route::all().flat_map(|(path, methods)| methods.iter().map(move |method| (path, method)))
    {
        let (rest, body) = match path {
            "/get" | "/delete" | "/raft/read" => ("?key=k", ""),
            "/set" => ("", r#"{"key": "k", "value": "v"}"#),
            "/v1/transaction" => ("", r#"{"then": [["SET", "k", "v"]]}"#),
            "/raft/write" => ("", "key=k&value=v"),
            "/v1/kv/" => ("k", ""),
            "/v1/scan" => ("?values=true", ""),
            "/v1/watch" | "/v1/keys" => ("?prefix=k", ""),
            _ => ("", ""),
        };
        let status = |tls, login: &str| {
            let length = body.len();
            let request =
                format!("{method} {path}{rest} HTTP/1.1\r\n{login}content-length: {length}\r\n\r\n{body}");
            String::from_utf8_lossy(&exchange(port, tls, request)[9..12]).parse::<u16>().expect("a status")
        };
        let bearer = |user: &str| format!("authorization: Bearer {user}:{user}-password\r\n");
        let is_probe = ["/health", "/ready"].contains(&path);
        assert_eq!(status(None, &bearer("allowed")) != 403, is_probe, "{path} without TLS");
        if is_probe || ["/", "/page.js", "/openapi.json"].contains(&path) {
            assert_ne!(status(Some(&tls), ""), 401, "{path}");
            continue;
        }
        for login in
            ["", &bearer("unknown"), "authorization: Bearer allowed:wrong\r\n", "authorization: x\r\n"]
        {
            assert_eq!(status(Some(&tls), login), 401, "{method} {path}: {login}");
        }
        let uses_key = !(rest.is_empty() && body.is_empty());
        for (user, is_denied) in denied_users(uses_key, uses_key) {
            let expected: &[u16] = if is_denied { &[403] } else { &[200, 204, 404] };
            let ask = || status(Some(&tls), &bearer(user));
            let status = match path {
                // It returns 503 while a replica of the new cluster has not caught up.
                "/can-stop" => until("the node to be dispensable", SOON, || match ask() {
                    503 => Err("status 503".to_owned()),
                    status => Ok(status),
                }),
                _ => ask(),
            };
            assert!(expected.contains(&status), "{user}: {method} {path}: {status}");
        }
    }
}

/// Returns requests of every kind, each with its name in the schema, or in JSON for a cluster operation.
fn binary_requests() -> Vec<(&'static str, Op)> {
    let (key, consistency) = (|| Bytes::from("k"), ReadConsistency::Stale);
    let write = |mutation| Op::Write {
        session: None,
        consistency: WriteConsistency::Strong,
        mutations: vec![mutation],
    };
    let commands = vec![ProgramCommand { namespace: 0, args: vec!["GET".into(), key()] }];
    let program = Program { slot: 0, watched: Vec::new(), commands };
    let setting = Assignment { name: "replicas".into(), value: "1".into(), dry_run: true, may_reduce: false };
    vec![
        ("Get", Op::Get { key: key(), consistency }),
        ("Exists", Op::Exists { key: key(), consistency }),
        ("Scan", Op::Scan { start: Bytes::new(), end: None, limit: 1, consistency, keys_only: false }),
        ("Write", write(Mutation::Put { key: key(), value: key(), ttl_ms: None })),
        ("Write", write(Mutation::Delete { key: key() })),
        ("Write", write(Mutation::CompareAndSwap { key: key(), expected: Expected::Absent, new: None })),
        ("Execute", Op::Execute { program, consistency: Access::Read(consistency) }),
        ("Count", Op::Count { slots: SlotRange { first: 0, last: 1 }, consistency }),
        ("MapQuery", Op::ClusterMap),
        ("StatusQuery", Op::Status),
        ("TransferLeader", Op::Admin(AdminOp::TransferLeader { node: Some(9) })),
        ("TakeSnapshot", Op::Admin(AdminOp::TakeSnapshot)),
        ("Compact", Op::Admin(AdminOp::Compact)),
        ("DescribeShard", Op::Admin(AdminOp::Describe)),
        ("map", Op::Cluster(ClusterOp::Map { epoch: None })),
        ("join", Op::Cluster(ClusterOp::Join { node: NodeInfo::default() })),
        ("leave", Op::Cluster(ClusterOp::Leave { node: 9, stay: false, dry_run: false })),
        ("move", Op::Cluster(ClusterOp::Move { shard: 9, nodes: vec![1], dry_run: false })),
        ("rebalance", Op::Cluster(ClusterOp::Rebalance { dry_run: true })),
        ("split", Op::Cluster(ClusterOp::Split { shard: 9, at: None, dry_run: false })),
        ("users", Op::Cluster(ClusterOp::Users)),
        ("set_user", Op::Cluster(ClusterOp::SetUser { name: "x".into(), rules: Vec::new(), exists: None })),
        ("set", Op::Cluster(ClusterOp::Set(setting))),
        ("scrub", Op::Cluster(ClusterOp::Scrub {})),
        (
            "confirmed_move",
            Op::Cluster(ClusterOp::ConfirmedMove { shard: 9, nodes: vec![1], dry_run: false }),
        ),
        ("confirmed_leave", Op::Cluster(ClusterOp::ConfirmedLeave { node: 9, dry_run: false })),
        ("remove_user", Op::Cluster(ClusterOp::RemoveUser { name: "x".into() })),
    ]
}

#[test]
fn the_list_of_binary_requests_is_complete() {
    let schema = include_str!("../../net/schema/client.fbs").lines().skip_while(|line| *line != "union Op {");
    let union = schema.take_while(|line| *line != "}").filter(|line| line.ends_with(','));
    let ops = union
        .filter_map(|line| line.trim().split([' ', ',']).next())
        .filter(|name| *name != "ClusterCommand");
    // The error lists all variants, each between backticks.
    let error = serde_json::from_str::<ClusterOp>(r#"{"op": "?"}"#).unwrap_err().to_string();
    let all: BTreeSet<&str> = ops.chain(error.split('`').skip(3).step_by(2)).collect();
    assert_eq!(binary_requests().iter().map(|(name, _)| *name).collect::<BTreeSet<_>>(), all);
}

#[test]
fn every_binary_request_needs_a_login_and_a_permission() {
    let cluster = with_users();
    let (port, tls) = (cluster.nodes[0].binary, cluster.tls());
    for (name, op) in binary_requests() {
        let send = |tls, user: Option<&str>| {
            let login =
                user.map(|user| Login { user: user.to_owned(), password: format!("{user}-password") });
            let (mut encoder, mut bytes) = (Encoder::new(1 << 20), BytesMut::new());
            encoder
                .client_hello(
                    &ClientHello { versions: PROTOCOL_VERSIONS, wants_core: None, login },
                    &mut bytes,
                )
                .unwrap();
            let shard = if matches!(op, Op::Cluster(_)) { 0 } else { 2 };
            encoder
                .request(
                    &Request { id: RequestId(1), shard, epoch: 1, namespace: 0, op: op.clone() },
                    &mut bytes,
                )
                .unwrap();
            frames_of(exchange(port, tls, bytes))
        };
        for frames in [send(None, Some("allowed")), send(Some(&tls), None), send(Some(&tls), Some("admin"))] {
            assert_eq!(
                (frames.len(), decode_error(&frames[0]).unwrap().code),
                (1, ErrorCode::Unauthenticated),
                "{name}"
            );
        }
        let uses_key = ["Get", "Exists", "Scan", "Write", "Execute"].contains(&name);
        for (user, is_denied) in denied_users(uses_key, uses_key || name == "Count") {
            let frames = send(Some(&tls), Some(user));
            assert!(decode_hello_reply(&frames[0]).unwrap().map.entries().is_empty());
            match decode_reply(&frames[1]).unwrap().result {
                Ok(Answer::ClusterMap(map)) => assert_eq!(map.entries().is_empty(), is_denied, "{user}"),
                result => assert_eq!(
                    matches!(result, Err(Refusal::Denied { .. })),
                    is_denied,
                    "{user}: {name}: {result:?}"
                ),
            }
        }
    }
    cluster.add_user("monitor", "+metrics");
    let mut config = cluster.profile("admin");
    config.credentials.login = Some(Login { user: "monitor".into(), password: "monitor-password".into() });
    let account =
        net::blocking::Client::connect(config).unwrap().cluster(ClusterOp::Map { epoch: None }).unwrap();
    assert!(account.map.unwrap().users.is_empty() && account.users.is_empty());
}

#[test]
fn changes_apply_to_open_connections_and_are_audited() {
    let cluster = Secured::start("--cores 2");
    let node = &cluster.nodes[1];
    let (mut admin, mut app) = (Redis::connect(node.resp), Redis::connect(node.resp));
    assert_eq!(admin.ask("ACL SETUSER app on >hush-one ~a* +@all -@dangerous"), Value::OK);
    assert!(
        is_error(&app.ask("AUTH app hush-two"), "WRONGPASS")
            && is_error(&app.ask("AUTH hush-one app"), "WRONGPASS")
    );
    assert_eq!(
        app.ask_all(&["AUTH app hush-one", "SET a hush-value", "MULTI"]),
        [Value::OK, Value::OK, Value::OK]
    );
    app.ask("DEL a");
    assert_eq!(admin.ask("ACL SETUSER app -del"), Value::OK);
    assert!(is_error(&app.ask("EXEC"), "NOPERM") && is_error(&app.ask("FLUSHALL"), "NOPERM"));
    assert_eq!(app.ask("GET a"), Value::bulk("hush-value"));
    assert!(matches!(admin.ask("ACL LOG"), Value::Array(entries) if entries.len() == 4));
    assert_eq!(admin.ask_all(&["ACL DELUSER app other", "FLUSHDB"]), [Value::Integer(1), Value::OK]);
    assert!(is_error(&app.ask("GET a"), "NOAUTH") && app.read().is_none());

    until("the audit log", SOON, || (node.says("flushdb") == 1).then_some(()).ok_or(String::new()));
    let log = node.log();
    let lines = log.lines().filter(|line| line.starts_with(r#"{"audit""#));
    let lines = lines.map(|line| serde_json::from_str::<serde_json::Value>(line).unwrap());
    let lines: Vec<_> = lines.filter(|line| line["port"] == "redis").collect();
    assert_eq!(lines[0]["from"], admin.stream.local_addr().unwrap().to_string());
    let short = |line: &serde_json::Value| {
        ["user", "audit", "result"].map(|key| line[key].as_str().unwrap()).join(": ")
    };
    let expected = [
        "default: set user app on (add password) ~a* +@all -@dangerous: allowed",
        "app: login: denied",
        "(unknown user): login: denied",
        "default: set user app -del: allowed",
        "app: flushall: denied",
        "default: remove user app other: allowed",
        "default: flushdb 0: allowed",
    ];
    assert_eq!(lines.iter().map(short).collect::<Vec<_>>(), expected);
    let hash = engine_node::access::rules::password_rule(b"hush-one");
    assert!(cluster.nodes.iter().all(|node| node.says("hush") + node.says(&hash[1..]) == 0));
}

#[test]
fn users_survive_crashes_a_lost_disk_and_a_recovery() {
    let mut cluster = Secured::start("");
    cluster.run("ringkv user set default off --profile shop/admin");
    wait_until_users_are_saved(&cluster);
    cluster.add_user("app", "~* +@write");
    // The keys are in all shards, so the node must forward some of them.
    let is_protected = |cluster: &Secured, id: usize| {
        until("the user to be served", SOON, || {
            let port = cluster.nodes[id - 1].resp;
            std::net::TcpStream::connect(port).map_err(|error| error.to_string())?;
            let replies =
                replies_of(exchange(port, None, "PING\r\nAUTH app app-password\r\nMSET a 1 b 2 c 3\r\n"));
            let is_refusal = |reply: &Value| is_error(reply, "NOAUTH") || is_error(reply, "LOADING");
            assert!(replies.first().is_none_or(is_refusal), "{replies:?}");
            (replies.last() == Some(&Value::OK)).then_some(()).ok_or(format!("{replies:?}"))
        });
    };
    cluster.nodes.iter_mut().for_each(|node| node.kill());
    cluster.start_all();
    (1..=3).for_each(|id| is_protected(&cluster, id));
    assert_eq!(cluster.run("stat -c %a data/node-1/cluster.map"), "600");

    cluster.nodes[2].kill();
    cluster.run("rm -r data/node-3");
    cluster.start_node(3, &[]);
    is_protected(&cluster, 3);

    wait_until_users_are_saved(&cluster);
    cluster.nodes.iter_mut().for_each(|node| node.kill());
    cluster.run("rm -r data/node-2 data/node-3");
    until("the recovery", SOON, || cluster.try_run("ringkv recover --config shop/node-1/ringkv.toml --yes"));
    cluster.start_node(1, &[]);
    is_protected(&cluster, 1);
}

#[test]
fn admin_stops_waiting_if_its_user_may_not_see_the_progress() {
    let cluster = Secured::start("");
    cluster.add_user("mover", "+manage");
    let login = "RINGKV_PROFILE=shop/admin RINGKV_USER=mover RINGKV_PASSWORD=mover-password";
    for change in ["rebalance", "snapshot 1"] {
        let said = cluster.try_run(&format!("{login} ringkv admin {change} --wait")).unwrap_err();
        assert!(said.contains("cannot wait for the change"), "{change}: {said}");
    }
}
