//! Small types that all modules share.

use bytes::Bytes;
use std::time::Duration;

/// Pairs a reply with its request on one connection. The sender chooses it, and the receiver echoes it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RequestId(pub u64);

/// Monotonic local time in nanoseconds since an arbitrary start; passed in, never read here.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Nanos(pub u64);

impl Nanos {
    /// Returns the instant `later` after this one; saturates at the end of time.
    #[must_use]
    pub fn after(self, later: Duration) -> Nanos {
        Nanos(self.0.saturating_add(u64::try_from(later.as_nanos()).unwrap_or(u64::MAX)))
    }

    /// Returns the time from `earlier` to this instant; zero if `earlier` is not earlier.
    #[must_use]
    pub fn since(self, earlier: Nanos) -> Duration {
        Duration::from_nanos(self.0.saturating_sub(earlier.0))
    }
}

/// A stored value and the version of the write that made it (the index of its log entry).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Value {
    /// The bytes stored: a slice of the frame they arrived in.
    pub data: Bytes,
    /// Rises with every write to the shard. Compare-and-swap compares it.
    pub version: u64,
}

/// The limits of a server. A request beyond a limit is refused with `TooLarge`; a frame beyond
/// [`Limits::frame_bytes_max`] is refused before it is read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// Longest key, in bytes.
    pub key_bytes_max: u32,
    /// Longest value, in bytes.
    pub value_bytes_max: u32,
    /// Limit on the mutations in one atomic batch.
    pub mutations_max: u32,
    /// Longest frame body (metadata and payload).
    pub frame_bytes_max: u32,
}

impl Limits {
    /// The defaults: 64 KiB keys, 16 MiB values, 1024 mutations, 32 MiB frames.
    pub const DEFAULT: Limits = Limits {
        key_bytes_max: 64 * 1024,
        value_bytes_max: 16 * 1024 * 1024,
        mutations_max: 1024,
        frame_bytes_max: 32 * 1024 * 1024,
    };
}

impl Default for Limits {
    fn default() -> Limits {
        Limits::DEFAULT
    }
}

// Lengths cross the wire as u32; every supported target can index that much.
const _: () = assert!(usize::BITS >= 32);

/// Converts a wire length to a memory length; never truncates, by the assertion above.
#[inline]
pub(crate) const fn wide(length: u32) -> usize {
    length as usize
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_saturates_instead_of_wrapping() {
        assert_eq!(Nanos(u64::MAX).after(Duration::from_secs(1)), Nanos(u64::MAX));
        assert_eq!(Nanos(5).since(Nanos(9)), Duration::ZERO);
    }
}
