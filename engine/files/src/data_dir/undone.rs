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

#[derive(Serialize, Deserialize)]
struct Undone {
    timelines: BTreeSet<Timeline>,
}

/// Returns the timelines of all recoveries that were undone.
pub fn all(dir: &Path) -> io::Result<BTreeSet<Timeline>> {
    let Some(text) = files::if_present(fs::read_to_string(dir.join(NAME)))? else {
        return Ok(BTreeSet::new());
    };
    Ok(toml::from_str::<Undone>(&text).map_err(io::Error::other)?.timelines)
}

/// Records durably that the recovery that began this timeline is being undone.
pub fn add(dir: &Path, timeline: Timeline) -> io::Result<()> {
    let mut undone = Undone { timelines: all(dir)? };
    undone.timelines.insert(timeline);
    files::replace(&dir.join(NAME), toml::to_string(&undone).map_err(io::Error::other)?.as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_timelines_are_remembered() {
        let dir = tempfile::tempdir().expect("a folder");
        let (one, two) = (Timeline::FIRST.next(7), Timeline::FIRST.next(8));
        let contains = |timeline| all(dir.path()).expect("read").contains(&timeline);
        for (timeline, other) in [(one, two), (two, Timeline::FIRST)] {
            assert!(!contains(timeline));
            add(dir.path(), timeline).expect("written");
            assert!(contains(one) && !contains(other));
        }
    }
}
