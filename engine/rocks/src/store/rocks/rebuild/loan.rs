//! Memory for the records that rebuilds have fetched. The block cache shrinks by as much, so the node needs no more.

use std::sync::Arc;

use crate::store::rocks::block_cache::BlockCache;

/// The memory of one rebuild. Dropping it gives the memory back.
pub struct Loan {
    lender: Arc<BlockCache>,
    bytes: usize,
}

impl Loan {
    pub(in crate::store::rocks) fn new(lender: Arc<BlockCache>) -> Loan {
        Loan { lender, bytes: 0 }
    }

    /// Returns false, and changes nothing, if the node's loans would exceed their limit.
    pub fn grow(&mut self, bytes: usize) -> bool {
        let is_lent = self.lender.lend(self.bytes, self.bytes + bytes);
        if is_lent {
            self.bytes += bytes;
        }
        is_lent
    }
}

impl Drop for Loan {
    fn drop(&mut self) {
        self.lender.lend(self.bytes, 0);
    }
}
