mod habits;
mod one_shard;
mod sentinel;
mod tools;
mod transactions;

use net::map::{NodeInfo, ReplicaInfo, ShardInfo, SlotRange};
use net::protocol::{Access, Mutation, Op};
use net::slot::slot_of;

use super::*;
use crate::frontends::redis::action::Scan;
use crate::pipeline::{Call, Shape};

/// Node 1 of a cluster of two; it leads the lower half of the slots.
struct Fake {
    password: Option<&'static str>,
    leaders_known: bool,
    uptime_s: u64,
    registry: Registry,
    guard: Arc<Guard>,
}

impl Node for Fake {
    fn id(&self) -> u64 {
        1
    }

    fn wall_us(&self) -> u64 {
        1_700_000_000_000_007
    }

    fn shard_of_slot(&self, slot: u16) -> u32 {
        1 + u32::from(slot >= 8192)
    }

    fn leader_of(&self, shard: u32) -> Option<u64> {
        Some(shard.into())
    }

    fn hosts(&self, _shard: u32) -> bool {
        true
    }

    fn cluster_address(&self, node: u64) -> Option<String> {
        (node == 2).then(|| "[::1]:64792".to_owned())
    }

    fn is_linked(&self, node: u64) -> bool {
        node == 1
    }

    fn map(&self) -> ClusterMap {
        let node = |id: u64| NodeInfo {
            id,
            peer_addr: format!("127.0.0.1:706{id}"),
            resp_cluster_addr: Some(if id == 1 { "127.0.0.1:64791" } else { "[::1]:64792" }.to_owned()),
            ..NodeInfo::default()
        };
        let shard = |id: u32, first, last| ShardInfo {
            id,
            slots: Some(SlotRange { first, last }),
            replicas: vec![ReplicaInfo { node: 1, core: 0 }, ReplicaInfo { node: 2, core: 0 }],
            leader: self.leaders_known.then_some(id.into()),
            ..ShardInfo::default()
        };
        let shards = vec![shard(1, 0, 8191), shard(2, 8192, 16383)];
        ClusterMap { epoch: 4, nodes: vec![node(1), node(2)], shards, ..ClusterMap::default() }
    }

    fn guard(&self) -> &Arc<Guard> {
        &self.guard
    }

    fn password(&self) -> Option<&str> {
        self.password
    }

    fn allows_debug(&self) -> bool {
        false
    }

    fn value_bytes_max(&self) -> usize {
        8 << 20
    }

    fn key_bytes_max(&self) -> usize {
        64 << 10
    }

    fn client_bytes_max(&self) -> usize {
        32 << 20
    }

    fn registry(&self) -> &Registry {
        &self.registry
    }

    fn facts(&self, on_cluster_port: bool) -> Facts {
        Facts { on_cluster_port, uptime_s: self.uptime_s, ..Facts::default() }
    }
}

struct Client {
    node: Fake,
    session: Session,
}

impl Client {
    fn new(cluster: bool, password: Option<&'static str>) -> Client {
        let node = Fake {
            password,
            leaders_known: true,
            uptime_s: 30,
            registry: Registry::default(),
            guard: Arc::default(),
        };
        node.guard.follow(&node.map());
        let row =
            node.registry.enter("127.0.0.1:5".to_owned(), "127.0.0.1:6".to_owned(), 9, 1_699_999_990_000);
        let session = Session::new(if cluster { Port::Cluster } else { Port::Plain }, row, &node);
        Client { node, session }
    }

    fn plain() -> Client {
        Client::new(false, None)
    }

    fn say(&mut self, line: &str) -> Action {
        let args = line.split(' ').map(|word| Bytes::copy_from_slice(word.as_bytes())).collect();
        match self.session.command(args, &self.node) {
            Action::Later(spec, args) => self.session.change_node(spec, &args, &self.node),
            action => action,
        }
    }

    /// Runs the rest of the last transaction, as after the answer of its shard.
    fn finish(&mut self, parts: &mut [Option<Value>]) {
        let mut rest = self.session.rest.take().expect("it has a rest");
        while let Some(reply) = rest.begin(&mut self.session, &self.node) {
            let (position, reply) = rest.end(reply.unwrap_or(Value::Simple("task".into()))).unwrap();
            parts[position] = Some(reply);
        }
    }

    fn reply(&mut self, line: &str) -> Value {
        match self.say(line) {
            Action::Reply(value) => value,
            other => panic!("{line}: {other:?}"),
        }
    }

    fn error(&mut self, line: &str) -> String {
        match self.reply(line) {
            Value::Error(text) => text,
            other => panic!("{line}: {other:?}"),
        }
    }

    fn text(&mut self, line: &str) -> String {
        match self.reply(line) {
            Value::Verbatim { text, .. } | Value::Bulk(text) => String::from_utf8(text.to_vec()).unwrap(),
            other => panic!("{line}: {other:?}"),
        }
    }
}

/// Two keys: bar is in slot 5061, in the lower half; foo is in slot 12182.
const LOW: &str = "bar";
const HIGH: &str = "foo";

#[test]
fn http_requests_end_the_connection() {
    let mut client = Client::new(false, Some("secret"));
    assert!(matches!(client.say("POST / HTTP/1.1"), Action::Cut));
    assert!(matches!(client.say("host: localhost:6379"), Action::Cut));
    assert_eq!(client.error("GET / HTTP/1.1"), "ERR wrong number of arguments for 'get' command");
}

#[test]
fn the_most_frequent_commands_need_no_program() {
    let mut client = Client::plain();
    let Action::Call(call) = client.say("GeT foo") else { panic!() };
    assert_eq!((call.shard, call.slot, call.shape), (2, 12182, Shape::Value));
    for (line, ttl) in [("SET bar 1", None), ("SET bar 1 EX 5", Some(5000)), ("set bar 1 px 7", Some(7))] {
        let Action::Call(call) = client.say(line) else { panic!("{line}") };
        let Op::Write { mutations, .. } = call.op else { panic!("{line}") };
        let put = Mutation::Put { key: LOW.into(), value: "1".into(), ttl_ms: ttl };
        assert_eq!((call.shard, call.shape, mutations), (1, Shape::Stored, vec![put]));
    }
    for line in ["SET bar 1 NX", "SET bar 1 EX 0", "SET bar 1 EX x", "SET bar 1 KEEPTTL", "INCR bar"] {
        let Action::Call(call) = client.say(line) else { panic!("{line}") };
        let Op::Execute { consistency: Access::Write(_), .. } = call.op else { panic!("{line}") };
        assert!(call.writes);
    }
}

#[test]
fn multi_key_commands_are_transactions() {
    let mut client = Client::plain();
    for (line, spans) in [
        ("MGET foo bar foo", true),
        ("MSET foo 1 bar 2", true),
        ("DEL foo bar", true),
        ("DEL {a}foo {a}bar", false),
    ] {
        let Action::Call(call) = client.say(line) else { panic!("{line}") };
        let found = (call.spans, crate::machine::directive::is_transaction(&call.op), call.writes);
        assert_eq!(found, (spans, spans, !line.starts_with("MGET")), "{line}");
    }
    assert!(client.error("MSETNX foo 1 bar 2").starts_with("CROSSSLOT"));
    assert!(client.error("RENAME foo bar").starts_with("CROSSSLOT"));
    assert!(Client::new(true, None).error("MGET foo bar").starts_with("CROSSSLOT"));
}

#[test]
fn a_transaction_is_one_program_and_local_commands_are_answered_directly() {
    let mut client = Client::plain();
    assert_eq!(client.reply("MULTI"), Value::OK);
    for line in ["SELECT 3", "SET foo 1", "PING", "GET foo"] {
        assert_eq!(client.reply(line), Value::Simple("QUEUED".into()), "{line}");
    }
    let Action::Execute(Some(call), mut parts, _) = client.say("EXEC") else { panic!() };
    client.finish(&mut parts);
    assert_eq!(parts, [Some(Value::OK), None, Some(Value::Simple("PONG".into())), None]);
    let Op::Execute { program, consistency: Access::Write(_) } = call.op else { panic!() };
    assert_eq!(program.commands.iter().map(|it| it.namespace).collect::<Vec<_>>(), [3, 3]);
    assert_eq!(client.error("EXEC"), "ERR EXEC without MULTI");
    assert_eq!(client.error("DISCARD"), "ERR DISCARD without MULTI");
    client.reply("MULTI");
    assert!(matches!(client.say("EXEC"), Action::Execute(None, parts, _) if parts.is_empty()));
}

#[test]
fn an_invalid_command_aborts_the_transaction() {
    let mut client = Client::plain();
    for refused in ["NOSUCH", "GET", "MONITOR", "SUBSCRIBE news", "ACL DELUSER app"] {
        client.reply("MULTI");
        client.error(refused);
        client.reply("SET foo 1");
        assert!(client.error("EXEC").starts_with("EXECABORT "), "{refused}");
    }
    client.reply("MULTI");
    assert_eq!(client.error("MULTI"), "ERR MULTI calls can not be nested");
    client.reply("RENAME foo bar");
    assert!(client.error("EXEC").starts_with("CROSSSLOT"));
    client.reply("MULTI");
    for _ in 0..9 {
        client.say(&format!("SET foo {}", "x".repeat(1 << 20)));
    }
    assert!(client.error("EXEC").starts_with("EXECABORT "), "a transaction is bounded");
}

#[test]
fn a_transaction_is_as_large_as_a_log_entry_can_be() {
    let mut client = Client::plain();
    client.reply("MULTI");
    for number in 0..43_349 {
        assert_eq!(client.reply(&format!("SET foo{{a}} {number}")), Value::Simple("QUEUED".into()));
    }
    assert!(client.error("SET foo{a} 1").contains("130048 arguments"), "the limit is named");
    assert!(client.error("EXEC").starts_with("EXECABORT "));
    client.reply("MULTI");
    assert!(client.error(&format!("SET foo {}", "x".repeat(8 << 20))).contains("8388608 bytes"));
}

#[test]
fn a_transaction_over_several_shards_is_coordinated() {
    let mut client = Client::plain();
    let lines = ["SET foo 1", "PING", "SET bar 2", "MGET bar foo", "GET foo"];
    let execute = |client: &mut Client| {
        client.reply("MULTI");
        for line in lines {
            client.reply(line);
        }
        client.say("EXEC")
    };
    let Action::Execute(Some(call), _, _) = execute(&mut client) else { panic!() };
    assert!(crate::machine::directive::is_transaction(&call.op));
    // No transaction can rename a key across shards.
    client.reply("MULTI");
    client.reply("RENAME foo bar");
    assert!(client.error("EXEC").starts_with("CROSSSLOT "));
    client.session.watched.add(0, "foo".into(), 7);
    client.reply("MULTI");
    client.reply("SET bar 1");
    let Action::Execute(Some(call), _, _) = client.say("EXEC") else { panic!() };
    assert!(crate::machine::directive::is_transaction(&call.op));
}

#[test]
fn every_command_is_accepted_or_refused_with_any_number_of_arguments() {
    let commands = table::all().iter().flat_map(|spec| std::iter::once(spec).chain(&spec.subcommands));
    for name in commands.map(|spec| spec.name.replace('|', " ")) {
        for count in 0..6 {
            for cluster in [false, true] {
                let rest = ["foo", "bar", "1", "bar", "2", "foo"];
                let line = [&[&name[..]], &rest[..count]].concat().join(" ");
                let mut client = Client::new(cluster, None);
                client.say(&line);
                let mut client = Client::new(cluster, None);
                for lines in [&["MULTI", "GET foo", &line, "EXEC"][..], &["MULTI", &line, "EXEC"]] {
                    lines.iter().for_each(|line| drop(client.say(line)));
                    if client.session.rest.is_some() {
                        client.finish(&mut [None, None]);
                    }
                }
            }
        }
    }
}

#[test]
fn tracking_counts_its_keys_and_keeps_none_of_a_failed_transaction() {
    let (mut client, long) = (Client::plain(), "k".repeat(60_000));
    let bytes = |client: &Client| client.session.tracking.as_ref().expect("it is on").bytes();
    client.say("CLIENT TRACKING ON");
    client.say("MULTI");
    client.say(&format!("GET {long}"));
    assert!(bytes(&client) > long.len());
    client.error("NOSUCH");
    for _ in 0..200 {
        assert_eq!(bytes(&client), 0);
        client.say(&format!("GET {long}"));
    }
    client.say("RESET");
    client.say(&format!("CLIENT TRACKING ON BCAST PREFIX {long}"));
    assert!(bytes(&client) > long.len());
}

#[test]
fn subscriptions_that_cannot_fit_are_refused_before_they_take_memory() {
    let mut client = Client::plain();
    for command in ["SUBSCRIBE", "PSUBSCRIBE", "UNSUBSCRIBE"] {
        assert!(client.error(&format!("{command}{}", " a".repeat(40_000))).contains("client_bytes_max"));
    }
}

#[test]
fn restore_takes_what_a_newer_server_has_dumped() {
    let mut client = Client::plain();
    let dumped = |hex: &str| -> Bytes {
        let digit = |at: usize| u8::from_str_radix(&hex[at..at + 2], 16).expect("hexadecimal");
        (0..hex.len()).step_by(2).map(digit).collect::<Vec<_>>().into()
    };
    // Kvrocks' DUMP of `ABC`, which has version 12.
    let newer = dumped("00034142430c008a95480a1af20e4f");
    let args = vec!["RESTORE".into(), "foo".into(), "0".into(), newer.clone()];
    let Action::Call(Call { op: Op::Execute { program, .. }, .. }) =
        client.session.command(args, &client.node)
    else {
        panic!()
    };
    let sent = &program.commands[0].args[3];
    assert_eq!((sent.len(), sent[5], &sent[..5]), (newer.len(), 10, &newer[..5]));
}

#[test]
fn watched_keys_are_part_of_the_transaction() {
    let mut client = Client::plain();
    let Action::Watch(call, keys) = client.say("WATCH foo foo{foo} foo") else { panic!() };
    assert_eq!((call.spans, keys.len()), (false, 2));
    keys.into_iter().for_each(|(namespace, key)| client.session.watched.add(namespace, key, 7));
    assert_eq!(client.reply("WATCH foo"), Value::OK, "it keeps the version it had");
    client.reply("MULTI");
    let Action::Execute(Some(call), parts, _) = client.say("EXEC") else { panic!() };
    let Op::Execute { program, .. } = call.op else { panic!() };
    assert_eq!((program.watched.len(), program.watched[0].version, parts.len()), (2, 7, 0));
    assert_eq!(client.session.held_bytes(), 0);
}

#[test]
fn the_cluster_port_redirects_before_it_queues() {
    let mut client = Client::new(true, None);
    client.reply("MULTI");
    assert_eq!(client.error("SET foo 1"), "MOVED 12182 ::1:64792");
    assert!(client.error("EXEC").starts_with("EXECABORT "));
    assert_eq!(client.reply("READONLY"), Value::OK);
    client.reply("MULTI");
    assert_eq!(client.reply("GET foo"), Value::Simple("QUEUED".into()), "a follower may be read");
}

#[test]
fn commands_need_the_password() {
    let mut client = Client::new(false, Some("secret"));
    assert_eq!(client.error("GET foo"), "NOAUTH Authentication required.");
    assert_eq!(client.error("CLIENT LIST"), "NOAUTH Authentication required.");
    assert!(client.error("HELLO 3").starts_with("NOAUTH HELLO must be called"));
    assert!(client.error("AUTH wrong").starts_with("WRONGPASS "));
    assert!(client.error("AUTH secrets").starts_with("WRONGPASS "));
    assert!(client.error("AUTH someone secret").starts_with("WRONGPASS "));
    assert!(matches!(client.reply("HELLO 3 AUTH default secret SETNAME me"), Value::Map(_)));
    assert_eq!((client.session.version(), &client.session.name[..]), (Version::Resp3, "me"));
    assert_eq!(client.reply("RESET"), Value::Simple("RESET".into()));
    assert!(!client.session.is_authenticated());
    assert_eq!(client.session.version(), Version::Resp2);
    assert!(Client::plain().error("AUTH x").starts_with("ERR AUTH <password> called without any password"));
}

#[test]
fn client_reply_suppresses_replies() {
    let mut client = Client::plain();
    let mut silences = |lines: &[&str]| {
        let mut said = Vec::new();
        for line in lines {
            client.say(line);
            said.push(client.session.is_silent());
        }
        said
    };
    assert_eq!(silences(&["CLIENT REPLY SKIP", "PING", "PING"]), [true, true, false]);
    assert_eq!(silences(&["CLIENT REPLY OFF", "PING", "CLIENT REPLY SKIP", "PING"]), [true; 4]);
    assert_eq!(silences(&["CLIENT REPLY ON", "PING"]), [false; 2]);
}

#[test]
fn commands_about_the_connection_answer_as_redis_does() {
    let mut client = Client::plain();
    assert_eq!(client.reply("PING"), Value::Simple("PONG".into()));
    assert_eq!(client.error("SELECT 16"), "ERR DB index is out of range");
    assert_eq!(client.error("SELECT x"), "ERR value is not an integer or out of range");
    assert_eq!(client.error("HELLO 4"), "NOPROTO unsupported protocol version");
    assert_eq!(client.error("HELLO x"), "ERR Protocol version is not an integer or out of range");
    assert!(client.error("DEBUG SLEEP 1").starts_with("ERR DEBUG command not allowed."));
    assert!(
        client.error("NOSUCH a b").starts_with("ERR unknown command 'NOSUCH', with args beginning with: 'a'")
    );
    assert_eq!(client.reply("CLIENT GETNAME"), Value::Null);
    assert_eq!(client.reply("CLIENT SETNAME me"), Value::OK);
    assert_eq!(client.reply("CLIENT SETINFO LIB-NAME it"), Value::OK);
    let line = client.text("CLIENT LIST");
    assert!(line.starts_with("id=1 addr=127.0.0.1:5 laddr=127.0.0.1:6 fd=9 name=me age=10 "), "{line}");
    assert!(line.contains(" cmd=client|list ") && line.contains(" lib-name=it "), "{line}");
    assert_eq!(client.reply("TIME"), Value::Array(vec![Value::bulk("1700000000"), Value::bulk("7")]));
    assert!(matches!(
        client.say("WAIT 1 0"),
        Action::Task(Task::Wait { local: None, replicas: 1, timeout_ms: None })
    ));
    assert!(matches!(
        client.say("WAIT 2 5"),
        Action::Task(Task::Wait { local: None, replicas: 2, timeout_ms: Some(5) })
    ));
    assert_eq!(client.error("WAIT 1 -1"), "ERR timeout is negative");
    assert_eq!(client.reply("CONFIG RESETSTAT"), Value::OK);
    let maxmemory = vec![(Value::bulk("maxmemory"), Value::bulk("0"))];
    assert_eq!(client.reply("CONFIG GET MAXmemory"), Value::Map(maxmemory));
    assert!(client.error("CONFIG SET maxmemory 5").contains("can't set immutable config"));
    assert!(matches!(client.say("QUIT"), Action::Close(Value::Simple(_))));
}

#[test]
fn cluster_commands_describe_the_cluster() {
    let mut client = Client::new(true, None);
    assert_eq!(client.reply("CLUSTER KEYSLOT foo"), Value::Integer(slot_of(HIGH.as_bytes()).into()));
    let nodes = client.text("CLUSTER NODES");
    let mine = format!("{:040x} 127.0.0.1:64791@7061 myself,master - 0 0 4 connected 0-8191\n", 1);
    let other = format!("{:040x} ::1:64792@7062 master,fail - 0 0 4 disconnected 8192-16383\n", 2);
    assert_eq!(nodes, mine + &other);
    assert!(client.text("CLUSTER INFO").starts_with("cluster_state:ok\r\ncluster_slots_assigned:16384\r\n"));
    let Value::Array(slots) = client.reply("CLUSTER SLOTS") else { panic!() };
    let Value::Array(first) = &slots[0] else { panic!() };
    assert_eq!((slots.len(), &first[..2]), (2, &[Value::Integer(0), Value::Integer(8191)][..]));
    let Value::Array(shards) = client.reply("CLUSTER SHARDS") else { panic!() };
    assert_eq!(shards.len(), 2);
    assert_eq!(client.error("CLUSTER COUNTKEYSINSLOT 16384"), "ERR Invalid slot");
}

#[test]
fn every_slot_has_an_owner_before_the_leaders_are_known() {
    let mut client = Client::new(true, None);
    client.node.leaders_known = false;
    let nodes = client.text("CLUSTER NODES");
    let owned: Vec<&str> = nodes.lines().filter_map(|line| line.split(' ').nth(8)).collect();
    assert_eq!(owned, ["8192-16383", "0-8191"], "the preferred leaders");
    let Value::Array(slots) = client.reply("CLUSTER SLOTS") else { panic!() };
    let name = |node: &Value| match node {
        Value::Array(node) => node[2].clone(),
        other => panic!("{other:?}"),
    };
    let masters: Vec<Value> = slots
        .iter()
        .map(|entry| match entry {
            Value::Array(entry) => name(&entry[2]),
            other => panic!("{other:?}"),
        })
        .collect();
    assert_eq!(masters, [2, 1].map(|id| Value::bulk(format!("{id:040x}"))), "as in CLUSTER NODES");
    let shards = format!("{:?}", client.reply("CLUSTER SHARDS"));
    assert_eq!(shards.matches("master").count(), 2, "{shards}");
    assert!(client.text("CLUSTER INFO").starts_with("cluster_state:fail"));
}

#[test]
fn a_port_that_serves_all_keys_is_no_cluster() {
    let (mut plain, mut cluster) = (Client::plain(), Client::new(true, None));
    for line in ["CLUSTER NODES", "CLUSTER COUNTKEYSINSLOT 5", "CLUSTER KEYSLOT a"] {
        assert_eq!(plain.error(line), "ERR This instance has cluster support disabled");
    }
    for (client, mode, enabled) in [(&mut plain, "standalone", 0), (&mut cluster, "cluster", 1)] {
        let server = client.text("INFO server");
        assert!(server.contains(&format!("redis_mode:{mode}\r\n")), "{server}");
        assert_eq!(client.text("INFO cluster"), format!("# Cluster\r\ncluster_enabled:{enabled}\r\n"));
        let Value::Map(hello) = client.reply("HELLO") else { panic!() };
        assert!(hello.contains(&(Value::bulk("mode"), Value::bulk(mode))), "{hello:?}");
    }
}

#[test]
fn invalid_scans_are_refused() {
    let mut client = Client::plain();
    let Action::Task(Task::Scan { scan: Scan { cursor: 9, count: 5, .. }, any: false }) =
        client.say("SCAN 9 COUNT 5 MATCH a* TYPE nosuch")
    else {
        panic!()
    };
    for (line, error) in [
        ("SCAN x", "ERR invalid cursor"),
        ("SCAN 0 COUNT 0", SYNTAX),
        ("SCAN 0 COUNT x", NOT_AN_INTEGER),
        ("SCAN 0 NOSUCH 1", SYNTAX),
        ("SCAN 0 COUNT", SYNTAX),
    ] {
        assert_eq!(client.error(line), error, "{line}");
    }
}
