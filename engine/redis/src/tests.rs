use std::collections::HashMap;
use std::convert::Infallible;

use bytes::{Bytes, BytesMut};
use rand_xoshiro::SplitMix64;
use rand_xoshiro::rand_core::{Rng, SeedableRng};
use resp::{Value, Version, decode_value, encode};

use crate::*;

pub(crate) mod collections;
mod fields;
mod newer;

/// A shard in memory.
#[derive(Default)]
struct Memory {
    entries: HashMap<(u8, Vec<u8>), Entry>,
    versions: u64,
    /// True if the current command has changed a key. After that it may not read any more: a read may fail if
    /// there is too much data, and a command must not be executed partly.
    changed: bool,
}

impl Keyspace for Memory {
    type Error = Infallible;

    fn get(&mut self, namespace: u8, key: &[u8]) -> Result<Option<Entry>, Infallible> {
        assert!(!self.changed, "a command reads everything before it changes anything");
        Ok(self.entries.get(&(namespace, key.to_vec())).cloned())
    }

    fn exists(&mut self, namespace: u8, key: &[u8]) -> Result<bool, Infallible> {
        Ok(self.entries.contains_key(&(namespace, key.to_vec())))
    }

    fn put(&mut self, namespace: u8, key: &[u8], value: Entry) -> Result<(), Infallible> {
        assert!(value.data.len() <= self.value_bytes_max(), "longer values are refused");
        self.changed = true;
        self.versions += 1;
        self.entries.insert((namespace, key.to_vec()), Entry { version: self.versions, ..value });
        Ok(())
    }

    fn delete(&mut self, namespace: u8, key: &[u8]) -> Result<(), Infallible> {
        self.changed = true;
        self.entries.remove(&(namespace, key.to_vec()));
        Ok(())
    }

    fn now_ms(&self) -> u64 {
        1
    }

    fn value_bytes_max(&self) -> usize {
        1 << 20
    }
}

impl Memory {
    fn run(&mut self, args: &[Bytes]) -> Value {
        self.changed = false;
        execute(self, 0, args).unwrap_or_else(|never| match never {})
    }

    fn line(&mut self, line: &str) -> Value {
        self.run(&line.split(' ').map(|word| Bytes::copy_from_slice(word.as_bytes())).collect::<Vec<_>>())
    }
}

#[test]
fn any_arguments_get_exactly_one_reply() {
    let mut shard = Memory::default();
    let mut random = SplitMix64::seed_from_u64(17);
    let mut below = |bound: usize| usize::try_from(random.next_u64()).unwrap() % bound;
    let words = "a b c 0 -1 1 9223372036854775807 -9223372036854775808 #9 i64 u1 1e4000 GET SET EX DB REPLACE \
                 INCRBY OVERFLOW ENCODING LEN IDX BIT AND";
    let mut pool: Vec<Bytes> = words.split(' ').map(Bytes::from).collect();
    pool.extend((0..8).map(|_| (0..below(24)).map(|_| below(256).to_le_bytes()[0]).collect::<Bytes>()));
    for spec in table::all() {
        for _ in 0..500 {
            let mut args = vec![Bytes::from(spec.name.clone())];
            args.extend((0..below(9)).map(|_| pool[below(pool.len())].clone()));
            let mut reply = BytesMut::new();
            encode(&shard.run(&args), Version::Resp2, &mut reply);
            let mut rest = reply.clone().freeze();
            let whole = matches!(decode_value(&mut rest), Ok(Some(_))) && rest.is_empty();
            assert!(whole, "{args:?} is answered {reply:?}");
        }
    }
    assert!(shard.versions > 500, "only {} commands wrote", shard.versions);
}

#[test]
fn a_watched_key_has_another_version_after_each_change() {
    let mut shard = Memory::default();
    let mut version = |line: &str| {
        shard.line(line);
        shard.line("RINGKV.VERSION a")
    };
    assert_eq!(version("GET a"), Value::Integer(0));
    let mut former = version("SET a 1");
    for line in ["INCR a", "APPEND a 1", "EXPIRE a 1000", "PERSIST a", "SET a 1"] {
        let now = version(line);
        assert_ne!(now, former, "{line}");
        former = now;
    }
    for line in ["GET a", "EXPIRE a 100 GT", "SETNX a 2", "RENAME a a"] {
        assert_eq!(version(line), former, "{line}");
    }
    let edited = version("SETBIT a 1 1");
    assert_eq!(version("SETBIT a 1 1"), edited);
    assert_eq!(version("BITFIELD a SET u1 1 1"), edited);
    assert_eq!(version("DEL a"), Value::Integer(0));
}
