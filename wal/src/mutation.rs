//! Deliberate faults of the log. This crate does not depend on `raft`, so the simulator passes them on from
//! `raft::mutation`. Without the feature `mutations`, none is compiled in.

/// A rule broken on purpose.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Mutation {
    /// The history searches a segment for an entry by its index alone.
    ServeTruncatedEntry,
    /// A damaged stream is rescued without a state record after the hole.
    HoleHidesVote,
}

#[cfg(feature = "mutations")]
thread_local!(static ACTIVE: std::cell::Cell<Option<Mutation>> = const { std::cell::Cell::new(None) });

/// Enables `mutation` for everything that this thread runs from now on; `None` disables it.
#[cfg(feature = "mutations")]
pub fn set(mutation: Option<Mutation>) {
    ACTIVE.set(mutation);
}

impl Mutation {
    #[inline]
    pub(crate) fn is_active(self) -> bool {
        #[cfg(feature = "mutations")]
        return ACTIVE.get() == Some(self);
        #[cfg(not(feature = "mutations"))]
        false
    }
}
