//! Memory for the records that rebuilds have fetched, and for the sweeps and block lists of catalogs. The block cache shrinks
//! by as much, so the node needs no more.

use std::sync::Arc;

use crate::store::rocks::block_cache::{BlockCache, Purpose};

/// The memory of one rebuild, sweep or catalog. Dropping it gives the memory back.
pub struct Loan {
    lender: Arc<BlockCache>,
    purpose: Purpose,
    bytes: usize,
}

impl Loan {
    pub(in crate::store::rocks) fn new(lender: Arc<BlockCache>, purpose: Purpose) -> Loan {
        Loan { lender, purpose, bytes: 0 }
    }

    /// Returns false, and changes nothing, if the node's loans would exceed their limit.
    pub fn grow(&mut self, bytes: usize) -> bool {
        let is_lent = self.lender.lend(self.purpose, self.bytes, self.bytes + bytes);
        if is_lent {
            self.bytes += bytes;
        }
        is_lent
    }
}

impl Drop for Loan {
    fn drop(&mut self) {
        self.lender.lend(self.purpose, self.bytes, 0);
    }
}
