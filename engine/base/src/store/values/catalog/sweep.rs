//! Finds the live records of a catalog. The recent blocks are read from the newest record on, and their keys collected. Any
//! further record of such a key is dead.

use std::cmp::Reverse;
use std::hash::BuildHasher;
use std::ops::ControlFlow;

use foldhash::quality::RandomState;

use super::blocks::{self, Block};
use crate::store::values::pointer::Pointer;
use crate::width::{u64_of, usize_of};

/// The result of a step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Swept {
    Partly,
    Wholly,
    /// A block cannot be read, so some pointers are unknown.
    Damaged,
}

/// See the module's documentation.
pub struct Sweep {
    /// The blocks to read, from the last one on. The first `counted` of them are not recent.
    blocks: Vec<Block>,
    counted: usize,
    /// The remaining records of the last block, the number of its others, and whether any of these is alive.
    data: Vec<u8>,
    position: usize,
    has_live: bool,
    recent: KeySet,
    /// The blocks that were read, and have live records.
    kept: Vec<Block>,
}

impl Sweep {
    pub(super) fn new(mut blocks: Vec<Block>, recent: Vec<Block>, recent_keys: KeyCount) -> Sweep {
        // Any order is right for the counted blocks. In that of the file, the kernel reads ahead.
        blocks.sort_unstable_by_key(|block| Reverse(block.offset));
        let counted = blocks.len();
        blocks.extend(recent);
        let recent = KeySet::new(recent_keys);
        Sweep { blocks, counted, data: Vec::new(), position: 0, has_live: false, recent, kept: Vec::new() }
    }

    /// Returns the memory that the recent keys take when all are read.
    pub fn memory_bytes(&self) -> usize {
        size_of_val(self.recent.slots.as_slice()) + self.recent.keys.capacity()
    }

    /// Examines up to `keys` records, and calls `visit` with the live ones until it breaks.
    pub fn step(
        &mut self,
        mut keys: usize,
        mut visit: impl FnMut(&[u8], Pointer<'_>) -> ControlFlow<()>,
    ) -> Swept {
        while keys > 0 {
            let is_recent = self.blocks.len() > self.counted;
            let Some(block) = self.blocks.last_mut() else { break };
            if self.data.is_empty() && !block.read(&mut self.data) {
                self.data.clear();
                return Swept::Damaged;
            }
            let mut rest = &self.data[..];
            while keys > 0 && !rest.is_empty() {
                let ((key, stored), position) = (blocks::pop(&mut rest), self.position);
                self.position += 1;
                if block.is_dead(position) {
                    continue;
                }
                keys -= 1;
                let is_last =
                    if is_recent { self.recent.insert(key) } else { self.recent.find(key).is_err() };
                let Some(pointer) = Pointer::parse(key, stored).filter(|_| is_last) else {
                    block.mark_dead(position);
                    continue;
                };
                self.has_live = true;
                if visit(key, pointer).is_break() {
                    keys = 0;
                }
            }
            let rest_bytes = rest.len();
            self.data.truncate(rest_bytes);
            if rest_bytes == 0 {
                let has_live = std::mem::take(&mut self.has_live);
                self.kept.extend(self.blocks.pop().filter(|_| has_live));
                self.position = 0;
            }
        }
        if self.blocks.is_empty() { Swept::Wholly } else { Swept::Partly }
    }

    pub(super) fn into_kept(self) -> Vec<Block> {
        assert!(self.blocks.is_empty(), "the sweep has ended");
        self.kept
    }
}

/// The size of the keys for a set.
#[derive(Clone, Copy, Debug, Default)]
pub struct KeyCount {
    keys: usize,
    bytes: usize,
}

impl KeyCount {
    pub fn add(&mut self, key: &[u8]) {
        self.keys += 1;
        self.bytes += size_of::<u32>() + key.len();
    }

    /// A small set is sparse, so that most lookups end at their first slot.
    fn slots(self) -> usize {
        (8 * self.keys).min(self.keys / 2 * 3 + (1 << 16)) + 1
    }

    pub fn memory_bytes(self) -> u64 {
        u64_of(self.bytes + self.slots() * size_of::<(u32, u32)>())
    }
}

/// A set of keys with open addressing, in less than half the memory of a `HashSet`.
struct KeySet {
    /// Half of a key's hash, and the position of the key in `keys`, which is never 0.
    slots: Vec<(u32, u32)>,
    /// Each key after its length.
    keys: Vec<u8>,
    hasher: RandomState,
}

impl KeySet {
    fn new(count: KeyCount) -> KeySet {
        let (slots, keys) = (vec![(0, 0); count.slots()], Vec::with_capacity(count.bytes));
        KeySet { slots, keys, hasher: RandomState::default() }
    }

    /// Fails with the free slot for the key, and its half of the hash, if the set lacks it.
    fn find(&self, key: &[u8]) -> Result<(), (usize, u32)> {
        let hash = self.hasher.hash_one(key);
        let half = u32::try_from(hash & u64::from(u32::MAX)).expect("32 bits");
        let mut slot = usize_of(((hash >> 32) * u64_of(self.slots.len())) >> 32);
        loop {
            match self.slots[slot] {
                (_, 0) => return Err((slot, half)),
                (found, start) if found == half && self.key_at(usize_of(start)) == key => return Ok(()),
                _ => slot = if slot + 1 == self.slots.len() { 0 } else { slot + 1 },
            }
        }
    }

    fn key_at(&self, start: usize) -> &[u8] {
        let (before, rest) = self.keys.split_at(start);
        &rest[..usize_of(u32::from_le_bytes(*before.last_chunk().expect("a length")))]
    }

    /// Returns true if the key is new.
    fn insert(&mut self, key: &[u8]) -> bool {
        let Err((slot, half)) = self.find(key) else { return false };
        let narrow = |bytes: usize| u32::try_from(bytes).expect("the recent keys are limited");
        self.keys.extend_from_slice(&narrow(key.len()).to_le_bytes());
        self.slots[slot] = (half, narrow(self.keys.len()));
        self.keys.extend_from_slice(key);
        true
    }
}
