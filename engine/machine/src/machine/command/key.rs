//! Stored keys. User keys and the machine's own records share one ordered key space.
//!
//! ```text
//! meta  = 0x00 | ...                                                never part of a scan of data
//! data  = tag | namespace u8 | slot u16 big-endian | user key       ordered by (namespace, slot, key)
//! rows  = 0x04 or 0x05 | ...                                        see `body`
//! ```
//!
//! The tag of a data key is 1 in sharded databases, 2 in one-shard databases, and 3 for stored scripts. The slot is the
//! key's hash slot in all of them; the *owner slot* decides which shard has the key.

use net::slot::slot_of;
use thiserror::Error;

use super::body::OWNER_TAG;
use crate::machine::directive::Space;
pub use crate::store::META_TAG;

const DATA_TAG: u8 = 0x01;
const ONE_SHARD_TAG: u8 = 0x02;
const LIBRARY_TAG: u8 = 0x03;
/// The keys of all databases.
pub const KEYS_RANGE: ([u8; 1], [u8; 1]) = ([DATA_TAG], [LIBRARY_TAG]);
/// The keys under which a collection can be.
pub(in crate::machine) const HEADS_RANGE: ([u8; 1], [u8; 1]) = ([DATA_TAG], [LIBRARY_TAG + 1]);
/// Everything that users have stored, with the rows of collections.
pub const COMPARED_RANGE: ([u8; 1], [u8; 1]) = ([DATA_TAG], [OWNER_TAG + 1]);
/// The half-open range `[start, end)` of the keys of sharded databases.
pub const DATA_RANGE: ([u8; 1], [u8; 1]) = ([DATA_TAG], [DATA_TAG + 1]);
/// Length of the prefix before the user's key.
pub const STORED_KEY_PREFIX_BYTES: usize = 4;
/// Number of slots; every slot is below it.
const SLOT_COUNT: u16 = 16384;
/// The last slot.
pub const SLOT_LAST: u16 = SLOT_COUNT - 1;
/// Stored keys up to this length are built on the stack.
const INLINE_BYTES: usize = 128;
const SESSION_KIND: u8 = b's';

/// Reason why bytes are not a stored data key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum KeyError {
    /// The key is shorter than the prefix.
    #[error("a stored key has at least {STORED_KEY_PREFIX_BYTES} bytes, found {found}")]
    Short {
        /// Number of bytes.
        found: usize,
    },
    /// The key does not start with the tag of data keys.
    #[error("a data key starts with {DATA_TAG} to {LIBRARY_TAG}, found {found}")]
    Tag {
        /// The first byte.
        found: u8,
    },
    /// The slot does not exist.
    #[error("slot {found} is not below {SLOT_COUNT}")]
    Slot {
        /// The slot read.
        found: u16,
    },
}

/// A data key in its stored form, borrowed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct StoredKey<'a>(&'a [u8]);

impl<'a> StoredKey<'a> {
    /// Checks that `bytes` is a data key.
    pub fn parse(bytes: &'a [u8]) -> Result<Self, KeyError> {
        let Some((prefix, _)) = bytes.split_first_chunk::<STORED_KEY_PREFIX_BYTES>() else {
            return Err(KeyError::Short { found: bytes.len() });
        };
        if !(DATA_TAG..=LIBRARY_TAG).contains(&prefix[0]) {
            return Err(KeyError::Tag { found: prefix[0] });
        }
        let slot = u16::from_be_bytes([prefix[2], prefix[3]]);
        if slot >= SLOT_COUNT {
            return Err(KeyError::Slot { found: slot });
        }
        Ok(Self(bytes))
    }

    /// The whole stored key.
    pub fn as_bytes(self) -> &'a [u8] {
        self.0
    }

    /// The namespace.
    pub fn namespace(self) -> u8 {
        self.0[1]
    }

    /// The hash slot.
    pub fn slot(self) -> u16 {
        u16::from_be_bytes([self.0[2], self.0[3]])
    }

    pub fn space(self) -> Space {
        match self.0[0] {
            ONE_SHARD_TAG => Space::OneShard,
            LIBRARY_TAG => Space::Library,
            _ => Space::Sharded,
        }
    }

    /// The slot whose shard has the key.
    pub fn owner_slot(self) -> u16 {
        self.space().fixed_slot(self.namespace()).unwrap_or(self.slot())
    }

    /// The user's key.
    pub fn user_key(self) -> &'a [u8] {
        &self.0[STORED_KEY_PREFIX_BYTES..]
    }
}

/// Like [`slot_range_start`], in any space.
pub(crate) fn slot_start_in(space: Space, namespace: u8, slot: u16) -> [u8; STORED_KEY_PREFIX_BYTES] {
    assert!(slot < SLOT_COUNT, "slot {slot} does not exist");
    let tag = match space {
        Space::Sharded => DATA_TAG,
        Space::OneShard => ONE_SHARD_TAG,
        Space::Library => LIBRARY_TAG,
    };
    let [high, low] = slot.to_be_bytes();
    [tag, namespace, high, low]
}

/// Returns the half-open range of all keys of a namespace.
pub fn namespace_range(space: Space, namespace: u8) -> ([u8; 4], [u8; 4]) {
    let (start, [high, low]) = (slot_start_in(space, namespace, 0), SLOT_COUNT.to_be_bytes());
    (start, [start[0], namespace, high, low])
}

/// A stored key, built for a lookup. Short keys stay on the stack.
#[derive(Clone, Debug)]
pub struct StoredKeyBuf {
    inline: [u8; INLINE_BYTES],
    inline_bytes: usize,
    /// The whole key, if it does not fit inline.
    heap: Vec<u8>,
}

impl StoredKeyBuf {
    /// Builds the stored form of `key`.
    ///
    /// # Panics
    /// If `slot` is not below 16384: slots are computed, never received from a client.
    pub fn new(namespace: u8, slot: u16, key: &[u8]) -> Self {
        Self::with_prefix(slot_range_start(namespace, slot), key)
    }

    /// Builds the stored form of `key` in any space.
    pub fn in_space(space: Space, namespace: u8, key: &[u8]) -> Self {
        Self::with_prefix(slot_start_in(space, namespace, slot_of(key)), key)
    }

    /// See [`StoredKey::owner_slot`].
    pub(crate) fn owner_slot(&self) -> u16 {
        StoredKey(self.as_bytes()).owner_slot()
    }

    #[inline]
    fn with_prefix(prefix: [u8; STORED_KEY_PREFIX_BYTES], key: &[u8]) -> Self {
        let total = STORED_KEY_PREFIX_BYTES + key.len();
        let mut built = Self { inline: [0; INLINE_BYTES], inline_bytes: 0, heap: Vec::new() };
        if total <= INLINE_BYTES {
            built.inline[..STORED_KEY_PREFIX_BYTES].copy_from_slice(&prefix);
            built.inline[STORED_KEY_PREFIX_BYTES..total].copy_from_slice(key);
            built.inline_bytes = total;
        } else {
            built.heap.reserve_exact(total);
            built.heap.extend_from_slice(&prefix);
            built.heap.extend_from_slice(key);
        }
        built
    }

    /// The stored key.
    pub fn as_bytes(&self) -> &[u8] {
        if self.heap.is_empty() { &self.inline[..self.inline_bytes] } else { &self.heap }
    }
}

/// Returns the lowest stored key that a key of `slot` in `namespace` can have: the inclusive start of a scan.
pub fn slot_range_start(namespace: u8, slot: u16) -> [u8; STORED_KEY_PREFIX_BYTES] {
    slot_start_in(Space::Sharded, namespace, slot)
}

/// Returns the first stored key past all keys of `slot` in `namespace`: the exclusive end of a scan.
pub fn slot_range_end(namespace: u8, slot: u16) -> [u8; STORED_KEY_PREFIX_BYTES] {
    let [tag, namespace, high, low] = slot_range_start(namespace, slot);
    // A slot is below 2^14, so the next number always fits, even if no such slot exists.
    let [next_high, next_low] = (u16::from_be_bytes([high, low]) + 1).to_be_bytes();
    [tag, namespace, next_high, next_low]
}

/// Key of a client session's record.
pub(crate) fn session_key(client: u64) -> [u8; 10] {
    let mut key = [0; 10];
    key[0] = META_TAG;
    key[1] = SESSION_KIND;
    key[2..].copy_from_slice(&client.to_be_bytes());
    key
}

/// Returns the client of a session record's key, or `None` for other keys.
pub(crate) fn session_client(key: &[u8]) -> Option<u64> {
    let client = key.strip_prefix(&[META_TAG, SESSION_KIND])?;
    Some(u64::from_be_bytes(client.try_into().ok()?))
}

/// The half-open range `[start, end)` of all session records.
pub const SESSION_RANGE: ([u8; 2], [u8; 2]) = ([META_TAG, SESSION_KIND], [META_TAG, SESSION_KIND + 1]);
