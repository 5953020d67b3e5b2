//! Checks that a core's log directory belongs to this core.
//!
//! An empty directory may be that of a new log, or the mount point of a disk that is not mounted. Treating
//! the second as the first would discard all replicas of the core. So the data directory records which of its
//! cores have a log, and each log directory records its owner:
//!
//! ```text
//!   IDENTITY              logs = [0, 1]
//!   core-0/wal/OWNER      store = "…", core = 0
//! ```
//!
//! Write order: `OWNER`, then segments, then `IDENTITY`, then the core's first vote or acknowledgement. So a
//! recorded log that does not exist was removed or is not mounted.
//!
//! A damaged `OWNER` counts as a missing one, and is written again: each segment names its node and its core too.

use std::io;
use std::path::Path;

use serde::{Deserialize, Serialize};

use super::identity::{DataDir, StoreId};
use super::listing;
use crate::host::files;

pub(super) const NAME: &str = "OWNER";

/// Owner of a log directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Owner {
    /// Id of the data directory.
    pub store: StoreId,
    /// Number of the core.
    pub core: u32,
    /// True if an operator gave up an earlier log: replicas that have directories are lost.
    #[serde(default)]
    pub replaces_lost: bool,
}

/// The rest of the file. Without it, a flipped bit would name another owner. Earlier releases ignore it, and wrote none.
#[derive(Serialize, Deserialize)]
struct Seal {
    checksum: Option<u32>,
}

/// Facts about a core's log, as input of [`judge`].
#[derive(Clone, Copy, Debug)]
pub struct Evidence {
    /// True if the data directory records a log for the core; `None` if an older release wrote it, which
    /// recorded none.
    pub on_record: Option<bool>,
    /// True if the core has replica directories.
    pub has_replicas: bool,
    /// True if the log directory contains segments.
    pub has_segments: bool,
    /// Owner that the log directory names.
    pub owner: Option<Owner>,
}

/// Result of [`judge`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// The log belongs to this core, or the core has no log yet.
    Sound,
    /// The log should exist but does not.
    Missing,
    /// The log belongs to another core or data directory.
    Foreign,
}

/// Examines the log directory of a core, and decides whether the core may use it.
pub fn examine(data: &DataDir, core: u32) -> io::Result<(Evidence, Verdict)> {
    let folder = data.wal(core);
    let evidence = Evidence {
        on_record: data.has_log(core),
        has_replicas: !listing::replicas(&data.core(core))?.is_empty(),
        has_segments: has_segments(&folder)?,
        owner: read(&folder)?,
    };
    Ok((evidence, judge(data.dir_status().store, core, &evidence)))
}

/// Decides whether core `core` of the data directory `store` may use the log directory.
pub fn judge(store: StoreId, core: u32, evidence: &Evidence) -> Verdict {
    let Evidence { on_record, has_replicas, has_segments, owner } = *evidence;
    match owner {
        Some(owner) if (owner.store, owner.core) != (store, core) => Verdict::Foreign,
        Some(owner) if owner.replaces_lost => Verdict::Sound,
        // The segments are gone, but there are replicas whose streams they contained.
        Some(_) if on_record == Some(true) && has_replicas && !has_segments => Verdict::Missing,
        Some(_) => Verdict::Sound,
        None if has_segments && on_record == Some(false) => Verdict::Foreign,
        None if !has_segments && on_record.unwrap_or(has_replicas) => Verdict::Missing,
        None => Verdict::Sound,
    }
}

/// Reads the owner of a log directory; `None` if the directory or its `OWNER` file does not exist, or if that is damaged.
pub fn read(folder: &Path) -> io::Result<Option<Owner>> {
    let path = folder.join(NAME);
    let owner = match std::fs::read(&path) {
        Ok(bytes) => decode(&bytes),
        Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => {
            return Ok(None);
        }
        Err(error) if files::is_damage(&error) => None,
        Err(error) => return Err(error),
    };
    if owner.is_none() {
        tracing::warn!(path = %path.display(), "the file that names the owner of a log is damaged; check the disk");
    }
    Ok(owner)
}

fn decode(bytes: &[u8]) -> Option<Owner> {
    let text = str::from_utf8(bytes).ok()?;
    let (owner, seal): (Owner, Seal) = (toml::from_str(text).ok()?, toml::from_str(text).ok()?);
    let checksum = crc32c::crc32c(toml::to_string(&owner).ok()?.as_bytes());
    seal.checksum.is_none_or(|sealed| sealed == checksum).then_some(owner)
}

fn encode(owner: &Owner) -> io::Result<String> {
    let text = toml::to_string(owner).map_err(io::Error::other)?;
    let seal = Seal { checksum: Some(crc32c::crc32c(text.as_bytes())) };
    Ok(text + &toml::to_string(&seal).map_err(io::Error::other)?)
}

/// Like [`write()`], unless the file is already what that would write.
pub fn ensure(folder: &Path, owner: &Owner) -> io::Result<()> {
    let is_written = std::fs::read_to_string(folder.join(NAME)).ok() == Some(encode(owner)?);
    if is_written { Ok(()) } else { write(folder, owner) }
}

/// Records the owner in a log directory, durably. Creates the directory if it does not exist.
pub fn write(folder: &Path, owner: &Owner) -> io::Result<()> {
    files::ensure_dir(folder)?;
    files::replace(&folder.join(NAME), encode(owner)?.as_bytes())
}

/// True if a log directory contains segments, finished or not.
pub fn has_segments(folder: &Path) -> io::Result<bool> {
    let names = match files::names(folder) {
        Err(error) if error.kind() == io::ErrorKind::NotADirectory => Vec::new(),
        names => names?,
    };
    Ok(names.iter().any(|name| is_segment(name)))
}

pub(super) fn is_segment(name: &str) -> bool {
    name.ends_with(".wal") || name.ends_with(".tmp")
}

#[cfg(test)]
mod tests {
    use super::*;

    const STORE: StoreId = StoreId(7);

    fn evidence(on_record: impl Into<Option<bool>>, replicas: bool, segments: bool) -> Evidence {
        Evidence { on_record: on_record.into(), has_replicas: replicas, has_segments: segments, owner: None }
    }

    fn owned(evidence: Evidence, store: StoreId, core: u32) -> Evidence {
        Evidence { owner: Some(Owner { store, core, replaces_lost: false }), ..evidence }
    }

    #[test]
    fn a_log_on_record_that_is_not_there_is_missing() {
        for replicas in [true, false] {
            assert_eq!(judge(STORE, 0, &evidence(true, replicas, false)), Verdict::Missing);
        }
        // The directory exists, but its segments do not.
        let emptied = owned(evidence(true, true, false), STORE, 0);
        assert_eq!(judge(STORE, 0, &emptied), Verdict::Missing);
        // A core that never had a replica needs no log.
        assert_eq!(judge(STORE, 0, &owned(evidence(true, false, false), STORE, 0)), Verdict::Sound);
    }

    #[test]
    fn a_directory_of_an_older_release_is_judged_by_its_replicas() {
        assert_eq!(judge(STORE, 0, &evidence(None, true, false)), Verdict::Missing);
        assert_eq!(judge(STORE, 0, &evidence(None, false, false)), Verdict::Sound);
        assert_eq!(judge(STORE, 0, &evidence(None, true, true)), Verdict::Sound);
    }

    #[test]
    fn a_first_start_may_be_interrupted_anywhere() {
        let begun = evidence(false, false, false);
        assert_eq!(judge(STORE, 0, &begun), Verdict::Sound);
        for (replicas, segments) in [(false, false), (true, false), (true, true)] {
            let begun = owned(evidence(false, replicas, segments), STORE, 0);
            assert_eq!(judge(STORE, 0, &begun), Verdict::Sound);
        }
    }

    #[test]
    fn exchanged_and_foreign_logs_are_refused() {
        let log = evidence(true, true, true);
        assert_eq!(judge(STORE, 0, &owned(log, STORE, 0)), Verdict::Sound);
        assert_eq!(judge(STORE, 0, &owned(log, STORE, 1)), Verdict::Foreign);
        assert_eq!(judge(STORE, 0, &owned(log, StoreId(8), 0)), Verdict::Foreign);
        // A new data directory next to the log of a lost one.
        assert_eq!(judge(STORE, 0, &evidence(false, false, true)), Verdict::Foreign);
    }

    #[test]
    fn an_operator_may_give_a_lost_log_up() {
        let lost = Owner { store: STORE, core: 0, replaces_lost: true };
        let given_up = Evidence { owner: Some(lost), ..evidence(true, true, false) };
        assert_eq!(judge(STORE, 0, &given_up), Verdict::Sound);
    }

    #[test]
    fn flipped_bit_names_no_other_owner() {
        let owner = Owner { store: StoreId(0x1234), core: 2, replaces_lost: false };
        let whole = encode(&owner).expect("encoded").into_bytes();
        for bit in 0..8 * whole.len() {
            let mut damaged = whole.clone();
            damaged[bit / 8] ^= 1 << (bit % 8);
            assert!(decode(&damaged).is_none_or(|found| found == owner), "bit {bit}");
        }
        assert_eq!(decode(toml::to_string(&owner).expect("encoded").as_bytes()), Some(owner));
    }

    #[test]
    fn the_owner_is_read_back() {
        let dir = tempfile::tempdir().expect("a folder");
        let folder = dir.path().join("core-0/wal");
        assert!(read(&folder).expect("read").is_none() && !has_segments(&folder).expect("read"));
        let owner = Owner { store: StoreId(u64::MAX), core: 3, replaces_lost: true };
        write(&folder, &owner).expect("write");
        assert_eq!(read(&folder).expect("read"), Some(owner));
    }
}
