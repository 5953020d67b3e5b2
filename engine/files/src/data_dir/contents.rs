//! Replaces everything in a data directory at once, and keeps the former contents.
//!
//! ```text
//!   IDENTITY  cluster.map        ◀──▶   SET/IDENTITY …
//!   core-0/shard-3 …             ◀──▶   core-0/SET/shard-3 …
//!   core-0/wal/00000001.wal …    ◀──▶   core-0/wal/SET/00000001.wal …
//! ```
//!
//! A set of contents consists of all directories with its name. Files move only within their directory, so a log
//! or a core on a disk of its own stays there, and moving needs no space.
//!
//! Invariant: while contents are being replaced, the file `REPLACING` exists, and no node starts. After a crash,
//! [`resume`] completes the replacement.

pub(super) mod twins;

use std::collections::BTreeSet;
use std::fs::{self, File, TryLockError};
use std::io;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::{identity, map_file};
use crate::host::{files, space};

/// Set of contents that is being prepared. A start removes what it finds of it in the cores' directories.
pub const DRAFT: &str = "draft-recovery";
/// Prefix of the sets that were replaced.
const KEPT: &str = "replaced-";

/// Name of the task, for log messages.
const TASK: &str = "replacing the data";

const JOURNAL: &str = "REPLACING";
const WAL: &str = "wal";
/// Directory of the file system in the root of a disk. It belongs to the system.
const LOST_AND_FOUND: &str = "lost+found";

/// A replacement in progress.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Journal {
    /// The set that receives the present contents.
    keep_as: String,
    /// The set that becomes the new contents.
    install: String,
    /// True once all present contents are in their set.
    is_empty: bool,
}

/// Returns the name of the set for contents that are replaced.
pub fn kept_name(label: &str) -> String {
    format!("{KEPT}{label}")
}

/// Like [`kept_name`], but adds a number if there is such a set.
pub fn free_name(dir: &Path, label: &str) -> String {
    let numbered = (2..).map(|number: u64| kept_name(&format!("{label}-{number}")));
    let mut names = std::iter::once(kept_name(label)).chain(numbered);
    names.find(|name| !is_kept(dir, name)).expect("there are enough numbers")
}

/// Lists the sets that were replaced, also those whose removal was interrupted.
pub fn kept(dir: &Path) -> io::Result<BTreeSet<String>> {
    let mut sets = BTreeSet::new();
    for place in places(dir)? {
        sets.extend(files::names(&place.dir)?.into_iter().filter(|name| name.starts_with(KEPT)));
    }
    Ok(sets)
}

/// True if the set exists and is complete.
pub fn is_kept(dir: &Path, set: &str) -> bool {
    dir.join(set).is_dir()
}

/// Returns the labels of all sets that were replaced.
pub fn labels(dir: &Path) -> io::Result<Vec<String>> {
    let label = |set: String| set.strip_prefix(KEPT).map(str::to_owned);
    Ok(kept(dir)?.into_iter().filter_map(label).collect())
}

/// Locks the contents against other commands that replace or remove sets. A running node does not hold this lock.
/// Returns `None` if another process does.
pub fn lock(dir: &Path) -> io::Result<Option<File>> {
    let lock = File::open(dir)?;
    match lock.try_lock() {
        Ok(()) => Ok(Some(lock)),
        Err(TryLockError::WouldBlock) => Ok(None),
        Err(TryLockError::Error(error)) => Err(error),
    }
}

/// Returns the paths of the present contents.
pub fn files(dir: &Path) -> io::Result<Vec<PathBuf>> {
    let mut paths = Vec::new();
    for place in places(dir)? {
        paths.extend(place.names()?.into_iter().map(|name| place.dir.join(name)));
    }
    Ok(paths)
}

/// True if a replacement was begun and not completed.
pub fn is_underway(dir: &Path) -> bool {
    dir.join(JOURNAL).exists()
}

/// Replaces the contents of the data directory `dir` with the set `install`, which must be complete and durable.
/// Keeps the former contents as the set `keep_as`, which must not exist. Waits if the disk is full.
pub fn replace(dir: &Path, install: &str, keep_as: &str) -> io::Result<()> {
    if kept(dir)?.contains(keep_as) {
        return Err(io::Error::other(format!("{keep_as} already exists")));
    }
    let journal = Journal { keep_as: keep_as.to_owned(), install: install.to_owned(), is_empty: false };
    space::wait_for_room(TASK, || write_journal(dir, &journal))?;
    resume(dir).map(drop)
}

/// Completes an interrupted replacement, and returns the set that it has installed; `None` if there is no replacement.
/// Waits if the disk is full.
pub fn resume(dir: &Path) -> io::Result<Option<String>> {
    // A directory may need a block for the names that it gets.
    space::wait_for_room(TASK, || resume_once(dir))
}

fn resume_once(dir: &Path) -> io::Result<Option<String>> {
    let Some(text) = files::if_present(fs::read_to_string(dir.join(JOURNAL)))? else { return Ok(None) };
    let mut journal: Journal = toml::from_str(&text).map_err(io::Error::other)?;
    let places = places(dir)?;
    if !journal.is_empty {
        // Also if there is no file for it: this is where the set is listed.
        files::ensure_dir(&dir.join(&journal.keep_as))?;
        for place in &places {
            let names = place.names()?;
            move_all(&place.dir, &place.dir.join(&journal.keep_as), &names)?;
        }
        journal.is_empty = true;
        write_journal(dir, &journal)?;
    }
    for place in &places {
        let set = place.dir.join(&journal.install);
        move_all(&set, &place.dir, &files::names(&set)?)?;
        files::remove(&set)?;
    }
    files::remove_file(&dir.join(JOURNAL))?;
    files::sync(dir)?;
    Ok(Some(journal.install))
}

/// Permanently removes a set of contents. Succeeds if it does not exist. After a crash the set is complete, or it
/// cannot be installed any more and [`kept`] lists what is left of it.
pub fn remove(dir: &Path, set: &str) -> io::Result<()> {
    if set != DRAFT && is_kept(dir, set) {
        files::remove(&dir.join(DRAFT))?;
        files::rename(&dir.join(set), &dir.join(DRAFT))?;
        files::sync(dir)?;
    }
    places(dir)?.iter().try_for_each(|place| files::remove(&place.dir.join(set)))?;
    files::remove(&dir.join(DRAFT))
}

/// Deletes the files that the logs keep for new segments. They contain no data, and would only take space in a set.
pub fn remove_spares(dir: &Path) -> io::Result<()> {
    let mut logs = places(dir)?.into_iter().filter(|place| !place.is_root && place.dir.ends_with(WAL));
    logs.try_for_each(|log| wal::disk::spares::clear(&log.dir))
}

fn write_journal(dir: &Path, journal: &Journal) -> io::Result<()> {
    files::replace(&dir.join(JOURNAL), toml::to_string(journal).map_err(io::Error::other)?.as_bytes())
}

/// A directory with contents.
struct Place {
    dir: PathBuf,
    /// True for the data directory itself, which also holds files that are no contents.
    is_root: bool,
}

impl Place {
    /// Returns the names of the present contents.
    fn names(&self) -> io::Result<Vec<String>> {
        let is_content = |name: &String| match self.is_root {
            true => [identity::NAME, map_file::NAME].contains(&name.trim_end_matches(twins::SUFFIX)),
            false => ![WAL, DRAFT, LOST_AND_FOUND].contains(&name.as_str()) && !name.starts_with(KEPT),
        };
        Ok(files::names(&self.dir)?.into_iter().filter(is_content).collect())
    }
}

/// Returns all directories with contents, the data directory first.
fn places(dir: &Path) -> io::Result<Vec<Place>> {
    let mut places = vec![Place { dir: dir.to_owned(), is_root: true }];
    for name in files::names(dir)?.into_iter().filter(|name| name.starts_with("core-")) {
        let core = dir.join(name);
        places.extend([core.clone(), core.join(WAL)].map(|dir| Place { dir, is_root: false }));
    }
    places.retain(|place| place.dir.is_dir());
    Ok(places)
}

/// Moves entries from one directory to another, durably. Creates the target if there is anything to move.
fn move_all(from: &Path, to: &Path, names: &[String]) -> io::Result<()> {
    if names.is_empty() {
        return Ok(());
    }
    files::ensure_dir(to)?;
    names.iter().try_for_each(|name| files::rename(&from.join(name), &to.join(name)))?;
    files::sync(to)?;
    files::sync(from)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::host::files::stop;

    fn put(dir: &Path, set: &str, content: &str) {
        let paths = [
            format!("./{set}/IDENTITY"),
            format!("./{set}/cluster.map"),
            format!("core-0/{set}/shard-1/data"),
            format!("core-0/{set}/shard-{content}"),
            format!("core-0/wal/{set}/1.wal"),
            format!("core-1/{set}/shard-2"),
        ];
        for path in paths.iter().map(|path| dir.join(path)) {
            fs::create_dir_all(path.parent().expect("a folder")).expect("made");
            fs::write(path, content).expect("written");
        }
    }

    /// Returns the contents of all files of a set, each with its path.
    fn files_of(dir: &Path, set: &str) -> Vec<(String, String)> {
        let mut found = Vec::new();
        for (place, is_root) in [("", true), ("core-0", false), ("core-0/wal", false), ("core-1", false)] {
            let place_dir = dir.join(place);
            let place_of = Place { dir: place_dir.join(set), is_root: is_root && set.is_empty() };
            for name in place_of.names().expect("listed") {
                let path = place_of.dir.join(&name);
                let file = if path.is_dir() { path.join("data") } else { path };
                found.push((format!("{place}/{name}"), fs::read_to_string(file).expect("there")));
            }
        }
        found
    }

    fn filled() -> tempfile::TempDir {
        let dir = tempfile::tempdir().expect("a folder");
        put(dir.path(), "", "old");
        put(dir.path(), DRAFT, "new");
        fs::write(dir.path().join("LOCK"), "").expect("written");
        dir
    }

    #[test]
    fn contents_are_exchanged_and_can_be_exchanged_back() {
        let dir = filled();
        let (old, new) = (files_of(dir.path(), ""), files_of(dir.path(), DRAFT));
        let (first, second) = (kept_name("1"), kept_name("2"));
        replace(dir.path(), DRAFT, &first).expect("replaced");
        assert_eq!((files_of(dir.path(), ""), files_of(dir.path(), &first)), (new.clone(), old.clone()));
        assert_eq!(kept(dir.path()).expect("listed"), [first.clone()].into());
        assert!(
            replace(dir.path(), DRAFT, &first).is_err() && !is_underway(dir.path()),
            "it would be overwritten"
        );
        assert_eq!([free_name(dir.path(), "1"), free_name(dir.path(), "3")], ["1-2", "3"].map(kept_name));
        replace(dir.path(), &first, &second).expect("replaced");
        assert_eq!((files_of(dir.path(), ""), files_of(dir.path(), &second)), (old, new));
        remove(dir.path(), &second).expect("removed");
        assert_eq!(kept(dir.path()).expect("listed"), BTreeSet::new());
        assert_eq!(files_of(dir.path(), &second), []);
        assert!(dir.path().join("LOCK").exists() && resume(dir.path()).expect("nothing to do").is_none());
    }

    #[test]
    fn a_set_that_is_removed_in_part_is_listed_but_not_installed() {
        for operations in 0.. {
            let dir = filled();
            let set = kept_name("1");
            replace(dir.path(), DRAFT, &set).expect("replaced");
            let (_, stopped) = stop::after(operations, || remove(dir.path(), &set));
            if is_kept(dir.path(), &set) {
                assert_eq!(files_of(dir.path(), &set).len(), 6, "it can still be installed");
            }
            let is_listed = kept(dir.path()).expect("listed").contains(&set);
            assert!(is_listed || files_of(dir.path(), &set).is_empty());
            remove(dir.path(), &set).expect("removed");
            assert_eq!(kept(dir.path()).expect("listed"), BTreeSet::new());
            assert_eq!(files_of(dir.path(), "").len(), 6);
            if !stopped {
                break;
            }
        }
    }

    #[test]
    fn only_the_spares_of_a_log_are_removed() {
        let dir = filled();
        let old = files_of(dir.path(), "");
        fs::write(dir.path().join("core-0/wal/0000000000000007.free"), "spare").expect("written");
        remove_spares(dir.path()).expect("removed");
        assert_eq!(files_of(dir.path(), ""), old);
    }

    #[test]
    fn only_one_command_changes_sets_at_a_time() {
        let dir = filled();
        let held = lock(dir.path()).expect("locked");
        assert!(held.is_some() && lock(dir.path()).expect("asked").is_none());
        drop(held);
        assert!(lock(dir.path()).expect("asked").is_some());
    }

    #[test]
    fn a_crash_at_any_point_leaves_the_old_contents_or_a_replacement_to_complete() {
        let (mut untouched, mut resumed) = (0, 0);
        for operations in 0.. {
            let dir = filled();
            let (old, new) = (files_of(dir.path(), ""), files_of(dir.path(), DRAFT));
            let kept = kept_name("1");
            let (replaced, stopped) = stop::after(operations, || replace(dir.path(), DRAFT, &kept));
            assert!(stopped || replaced.is_ok(), "{replaced:?}");
            // Another crash while it is being completed.
            let (_, _) = stop::after(operations / 2, || resume(dir.path()));
            if is_underway(dir.path()) {
                resumed += 1;
                assert_eq!(resume(dir.path()).expect("completed").as_deref(), Some(DRAFT));
            }
            match files_of(dir.path(), &kept).is_empty() {
                true => {
                    untouched += 1;
                    assert_eq!((files_of(dir.path(), ""), files_of(dir.path(), DRAFT)), (old, new));
                }
                false => {
                    assert_eq!((files_of(dir.path(), ""), files_of(dir.path(), &kept)), (new, old));
                }
            }
            if !stopped {
                break;
            }
        }
        assert!(untouched > 0 && resumed > 10, "{untouched} {resumed}");
    }
}
