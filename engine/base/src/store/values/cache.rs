//! How a cache of values and pointers follows the stored state of a replica.
//!
//! Invariant: what the cache has of a key equals its stored state. Young values hide the cache, so a flush updates it before
//! it releases them. An empty value in the cache stands for a missing key.

use bytes::Bytes;
use raft::mutation::Mutation;

use super::separate::Separated;
use crate::store::young::Table;
use crate::store::young::headers::with_header;
use crate::store::{HEAD_KIND, ROW_TAG};

/// A smaller value may share its log entry with others, which the cache must not keep alive: it gets a copy. A bundle
/// takes values below 32 KiB, and a stored value also has a header.
const OWN_ENTRY_BYTES_MIN: usize = 33 << 10;

/// True if a cache may take a value that has no pointer. Except for a head, it does so only after the value was read.
pub fn is_small(value: &[u8]) -> bool {
    (1..=1024).contains(&value.len())
}

/// A cache that replicas share. Each has a `name` in it.
pub trait KeyCache {
    /// Returns the memory of a cached value.
    fn item_bytes(key: &[u8], value: &[u8]) -> usize;

    /// Returns the memory for values that is not in use.
    fn room_bytes(&self) -> usize;

    /// True if this many more pointers evict none.
    fn has_room_for_pointers(&self, count: usize) -> bool;

    fn get(&self, name: u64, key: &[u8]) -> Option<Bytes>;

    fn contains(&self, name: u64, key: &[u8]) -> bool;

    /// Replaces the value of a key. A value that is too large for the cache only removes the old one.
    fn store(&self, name: u64, key: &[u8], value: Bytes);

    fn insert_pointer(&self, name: u64, key: &[u8], pointer: &[u8]);

    /// Replaces the pointer of a key, if one is cached.
    fn update_pointer(&self, name: u64, key: &[u8], pointer: &[u8]);

    /// Removes the value and the pointer of a key.
    fn remove(&self, name: u64, key: &[u8]);
}

/// Replaces what the cache has of the keys of a stored table. While there is room, it adds the other rows and heads, and if it `adds`,
/// all other keys with pointers.
pub fn follow_flush<C: KeyCache>(cache: &C, name: u64, table: &Table, separated: &Separated<'_>, adds: bool) {
    for ((key, header), (_, pointer)) in table.headers().zip(separated.updated()) {
        cache.update_pointer(name, key, pointer);
        if let Some(value) = cache.get(name, key) {
            cache.store(name, key, with_header(&value, header));
        }
    }
    let mut room_bytes = cache.room_bytes();
    let has_room = room_bytes >= table.bytes();
    let adds_pointers = adds && cache.has_room_for_pointers(table.items().count());
    for (position, (key, item)) in table.items().enumerate() {
        // Most rows and heads of a table replace cached ones, so each new one needs room only for itself.
        let mut takes_room = || {
            let bytes = C::item_bytes(key, item.data().unwrap_or_default());
            room_bytes.checked_sub(bytes).map(|rest| room_bytes = rest).is_some()
        };
        let Some(pointer) = separated.pointer(position) else {
            // The next change of a collection will read its head.
            let is_wanted = |data: &&[u8]| {
                is_small(data) && (cache.contains(name, key) || (data[0] == HEAD_KIND && takes_room()))
            };
            let small = item.data().filter(is_wanted);
            if !Mutation::CacheKeepsRemovedKey.is_active() {
                cache.remove(name, key);
                small.into_iter().for_each(|data| cache.store(name, key, Bytes::copy_from_slice(data)));
            }
            continue;
        };
        match adds_pointers {
            true => cache.insert_pointer(name, key, pointer),
            false => cache.update_pointer(name, key, pointer),
        }
        let is_row = key.first() == Some(&ROW_TAG);
        if (has_room && adds) || cache.contains(name, key) || (is_row && takes_room()) {
            let value = match item.data() {
                Some(data) if data.len() < OWN_ENTRY_BYTES_MIN && !is_row => Bytes::copy_from_slice(data),
                _ => item.to_bytes().expect("a pointer has a value"),
            };
            cache.store(name, key, value);
        }
    }
}

/// Replaces the cached pointers of keys whose values have [moved](super::ValueStore::repoint).
pub fn follow_moves(cache: &impl KeyCache, name: u64, pointers: &[(&[u8], &[u8])]) {
    if !Mutation::CacheMissesMove.is_active() {
        pointers.iter().for_each(|(key, pointer)| cache.update_pointer(name, key, pointer));
    }
}
