//! `WATCH` of absent keys.

use net::map::SlotRange;
use net::resp::{self, Value};
use net::slot::slot_of;

use super::*;
use crate::cluster::level::Level;
use crate::machine::command::{NewCommand, NewWatched, encode_mutations, encode_program};

/// A machine, and all entries that it has applied.
struct Shard {
    machine: Machine,
    log: Vec<MachineEntry>,
    level: Level,
    time_ms: u64,
}

fn set(key: &str) -> Mutation<'_> {
    Mutation::Put { place: place_of(key), key: key.as_bytes(), value: NewValue::plain(b"v") }
}

fn del(key: &str) -> Mutation<'_> {
    Mutation::Delete { place: place_of(key), key: key.as_bytes() }
}

impl Shard {
    fn new() -> Shard {
        Shard { machine: machine(), log: Vec::new(), level: Level(3), time_ms: 1 }
    }

    fn index(&self) -> u64 {
        self.machine.applied().index + 1
    }

    fn apply(&mut self, payload: Bytes) -> Outcome {
        let entry = normal(self.index(), payload);
        self.log.push(MachineEntry { want_outcome: false, ..entry.clone() });
        self.machine.apply(&[entry]).expect("apply").outcomes.remove(0).1
    }

    fn mutate(&mut self, mutations: &[Mutation<'_>]) {
        self.apply(encode_mutations(self.time_ms, self.index(), self.level, false, None, mutations));
    }

    /// Returns the first reply of a program; `None` if the key `k` has changed since it had `mark`.
    fn program(&mut self, mark: Option<u64>, lines: &[&str]) -> Option<Value> {
        let watched = mark.map(|version| NewWatched { place: place_of("k"), key: b"k", version });
        let args =
            |line: &&str| line.split(' ').map(|word| Bytes::copy_from_slice(word.as_bytes())).collect();
        let commands: Vec<Vec<Bytes>> = lines.iter().map(args).collect();
        let commands = commands.iter().map(|args| NewCommand { namespace: 0, args });
        let payload =
            encode_program(self.time_ms, self.index(), self.level, 1000, watched.into_iter(), commands);
        let Outcome::Executed(replies) = self.apply(payload) else { panic!("the shard has the key") };
        resp::decode_value(&mut replies?).expect("a reply")
    }

    fn run(&mut self, lines: &[&str]) {
        self.program(None, lines);
    }

    fn watch(&mut self) -> u64 {
        let Some(Value::Integer(mark)) = self.program(None, &["RINGKV.WATCH k"]) else { panic!("a mark") };
        mark.try_into().expect("positive")
    }

    fn commits(&mut self, mark: u64) -> bool {
        self.program(Some(mark), &["EXISTS k"]).is_some()
    }

    fn sweep(&mut self) {
        self.time_ms += 1000;
        self.apply(encode_removal(self.time_ms, self.index()));
    }

    fn restart(&mut self) {
        self.machine = Machine::open(self.machine.engine().clone(), founders()).expect("a machine");
    }

    /// Checks that a follower that applies the whole log at once gets the same state.
    fn assert_follower_is_equal(&self) {
        let mut follower = machine();
        follower.apply(&self.log).expect("apply");
        assert_eq!(records(&follower, &[], &[2]), records(&self.machine, &[], &[2]));
    }
}

fn removal_records(machine: &Machine) -> Vec<(Bytes, Bytes)> {
    records(machine, &[META_TAG, b'r'], &[META_TAG, b's'])
}

#[test]
fn every_way_of_creating_and_removing_a_key_is_noticed() {
    let ways: [fn(&mut Shard); 8] = [
        |shard| [set("k"), del("k")].into_iter().for_each(|it| shard.mutate(&[it])),
        |shard| shard.mutate(&[set("k"), del("k")]),
        |shard| {
            let expected = Expected::Value(b"v");
            shard.mutate(&[
                set("k"),
                Mutation::CompareAndSwap { place: place_of("k"), key: b"k", expected, new: None },
            ]);
        },
        |shard| shard.run(&["SET k v", "DEL k"]),
        |shard| ["SET k v", "RENAME k other"].into_iter().for_each(|line| shard.run(&[line])),
        |shard| ["SET k v", "PEXPIREAT k 1"].into_iter().for_each(|line| shard.run(&[line])),
        |shard| {
            shard.run(&["SET k v PX 5"]);
            shard.time_ms += 10;
        },
        |shard| {
            shard.run(&["SET k v PX 5"]);
            shard.sweep();
        },
    ];
    let mut shard = Shard::new();
    for (number, way) in ways.into_iter().enumerate() {
        let mark = shard.watch();
        assert!(shard.commits(mark), "before way {number}");
        shard.restart();
        way(&mut shard);
        shard.restart();
        assert!(!shard.commits(mark), "way {number}");
        assert!(shard.commits(0), "version 0 only asks whether the key is absent");
    }
    shard.assert_follower_is_equal();
}

#[test]
fn removals_that_change_nothing_are_not_noticed() {
    let mut shard = Shard::new();
    shard.run(&["SET k v PX 5"]);
    shard.time_ms += 10;
    let mark = shard.watch();
    shard.sweep();
    shard.mutate(&[del("k")]);
    shard.run(&["DEL k", "GETDEL k"]);
    shard.mutate(&[set("k"), del("k"), swap("none", Expected::Version(1), None)]);
    assert!(shard.commits(mark));
    shard.assert_follower_is_equal();
}

#[test]
fn other_keys_fail_a_transaction_only_in_masses_and_never_hide_a_removal() {
    let mut shard = Shard::new();
    let churn = |shard: &mut Shard, keys: std::ops::Range<u32>| {
        let keys: Vec<String> = keys.map(|number| format!("job:{number}")).collect();
        for keys in keys.chunks(100) {
            shard.mutate(&keys.iter().flat_map(|key| [set(key), del(key)]).collect::<Vec<_>>());
        }
    };
    let before = shard.watch();
    churn(&mut shard, 0..5000);
    assert!(shard.commits(before));
    shard.mutate(&[set("k"), del("k")]);
    churn(&mut shard, 5000..60_000);
    assert!(!shard.commits(before), "the bucket has dropped the key");
    let bytes: usize =
        removal_records(&shard.machine).iter().map(|(key, value)| key.len() + value.len()).sum();
    assert!(bytes <= 432 << 10, "{bytes}");
    let after = shard.watch();
    churn(&mut shard, 60_000..65_000);
    assert!(shard.commits(after), "full buckets are no worse than empty ones");
}

#[test]
fn entries_of_earlier_levels_record_nothing_and_know_no_marks() {
    let mark = Shard::new().watch();
    let mut shard = Shard { level: Level(2), ..Shard::new() };
    shard.mutate(&[set("k"), del("k")]);
    assert_eq!(shard.log[0].payload, encode(1, 1, None, &[set("k"), del("k")]), "earlier versions read it");
    shard.run(&["SET k v", "DEL k", "SET k v PX 5"]);
    shard.sweep();
    assert!(shard.commits(0) && !shard.commits(mark));
    assert_eq!(removal_records(&shard.machine), []);
}

#[test]
fn a_trim_after_a_sweep_keeps_the_records() {
    let mut shard = Shard::new();
    shard.machine.sweep_every = 1;
    let mark = shard.watch();
    let at = slot_of(b"k") + 1;
    assert!(slot_of(b"foo") >= at);
    shard.run(&["SET k v PX 5", "SET foo v"]);
    shard.apply(SplitEntry::Split { at, into: 9, slots: SlotRange { first: 0, last: 16383 } }.encode());
    shard.time_ms += 1000;
    shard.mutate(&[]);
    shard.apply(SplitEntry::Trim.encode());
    assert_eq!(records(&shard.machine, &[1], &[2]), []);
    assert!(!shard.commits(mark));
}
