//! Versions of a protocol, and feature levels of a cluster.

use std::fmt;

pub use feature_level::{FLOOR, Level};

/// The versions of a protocol that one side of a connection supports. Both sides use the newest common one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Versions {
    /// The oldest one.
    pub oldest: u16,
    /// The newest one.
    pub newest: u16,
}

impl Versions {
    /// Returns the range of a single version.
    #[must_use]
    pub const fn only(version: u16) -> Versions {
        Versions { oldest: version, newest: version }
    }

    /// Returns the newest version that both sides support; `None` if there is none.
    #[must_use]
    pub fn common(self, other: Versions) -> Option<u16> {
        let newest = self.newest.min(other.newest);
        (newest >= self.oldest.max(other.oldest)).then_some(newest)
    }

    /// Decodes the fields of a hello. The newest version is absent (0) if it is also the oldest.
    pub(crate) fn of_wire(oldest: u16, newest: u16) -> Versions {
        Versions { oldest, newest: newest.max(oldest) }
    }

    /// Returns the newest version as a field of a hello: absent if it is also the oldest.
    pub(crate) fn newest_on_wire(self) -> u16 {
        if self.newest == self.oldest { 0 } else { self.newest }
    }
}

impl fmt::Display for Versions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.newest == self.oldest {
            true => write!(f, "{}", self.oldest),
            false => write!(f, "{} to {}", self.oldest, self.newest),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_sides_use_the_newest_common_version() {
        let range = |oldest, newest| Versions { oldest, newest };
        assert_eq!(range(3, 5).common(range(4, 9)), Some(5));
        assert_eq!(range(4, 9).common(range(3, 5)), Some(5));
        assert_eq!(Versions::only(3).common(range(3, 5)), Some(3));
        assert_eq!(Versions::only(3).common(range(4, 5)), None);
        assert_eq!(range(4, 5).common(Versions::only(3)), None);
        for versions in [Versions::only(3), range(3, 4)] {
            assert_eq!(Versions::of_wire(versions.oldest, versions.newest_on_wire()), versions);
        }
    }
}
