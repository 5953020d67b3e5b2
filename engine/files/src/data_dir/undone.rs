//! Recoveries that were undone. The same reports give the same timeline again, and nodes that got their data from the
//! recovered cluster would then take the new one for it. So the file `UNDONE` lists the timelines of these recoveries.
//! It stays when the data that were set aside are deleted.

use std::collections::BTreeSet;
use std::path::Path;
use std::{fs, io};

use serde::{Deserialize, Serialize};

use crate::cluster::timeline::Timeline;
use crate::host::files;

const NAME: &str = "UNDONE";

#[derive(Default, Serialize, Deserialize)]
struct Undone {
    timelines: BTreeSet<Timeline>,
}

/// True if a recovery that began this timeline was undone.
pub fn contains(dir: &Path, timeline: Timeline) -> io::Result<bool> {
    Ok(read(dir)?.timelines.contains(&timeline))
}

/// Returns the timelines of all recoveries that were undone.
pub fn all(dir: &Path) -> io::Result<BTreeSet<Timeline>> {
    Ok(read(dir)?.timelines)
}

/// Records durably that the recovery that began this timeline is being undone.
pub fn add(dir: &Path, timeline: Timeline) -> io::Result<()> {
    let mut undone = read(dir)?;
    undone.timelines.insert(timeline);
    files::replace(&dir.join(NAME), toml::to_string(&undone).map_err(io::Error::other)?.as_bytes())
}

fn read(dir: &Path) -> io::Result<Undone> {
    let text = files::if_present(fs::read_to_string(dir.join(NAME)))?;
    text.map_or(Ok(Undone::default()), |text| toml::from_str(&text).map_err(io::Error::other))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_timelines_are_remembered() {
        let dir = tempfile::tempdir().expect("a folder");
        let (one, two) = (Timeline::FIRST.next(7), Timeline::FIRST.next(8));
        for (timeline, other) in [(one, two), (two, Timeline::FIRST)] {
            assert!(!contains(dir.path(), timeline).expect("read"));
            add(dir.path(), timeline).expect("written");
            assert!(contains(dir.path(), one).expect("read") && !contains(dir.path(), other).expect("read"));
        }
    }
}
