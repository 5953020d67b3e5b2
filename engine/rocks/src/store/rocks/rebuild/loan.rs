//! Memory for the records that rebuilds have fetched. The block cache shrinks by as much, so the node needs no more.

use std::sync::{Arc, Mutex};

use rocksdb::Cache;

use crate::store::rocks::tidy::lock;

/// Limit on all loans of a node. They also get at most half of the cache.
const LENT_BYTES_MAX: usize = 64 << 20;

/// The block cache of a node, with the sum of its loans.
pub struct Lender {
    cache_bytes: usize,
    state: Mutex<(Cache, usize)>,
}

impl Lender {
    pub fn new(cache: Cache, cache_bytes: usize) -> Lender {
        Lender { cache_bytes, state: Mutex::new((cache, 0)) }
    }
}

/// The memory of one rebuild. Dropping it gives the memory back.
pub struct Loan {
    lender: Arc<Lender>,
    bytes: usize,
}

impl Loan {
    pub fn new(lender: Arc<Lender>) -> Loan {
        Loan { lender, bytes: 0 }
    }

    /// Returns false, and changes nothing, if the node's loans would exceed their limit.
    pub fn grow(&mut self, bytes: usize) -> bool {
        self.resize(self.bytes + bytes)
    }

    fn resize(&mut self, bytes: usize) -> bool {
        let mut state = lock(&self.lender.state);
        let lent = state.1 - self.bytes + bytes;
        if lent > LENT_BYTES_MAX.min(self.lender.cache_bytes / 2) {
            return false;
        }
        state.0.set_capacity(self.lender.cache_bytes - lent);
        (state.1, self.bytes) = (lent, bytes);
        true
    }
}

impl Drop for Loan {
    fn drop(&mut self) {
        self.resize(0);
    }
}
