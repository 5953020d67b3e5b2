//! A machine whose leader compresses does the same as one whose leader does not.

use net::map::SlotRange;
use net::protocol::{Program, ProgramCommand};
use proptest::prelude::*;

use super::*;
use crate::cluster::level::Level;
use crate::machine::command::compress::compressed;
use crate::machine::command::compress::samples::json;
use crate::machine::command::{RecordError, Stamp, decode, encode_mutations, encode_request};
use crate::store::{Write, WriteSet};

const VALUE_BYTES_MAX: u32 = 5_000;
const KEYS: [&str; 2] = ["{t}a", "{t}b"];

/// Commands on the keys `K` and `L`, with the values `V` and `W`.
const COMMANDS: &str = "SET K V, set K V GET, SET K V NX, SET K V XX KEEPTTL, SET K V PX 3, SET K V PXAT 1, SET K V W, \
    SET V W, SET V, SETNX K V, SETNX K V W, SETEX K 9 V, PSETEX K 4 V, SETEX K V W, GETSET K V, MSET K V L W, MSET K V L, \
    MSET V W, MSETNX K V L W, GET K, GET V, MGET K L, GETDEL K, GETEX K PX 9, STRLEN K, GETRANGE K 500 700, APPEND K V, \
    SETRANGE K 9 V, SETBIT K 9 1, BITCOUNT K, BITOP OR L K, BITOP NOT L K, INCR K, EXPIRE K 9, PERSIST K, PTTL K, \
    RENAME K L, RENAMENX K L, COPY K L REPLACE, DUMP K, OBJECT ENCODING K, EXISTS K L, DEL K, RINGKV.VERSION K";

struct Shard {
    machine: Machine,
    compresses: bool,
}

fn stored_key(key: &str) -> StoredKeyBuf {
    StoredKeyBuf::new(0, place_of("t").slot, key.as_bytes())
}

/// Returns a test value: 0 is short, 1 to 3 compress, 4 is too long, and 5 looks like the compressed form of value 1.
fn value(number: usize) -> Bytes {
    match number {
        0 => "12".into(),
        1 => json(1, 2_000).into(),
        2 => json(2, 4_000).into(),
        3 => vec![0; 5_000].into(),
        4 => vec![0; 5_001].into(),
        _ => compressed(&value(1)).expect("it compresses").into(),
    }
}

fn args(line: &str, key: usize, values: [usize; 2]) -> Vec<Bytes> {
    let arg = |word: &str| match word {
        "K" => KEYS[key].into(),
        "L" => KEYS[1 - key].into(),
        "V" => value(values[0]),
        "W" => value(values[1]),
        _ => Bytes::copy_from_slice(word.as_bytes()),
    };
    line.split(' ').map(arg).collect()
}

impl Shard {
    fn new(compresses: bool) -> Shard {
        Shard { machine: machine(), compresses }
    }

    /// Returns the index of the next entry, which is also its time.
    fn index(&self) -> u64 {
        self.machine.applied().index + 1
    }

    fn apply(&mut self, payload: Bytes) -> Result<Outcome, ApplyError> {
        Ok(self.machine.apply(&[normal(self.index(), payload)])?.outcomes.remove(0).1)
    }

    fn mutate(&mut self, mutations: &[Mutation<'_>]) -> Result<Outcome, ApplyError> {
        self.apply(encode_mutations(self.index(), self.index(), Level(5), self.compresses, None, mutations))
    }

    fn program(&self, commands: &[Vec<Bytes>]) -> Bytes {
        let (index, level, compresses) = (self.index(), Level(5), self.compresses);
        let stamp =
            Stamp { time_ms: index, version: index, level, compresses, value_bytes_max: VALUE_BYTES_MAX };
        let command = |args: &Vec<Bytes>| ProgramCommand { namespace: 0, args: args.clone() };
        let program =
            Program { slot: 0, watched: Vec::new(), commands: commands.iter().map(command).collect() };
        encode_request(stamp, None, SlotRange { first: 0, last: 0 }, &program)
    }

    fn run(&mut self, line: &str) -> Result<Outcome, ApplyError> {
        self.apply(self.program(&[args(line, 0, [1, 2])]))
    }

    fn read(&self, key: &str) -> Result<ReadValue, ReadError> {
        read_value(
            &**self.machine.engine(),
            0,
            place_of("t").slot,
            key.as_bytes(),
            self.index(),
            ReadTier::All,
        )
    }

    fn record(&self, key: &str) -> Bytes {
        match self.machine.engine().get(stored_key(key).as_bytes(), ReadTier::All) {
            Ok(Lookup::Found(record)) => record,
            other => panic!("{key}: {other:?}"),
        }
    }

    /// Returns the compressed form of a key's value, if it is stored so.
    fn packed(&self, key: &str) -> Option<Vec<u8>> {
        let stored = self.record(key);
        let record = Record::parse(&stored).expect("a record");
        record.is_compressed().then(|| record.value().to_vec())
    }
}

proptest! {
    #[test]
    fn compression_changes_no_outcome(
        steps in prop::collection::vec(
            (0..4_u8, prop::collection::vec((any::<prop::sample::Index>(), 0..2_usize, [0..6_usize, 0..6]), 1..4)),
            1..12,
        ),
    ) {
        let lines: Vec<&str> = COMMANDS.split(", ").collect();
        let mut twins = [true, false].map(Shard::new);
        for (kind, parts) in steps {
            let commands: Vec<_> = parts.iter().map(|(line, key, values)| args(lines[line.index(lines.len())], *key, *values)).collect();
            let values: Vec<_> = parts.iter().map(|(_, key, values)| (KEYS[*key].as_bytes(), values.map(value))).collect();
            let mutations: Vec<_> = values.iter().map(|(key, [new, old])| {
                let (place, value) = (place_of("t"), NewValue::plain(new));
                match kind {
                    0 => Mutation::Put { place, key, value },
                    _ => Mutation::CompareAndSwap { place, key, expected: Expected::Value(old), new: Some(value) },
                }
            }).collect();
            let [with, without] = twins.each_mut().map(|shard| {
                let outcome = if kind < 2 { shard.mutate(&mutations) } else { shard.apply(shard.program(&commands)) };
                (outcome.expect("apply"), KEYS.map(|key| shard.read(key).expect("read")))
            });
            prop_assert_eq!(with, without);
        }
    }
}

/// The value is among the arguments of the entry, so the engine can point into the log.
#[test]
fn every_form_of_set_stores_its_compressed_argument() {
    let lines = "set K V, SET K V NX EX 9, SETNX K V, SETEX K 9 V, PSETEX K 9 V, GETSET K V, MSET L W K V, MSETNX K V L W";
    for line in lines.split(", ") {
        let mut shard = Shard::new(true);
        let payload = shard.program(&[args("RINGKV.BATCH", 0, [1, 2]), args(line, 0, [1, 2])]);
        shard.apply(payload.clone()).expect("apply");
        let packed = shard.packed(KEYS[0]).expect(line);
        assert_eq!(Some(&packed), compressed(&value(1)).as_ref(), "{line}");
        let program = decode(&payload).expect("an entry").program.expect("a program");
        assert!(program.commands().any(|(_, args)| args.contains(&&packed[..])), "{line}");
    }
}

#[test]
fn value_stays_compressed_until_a_command_computes_another() {
    let mut shard = Shard::new(true);
    let (key, data) = (KEYS[0].as_bytes(), value(1));
    let new = Some(NewValue::plain(&data));
    let swap = |expected| [Mutation::CompareAndSwap { place: place_of("t"), key, expected, new }];
    for (expected, version) in [(Expected::Absent, 1), (Expected::Value(&data), 2)] {
        let outcome = shard.mutate(&swap(expected)).expect("apply");
        assert_eq!(outcome, Outcome::One(MutationOutcome::Swapped { version }));
    }
    for line in ["EXPIRE K 9", "PERSIST K", "GETEX K EX 9", "COPY K L", "DEL K", "RENAMENX L K"] {
        shard.run(line).expect("apply");
    }
    assert_eq!(shard.packed(KEYS[0]), Some(compressed(&data).expect("it compresses")));
    shard.run("APPEND K V").expect("apply");
    assert_eq!(shard.packed(KEYS[0]), None);
}

#[test]
fn page_of_a_scan_counts_original_bytes() {
    let mut shard = Shard::new(true);
    let keys: Vec<String> = (10..30).map(|number| number.to_string()).collect();
    for key in &keys {
        let value = NewValue::plain(&[0; 4_000]);
        shard.mutate(&[Mutation::Put { place: place_of("t"), key: key.as_bytes(), value }]).expect("apply");
    }
    let (mut next, mut seen) = (Some(ScanPosition { slot: 0, key: Bytes::new() }), Vec::new());
    while let Some(start) = next {
        let page = scan_values(&shard.machine, (0, &start, place_of("t").slot), 1, 100, 10_000);
        assert!(page.items.len() <= 3 && page.items.iter().all(|item| item.value.data == [0; 4_000][..]));
        seen.extend(page.items.into_iter().map(|item| item.key));
        next = page.next;
    }
    assert_eq!(seen, keys);
}

#[test]
fn damaged_value_is_an_error() {
    const DAMAGED: RecordError = RecordError::Kind { found: 2 };
    let damaged = |cut: usize| {
        let mut shard = Shard::new(true);
        shard.run("SET K V").expect("apply");
        let (key, record) = (stored_key(KEYS[0]), shard.record(KEYS[0]));
        let write = Write::Put { key: key.as_bytes(), value: &record[..cut] };
        let set =
            WriteSet { applied: Applied { index: shard.index(), term: 1 }, writes: &[write], shared: &[] };
        shard.machine.engine().apply(&set).expect("written");
        Shard {
            machine: Machine::open(shard.machine.engine().clone(), founders()).expect("a machine"),
            ..shard
        }
    };
    let expected = Expected::Value(b"");
    let swap =
        [Mutation::CompareAndSwap { place: place_of("t"), key: KEYS[0].as_bytes(), expected, new: None }];
    for cut in [20, 27, 28, 400] {
        assert!(matches!(damaged(cut).read(KEYS[0]), Err(ReadError::Record(DAMAGED))), "{cut}");
        for result in [damaged(cut).run("APPEND K V"), damaged(cut).mutate(&swap)] {
            assert!(
                matches!(result, Err(ApplyError::StoredRecord { source: DAMAGED, .. })),
                "{cut}: {result:?}"
            );
        }
    }
}
