//! Tests on a whole cluster: directives, sessions of programs, collections and their garbage.

use std::ops::ControlFlow;

use net::resp::decode_value;

use super::*;
use crate::core::requests::views::{Export, Position, opening};
use crate::machine::command::{COMPARED_RANGE, StoredKey};
use crate::machine::{HashPosition, directive, scripted};

/// A one-shard database, and the shard that has it.
pub const DATABASE: u8 = 6;
pub const SHARD: u32 = 2;

pub fn cluster_with(settings: Settings) -> Cluster {
    Cluster::with(settings).with_level(FLOOR).settled()
}

pub fn cluster() -> Cluster {
    cluster_with(Settings::default())
}

/// Returns a program of commands whose words are separated by spaces, for [`DATABASE`] or for the slot of the key `k`.
pub fn program(space: Space, lines: &[&str]) -> Program {
    let (namespace, slot) = if space == Space::OneShard { (DATABASE, 6 * 1024) } else { (0, slot_of(b"k")) };
    let command = |line: &&str| ProgramCommand { namespace, args: line.split(' ').map(bytes).collect() };
    let commands = space.directive().into_iter().chain(lines.iter().map(command)).collect();
    Program { slot, watched: Vec::new(), commands }
}

pub fn send(cluster: &mut Cluster, program: Program, consistency: Access) -> Result<Answer, Refusal> {
    let shard = cluster.nodes[0].shard_with(program.slot).id;
    cluster.do_at_shard(shard, Op::Execute { program, consistency })
}

/// Runs a command in [`DATABASE`].
pub fn run(cluster: &mut Cluster, access: Access, line: &str) -> Value {
    replies(send(cluster, program(Space::OneShard, &[line]), access)).remove(0)
}

/// Makes a list that is too long for its head.
fn push_many(cluster: &mut Cluster, space: Space, key: &str, thousands: usize) {
    let elements: String = (0..1000).map(|number| format!(" element-{number:020}")).collect();
    for _ in 0..thousands {
        let pushed = send(cluster, program(space, &[&format!("RPUSH {key}{elements}")]), WRITE);
        assert!(matches!(replies(pushed)[..], [Value::Integer(_)]));
    }
}

/// Returns the number of rows of collections on all nodes.
fn rows(cluster: &Cluster) -> usize {
    let mut count = 0;
    for machine in cluster.nodes.iter().flat_map(|node| node.machines.values()) {
        let mut visit = |key: &[u8], _: Option<&[u8]>| {
            count += usize::from(StoredKey::parse(key).is_err());
            ControlFlow::Continue(())
        };
        machine.engine().visit_keys(&COMPARED_RANGE.0, &COMPARED_RANGE.1, &mut visit).unwrap();
    }
    count
}

fn is_wrong_type(answer: &Result<Answer, Refusal>) -> bool {
    matches!(answer, Err(Refusal::Conflict { why }) if why.starts_with("WRONGTYPE"))
}

#[test]
fn malformed_programs_are_refused() {
    let mut cluster = cluster();
    let directives = [
        vec![scripted((1, 0, bytes("+OK\r\n")))],
        vec![directive::new(directive::SESSION, [bytes("short")])],
        vec![directive::new(directive::ONE_SHARD, [bytes("more")])],
        vec![directive::new(directive::LIBRARY, []), directive::new(directive::ONE_SHARD, [])],
    ];
    for leading in directives {
        let mut bad = program(Space::Sharded, &["SET k v"]);
        bad.commands.splice(..0, leading);
        let refused = send(&mut cluster, bad, WRITE);
        assert!(matches!(refused, Err(Refusal::Invalid { .. })), "{refused:?}");
    }
    let lines = ["PUBLISH c m", "DBSIZE", "EVAL_RO x 0", "RINGKV.WAIT 1 1 one", "RINGKV.MESSAGES x 1"];
    for lines in lines.map(|line| vec![line]).into_iter().chain([vec!["GET k", "RINGKV.ONESHARD"]]) {
        let refused = send(&mut cluster, program(Space::Sharded, &lines), READ);
        assert!(matches!(refused, Err(Refusal::Invalid { .. })), "{lines:?}: {refused:?}");
    }
    let refused = send(&mut cluster, program(Space::OneShard, &["FLUSHDB"]), WRITE);
    assert!(matches!(refused, Err(Refusal::Invalid { .. })), "{refused:?}");
    let mut other = program(Space::OneShard, &["SET k v"]);
    other.commands[1].namespace = 0;
    assert!(matches!(send(&mut cluster, other.clone(), WRITE), Err(Refusal::Conflict { .. })));
    other.commands[1].namespace = DATABASE + 16;
    assert!(matches!(send(&mut cluster, other, WRITE), Err(Refusal::Invalid { .. })));
}

#[test]
fn flush_is_alone_in_its_program_and_frees_rows_beside_other_keys() {
    let flush = |cluster: &mut Cluster, lines: &[&str]| send(cluster, program(Space::OneShard, lines), WRITE);
    let mut cluster = cluster();
    for lines in [&["ringkv.flush"][..], &["RINGKV.FLUSH x"], &["SET k v", "RINGKV.FLUSH"]] {
        let refused = flush(&mut cluster, lines);
        assert!(matches!(refused, Err(Refusal::Invalid { .. })), "{lines:?}: {refused:?}");
    }
    let key = key_in(SHARD);
    let mut other = program(Space::Sharded, &[&format!("SET {key} v")]);
    other.slot = slot_of(key.as_bytes());
    replies(send(&mut cluster, other, WRITE));
    push_many(&mut cluster, Space::OneShard, "list", 1);
    replies(flush(&mut cluster, &["RINGKV.FLUSH"]));
    assert_eq!(run(&mut cluster, READ, "DBSIZE"), Value::Integer(0));
    // That is long before the next regular walk.
    cluster.pass(5_000);
    assert_eq!(rows(&cluster), 0);
}

#[test]
fn a_one_shard_database_has_keys_of_all_slots() {
    let mut cluster = cluster();
    assert_eq!(run(&mut cluster, WRITE, "MSET a 1 b 2 c 3 k 4"), Value::Simple("OK".into()));
    assert_eq!(run(&mut cluster, READ, "MGET a b"), Value::Array(vec![Value::bulk("1"), Value::bulk("2")]));
    assert_eq!(run(&mut cluster, READ, "DBSIZE"), Value::Integer(4));
    assert_eq!(run(&mut cluster, READ, "KEYS c*"), Value::Array(vec![Value::bulk("c")]));
    let counted = Value::Array([6, 4, 0, 0].map(Value::Integer).into());
    assert_eq!(run(&mut cluster, READ, "RINGKV.KEYSPACE x x 100"), counted);
    assert_eq!(cluster.read("k"), None);
}

#[test]
fn a_retried_pop_gets_its_first_reply_from_the_next_leader() {
    let mut cluster = cluster();
    let long = "x".repeat(100);
    run(&mut cluster, WRITE, &format!("RPUSH q {long} second"));
    let pop = |cluster: &mut Cluster, since, retry| {
        let mut pop = program(Space::OneShard, &["LPOP q"]);
        pop.set_stamp(SessionStamp { client: 9, sequence: 1, acked_below: 1, since: Some(since), retry });
        send(cluster, pop, WRITE)
    };
    let Err(Refusal::PositionRequired { position }) = pop(&mut cluster, 0, false) else {
        panic!("no position")
    };
    assert_eq!(replies(pop(&mut cluster, position, false)), [Value::Bulk(bytes(&long))]);
    cluster.transfer(SHARD, cluster.leader(SHARD).unwrap() % 3 + 1);
    assert_eq!(replies(pop(&mut cluster, position, true)), [Value::Bulk(bytes(&long))]);
    assert_eq!(run(&mut cluster, READ, "LLEN q"), Value::Integer(1));
}

#[test]
fn long_collections_are_read_by_threads_and_short_ranges_by_the_executor() {
    let mut cluster = cluster_with(Settings { replicas: 1, ..Settings::default() });
    push_many(&mut cluster, Space::OneShard, "q", 6);
    let leader = cluster.leader(SHARD).unwrap();
    for (line, needs_thread) in [("LRANGE q 3000 3001", false), ("LRANGE q 0 -1", true)] {
        let id = cluster.ask_shard(
            leader,
            Op::Execute { program: program(Space::OneShard, &[line]), consistency: READ },
            SHARD,
        );
        let node = cluster.node(leader);
        node.core.handle(node.events.pop_back().expect("the request"));
        let is_read = |effect: &crate::core::Effect| matches!(effect, Effect::Read(_));
        assert_eq!(node.core.effects.iter().any(is_read), needs_thread, "{line}");
        cluster.settle();
        assert!(cluster.answer(leader, id).expect("answered").is_ok());
    }
    let Value::Array(range) = run(&mut cluster, READ, "LRANGE q 999 1000") else { panic!("no array") };
    assert_eq!(range, [999, 0].map(|number| Value::Bulk(bytes(&format!("element-{number:020}")))));
}

#[test]
fn requests_for_strings_fail_at_a_collection() {
    let mut cluster = cluster_with(Settings { replicas: 1, ..Settings::default() });
    send(&mut cluster, program(Space::Sharded, &["HSET k f v", "SET {k}s v"]), WRITE).unwrap();
    let consistency = ReadConsistency::Linearizable;
    assert!(is_wrong_type(&cluster.do_at_leader("k", get("k", consistency))));
    let (leader, now) = (cluster.leader_of("k"), cluster.now);
    let core = &mut cluster.node(leader).core;
    let wall_ms = core.cluster.clocks.wall_ms();
    let mut start = |key| {
        core.start_read(|| (now, wall_ms), (ORIGIN, RequestId(0)), shard_of("k"), 0, &get(key, consistency))
    };
    assert!(matches!([start("{k}s"), start("k")], [ReadStart::Answered(_), ReadStart::NeedsTurn]));
    let swap = Mutation::CompareAndSwap { key: bytes("k"), expected: Expected::Value(bytes("v")), new: None };
    assert!(is_wrong_type(&cluster.do_at_leader("k", write(vec![swap]))));
    let exists = cluster.do_at_leader("k", Op::Exists { key: bytes("k"), consistency });
    assert!(matches!(exists, Ok(Answer::Exists { exists: true, .. })));
    assert!(is_wrong_type(&cluster.do_at_leader("k", scan(Bytes::new(), None, 10, false))));
    let mut items = |start, kind| match cluster.do_at_leader("k", scan(start, kind, 10, true)) {
        Ok(Answer::Scan { items, .. }) => {
            items.into_iter().map(|it| (it.key, it.value.data)).collect::<Vec<_>>()
        }
        other => panic!("{other:?}"),
    };
    assert_eq!(items(Bytes::new(), None), [(bytes("k"), bytes("hash")), (bytes("{k}s"), bytes(""))]);
    let by_hash = HashPosition { slot: slot_of(b"k"), hash: 0 }.wire();
    assert_eq!(items(by_hash.clone(), Some("hash")), [(bytes("k"), bytes(""))]);
    assert_eq!(items(by_hash, Some("nonsense")), []);
}

#[test]
fn rows_are_deleted_after_their_head() {
    let mut cluster = cluster();
    push_many(&mut cluster, Space::OneShard, "q", 2);
    push_many(&mut cluster, Space::Sharded, "k", 2);
    let both = rows(&cluster);
    run(&mut cluster, WRITE, "DEL q");
    cluster.pass(100);
    assert_eq!(rows(&cluster), both / 2);
    assert!(both > 0);
    // A put does not read, so only a walk finds these rows.
    cluster.do_at_leader("k", put("k", "v")).unwrap();
    cluster.pass_until("no row is left", 61_000, |cluster| rows(cluster) == 0);
}

#[test]
fn a_queue_can_be_drained_on_full_disks() {
    let mut cluster = cluster();
    push_many(&mut cluster, Space::OneShard, "q", 1);
    cluster.nodes.iter_mut().for_each(|node| node.events.push_back(Event::DiskFull(true)));
    cluster.pass(1_000);
    for line in ["RPUSH q x", "XGROUP CREATE s g $ MKSTREAM"] {
        let refused = send(&mut cluster, program(Space::OneShard, &[line]), WRITE);
        assert!(matches!(refused, Err(Refusal::DiskFull { .. })), "{line}: {refused:?}");
    }
    for line in ["LPOP q", "LMOVE q busy LEFT RIGHT", "XACK s g 1-1", "DEL q"] {
        assert!(!matches!(run(&mut cluster, WRITE, line), Value::Error(_)), "{line}");
    }
    cluster.pass_until("no row is left", 1_000, |cluster| rows(cluster) == 0);
}

#[test]
fn an_export_has_all_spaces_of_one_state() {
    let mut cluster = cluster();
    assert_eq!(shard_of("k"), SHARD);
    push_many(&mut cluster, Space::Sharded, "k", 3);
    run(&mut cluster, WRITE, "MSET a 1 b 2");
    run(&mut cluster, WRITE, "SADD c member");
    let opened = cluster.do_at_shard(SHARD, scan(opening(4096), None, 0, false));
    let Ok(Answer::Scan { next: Some(first), .. }) = opened else { panic!("{opened:?}") };
    let first = Position::of_wire(&first).expect("a position");
    assert!(is_wrong_type(&cluster.do_at_shard(SHARD, scan(first.wire(), None, 9, false))));
    cluster.do_at_leader("k", write(vec![Mutation::Delete { key: bytes("k") }])).unwrap();
    cluster.pass_until("no row is left", 1_000, |cluster| rows(cluster) == 0);
    let (mut next, mut found, mut elements) = (Some(Export::start(first)), Vec::new(), 0);
    while let Some(at) = next {
        let id = cluster.ask_shard(at.position.node, scan(at.wire(), None, 2, false), 0);
        let Some(Event::Request { request, .. }) = cluster.node(at.position.node).events.back_mut() else {
            unreachable!()
        };
        request.namespace = at.position.namespace;
        cluster.settle();
        let page = cluster.answer(at.position.node, id);
        let Some(Ok(Answer::Scan { items, next: wire, .. })) = page else { panic!("{page:?}") };
        for item in items {
            let (kind, flags, mut payload) =
                (item.value.data[0], item.value.data[1], item.value.data.slice(2..));
            if kind == 2 {
                let Ok(Some(Value::Array(commands))) = decode_value(&mut payload) else {
                    panic!("no commands")
                };
                let pushed =
                    |command: &Value| if let Value::Array(args) = command { args.len() - 2 } else { 0 };
                elements += commands.iter().map(pushed).sum::<usize>();
            }
            found.push((at.space, at.position.namespace, item.key[0], kind, flags));
        }
        next = wire.map(|wire| Export::of_wire(&wire).expect("a position"));
    }
    let list = [Export::FIRST, 0, Export::LAST].map(|flags| (0, 0, b'k', 2, flags));
    let rest = [(b'b', 0), (b'c', 3), (b'a', 0)].map(|(key, kind)| (1, DATABASE, key, kind, 3));
    assert_eq!((found, elements), ([list, rest].concat(), 3000));
}
