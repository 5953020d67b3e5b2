//! Functions with which earlier releases formed batches, and which programs may still use.

use std::collections::BTreeSet;

use net::protocol::Op;

use super::{Cost, Longest, combine};
use crate::frontends::redis::action::{Call, Shape, Slots, Touches};

/// Like [`combine`], and returns a whole call.
#[doc(hidden)]
#[deprecated(note = "use `combine`")]
pub fn merge(mut calls: Vec<Call>) -> Call {
    let (op, write) = (combine(calls.iter()), calls.iter().any(|call| call.touches.write));
    let shape = if matches!(op, Op::Write { .. }) { Shape::Stored } else { Shape::Program };
    let first = calls.swap_remove(0);
    Call { op, shape, touches: Touches { write, ..first.touches }, ..first }
}

impl Cost {
    /// Returns the cost of a command, or `None` if it cannot be batched.
    #[doc(hidden)]
    #[deprecated(note = "use `count`")]
    pub fn of(call: &Call, longest: Longest) -> Option<Cost> {
        Cost::after(call, None, longest)
    }
}

impl Slots {
    /// True if the two may have a common key.
    #[doc(hidden)]
    #[deprecated(note = "all calls of a shard keep their order")]
    pub fn meet(&self, other: &Slots) -> bool {
        let all = |slots: &Slots| match slots {
            Slots::Key(slot, _) | Slots::One(slot) => BTreeSet::from([*slot]),
            Slots::Many(slots) => slots.iter().collect(),
        };
        match (self, other) {
            (Slots::Key(..), Slots::Key(..)) => self == other,
            _ => !all(self).is_disjoint(&all(other)),
        }
    }
}
