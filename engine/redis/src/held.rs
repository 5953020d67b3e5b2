//! The memory of a command: its reply, its temporary results, and the pages that it keeps or has changed.
//!
//! A command counts what it allocates, and the keyspace decides whether that is too much. The sizes here and at each call
//! are estimates from above. They belong to the feature level, because all replicas must refuse the same commands.
//!
//! Invariant: a slice keeps its whole page in memory. So a command either counts that page, or keeps a [`detached`] copy.

use bytes::Bytes;

use crate::arguments::{Halt, complaint};
use crate::execute::{Context, REPLY_BYTES_MAX};

/// A `resp::Value` and a `tree::Element` in a vector, and the overhead of an allocation.
pub(crate) const VALUE: usize = 40;
pub(crate) const ELEMENT: usize = 64;
pub(crate) const ALLOCATION: usize = 32;
const _: () = assert!(size_of::<resp::Value>() <= VALUE && size_of::<crate::tree::Element>() <= ELEMENT);

/// What each argument needs when it is parsed, and for its part of the reply.
const ARGUMENT: usize = 160;
/// Smaller changes are not reported to the keyspace, so most commands never call it.
const STEP_BYTES: usize = 64 << 10;
/// Longer bytes have a row of their own.
const SHARING_BYTES_MAX: usize = 1024;
/// The work of an element, and what it counts against [`REPLY_BYTES_MAX`] in addition to its bytes.
pub(crate) const ELEMENT_BYTES: usize = 16;

/// The bytes that a command holds, and the number that its keyspace knows.
pub(crate) struct Held {
    bytes: usize,
    reported: usize,
}

impl Held {
    pub(crate) fn of_arguments(args: &[Bytes]) -> Held {
        Held { bytes: args.len() * ARGUMENT, reported: 0 }
    }
}

impl Context<'_> {
    pub(crate) fn held(&self) -> usize {
        self.held.bytes
    }

    #[inline]
    pub(crate) fn set_held(&mut self, bytes: usize) -> Result<(), Halt> {
        self.held.bytes = bytes;
        if bytes.abs_diff(self.held.reported) >= STEP_BYTES {
            self.held.reported = bytes;
            self.keyspace.reserve(bytes)?;
        }
        Ok(())
    }

    /// Counts memory until the command ends, or releases it.
    #[inline]
    pub(crate) fn hold(&mut self, bytes: usize) -> Result<(), Halt> {
        self.set_held(self.held.bytes.saturating_add(bytes))
    }

    #[inline]
    pub(crate) fn release(&mut self, bytes: usize) -> Result<(), Halt> {
        self.set_held(self.held.bytes.saturating_sub(bytes))
    }

    /// Ends a command early whose reply would be too long, given the least size of a range that it reads.
    pub(crate) fn expect_range(&mut self, bytes: usize) -> Result<(), Halt> {
        let name = &self.spec.name;
        // These return only a part of what they read.
        if bytes < STEP_BYTES || name.ends_with("store") || name.starts_with("sort") || name == "hvals" {
            return Ok(());
        }
        Ok(self.keyspace.expect_reply(bytes)?)
    }

    /// Counts `bytes` for each of a number of elements, and returns the number for which to allocate. A count far beyond
    /// the limit is thus refused before anything is read.
    pub(crate) fn hold_each(&mut self, count: u64, bytes: usize) -> Result<usize, Halt> {
        let mut count = usize::try_from(count).unwrap_or(usize::MAX);
        if count > Budget::ELEMENTS_MAX && self.keyspace.memory_bytes_max().is_none() {
            count = Budget::ELEMENTS_MAX;
        }
        self.hold(count.saturating_mul(bytes)).map(|()| count)
    }
}

/// Returns bytes that keep no page in memory.
pub(crate) fn detached(bytes: Bytes) -> Bytes {
    if bytes.len() > SHARING_BYTES_MAX { bytes } else { Bytes::copy_from_slice(&bytes) }
}

/// Counts the elements of one reply or temporary result. In a keyspace without a limit on memory, and so below feature
/// level 7, each may have [`REPLY_BYTES_MAX`].
#[derive(Default)]
pub(crate) struct Budget(usize);

impl Budget {
    pub(crate) const ELEMENTS_MAX: usize = REPLY_BYTES_MAX / ELEMENT_BYTES;

    pub(crate) fn bytes(&self) -> usize {
        self.0
    }

    /// Counts an element that is copied into a growing buffer.
    pub(crate) fn take(&mut self, context: &mut Context<'_>, bytes: usize) -> Result<(), Halt> {
        self.take_with(context, bytes, 2 * bytes + ALLOCATION)
    }

    /// Counts an element of `bytes`, which takes `memory` in all. The first one is never too long.
    pub(crate) fn take_with(
        &mut self,
        context: &mut Context<'_>,
        bytes: usize,
        memory: usize,
    ) -> Result<(), Halt> {
        let is_first = self.0 == 0;
        self.0 = self.0.saturating_add(bytes).saturating_add(ELEMENT_BYTES);
        if self.0 > REPLY_BYTES_MAX && !is_first && context.keyspace.memory_bytes_max().is_none() {
            return Err(too_long());
        }
        context.work(ELEMENT_BYTES)?;
        context.hold(memory)
    }

    /// Counts an element, and returns it [`detached`]. Its `place` in a container takes this many bytes.
    pub(crate) fn keep(
        &mut self,
        context: &mut Context<'_>,
        bytes: Bytes,
        place: usize,
    ) -> Result<Bytes, Halt> {
        self.take_with(context, bytes.len(), bytes.len() + ALLOCATION + place).map(|()| detached(bytes))
    }
}

pub(crate) fn too_long() -> Halt {
    complaint("ERR the values exceed the maximum length of a reply")
}
