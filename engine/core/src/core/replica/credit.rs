//! The credit by which the core limits a rate of writes.

use std::ops::RangeInclusive;

/// The bytes or the work that writes may still use. A write passes unless the credit is negative, so one of any size can pass.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Credit(i64);

impl Credit {
    pub fn new(amount: u64) -> Credit {
        Credit(0i64.saturating_add_unsigned(amount))
    }

    /// True if writes must wait.
    pub(crate) fn is_spent(self) -> bool {
        self.0 < 0
    }

    pub fn left(self) -> u64 {
        self.0.max(0).unsigned_abs()
    }

    pub(crate) fn spend(&mut self, amount: u64) {
        self.0 = self.0.saturating_sub_unsigned(amount);
    }

    /// Returns the credit for the next tick: `amount`, and as much of the present credit as is `carried` over.
    pub fn renewed(self, carried: RangeInclusive<i64>, amount: u64) -> Credit {
        Credit(self.0.clamp(*carried.start(), *carried.end()).saturating_add_unsigned(amount))
    }
}
