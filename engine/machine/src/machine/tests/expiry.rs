//! The removal of expired values keeps step with entries that have many writes.

use net::slot::slot_of;

use super::*;
use crate::machine::command::{NewCommand, encode_mutations, encode_program};

/// Applies an entry that writes new keys, which have expired at the next one.
fn write_expiring(machine: &mut Machine, level: Level, is_program: bool, count: u64) {
    let index = machine.applied().index + 1;
    let (time_ms, place) = (10 * index, KeyPlace { namespace: 0, slot: slot_of(b"k") });
    let keys = Vec::from_iter((0..count).map(|number| format!("{{k}}{index}-{number}")));
    let payload = if is_program {
        let set = |key: &String| ["SET", key, "v", "PX", "1"].map(|word| Bytes::from(word.to_owned()));
        let sets = Vec::from_iter(keys.iter().map(set));
        let commands = sets.iter().map(|args| NewCommand { namespace: 0, args });
        encode_program(time_ms, index, level, 1 << 20, [].into_iter(), commands)
    } else {
        let value = NewValue { expiry_ms: time_ms + 1, ..NewValue::plain(b"v") };
        let puts = Vec::from_iter(keys.iter().map(|key| Mutation::Put { place, key: key.as_bytes(), value }));
        encode_mutations(time_ms, index, level, false, None, &puts)
    };
    let entry = MachineEntry { index, term: 1, kind: EntryKind::Normal, payload, want_outcome: false };
    machine.apply(&[entry]).expect("apply");
}

fn stored(machine: &Machine) -> u64 {
    count_stored(machine.engine().as_ref(), 0, SlotRange { first: 0, last: 16383 }).expect("a count")
}

#[test]
fn programs_and_batches_remove_as_many_values_as_they_write_from_level_7() {
    for (is_program, count) in [(true, 10), (true, 200), (false, 200)] {
        let [before, now] = [Level(6), Level(7)].map(|level| {
            let mut machine = machine();
            (0..70).for_each(|_| write_expiring(&mut machine, level, is_program, count));
            stored(&machine)
        });
        assert_eq!(before, 70 * count - 128, "released entries keep their effect");
        assert!(now <= 2 * count.max(64), "{now} values are left of entries with {count}");
    }
}

#[test]
fn only_writes_that_outrun_the_removal_are_an_excess() {
    let mut machine = machine();
    let remove = |machine: &mut Machine| {
        run(machine, 10_000, None, &[]);
        machine.expiry_excess()
    };
    write_expiring(&mut machine, Level(6), false, 1000);
    assert_eq!(remove(&mut machine), 0, "many values have expired at once");
    write_expiring(&mut machine, Level(6), false, 300);
    assert_eq!([(); 3].map(|()| remove(&mut machine)), [172, 44, 0]);
}
