//! Memory for the records that rebuilds have fetched, and for the sweeps and block lists of catalogs. The block cache shrinks
//! by as much, so the node needs no more.

use std::sync::Arc;

use crate::store::rocks::block_cache::BlockCache;

/// The memory of one rebuild, sweep or catalog. Dropping it gives the memory back.
pub struct Loan {
    lender: Arc<BlockCache>,
    lend: fn(&BlockCache, usize, usize) -> bool,
    bytes: usize,
}

impl Loan {
    pub(in crate::store::rocks) fn new(lender: Arc<BlockCache>) -> Loan {
        Loan { lender, lend: BlockCache::lend, bytes: 0 }
    }

    /// Returns an empty loan under the limit for sweeps.
    pub fn for_sweep(self) -> Loan {
        Loan { lender: Arc::clone(&self.lender), lend: BlockCache::lend_to_sweep, bytes: 0 }
    }

    /// Returns an empty loan under the limit for the block lists of catalogs.
    pub fn for_list(self) -> Loan {
        Loan { lender: Arc::clone(&self.lender), lend: BlockCache::lend_to_list, bytes: 0 }
    }

    /// Returns false, and changes nothing, if the node's loans would exceed their limit.
    pub fn grow(&mut self, bytes: usize) -> bool {
        let is_lent = (self.lend)(&self.lender, self.bytes, self.bytes + bytes);
        if is_lent {
            self.bytes += bytes;
        }
        is_lent
    }
}

impl Drop for Loan {
    fn drop(&mut self) {
        (self.lend)(&self.lender, self.bytes, 0);
    }
}
