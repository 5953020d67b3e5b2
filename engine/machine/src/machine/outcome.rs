//! Outcomes of commands and programs.

use bytes::Bytes;

/// Outcome of one mutation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MutationOutcome {
    /// The value was written.
    Put {
        /// Its version: the index of the entry.
        version: u64,
    },
    /// The key was deleted, or did not exist.
    Deleted {
        /// True if there was a visible value before.
        existed: bool,
    },
    /// The condition held and the new value was written.
    Swapped {
        /// The index of the entry, also if the swap removed the key.
        version: u64,
    },
    /// The condition did not hold; the command wrote nothing.
    NotSwapped {
        /// The version of the visible value, if there is one.
        current: Option<u64>,
    },
    /// Not applied, because another mutation of the same command was not swapped.
    NotApplied,
}

impl MutationOutcome {
    /// Outcome of a comparison by value with a collection. No value has version 0.
    pub const WRONG_TYPE: MutationOutcome = MutationOutcome::NotSwapped { current: Some(0) };
    /// Outcome of a comparison with a lost value. No log has this index.
    pub const LOST: MutationOutcome = MutationOutcome::NotSwapped { current: Some(i64::MAX.cast_unsigned()) };
}

/// Outcome of a command or a program.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// Outcome of a command with one mutation.
    One(MutationOutcome),
    /// Outcomes of a command with several mutations or none, in order.
    Batch(Box<[MutationOutcome]>),
    /// The session has forgotten this sequence. The write was not applied now; it is unknown whether it was
    /// applied before.
    SessionExpired,
    /// A key lies outside of the shard's slots, or is locked. The command or program was not executed and is not
    /// remembered.
    WrongShard,
    /// Replies of a program as concatenated RESP3 values; may be empty if no client waits for them. `None` if a
    /// watched key had changed and the program was not executed.
    Executed(Option<Bytes>),
    /// The program was executed, but the replies of the batch exceed the memory limit. The client gets the
    /// error that the outcome is unknown; a retry with a session gets the replies.
    RepliesDropped,
}

impl Outcome {
    /// Outcome of an entry without mutations.
    pub(super) fn empty() -> Self {
        Self::Batch(Box::default())
    }

    /// Outcome of a command with `count` mutations of which mutation `at` failed with `refusal`.
    pub(super) fn refused(count: usize, at: usize, refusal: MutationOutcome) -> Self {
        if count == 1 {
            return Self::One(refusal);
        }
        let mut all = vec![MutationOutcome::NotApplied; count];
        all[at] = refusal;
        Self::Batch(all.into())
    }

    /// Outcomes of the mutations, in order. Empty for an expired session, a wrong shard or a program.
    pub fn mutations(&self) -> &[MutationOutcome] {
        match self {
            Self::One(outcome) => std::slice::from_ref(outcome),
            Self::Batch(outcomes) => outcomes,
            Self::SessionExpired | Self::WrongShard | Self::Executed(_) | Self::RepliesDropped => &[],
        }
    }
}

/// Limit on the bytes of replies that one batch returns; beyond it, only short replies are returned. Replies of
/// more than half of it may exceed it once.
const REPLIES_BYTES_MAX: usize = 32 << 20;
/// Replies up to this size are always returned.
const SHORT_REPLIES_BYTES: usize = 1 << 10;

/// The outcomes of a batch that clients wait for.
#[derive(Default)]
pub(super) struct BatchOutcomes {
    pub(super) outcomes: Vec<(u64, Outcome)>,
    bytes: usize,
}

impl BatchOutcomes {
    pub(super) fn push(&mut self, index: u64, outcome: Outcome) {
        let bytes = match &outcome {
            Outcome::Executed(Some(replies)) => replies.len(),
            _ => 0,
        };
        let counted = if bytes > REPLIES_BYTES_MAX / 2 { 0 } else { bytes };
        let is_too_much = bytes > SHORT_REPLIES_BYTES && self.bytes + counted > REPLIES_BYTES_MAX;
        if is_too_much {
            self.outcomes.push((index, Outcome::RepliesDropped));
        } else {
            self.bytes += bytes;
            self.outcomes.push((index, outcome));
        }
    }
}

impl From<Vec<MutationOutcome>> for Outcome {
    fn from(outcomes: Vec<MutationOutcome>) -> Self {
        match outcomes.as_slice() {
            [outcome] => Self::One(*outcome),
            _ => Self::Batch(outcomes.into()),
        }
    }
}
