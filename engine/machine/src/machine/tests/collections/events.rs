//! The changes that entries report, and the times of expiry.

use super::*;
use crate::machine::changes::{Effect, changes_in};
use crate::machine::command::{NewPut, StoredKey, encode_bundle, encode_mutations};
use crate::machine::replay::Replay;

const HOUR_MS: u64 = 3_600_000;

fn write(machine: &mut Machine, time_ms: u64, lines: &str) {
    let replies = Request { time_ms, level: Level(7), ..one_shard(lines) }.replies(machine);
    assert!(!replies.iter().any(|reply| is_error(reply, "")), "{replies:?}");
    machine.take_report();
}

/// Adds a removal entry at each due time, as a leader does. Returns the notifications with their times.
fn expire_all(machine: &mut Machine) -> Vec<String> {
    let mut all = Vec::new();
    while let Some(due_ms) = Some(machine.times().due_ms).filter(|due_ms| *due_ms != u64::MAX) {
        next(machine, |index| normal(index, encode_removal(due_ms, index)));
        for change in changes_in(&machine.take_report().changes.bytes) {
            let key = String::from_utf8_lossy(StoredKey::parse(change.key()).unwrap().user_key());
            all.extend(change.notification().map(|event| format!("{due_ms} {} {key}", event.name())));
        }
    }
    all
}

#[test]
fn key_with_a_long_life_is_reported_once_at_its_last_expiry() {
    let mut machine = machine();
    write(&mut machine, 1, &format!("SET kept v PX {HOUR_MS}; SET gone v PX {HOUR_MS}; PERSIST kept"));
    for time_ms in (7..HOUR_MS).step_by(60_000) {
        write(&mut machine, time_ms, &format!("SET session v PX {HOUR_MS}"));
    }
    assert_eq!(expire_all(&mut machine), ["3600001 expired gone", "7140007 expired session"]);
}

#[test]
fn fields_expire_at_their_times_also_under_another_name() {
    for filler in [0, 20, 500] {
        let mut machine = machine();
        let fields = String::from_iter((0..filler).map(|number| format!(" f{number} {number:060}")));
        write(&mut machine, 1, &format!("HSET h a 1 b 2 c 3{fields}; HPEXPIREAT h 100 FIELDS 1 a"));
        write(
            &mut machine,
            1,
            &format!("HPEXPIREAT h {HOUR_MS} FIELDS 1 b; RENAME h moved; PEXPIREAT moved 9000000"),
        );
        write(&mut machine, 1, &format!("HSETEX emptied PXAT 50000 FIELDS {} a 1{fields}", filler + 1));
        let expected = [
            "100 hexpired moved",
            "50000 hexpired emptied",
            "50000 del emptied",
            "3600000 hexpired moved",
            "9000000 expired moved",
        ];
        assert_eq!(expire_all(&mut machine), expected, "{filler}");
    }
}

#[test]
fn fields_that_are_due_at_a_flush_expire_after_it() {
    for (flushed, expected) in [(0, &[][..]), (1, &["201 hexpired h"])] {
        let mut machine = machine();
        machine.sweep_every = 1;
        write(&mut machine, 1, "HSET h a 1 b 2; HPEXPIREAT h 100 FIELDS 1 a");
        machine.clock.ms = 200;
        Request { level: Level(7), ..Request::new(Space::OneShard, flushed, "RINGKV.FLUSH") }
            .apply(&mut machine);
        assert_eq!(expire_all(&mut machine), expected);
    }
}

/// Returns the reported effects, and the notifications.
pub(super) fn reported(machine: &mut Machine) -> [String; 2] {
    let (changes, mut lists) = (machine.take_report().changes.bytes, [Vec::new(), Vec::new()]);
    for change in changes_in(&changes) {
        let key = StoredKey::parse(change.key()).unwrap().user_key().escape_ascii();
        lists[0].extend(match change.effect() {
            Effect::None => None,
            Effect::Put(kind) => Some(format!("{} {key}", kind.name())),
            other => Some(format!("{other:?} {key}")),
        });
        lists[1].extend(change.notification().map(|event| format!("{} {key}", event.name())));
    }
    lists.map(|list| list.join(", "))
}

fn report_of(machine: &mut Machine, level: Level, time_ms: u64, lines: &str) -> [String; 2] {
    Request { time_ms, level, ..one_shard(lines) }.replies(machine);
    reported(machine)
}

#[test]
fn pipeline_reports_each_command_and_a_transaction_each_key() {
    let commands = "INCR n; HSET a f 1; INCR n; GET n; SETNX n 0; DEL a; MSET a 1 a 2";
    let (pipeline, of_keys) = (format!("RINGKV.BATCH n; {commands}"), "string n, string a");
    for (level, lines, effects) in [
        (Level(8), &pipeline[..], "string n, hash a, string n, Delete a, string a"),
        (Level(8), commands, of_keys),
        (Level(7), &pipeline[..], of_keys),
    ] {
        let notifications = "incrby n, hset a, incrby n, del a, set a, set a";
        assert_eq!(
            report_of(&mut machine(), level, 1, lines),
            [effects, notifications],
            "{lines} at {level}"
        );
    }
}

#[test]
fn write_reports_the_expired_value_that_it_finds() {
    for (state, lines, effects, notifications) in [
        ("SET k 1 PX 9", "INCR k", "Expired k, string k", "expired k, incrby k"),
        ("SET k 1 PX 9", "SET k 2 NX; INCR k", "Expired k, string k", "expired k, set k, incrby k"),
        (
            "SET k 1 PX 9",
            "GET k; INCR n; SET k 2",
            "Expired k, string n, string k",
            "expired k, incrby n, set k",
        ),
        ("SADD k a; PEXPIRE k 9", "RPUSH k a", "Expired k, list k", "expired k, rpush k"),
        ("HSETEX k PX 9 FIELDS 1 f 1", "HSET k g 1", "Expired k, hash k", "hexpired k, del k, hset k"),
    ] {
        let (mut machine, mut earlier) = (machine(), machine());
        write(&mut machine, 1, state);
        assert_eq!(report_of(&mut machine, Level(8), 10, lines), [effects, notifications]);
        assert_eq!(expire_all(&mut machine), [""; 0], "{lines}");
        write(&mut earlier, 1, state);
        assert!(!report_of(&mut earlier, Level(7), 10, lines)[0].contains("Expired"), "{lines}");
    }
}

#[test]
fn expired_value_that_is_only_read_is_left_to_the_sweep() {
    let mut machine = machine();
    write(&mut machine, 1, "SET k 1 PX 9");
    assert_eq!(report_of(&mut machine, Level(8), 10, "GET k; INCR n")[0], "string n");
    assert_eq!(expire_all(&mut machine), ["10 expired k"]);
}

#[test]
fn swap_reports_the_expired_value_that_it_replaces() {
    for (level, effects) in [(Level(8), "Expired k, string k"), (Level(7), "string k")] {
        let mut machine = machine();
        sharded("SET k 1 PX 9").apply(&mut machine);
        let (expected, new) = (Expected::Absent, Some(NewValue { data: b"2", flags: 0, expiry_ms: 0 }));
        let swap = [Mutation::CompareAndSwap { place: place_of("k"), key: b"k", expected, new }];
        next(&mut machine, |index| normal(index, encode_mutations(10, index, level, false, None, &swap)));
        assert_eq!(reported(&mut machine)[0], effects);
    }
}

#[test]
fn field_that_is_refreshed_has_few_due_records_and_expires_in_time() {
    // A field with a short life lets purges write the hash too.
    for (level, extra, is_few) in
        [(Level(8), "", true), (Level(8), "; HSETEX h PX 5 FIELDS 1 brief 1", true), (Level(7), "", false)]
    {
        let mut machine = machine();
        machine.sweep_every = 1;
        let lines = format!("HSET h kept 1; HSETEX h PX {HOUR_MS} FIELDS 1 f 1{extra}");
        for time_ms in (1..=500).map(|round| round * 100) {
            report_of(&mut machine, level, time_ms, &lines);
            next(&mut machine, |index| normal(index, encode_removal(time_ms + 50, index)));
        }
        let count = records(&machine, &[META_TAG, b'e'], &[META_TAG, b'f']).len();
        assert_eq!(count, if is_few { 1 } else { 500 }, "{lines} at {level}");
        assert_eq!(expire_all(&mut machine), ["3650000 hexpired h"]);
    }
}

#[test]
fn fields_and_their_key_expire_in_time_if_their_due_records_coincide() {
    let times = [1 << 22, (1 << 22) + 5, (1 << 22) + 70_000, (1 << 22) + 300_000, 1 << 23];
    for (field_ms, key_ms) in times.into_iter().flat_map(|field_ms| times.map(|key_ms| (field_ms, key_ms))) {
        for levels in [[8, 8], [7, 8], [8, 7]].map(|levels| levels.map(Level)) {
            let mut machine = machine();
            report_of(
                &mut machine,
                levels[0],
                1,
                &format!("HSET h a 1 b 2; HPEXPIREAT h {field_ms} FIELDS 1 a"),
            );
            report_of(&mut machine, levels[1], 9, &format!("PEXPIREAT h {key_ms}"));
            let expected = [format!("{field_ms} hexpired h"), format!("{key_ms} expired h")];
            assert_eq!(expire_all(&mut machine), expected[usize::from(key_ms <= field_ms)..], "{levels:?}");
        }
    }
}

#[test]
fn write_reports_the_expired_value_that_it_overwrites_unread() {
    for (state, lines, notifications) in [
        ("SET k 1 PX 7000", "SET k 2", "expired k, set k"),
        ("SET k 1 PX 7001", "SET k 2", "set k"),
        ("SET k 1 PX 7000", "SET k 2; GET k; SET k 3", "expired k, set k, set k"),
        ("SET k 1 PX 7000", "GET k; SET k 2", "expired k, set k"),
        ("SET k 1 PX 7000", "MSET a 1 k 2", "expired k, set a, set k"),
        ("SET k 1 PX 7000", "DEL k; SET k 2", "expired k, set k"),
        ("SET k 1 PX 7000; SET a 1", "RENAME a k", "expired k, rename_from a, rename_to k"),
        ("SET k 1 PX 7000; SET a 1", "COPY a k REPLACE", "expired k, copy_to k"),
        ("SET k 1 PX 7000; SET a 1", "BITOP NOT k a", "expired k, set k"),
        ("SET k 1 PX 7000; SADD a 1", "SUNIONSTORE k a", "expired k, sunionstore k"),
        ("SADD k a; PEXPIRE k 7000", "SET k 2", "expired k, set k"),
        ("HSETEX k PX 7000 FIELDS 1 f 1", "SET k 2", "hexpired k, del k, set k"),
    ] {
        for restarts in [false, true] {
            let mut machine = machine();
            write(&mut machine, 1, state);
            if restarts {
                machine = Machine::open(machine.engine().clone(), founders()).unwrap();
            }
            assert_eq!(report_of(&mut machine, Level(9), 7001, lines)[1], notifications, "{state}; {lines}");
            assert_eq!(expire_all(&mut machine), [""; 0], "{state}; {lines}");
        }
    }
    let mut earlier = machine();
    write(&mut earlier, 1, "SET k 1 PX 7000");
    assert_eq!(report_of(&mut earlier, Level(8), 7001, "SET k 2")[1], "set k");
}

#[test]
fn write_reports_an_expiry_whose_removal_was_postponed() {
    for restarts in [false, true] {
        let mut machine = machine();
        write(&mut machine, 1, "SET k 1 PX 100; SET swept 1 PX 100");
        let hold = |machine: &mut Machine, time_ms, hold_ms| {
            let mut request = Request { time_ms, level: Level(9), ..one_shard("PING") };
            let namespace = request.program.commands.pop().unwrap().namespace;
            let replay = Replay { namespace, epoch: 1, copy: 1, hold_ms, ..Replay::default() };
            request.program.commands.insert(0, replay.directive());
            request.apply(machine);
        };
        hold(&mut machine, 1, 60_000);
        next(&mut machine, |index| normal(index, encode_removal(200, index)));
        hold(&mut machine, 200, 0);
        assert_eq!(reported(&mut machine)[1], "");
        if restarts {
            machine = Machine::open(machine.engine().clone(), founders()).unwrap();
        }
        assert_eq!(report_of(&mut machine, Level(9), 300, "SET k 2")[1], "expired k, set k");
        assert_eq!(expire_all(&mut machine), ["5200 expired swept"]);
    }
}

#[test]
fn each_expiry_is_reported_once_whatever_replaces_the_value() {
    // The larger number does not fit into the filter.
    for count in [300, 9000] {
        let (mut machine, keys) = (machine(), Vec::from_iter((0..count).map(|number| format!("k{number}"))));
        let mut expired = Vec::new();
        let mut apply = |time_ms: u64, keys: &[String], expiry_ms: u64, kind: usize| {
            let puts = keys.iter().map(|key| NewPut {
                session: None,
                place: PLACE,
                key: key.as_bytes(),
                value: b"v",
                expiry_ms,
            });
            let mutations = keys.iter().map(|key| match kind {
                1 => put_until(key, "v", expiry_ms),
                2 => delete(key),
                _ => swap(key, Expected::Absent, Some("v")),
            });
            let index = machine.applied().index + 1;
            let entries = [normal(
                index,
                match kind {
                    0 => encode_bundle(time_ms, index, Level(9), false, &Vec::from_iter(puts)).0,
                    _ => encode_mutations(time_ms, index, Level(9), false, None, &Vec::from_iter(mutations)),
                },
            )];
            assert!(time_ms < 7001 || !machine.applies_in_memory(&entries));
            machine.apply(&entries).unwrap();
            let changes = machine.take_report().changes.bytes;
            let found = changes_in(&changes).filter(|it| it.effect() == Effect::Expired);
            expired.extend(
                found.map(|it| StoredKey::parse(it.key()).unwrap().user_key().escape_ascii().to_string()),
            );
        };
        keys.chunks(100).for_each(|keys| apply(1, keys, 7001, 0));
        keys.chunks(30).enumerate().for_each(|(at, keys)| apply(7001 + at as u64, keys, 0, at % 4));
        assert_eq!(expire_all(&mut machine), [""; 0]);
        expired.sort_by_key(|key| key[1..].parse::<u32>().unwrap());
        assert_eq!(expired, keys);
    }
}
