//! The keys of a salvaged state whose values are not known.
//!
//! A key is **lost** if its name is known, but not its value. In a **range** that could not be read, the names are unknown too.
//! The damaged database still tells for any given key whether the damage may hide it.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::Repair;
use crate::cluster::recovery::Hex;
use crate::machine::command::{HEADS_RANGE, StoredKey};
use crate::machine::directive::Space;
use crate::machine::write_of;
use crate::store::values::lost::marker;
use crate::store::{Applied, HEADER_BYTES, Lookup, ReadTier, StorageEngine, StoreError, Write, WriteSet};

/// Number of records in one write to the engine.
const WRITTEN_MAX: usize = 4096;

/// What a salvaged state lacks. Each gap has an entry **since** which its keys have not changed, so any state from that entry on
/// has their values.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Gaps {
    /// The position of the damaged database.
    pub(super) stored: u64,
    /// The start, the end and the "since" of each range, in order.
    ranges: Vec<(Hex, Hex, u64)>,
    pub(super) lost: BTreeMap<Hex, Lost>,
    /// The keys and the databases that were replaced as a whole later.
    known: BTreeSet<Hex>,
    flushed: BTreeSet<[u8; 2]>,
    pub origin: Origin,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Lost {
    since: u64,
    /// What is left of its record: a header, or the head of a collection that lacks rows. May be empty.
    pub start: Hex,
    pub is_head: bool,
}

/// The kind of database from which a state was salvaged.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Origin {
    /// A lookup fails if the damage may hide the key.
    #[default]
    Damaged,
    /// It was rebuilt without its damaged parts, so a lookup in these finds nothing.
    Rebuilt,
    /// It was rebuilt without a whole table. Any key may be missing, or have an older value.
    Outdated,
}

impl Gaps {
    /// Begins with the `ranges` that are missing in a database at the position `stored`, each with its "since".
    pub fn new(origin: Origin, stored: u64, ranges: Vec<(Range<Vec<u8>>, u64)>) -> Gaps {
        let all = vec![(Vec::new()..vec![u8::MAX], stored)];
        let ranges = if origin == Origin::Outdated { all } else { ranges };
        // A rebuild drops the records of deleted keys, so an older state may have a key that this one rightly lacks.
        let since = |since| if origin == Origin::Damaged { since } else { stored };
        let mut ranges =
            Vec::from_iter(ranges.into_iter().map(|(keys, at)| (Hex(keys.start), Hex(keys.end), since(at))));
        ranges.sort_unstable();
        Gaps { stored, ranges, origin, ..Gaps::default() }
    }

    /// Notes that the value of a key is lost, except for its `start`. Ignores other records than the users' keys.
    pub fn lose(&mut self, key: &[u8], since: u64, start: &[u8]) {
        if StoredKey::parse(key).is_ok() {
            let start = Hex(start.get(..HEADER_BYTES).unwrap_or_default().to_vec());
            self.lost.insert(Hex(key.to_vec()), Lost { since, start, is_head: false });
        }
    }

    /// Notes a collection that lacks rows. Another copy may have these.
    pub(super) fn lose_rows(&mut self, key: &[u8], since: u64, head: &[u8]) {
        self.lost.insert(Hex(key.to_vec()), Lost { since, start: Hex(head.to_vec()), is_head: true });
    }

    /// Notes that the state has the right value of a key again, or rightly lacks it.
    pub(super) fn settle(&mut self, key: &[u8]) {
        self.lost.remove(key);
        self.known.insert(Hex(key.to_vec()));
    }

    pub(super) fn flush(&mut self, database: [u8; 2]) {
        self.lost.retain(|key, _| !key.0.starts_with(&database));
        self.flushed.insert(database);
    }

    /// True if a range that could not be read overlaps `[start, end)`.
    pub(super) fn overlaps(&self, start: &[u8], end: &[u8]) -> bool {
        self.ranges.iter().any(|(first, last, _)| first.0[..] < *end && *start < last.0[..])
    }

    pub(super) fn is_replaced(&self, key: &[u8]) -> bool {
        self.known.contains(key) || key.first_chunk().is_some_and(|database| self.flushed.contains(database))
    }

    /// Returns the "since" of a key that the state may wrongly lack. `original` is the damaged database. May block.
    pub(super) fn since(&self, original: &dyn StorageEngine, key: &[u8]) -> Result<Option<u64>, StoreError> {
        if let Some(lost) = self.lost.get(key) {
            return Ok(Some(lost.since));
        }
        let before = &self.ranges[..self.ranges.partition_point(|(start, ..)| start.0[..] <= *key)];
        let range = before.last().filter(|(_, end, _)| *key < end.0[..] && !self.is_replaced(key));
        let Some(&(.., since)) = range else { return Ok(None) };
        match original.get_start(key, ReadTier::All) {
            Err(StoreError::Corrupt { .. }) => Ok(Some(since)),
            Ok((Lookup::Missing, _)) if self.origin != Origin::Damaged => Ok(Some(since)),
            found => found.map(|_| None),
        }
    }

    /// Returns the range of all keys that a copy can want.
    pub fn all_keys() -> (Hex, Hex) {
        (Hex(HEADS_RANGE.0.to_vec()), Hex(HEADS_RANGE.1.to_vec()))
    }

    /// Returns the ranges of the users' keys that another copy should supply.
    pub fn wanted(&self) -> Vec<(Hex, Hex)> {
        let (first, last) = Gaps::all_keys();
        let ranges =
            self.ranges.iter().map(|(start, end, _)| (start.max(&first).clone(), end.min(&last).clone()));
        let keys = self.lost.keys().map(|key| (key.clone(), Hex([&key.0[..], &[0]].concat())));
        ranges.filter(|(start, end)| start < end).chain(keys).collect()
    }

    /// Returns the stored keys whose values are lost.
    pub fn lost_keys(&self) -> impl Iterator<Item = &[u8]> {
        self.lost.keys().map(|key| &key.0[..])
    }

    /// Stores a [marker] for each lost key, so that commands fail instead of taking the key for absent. The stored scripts are
    /// removed instead, because no client could overwrite them. Advances the position, and is durable when it returns.
    pub(super) fn mark(&self, engine: &dyn StorageEngine) -> Result<(), StoreError> {
        let version = engine.applied()?.index + 1;
        for keys in Vec::from_iter(&self.lost).chunks(WRITTEN_MAX) {
            let marked = keys.iter().map(|(key, lost)| {
                let is_users = StoredKey::parse(&key.0).is_ok_and(|key| key.space() != Space::Library);
                (Bytes::copy_from_slice(&key.0), is_users.then(|| marker(&lost.start.0, version)))
            });
            repair(engine, &Vec::from_iter(marked))?;
        }
        engine.flush()
    }
}

/// Writes records to a state that no group shares yet, and advances its position.
pub(super) fn repair(engine: &dyn StorageEngine, repairs: &[Repair]) -> Result<(), StoreError> {
    write(engine, &Vec::from_iter(repairs.iter().map(|(key, record)| write_of(key, record.as_deref()))))
}

pub(super) fn write(engine: &dyn StorageEngine, writes: &[Write<'_>]) -> Result<(), StoreError> {
    let before = engine.applied()?;
    engine.apply(&WriteSet { applied: Applied { index: before.index + 1, ..before }, writes, shared: &[] })
}
