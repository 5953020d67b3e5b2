//! Replaces the logs of a data directory by those of another number of cores, and moves the replicas to their cores.
//!
//! ```text
//!   draft-regrouping/0 1 …   the new logs are being written; a start deletes them
//!   regrouping/0 1 …         they are durable: the former segments are deleted, and the replicas move
//!   regrouped/0 1 …          that is done: the new segments move to their cores, and IDENTITY gets the number
//! ```
//!
//! One rename leads to each next line, and each line can be repeated. So after a crash, [`resume`] finds either the former state or
//! all that it needs for the new one. The directories of the logs stay, with the files that tell a copy from its original.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::{fs, io};

use super::Obstacle;
use crate::cluster::placement::core_of;
use crate::cluster::replica_id;
use crate::data_dir::{listing, log_owner};
use crate::host::files;

const DRAFT: &str = "draft-regrouping";
const READY: &str = "regrouping";
const EMPTIED: &str = "regrouped";
const WAL: &str = "wal";

/// Returns the directory in which the new log of a core must be written.
pub fn draft(dir: &Path, core: u32) -> PathBuf {
    dir.join(DRAFT).join(core.to_string())
}

/// Deletes the new logs, unless they are committed.
pub fn discard(dir: &Path) -> io::Result<()> {
    files::remove(&dir.join(DRAFT))
}

/// Checks that everything of the `former` cores can be moved for so many `cores`, and that nothing else would be deleted.
pub fn check(dir: &Path, former: u32, cores: u32) -> Result<(), Obstacle> {
    for (number, core) in listing::cores(dir)? {
        for place in [core.clone(), core.join(WAL)].into_iter().filter(|place| place.is_dir()) {
            check_mount(dir, &place)?;
            for name in files::names(&place)? {
                let path = place.join(&name);
                let is_of_log = name == WAL || (place != core && !path.is_dir());
                if number >= former && log_owner::is_segment(&name) {
                    return Err(Obstacle::Kept(path));
                } else if let Some((shard, _)) = replica_id::of_folder(&name) {
                    // Its new core may get another directory with this name.
                    if core_of(shard, former) != number {
                        return Err(Obstacle::Kept(path));
                    }
                    check_mount(dir, &path)?;
                } else if number >= cores && !is_of_log && !name.starts_with("draft-") {
                    return Err(Obstacle::Kept(path));
                }
            }
        }
    }
    Ok(())
}

fn check_mount(dir: &Path, place: &Path) -> Result<(), Obstacle> {
    // Two mounts may have the same device. The kernel refuses a rename between them before it looks for the file.
    let renamed = fs::rename(dir.join("no such file"), place.join("no such file"));
    let crosses = renamed.is_err_and(|error| error.kind() == io::ErrorKind::CrossesDevices);
    if crosses || fs::metadata(dir)?.dev() != fs::metadata(place)?.dev() {
        return Err(Obstacle::Apart(place.to_owned()));
    }
    Ok(())
}

/// Decides for the new logs, whose files must be durable. [`resume`] must follow.
pub fn commit(dir: &Path) -> io::Result<()> {
    files::sync_all_but(&dir.join(DRAFT), |_| true)?;
    files::rename(&dir.join(DRAFT), &dir.join(READY))
}

/// Puts the new logs in place if [`commit`] has ended, and otherwise deletes them. `note` must record the new number of cores durably.
pub fn resume(dir: &Path, note: impl Fn(u32) -> io::Result<()>) -> io::Result<()> {
    let (ready, emptied) = (dir.join(READY), dir.join(EMPTIED));
    let count = |logs: &Path| u32::try_from(files::names(logs)?.len()).map_err(io::Error::other);
    if ready.try_exists()? {
        // A process that was killed may have left its last rename in the page cache.
        files::sync(dir)?;
        move_replicas(dir, count(&ready)?)?;
        files::rename(&ready, &emptied)?;
    }
    if emptied.try_exists()? {
        files::sync(dir)?;
        let cores = count(&emptied)?;
        for core in 0..cores {
            let (from, to) = (emptied.join(core.to_string()), listing::core(dir, core).join(WAL));
            files::names(&from)?
                .iter()
                .try_for_each(|name| files::rename(&from.join(name), &to.join(name)))?;
            files::sync(&to)?;
            files::sync(&from)?;
        }
        note(cores)?;
        files::rename(&emptied, &dir.join(DRAFT))?;
        files::sync(dir)?;
    }
    discard(dir)
}

/// Leaves so many `cores`, each with its replicas and a log directory without segments.
fn move_replicas(dir: &Path, cores: u32) -> io::Result<()> {
    // The former segments are deleted first, because the next steps need disk space.
    for (_, core) in listing::cores(dir)? {
        for name in files::names(&core.join(WAL))?.iter().filter(|name| log_owner::is_segment(name)) {
            files::remove_file(&core.join(WAL).join(name))?;
        }
    }
    (0..cores).try_for_each(|core| files::ensure_dir(&listing::core(dir, core).join(WAL)))?;
    let all = listing::cores(dir)?;
    for (number, core) in &all {
        for (shard, generation) in listing::replicas(core)? {
            let (name, to) = (replica_id::folder(shard, generation), core_of(shard, cores));
            if to != *number {
                files::rename(&core.join(&name), &listing::core(dir, to).join(&name))?;
            }
        }
    }
    let (staying, surplus): (Vec<_>, Vec<_>) = all.iter().partition(|(number, _)| *number < cores);
    staying.iter().try_for_each(|(_, core)| files::sync(&core.join(WAL)).and_then(|()| files::sync(core)))?;
    surplus.iter().try_for_each(|(_, core)| files::remove(core))?;
    files::sync(dir)
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::collections::BTreeMap;

    use super::*;

    const SHARDS: u32 = 6;

    /// Returns the files of a directory with so many cores, whose segments have this `age`.
    fn layout(cores: u32, age: &str) -> BTreeMap<String, String> {
        let segment = |core| (format!("core-{core}/wal/1.wal"), format!("{age} log of {core}"));
        let data = |shard| (format!("core-{}/shard-{shard}/data", shard % cores), format!("shard {shard}"));
        let stamp = ("core-0/wal/STAMP".to_owned(), "stays".to_owned());
        (0..cores).map(segment).chain((0..SHARDS).map(data)).chain([stamp]).collect()
    }

    fn write(path: &Path, text: &str) {
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, text).unwrap();
    }

    fn contents(dir: &Path, prefix: &str) -> BTreeMap<String, String> {
        let of_name = |name: String| match fs::read_to_string(dir.join(&name)) {
            Ok(text) => BTreeMap::from([(format!("{prefix}{name}"), text)]),
            Err(_) => contents(&dir.join(&name), &format!("{prefix}{name}/")),
        };
        files::names(dir).unwrap().into_iter().flat_map(of_name).collect()
    }

    #[test]
    fn stop_at_any_operation_leaves_the_former_or_the_new_cores() {
        for (former, new) in [(1, 4), (4, 2), (3, 1)] {
            let outcomes = (0..).map_while(|operations| {
                let folder = tempfile::tempdir().unwrap();
                let (dir, noted) = (folder.path(), Cell::new(former));
                layout(former, "former").iter().for_each(|(name, text)| write(&dir.join(name), text));
                write(&dir.join("core-0/wal/2.wal"), "a later segment");
                let before = contents(dir, "");
                (0..new)
                    .for_each(|core| write(&draft(dir, core).join("1.wal"), &format!("new log of {core}")));
                let note = |cores| files::sync(dir).map(|()| noted.set(cores));
                let (result, _) =
                    files::stop::after(operations, || commit(dir).and_then(|()| resume(dir, note)));
                // The next start is stopped too.
                let _ = files::stop::after(operations / 2, || resume(dir, note));
                resume(dir, note).unwrap();
                assert_eq!(contents(dir, ""), if noted.get() == new { layout(new, "new") } else { before });
                assert_eq!(files::names(dir).unwrap().len(), noted.get() as usize);
                result.is_err().then_some(noted.get())
            });
            let mut outcomes = Vec::from_iter(outcomes);
            outcomes.dedup();
            assert_eq!(outcomes, [former, new]);
        }
    }

    #[test]
    fn foreign_files_keep_their_core() {
        let folder = tempfile::tempdir().unwrap();
        let dir = folder.path();
        layout(3, "former").iter().for_each(|(name, text)| write(&dir.join(name), text));
        write(&dir.join("core-2/draft-shard-8/data"), "a start deletes this");
        write(&dir.join("core-1/wal/replaced-1/1.wal"), "the log before a recovery");
        check(dir, 3, 2).unwrap();
        write(&dir.join("core-3/wal/1.wal"), "the log of no core");
        assert!(matches!(check(dir, 3, 4), Err(Obstacle::Kept(path)) if path.ends_with("core-3/wal/1.wal")));
        fs::remove_dir_all(dir.join("core-3")).unwrap();
        assert!(matches!(check(dir, 3, 1), Err(Obstacle::Kept(path)) if path.ends_with("wal/replaced-1")));
        write(&dir.join("core-1/shard-0/data"), "a second directory of the shard");
        assert!(matches!(check(dir, 3, 4), Err(Obstacle::Kept(path)) if path.ends_with("core-1/shard-0")));
        std::os::unix::fs::symlink("/proc", dir.join("core-0/shard-9")).unwrap();
        assert!(matches!(check(dir, 3, 4), Err(Obstacle::Apart(path)) if path.ends_with("shard-9")));
    }
}
