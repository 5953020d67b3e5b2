//! The cache of a simulated engine, which the shipped code of flushes and moves keeps up to date. It evicts nothing, and
//! answers no read: each lookup compares it with the stored state, and fills it.

use std::cell::RefCell;
use std::collections::BTreeMap;

use bytes::Bytes;

use super::Item;
use crate::sim::oracle::value_files;
use crate::store::values::cache::{KeyCache, is_small};

/// The room that every flush finds. Some tables fit, and others do not.
const ROOM_BYTES: usize = 8 << 10;
const ROOM_POINTERS: usize = 8;

/// The cache of one replica, which therefore needs no name.
#[derive(Debug, Default)]
pub struct Cache {
    values: RefCell<BTreeMap<Vec<u8>, Bytes>>,
    pointers: RefCell<BTreeMap<Vec<u8>, Bytes>>,
}

impl Cache {
    /// Checks what is cached of a key, and caches its `stored` item if that has a pointer or is small, or else that it has none.
    pub fn look_up(&self, key: &[u8], stored: Option<&Item>) {
        let pointer = stored.and_then(|item| item.pointer.as_ref());
        let missing = Bytes::new();
        let value = stored.map_or(Some(&missing), |item| {
            (pointer.is_some() || is_small(&item.value)).then_some(&item.value)
        });
        for (what, cached, stored) in [("value", &self.values, value), ("pointer", &self.pointers, pointer)] {
            let old = stored.map_or_else(
                || cached.borrow_mut().remove(key),
                |stored| cached.borrow_mut().insert(key.to_vec(), stored.clone()),
            );
            if old.is_some() && old.as_ref() != stored {
                let detail = format!("the cache has an old {what} of {}", key.escape_ascii());
                value_files::report("a cache equals the stored state", detail);
            }
        }
    }
}

impl KeyCache for Cache {
    fn item_bytes(_: &[u8], value: &[u8]) -> usize {
        value.len()
    }

    fn room_bytes(&self) -> usize {
        ROOM_BYTES
    }

    fn has_room_for_pointers(&self, count: usize) -> bool {
        count <= ROOM_POINTERS
    }

    fn get(&self, _: u64, key: &[u8]) -> Option<Bytes> {
        self.values.borrow().get(key).cloned()
    }

    fn contains(&self, _: u64, key: &[u8]) -> bool {
        self.values.borrow().contains_key(key)
    }

    fn store(&self, _: u64, key: &[u8], value: Bytes) {
        self.values.borrow_mut().insert(key.to_vec(), value);
    }

    fn insert_pointer(&self, _: u64, key: &[u8], pointer: &[u8]) {
        self.pointers.borrow_mut().insert(key.to_vec(), Bytes::copy_from_slice(pointer));
    }

    fn update_pointer(&self, _: u64, key: &[u8], pointer: &[u8]) {
        if let Some(cached) = self.pointers.borrow_mut().get_mut(key) {
            *cached = Bytes::copy_from_slice(pointer);
        }
    }

    fn remove(&self, _: u64, key: &[u8]) {
        self.values.borrow_mut().remove(key);
        self.pointers.borrow_mut().remove(key);
    }
}
