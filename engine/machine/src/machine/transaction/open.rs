//! The open transactions of a shard. They are stored with its data, so restarts, snapshots and backups need no rules for them.
//!
//! ```text
//! meta tag | 'x' | 'p' | id u128  =  the machine's clock, 16 bytes | the payload of the prepare
//! meta tag | 'x' | 'd' | id u128  =  the terms of the decision's step
//! meta tag | 'x' | 'f'            =  the fence u64                                            little-endian
//! ```
//!
//! A lock is on the user's key in all databases, so it also covers `MOVE` and `COPY`. A request that may use keys that it does not name
//! waits for all locks in their owner slot.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bumpalo::Bump;
use bytes::Bytes;
use net::map::SlotRange;

use super::step::{Attempt, Kind, Prepared, Step, keys_of};
use crate::machine::clock::Clock;
use crate::machine::command::{META_TAG, StoredKey, decode, is_step};
use crate::machine::directive::Space;
use crate::machine::overlay::Overlay;
use crate::machine::program::Directives;
use crate::machine::{Machine, MachineEntry};
use crate::store::young::Key;
use crate::store::{StorageEngine, StoreError, Write};

const KIND: u8 = b'x';
const PART: u8 = b'p';
const DECISION: u8 = b'd';
const FENCE_KEY: [u8; 3] = [META_TAG, KIND, b'f'];
const CLOCK_BYTES: usize = 16;
const PAGE_BYTES: usize = 1 << 20;

/// The commands of an attempt for one shard, from their prepare to their finish.
#[derive(Debug)]
pub struct Part {
    pub attempt: Attempt,
    pub prepared: Prepared,
    /// The locked keys, each once.
    pub keys: Vec<Bytes>,
    /// Their owner slots, each once.
    pub slots: Vec<u16>,
    space: Space,
    /// The entry of the prepare.
    pub payload: Bytes,
    pub(super) clock: Clock,
}

/// An attempt that has committed, until all its parts are finished.
#[derive(Debug)]
pub struct Decision {
    pub attempt: Attempt,
    pub parts: Vec<Prepared>,
}

/// The parts and the decisions of a state.
#[derive(Clone, Debug, Default)]
pub struct Open {
    pub parts: BTreeMap<u128, Arc<Part>>,
    pub decisions: BTreeMap<u128, Arc<Decision>>,
}

/// The machine's copy of the records.
#[derive(Debug, Default)]
pub(in crate::machine) struct Transactions {
    open: Open,
    locked: BTreeSet<Bytes>,
    /// Attempts that began before it cannot be decided.
    pub fence_ms: u64,
    /// False until [`Machine::take_open`] has returned `open`.
    is_reported: bool,
}

impl Part {
    /// Returns the part that an entry prepares, if it succeeds; `None` for other entries, at the cost of one comparison.
    #[inline]
    pub fn in_entry(payload: &Bytes) -> Option<Part> {
        // A copy, because a lock may stay long, and the payload may be a slice of a long frame.
        is_step(payload).then(|| Part::decode(Bytes::copy_from_slice(payload), Clock::default()))?
    }

    fn decode(payload: Bytes, clock: Clock) -> Option<Part> {
        let command = decode(&payload).ok()?;
        let program = command.program?;
        let attempt = Step::logged(&program).filter(|step| step.kind == Kind::Prepare)?.attempt;
        let mut commands = program.commands_in(&payload).peekable();
        let space = Directives::take(&program, &mut commands).space;
        let watched = program.watched().map(|it| (payload.slice_ref(it.key.user_key()), it.key.owner_slot()));
        let (mut keys, mut slots): (Vec<Bytes>, Vec<u16>) = watched.unzip();
        for (namespace, args) in commands {
            let before = keys.len();
            keys.extend(keys_of(&args).cloned());
            slots.extend(keys[before..].iter().map(|key| space.owner_slot(namespace, key)));
        }
        keys.sort_unstable();
        keys.dedup();
        slots.sort_unstable();
        slots.dedup();
        let prepared = Prepared { slot: program.route?.slot, index: command.version };
        Some(Part { attempt, prepared, keys, slots, space, payload: payload.clone(), clock })
    }
}

impl Open {
    /// Reads the records of a state. May block.
    pub fn load(engine: &dyn StorageEngine) -> Result<Open, StoreError> {
        Transactions::load(engine).map(|it| it.open)
    }
}

impl Transactions {
    pub fn load(engine: &dyn StorageEngine) -> Result<Transactions, StoreError> {
        let (mut all, mut from) = (Transactions::default(), Bytes::from_static(&[META_TAG, KIND]));
        loop {
            let page = engine.scan(&from, &[META_TAG, KIND + 1], usize::MAX, PAGE_BYTES)?;
            for (key, record) in &page.items {
                all.read(key, record)
                    .ok_or_else(|| StoreError::corrupt("", "the record of an open transaction is damaged"))?;
            }
            match page.items.last().filter(|_| page.more) {
                Some((last, _)) => from = net::keys::after(last),
                None => return Ok(all),
            }
        }
    }

    fn read(&mut self, key: &[u8], record: &Bytes) -> Option<()> {
        match *key.get(2)? {
            PART => {
                let clock = Clock::decode(record.get(..CLOCK_BYTES)?)?;
                let part = Part::decode(record.slice(CLOCK_BYTES..), clock)?;
                self.locked.extend(part.keys.iter().cloned());
                self.open.parts.insert(part.attempt.id, Arc::new(part));
            }
            DECISION => {
                let Step { attempt, parts, .. } = Step::decode(record, Bytes::new())?;
                self.open.decisions.insert(attempt.id, Arc::new(Decision { attempt, parts }));
            }
            _ => self.fence_ms = u64::from_le_bytes(record[..].try_into().ok()?),
        }
        self.is_reported = false;
        Some(())
    }

    fn write(&mut self, key: Key, record: Bytes, overlay: &mut Overlay<'_>) {
        self.read(&key, &record).expect("the record was made of a decoded step");
        overlay.hold(key, Some(record));
    }

    /// True if a stored key is locked.
    #[inline]
    pub fn locks(&self, key: &[u8]) -> bool {
        self.has_locks() && StoredKey::parse(key).is_ok_and(|key| self.locked.contains(key.user_key()))
    }

    #[inline]
    pub(crate) fn has_locks(&self) -> bool {
        !self.locked.is_empty()
    }

    /// True if a key of the Redis database with this owner slot is locked.
    pub(crate) fn has_locks_in(&self, slot: u16) -> bool {
        self.open.parts.values().any(|part| part.space == Space::OneShard && part.slots.contains(&slot))
    }

    /// True if a stored part has the same attempt, or one of the keys.
    pub(super) fn excludes(&self, part: &Part) -> bool {
        self.open.parts.contains_key(&part.attempt.id)
            || part.keys.iter().any(|key| self.locked.contains(key))
    }

    pub(super) fn decision(&self, id: u128) -> Option<&Decision> {
        self.open.decisions.get(&id).map(|it| &**it)
    }

    pub(super) fn add_part(
        &mut self,
        id: u128,
        entry: &MachineEntry,
        clock: Clock,
        overlay: &mut Overlay<'_>,
    ) {
        self.write(key_of(PART, id), [&clock.encode()[..], &entry.payload].concat().into(), overlay);
    }

    pub(super) fn remove_part(&mut self, id: u128, overlay: &mut Overlay<'_>) -> Option<Arc<Part>> {
        let part = self.open.parts.remove(&id)?;
        part.keys.iter().for_each(|key| _ = self.locked.remove(key));
        overlay.hold(key_of(PART, id), None);
        self.is_reported = false;
        Some(part)
    }

    pub(super) fn add_decision(&mut self, step: &Step, overlay: &mut Overlay<'_>) {
        self.write(key_of(DECISION, step.attempt.id), step.terms(), overlay);
    }

    pub(super) fn remove_decision(&mut self, id: u128, overlay: &mut Overlay<'_>) {
        if self.open.decisions.remove(&id).is_some() {
            overlay.hold(key_of(DECISION, id), None);
            self.is_reported = false;
        }
    }

    /// Keeps an attempt from being decided, and with it all that began earlier.
    pub(super) fn fence_off(&mut self, attempt: Attempt, overlay: &mut Overlay<'_>) {
        if attempt.began_ms >= self.fence_ms {
            let record = attempt.began_ms.saturating_add(1).to_le_bytes().to_vec();
            self.write(Key::from_slice(&FENCE_KEY), record.into(), overlay);
        }
    }

    /// Removes the decisions that the other half of a split has taken over.
    pub fn trim<'a>(&mut self, own: SlotRange, overlay: &mut Overlay<'a>, arena: &'a Bump) {
        for (id, _) in self.open.decisions.extract_if(.., |_, it| !own.contains(it.attempt.home)) {
            // A held record cannot share a batch with the removal of a range.
            overlay.push(Write::Delete { key: arena.alloc_slice_copy(&key_of(DECISION, id)) });
            self.is_reported = false;
        }
    }
}

impl Machine {
    /// Returns the open transactions, if they may have changed since the last call.
    pub fn take_open(&mut self) -> Option<Box<Open>> {
        let Transactions { open, is_reported, .. } = &mut self.transactions;
        (!std::mem::replace(is_reported, true)).then(|| Box::new(open.clone()))
    }
}

fn key_of(kind: u8, id: u128) -> Key {
    Key::from_slice(&[&[META_TAG, KIND, kind][..], &id.to_le_bytes()].concat())
}
