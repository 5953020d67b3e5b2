//! The notifications of expiry, and their times.

use super::*;
use crate::machine::changes::changes_in;
use crate::machine::command::StoredKey;

const HOUR_MS: u64 = 3_600_000;

fn write(machine: &mut Machine, time_ms: u64, lines: &str) {
    let replies = Request { time_ms, level: level::WATCH, ..one_shard(lines) }.replies(machine);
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
        Request { level: level::WATCH, ..Request::new(Space::OneShard, flushed, "RINGKV.FLUSH") }
            .apply(&mut machine);
        assert_eq!(expire_all(&mut machine), expected);
    }
}
