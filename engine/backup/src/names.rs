//! The names of the objects of a backup. They say enough to list and prune it without its key.
//!
//! ```text
//! ringkv-backup.json                                 see `seal::Descriptor`
//! log/SEQUENCE-OWNER-FOLLOWS-NEEDS-FIRST_MS-LAST_MS  the times are those of its cuts, or 0
//! base/SEQUENCE-OWNER-NUMBER-PART
//! mark/MS-NAME                                       without content
//! keep/NUMBER-MS                                     the retention, without content; the highest number counts
//! keep/from-SEQUENCE                                 without content: earlier objects were pruned, unless a mark needs them
//! ```
//!
//! Invariant: an object never changes. No two processes write the same name, because each has its own owner number.

use std::fmt;

use serde::{Deserialize, Serialize};

pub const DESCRIPTOR: &str = "ringkv-backup.json";
pub const LOGS: &str = "log";
pub const BASES: &str = "base";
pub const MARKS: &str = "mark";
pub const KEEPS: &str = "keep";
const MARK_BYTES_MAX: usize = 64;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct LogName {
    /// Counts from 1, across all processes.
    pub sequence: u64,
    pub owner: u64,
    /// The owner of the object before the first one of this process; 0 if there is none.
    pub follows: u64,
    /// The lowest sequence of the log objects and bases that this object and later ones depend on.
    pub needs: u64,
    pub first_ms: u64,
    pub last_ms: u64,
}

impl LogName {
    pub fn parse(name: &str) -> Option<LogName> {
        let [sequence, owner, follows, needs, first_ms, last_ms] = numbers(name, LOGS)?;
        let parsed = LogName { sequence, owner, follows, needs, first_ms, last_ms };
        ((1..=sequence).contains(&needs) && sequence < u64::MAX && parsed.to_string() == name)
            .then_some(parsed)
    }

    pub fn has_cuts(self) -> bool {
        self.last_ms > 0
    }
}

impl fmt::Display for LogName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let LogName { sequence, owner, follows, needs, first_ms, last_ms } = self;
        write!(f, "{LOGS}/{sequence:012}-{owner}-{follows}-{needs}-{first_ms}-{last_ms}")
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct BaseName {
    /// No earlier log object has an entry after the base.
    pub sequence: u64,
    pub owner: u64,
    /// Counts the bases of that owner.
    pub number: u64,
}

impl BaseName {
    /// Returns the base to which a part belongs.
    pub fn of_part(name: &str) -> Option<BaseName> {
        let [sequence, owner, number, _] = numbers(name, BASES)?;
        Some(BaseName { sequence, owner, number })
    }

    pub fn part(self, part: u64) -> String {
        let BaseName { sequence, owner, number } = self;
        format!("{BASES}/{sequence:012}-{owner}-{number}-{part:06}")
    }
}

/// A name for the time of a cut.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Mark {
    pub wall_ms: u64,
    pub name: String,
}

impl Mark {
    pub fn parse(object: &str) -> Option<Mark> {
        let (wall_ms, name) = object.strip_prefix(MARKS)?.strip_prefix('/')?.split_once('-')?;
        let mark = Mark { wall_ms: wall_ms.parse().ok()?, name: Mark::checked(name).ok()? };
        (mark.to_string() == object).then_some(mark)
    }

    /// Returns a name that every store accepts. The error says what to write.
    pub fn checked(name: &str) -> Result<String, String> {
        let is_valid = name.len() <= MARK_BYTES_MAX
            && name.starts_with(|first: char| first.is_ascii_alphabetic())
            && name.chars().all(|it| it.is_ascii_alphanumeric() || "-_.".contains(it));
        is_valid.then(|| name.to_owned()).ok_or_else(|| {
            format!("a name begins with a letter, and has up to {MARK_BYTES_MAX} ASCII letters, digits, `-`, `_` and `.`")
        })
    }
}

impl fmt::Display for Mark {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{MARKS}/{}-{}", self.wall_ms, self.name)
    }
}

/// The time before the newest instant for which all others stay restorable.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Keep {
    /// Counts the changes.
    pub number: u64,
    pub ms: u64,
}

impl Keep {
    pub fn parse(name: &str) -> Option<Keep> {
        let [number, ms] = numbers(name, KEEPS)?;
        Some(Keep { number, ms }).filter(|keep| keep.to_string() == name)
    }
}

impl fmt::Display for Keep {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{KEEPS}/{}-{}", self.number, self.ms)
    }
}

/// The sequence before which a pruning has deleted objects. The other names cannot tell that from a loss.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Pruning(pub u64);

impl Pruning {
    pub fn parse(name: &str) -> Option<Pruning> {
        let sequence = name.strip_prefix(KEEPS)?.strip_prefix("/from-")?.parse().ok()?;
        Some(Pruning(sequence)).filter(|pruning| pruning.to_string() == name)
    }
}

impl fmt::Display for Pruning {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{KEEPS}/from-{}", self.0)
    }
}

fn numbers<const N: usize>(name: &str, folder: &str) -> Option<[u64; N]> {
    let numbers = name.strip_prefix(folder)?.strip_prefix('/')?.split('-').map(|it| it.parse().ok());
    numbers.collect::<Option<Vec<u64>>>()?.try_into().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_keep_their_form() {
        let log = LogName { sequence: 12, owner: 3, follows: 2, needs: 4, first_ms: 500, last_ms: 600 };
        assert_eq!(LogName::parse("log/000000000012-3-2-4-500-600"), Some(log));
        let base = BaseName { sequence: 4, owner: 3, number: 2 };
        assert_eq!(base.part(7), "base/000000000004-3-2-000007");
        assert_eq!(BaseName::of_part(&base.part(7)), Some(base));
        assert_eq!(Mark::parse("mark/600-before-v2"), Some(Mark { wall_ms: 600, name: "before-v2".into() }));
        assert_eq!(Keep::parse("keep/2-86400000"), Some(Keep { number: 2, ms: 86_400_000 }));
        assert_eq!(Pruning::parse("keep/from-12"), Some(Pruning(12)));
    }

    #[test]
    fn other_files_are_not_taken_for_objects() {
        for name in
            ["log/12-3-2-4-500-600", "log/000000000012-3-2-13-0-0", "log/000000000012-3-2-4-0-0.bak", "log/"]
        {
            assert_eq!(LogName::parse(name), None, "{name}");
        }
        assert_eq!([Mark::parse("mark/600-a/b"), Mark::parse("mark/600-1")], [None, None]);
    }
}
