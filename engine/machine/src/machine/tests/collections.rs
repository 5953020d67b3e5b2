//! Programs of level 6: collections, their garbage, spaces and scripts.

mod batches;
mod computed;
mod events;
mod flush;
mod limits;
mod retries;
mod salvage;

mod look_ahead;

use net::protocol::{Program, ProgramCommand, Watched};
use net::resp::{self, Value};
use net::slot::slot_of;

use super::*;
use crate::machine::command::{OWNER_TAG, Stamp, encode_collect, encode_request};
use crate::machine::directive::Space;
use crate::machine::redis::{BodyId, Kind};
use crate::store::ROW_TAG;

const ALL_SLOTS: SlotRange = SlotRange { first: 0, last: 16383 };

/// A program, and what its leader adds.
#[derive(Clone, Debug)]
struct Request {
    program: Program,
    session: Option<Session>,
    slots: SlotRange,
    time_ms: u64,
    value_bytes_max: u32,
    level: Level,
}

impl Request {
    /// `lines` are commands with blanks between their arguments, and `; ` between them.
    fn new(space: Space, namespace: u8, lines: &str) -> Request {
        let command = |line: &str| ProgramCommand {
            namespace,
            args: line.split(' ').map(|arg| Bytes::copy_from_slice(arg.as_bytes())).collect(),
        };
        let commands: Vec<_> = lines.split("; ").map(command).collect();
        let slot = space.owner_slot(namespace, commands[0].args.get(1).map_or(&[], |key| key));
        let commands = space.directive().into_iter().chain(commands).collect();
        let program = Program { slot, watched: Vec::new(), commands };
        Request {
            program,
            session: None,
            slots: ALL_SLOTS,
            time_ms: 1,
            value_bytes_max: 1 << 20,
            level: Level(6),
        }
    }

    fn entry(&self, index: u64) -> MachineEntry {
        let Request { time_ms, value_bytes_max, level, .. } = *self;
        let stamp = Stamp { time_ms, version: index, level, compresses: true, value_bytes_max };
        normal(index, encode_request(stamp, self.session, self.slots, &self.program))
    }

    fn apply(&self, machine: &mut Machine) -> Outcome {
        next(machine, |index| self.entry(index))
    }

    fn replies(&self, machine: &mut Machine) -> Vec<Value> {
        let outcome = self.apply(machine);
        let Outcome::Executed(Some(mut bytes)) = outcome else { panic!("{outcome:?}") };
        std::iter::from_fn(|| resp::decode_value(&mut bytes).expect("an encoder's value")).collect()
    }
}

fn sharded(lines: &str) -> Request {
    Request::new(Space::Sharded, 0, lines)
}

fn one_shard(lines: &str) -> Request {
    Request::new(Space::OneShard, 0, lines)
}

/// Returns an RPUSH of `count` elements of 100 bytes.
fn push(key: &str, count: usize) -> String {
    (0..count).fold(format!("RPUSH {key}"), |line, number| format!("{line} {number:0100}"))
}

/// Returns the number of rows and owner rows.
fn rows(machine: &Machine) -> usize {
    records(machine, &[ROW_TAG], &[OWNER_TAG + 1]).len()
}

/// Collects bodies as a leader does. Returns the number of entries.
fn collect(machine: &mut Machine, mut bodies: Vec<BodyId>) -> usize {
    let mut entries = 0;
    while !bodies.is_empty() {
        next(machine, |index| normal(index, encode_collect(&bodies)));
        bodies = machine.take_report().garbage;
        entries += 1;
    }
    entries
}

fn walk(machine: &Machine) -> Vec<BodyId> {
    let (mut all, mut from) = (Vec::new(), Some(Bytes::new()));
    while let Some(at) = from {
        let (found, next) = find_garbage(machine.engine().as_ref(), ALL_SLOTS, &at, 2).expect("a walk");
        all.extend(found);
        from = next;
    }
    all
}

fn is_error(reply: &Value, start: &str) -> bool {
    matches!(reply, Value::Error(text) if text.starts_with(start))
}

#[test]
fn applies_report_the_bodies_that_lose_their_head() {
    let delete = Mutation::Delete { place: place_of("k"), key: b"k" };
    let ends: [&dyn Fn(&mut Machine); 7] = [
        &|machine| drop(sharded("DEL k").apply(machine)),
        &|machine| drop(sharded("LTRIM k 1 0").apply(machine)),
        &|machine| drop(sharded("SADD {k}2 x; SUNIONSTORE k {k}2").apply(machine)),
        &|machine| drop(sharded("RPUSH {k}2 x; RENAME {k}2 k").apply(machine)),
        &|machine| drop(run(machine, 1, None, &[delete])),
        &|machine| drop(next(machine, |index| normal(index, encode_removal(5000, index)))),
        &|machine| drop(Request { time_ms: 1500, ..sharded("RPUSH k new") }.apply(machine)),
    ];
    for (number, end) in ends.into_iter().enumerate() {
        let mut machine = machine();
        sharded(&format!("{}; PEXPIRE k 1000", push("k", 500))).apply(&mut machine);
        assert!(rows(&machine) > 10 && machine.take_report().garbage.is_empty());
        end(&mut machine);
        let garbage = machine.take_report().garbage;
        assert_eq!((collect(&mut machine, garbage), rows(&machine)), (1, 0), "case {number}");
    }
}

#[test]
fn the_walk_finds_what_blind_writes_replace() {
    let mut machine = machine();
    for key in ["a", "b", "c", "d", "e"] {
        sharded(&push(key, 500)).apply(&mut machine);
    }
    assert_eq!(walk(&machine), []);
    sharded("SET a x; SET b x; SET c x; SET {d}2 x; RENAME {d}2 d").apply(&mut machine);
    run(
        &mut machine,
        1,
        None,
        &[Mutation::Put { place: place_of("e"), key: b"e", value: NewValue::plain(b"x") }],
    );
    let garbage = walk(&machine);
    assert_eq!((garbage.len(), collect(&mut machine, garbage), rows(&machine)), (5, 1, 0));
}

#[test]
fn a_collect_entry_spares_a_renamed_body_and_is_bounded() {
    let mut machine = machine();
    let large = (0..1500).fold("RPUSH a".to_owned(), |line, number| format!("{line} {number:02000}"));
    one_shard(&large).apply(&mut machine);
    let (before, body) = (rows(&machine), BodyId { slot: 0, index: 1, ordinal: 0 });
    one_shard("RENAME a b").apply(&mut machine);
    assert_eq!(machine.take_report().garbage, []);
    assert_eq!((collect(&mut machine, vec![body]), rows(&machine)), (1, before));
    one_shard("DEL b").apply(&mut machine);
    assert_eq!(machine.take_report().garbage, [body]);
    next(&mut machine, |index| normal(index, encode_collect(&[body, body])));
    assert_eq!((rows(&machine), walk(&machine)), (before - 1024, vec![body]));
    assert_eq!((collect(&mut machine, vec![body]), rows(&machine)), (1, 0));
}

#[test]
fn mutations_cannot_read_or_forge_a_collection() {
    let (mut machine, place) = (machine(), place_of("k"));
    let stored = |machine: &Machine| match read_value(
        machine.engine().as_ref(),
        0,
        place.slot,
        b"k",
        1,
        ReadTier::All,
    ) {
        Ok(ReadValue::Found(value)) => value,
        other => panic!("{other:?}"),
    };
    sharded("HSET k f v").apply(&mut machine);
    let head = stored(&machine);
    assert_eq!(head.kind(), Kind::Hash);
    let swap =
        Mutation::CompareAndSwap { place, key: b"k", expected: Expected::Value(&head.data), new: None };
    assert_eq!(one(&mut machine, swap), MutationOutcome::WRONG_TYPE);
    let value = NewValue { data: &head.data, flags: head.flags, expiry_ms: 0 };
    one(&mut machine, Mutation::Put { place, key: b"k", value });
    assert_eq!(stored(&machine).kind(), Kind::String);
    assert!(is_error(&sharded("PERSIST k; HGET k f").replies(&mut machine)[1], "WRONGTYPE"));
}

#[test]
fn a_pop_whose_reply_does_not_fit_is_undone() {
    let mut machine = machine();
    sharded(&push("k", 500)).apply(&mut machine);
    let limited = |lines| Request { value_bytes_max: 2000, ..sharded(lines) };
    let replies = limited("LPOP k; LPOP k 400; LLEN k").replies(&mut machine);
    assert!(is_error(&replies[1], "ERR the replies are longer"), "{replies:?}");
    assert_eq!(replies[2], Value::Integer(499));
    // A batch ends instead, and its sender repeats the command.
    assert_eq!(limited("RINGKV.BATCH k; LPOP k; LPOP k 400; LPOP k").replies(&mut machine).len(), 2);
    assert_eq!(sharded("LLEN k").replies(&mut machine), [Value::Integer(498)]);
    assert_eq!(verify_collections(machine.engine().as_ref()).expect("verified"), Vec::<Bytes>::new());
}

#[test]
fn a_copy_beyond_the_write_budget_leaves_nothing() {
    let mut machine = machine();
    let element = "x".repeat(1 << 20);
    (0..33).for_each(|_| drop(one_shard(&format!("RPUSH a {element}")).apply(&mut machine)));
    let before = rows(&machine);
    let replies = one_shard("COPY a b; COPY a c; EXISTS c; RPUSH c x").replies(&mut machine);
    assert!(is_error(&replies[1], "OOM"), "{replies:?}");
    assert_eq!([&replies[0], &replies[2], &replies[3]], [1, 0, 1].map(Value::Integer).each_ref());
    assert_eq!(rows(&machine), 2 * before);
}

#[test]
fn a_key_of_another_shard_fails_its_command() {
    let mut machine = machine();
    let slot = slot_of(b"a");
    let request =
        Request { slots: SlotRange { first: slot, last: slot }, ..sharded("MSET a 1 b 2; GET b; GET a") };
    let replies = request.replies(&mut machine);
    assert!(is_error(&replies[0], "CROSSSLOT") && is_error(&replies[1], "CROSSSLOT"), "{replies:?}");
    assert_eq!(replies[2], Value::Null);
}

#[test]
fn spaces_are_separate_and_scans_see_the_batch_and_the_program() {
    let mut machine = machine();
    one_shard("MSET stored 1 gone 1 old 1; PEXPIRE old 5").apply(&mut machine);
    sharded("SET other 1").apply(&mut machine);
    Request::new(Space::Library, 0, "SET script 1").apply(&mut machine);
    let last = Request { time_ms: 9, ..one_shard("DEL gone; SADD own x; DBSIZE; KEYS [bg]*; GET other") };
    let batch = machine.apply(&[one_shard("RPUSH batch x").entry(4), last.entry(5)]).expect("apply");
    let replies = ":1\r\n:1\r\n:3\r\n*1\r\n$5\r\nbatch\r\n_\r\n";
    assert_eq!(batch.outcomes[1].1, Outcome::Executed(Some(replies.into())));
    let counted = census_of(machine.engine().as_ref(), Space::Library, 0, u64::MAX, 9).expect("a census");
    assert_eq!(counted.keys, 1);
}

#[test]
fn the_values_that_a_scan_may_have_to_read_end_its_page_and_count_as_work() {
    let mut machine = machine();
    (0..40).for_each(|key| drop(one_shard(&format!("SETRANGE {key} 1000000 x")).apply(&mut machine)));
    let (mut cursor, mut pages) = ("0".to_owned(), Vec::new());
    while pages.is_empty() || cursor != "0" {
        let reply = one_shard(&format!("SCAN {cursor} COUNT 1000")).replies(&mut machine).remove(0);
        let Value::Array(parts) = &reply else { panic!("{reply:?}") };
        let [Value::Bulk(next), Value::Array(keys)] = &parts[..] else { panic!("{reply:?}") };
        cursor = String::from_utf8_lossy(next).into_owned();
        pages.push(keys.len());
    }
    assert_eq!(pages, [17, 17, 6]);
    let replies = one_shard(&["DBSIZE"; 30].join("; ")).replies(&mut machine);
    assert_eq!(replies[0], Value::Integer(40));
    assert!(is_error(&replies[29], "ERR the commands of a transaction"), "{replies:?}");
}

#[test]
fn a_script_is_watched_by_the_clock_and_runs_at_its_own_time() {
    let mut machine = machine();
    one_shard("SET lock x PX 100").apply(&mut machine);
    let script = |time_ms| {
        let mut request = Request { time_ms, ..one_shard("SET k v PX 1000; PUBLISH c m") };
        request.program.commands.insert(1, scripted((10, 0, "+given\r\n".into())));
        request.program.watched.push(Watched { namespace: 0, key: "lock".into(), version: 1 });
        request
    };
    assert_eq!(script(50).replies(&mut machine), [Value::Simple("given".into())]);
    assert_eq!(machine.take_report().messages.iter().map(|(index, _)| *index).collect::<Vec<_>>(), [2]);
    assert_eq!(one_shard("PEXPIRETIME k").replies(&mut machine), [Value::Integer(1010)]);
    assert_eq!(script(200).apply(&mut machine), Outcome::Executed(None));
    assert_eq!(machine.take_report().messages, []);
}

#[test]
fn a_key_that_a_script_saw_absent_must_be_absent_at_its_time() {
    let mut machine = machine();
    one_shard("SET lock first PX 100").apply(&mut machine);
    let script = |ran_ms| {
        let mut request = Request { time_ms: 102, ..one_shard("SET lock second NX") };
        request.program.commands.insert(1, scripted((ran_ms, 0, "+OK\r\n".into())));
        request.program.watched.push(Watched { namespace: 0, key: "lock".into(), version: 0 });
        request
    };
    assert_eq!(script(99).apply(&mut machine), Outcome::Executed(None));
    assert_eq!(script(102).replies(&mut machine), [Value::OK]);
    assert_eq!(one_shard("GET lock").replies(&mut machine), [Value::bulk("second")]);
}

#[test]
fn a_script_keeps_the_clock_offset_with_which_it_ran() {
    let mut machine = machine();
    let mut script = Request { time_ms: 9000, ..one_shard("XADD s * f v") };
    script.program.commands.insert(1, scripted((9000, 2000, "+OK\r\n".into())));
    script.apply(&mut machine);
    assert_eq!(one_shard("XDEL s 7000-0").replies(&mut machine), [Value::Integer(1)]);
}

#[test]
fn a_split_divides_databases_and_rows_by_owner_slot() {
    let folder = tempfile::tempdir().unwrap();
    let mut parent = machine();
    // The hash slots of "a" and "b" lie above and below the split.
    let places = [(Space::Sharded, 0, "b"), (Space::OneShard, 7, "a"), (Space::Library, 0, "a")];
    let moving = [(Space::Sharded, 0, "a"), (Space::OneShard, 8, "b"), (Space::OneShard, 15, "a")];
    for (space, namespace, key) in places.into_iter().chain(moving) {
        Request::new(space, namespace, &push(key, 500)).apply(&mut parent);
    }
    let all = rows(&parent);
    let mut child = split::cut(&mut parent, folder.path());
    for (machine, own, others) in [(&mut parent, places, moving), (&mut child, moving, places)] {
        next(machine, |index| normal(index, SplitEntry::Trim.encode()));
        assert_eq!((rows(machine), records(machine, &[1], &[ROW_TAG]).len()), (all / 2, 3));
        assert!(verify_collections(machine.engine().as_ref()).expect("verified").is_empty());
        let length = |(space, namespace, key)| Request::new(space, namespace, &format!("LLEN {key}"));
        assert_eq!(own.map(|place| length(place).replies(machine).remove(0)), [500; 3].map(Value::Integer));
        assert!(others.into_iter().all(|place| length(place).apply(machine) == Outcome::WrongShard));
    }
    assert_eq!(Request::new(Space::OneShard, 8, "DBSIZE").apply(&mut parent), Outcome::WrongShard);
}

#[test]
fn verification_lists_a_collection_that_lacks_a_row() {
    let mut machine = machine();
    one_shard(&format!("{}; {}", push("a", 500), push("b", 500))).apply(&mut machine);
    let (key, _) = records(&machine, &[ROW_TAG], &[OWNER_TAG]).pop().expect("a row");
    let (applied, writes) = (Applied { index: 2, term: 1 }, [Write::Delete { key: &key }]);
    machine.engine().apply(&WriteSet { applied, writes: &writes, shared: &[] }).expect("written");
    let incomplete = verify_collections(machine.engine().as_ref()).expect("verified");
    assert_eq!(incomplete, [StoredKeyBuf::in_space(Space::OneShard, 0, b"b").as_bytes()]);
}

#[test]
fn a_repair_replaces_lost_owner_rows_and_due_records() {
    let (mut damaged, headless) = (machine(), StoredKeyBuf::in_space(Space::OneShard, 0, b"b"));
    one_shard(&format!("{}; {}; PEXPIRE a 1000", push("a", 500), push("b", 500))).apply(&mut damaged);
    let write = |writes: &[Write<'_>]| {
        let applied = Applied { index: damaged.engine().applied()?.index + 1, term: 1 };
        damaged.engine().apply(&WriteSet { applied, writes, shared: &[] })
    };
    let (all, lost) = (
        rows(&damaged),
        [
            Write::DeleteRange { start: &[OWNER_TAG], end: &[OWNER_TAG + 1] },
            Write::DeleteRange { start: &[META_TAG, b'e'], end: &[META_TAG, b'f'] },
            Write::Delete { key: headless.as_bytes() },
        ],
    );
    write(&lost[..]).expect("written");
    let repair = |repairs: &[Repair]| {
        let writes: Vec<Write<'_>> =
            repairs.iter().map(|(key, record)| write_of(key, record.as_deref())).collect();
        write(&writes[..])
    };
    damaged.repair_cleanup(&repair).expect("repaired");
    let mut machine = Machine::open(damaged.engine().clone(), founders()).expect("a machine");
    let garbage = walk(&machine);
    assert_eq!(garbage.len(), 1);
    collect(&mut machine, garbage);
    assert_eq!(rows(&machine), all / 2);
    next(&mut machine, |index| normal(index, encode_removal(5000, index)));
    let garbage = machine.take_report().garbage;
    collect(&mut machine, garbage);
    assert_eq!(rows(&machine), 0);
}

#[test]
fn hsetex_has_conditions_on_its_key_from_level_8_on() {
    let reply = |level| Request { level, ..sharded("HSETEX h NX FIELDS 1 f 1") }.replies(&mut machine());
    assert_eq!(reply(Level(7)), [Value::error("ERR syntax error")]);
    assert_eq!(reply(Level(8)), [Value::Integer(1)]);
}

#[test]
fn randomkey_reaches_beyond_the_first_keys_from_level_8_on() {
    let mut machine = machine();
    let pairs: String = (0..1000).map(|number| format!(" k{number} v")).collect();
    one_shard(&format!("MSET{pairs}")).apply(&mut machine);
    let mut distinct = |level| {
        let request = Request { level, ..one_shard("RANDOMKEY") };
        (0..500)
            .map(|_| format!("{:?}", request.replies(&mut machine)))
            .collect::<std::collections::BTreeSet<_>>()
            .len()
    };
    assert!(distinct(Level(7)) <= 128);
    assert!(distinct(Level(8)) > 300);
}
