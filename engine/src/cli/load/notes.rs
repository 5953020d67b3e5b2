//! The progress of a load, which is saved in a file beside the dump for `--resume`.

use std::cell::RefCell;
use std::fs::File;
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};
use net::protocol::ClusterIdentity;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::part::Limits;
use super::selection::Selection;
use crate::cli::database::Space;
use crate::cli::dump::FILE_MODE;
use crate::cli::files::with_suffix;

/// The progress of a load.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Progress {
    /// Identifies the dump, so that the progress is not applied to another file with the same name.
    created_ms: u64,
    file_bytes: u64,
    /// Offset of the next block.
    pub offset: u64,
    /// Number of records before it. For a snapshot, the number of keys that are done.
    pub records: u64,
    /// `None` in files of earlier releases.
    destination: Option<Destination>,
    /// The limits of the cluster, if the load leaves out parts of a snapshot.
    pub left_out_under: Option<Limits>,
}

impl Progress {
    /// Returns the number of keys of a snapshot that are done. Fails if `now` may admit some that were left out.
    pub fn keys_done(&self, now: Limits) -> Result<u64> {
        if let Some(began) = self.left_out_under
            && (now.key_bytes_max > began.key_bytes_max || now.value_bytes_max > began.value_bytes_max)
        {
            bail!(
                "cannot resume: the load began with --skip-unsupported under lower limits, so keys that fit now would stay \
                 left out; start it again without --resume"
            );
        }
        Ok(self.records)
    }
}

/// Which keys are loaded, and where. A load that was resumed otherwise would leave out keys before its offset.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Destination {
    /// `None` if the nodes are of an earlier release.
    pub cluster: Option<ClusterIdentity>,
    pub namespace: Option<u8>,
    /// The number of the space that an option has chosen.
    pub space: Option<u8>,
    pub selection: Selection,
    pub keeps_existing: bool,
}

impl Destination {
    /// Checks that a load which began at `self` may continue at `now`.
    fn check(&self, now: &Destination) -> Result<()> {
        if self.cluster.as_ref().zip(now.cluster.as_ref()).is_some_and(|(began, now)| !began.is_same(now)) {
            bail!(
                "cannot resume: the load began in another cluster, or before a recovery; start it again without --resume"
            );
        }
        let option = match (self.namespace, self.space.and_then(Space::numbered)) {
            (None, _) if now.namespace.is_some() => "without --namespace".to_owned(),
            (Some(namespace), _) if now.namespace != self.namespace => {
                format!("with --namespace {namespace}")
            }
            _ if now.selection != self.selection => self.selection.options(),
            _ if self.keeps_existing && !now.keeps_existing => "with --keep-existing".to_owned(),
            _ if !self.keeps_existing && now.keeps_existing => "without --keep-existing".to_owned(),
            _ if now.space == self.space => return Ok(()),
            (_, None) => "without --sharded and --one-shard".to_owned(),
            (_, Some(Space::Sharded)) => "with --sharded".to_owned(),
            (_, Some(_)) => "with --one-shard".to_owned(),
        };
        bail!(
            "cannot resume: the load began {option}; continue it like that, or start it again without --resume"
        );
    }
}

/// The file with the progress of a load; none for standard input and pipes.
pub(super) struct Notes {
    path: RefCell<Option<PathBuf>>,
    pub fresh: Progress,
}

impl Notes {
    pub fn none() -> Notes {
        Notes { path: RefCell::default(), fresh: Progress::default() }
    }

    pub fn beside(dump: &Path, created_ms: u64, file_bytes: u64, destination: Destination) -> Notes {
        let destination = Some(destination);
        let fresh = Progress { created_ms, file_bytes, destination, ..Progress::default() };
        Notes { path: RefCell::new(Some(with_suffix(dump, ".progress"))), fresh }
    }

    /// Removes the progress of an earlier load, whose keys may be gone. If that fails, the load continues without this
    /// file.
    pub fn cleared(self) -> Notes {
        let Err(error) = self.remove() else { return self };
        eprintln!("ringkv: {error:#}; if this load is interrupted, start it again without --resume");
        Notes::none()
    }

    pub fn read(&self) -> Result<Progress> {
        let path = self.path.borrow();
        let path = path.as_ref().filter(|path| path.try_exists().unwrap_or(true));
        let path =
            path.context("there is no interrupted load to resume; run the command without --resume")?;
        let text = std::fs::read_to_string(path)
            .with_context(|| format!("cannot resume: {} cannot be read", path.display()))?;
        let progress: Progress = serde_json::from_str(&text)
            .with_context(|| format!("cannot resume: {} is damaged", path.display()))?;
        let same = progress.created_ms == self.fresh.created_ms
            && progress.file_bytes == self.fresh.file_bytes
            && progress.offset <= progress.file_bytes;
        if !same {
            bail!("cannot resume: {} belongs to another dump", path.display());
        }
        if let (Some(began), Some(now)) = (&progress.destination, &self.fresh.destination) {
            began.check(now)?;
        }
        Ok(progress)
    }

    /// Saves the progress. The file is replaced by rename, so a crash leaves the old or the new state. If the
    /// folder of the dump is not writable, the load continues without this file.
    pub fn write(&self, (offset, records): (u64, u64)) {
        let mut path = self.path.borrow_mut();
        let Some(notes) = &*path else { return };
        let text = json!(Progress { offset, records, ..self.fresh.clone() }).to_string();
        // Two loads of one dump must not write the same file.
        let partial = with_suffix(notes, &format!(".{}.partial", std::process::id()));
        let file = File::options().write(true).create(true).truncate(true).mode(FILE_MODE).open(&partial);
        let written = file.and_then(|mut file| file.write_all(text.as_bytes()));
        if let Err(error) = written.and_then(|()| std::fs::rename(&partial, notes)) {
            eprintln!(
                "ringkv: cannot write {} ({error}); if this load is interrupted, start it again without --resume",
                notes.display()
            );
            *path = None;
        }
    }

    pub fn remove(&self) -> Result<()> {
        match &*self.path.borrow() {
            Some(path) if path.exists() => {
                std::fs::remove_file(path).with_context(|| format!("cannot remove {}", path.display()))
            }
            _ => Ok(()),
        }
    }

    /// Returns how to go on after an interruption.
    pub fn advice(&self) -> &'static str {
        match &*self.path.borrow() {
            Some(path) if path.exists() => "continue the load with --resume",
            _ => "start the load again, which is safe",
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(stores: &[u64], namespace: Option<u8>) -> Destination {
        Destination {
            cluster: Some(ClusterIdentity::new(0, 0, stores.iter().copied())),
            namespace,
            ..Destination::default()
        }
    }

    #[test]
    fn a_load_is_resumed_only_where_it_began() {
        let folder = tempfile::tempdir().unwrap();
        let notes = |destination| Notes::beside(&folder.path().join("dump"), 5, 1000, destination);
        notes(at(&[1, 2, 3], Some(7))).write((500, 7));
        assert!(notes(at(&[3, 4, 5], Some(7))).read().is_ok(), "two nodes were replaced");
        let refusal = |destination| notes(destination).read().unwrap_err().to_string();
        assert!(refusal(at(&[4, 5, 6], Some(7))).contains("another cluster"));
        assert!(refusal(at(&[1, 2, 3], None)).contains("with --namespace 7"));
        let moved = Destination { space: Some(1), ..at(&[1, 2, 3], Some(7)) };
        assert!(refusal(moved).contains("without --sharded and --one-shard"));
        let keeping = Destination { keeps_existing: true, ..at(&[1, 2, 3], Some(7)) };
        assert!(refusal(keeping).contains("without --keep-existing"));
        let without_selection = r#"{"cluster":null,"namespace":null,"space":null}"#;
        assert_eq!(serde_json::from_str::<Destination>(without_selection).unwrap(), Destination::default());
        let of_release = r#"{"created_ms":5,"file_bytes":1000,"offset":500,"records":7}"#;
        std::fs::write(folder.path().join("dump.progress"), of_release).unwrap();
        assert_eq!(notes(at(&[4], None)).read().unwrap().offset, 500);
    }

    #[test]
    fn an_import_that_left_keys_out_is_not_resumed_under_higher_limits() {
        let folder = tempfile::tempdir().unwrap();
        let mut notes = Notes::beside(&folder.path().join("dump"), 5, 1000, at(&[1], None));
        let limits = |key_bytes_max, value_bytes_max| Limits { key_bytes_max, value_bytes_max };
        notes.write((0, 7));
        assert_eq!(notes.read().unwrap().keys_done(limits(11, 21)).unwrap(), 7);
        notes.fresh.left_out_under = Some(limits(10, 20));
        notes.write((0, 7));
        let progress = notes.read().unwrap();
        assert_eq!(progress.keys_done(limits(10, 20)).unwrap(), 7);
        for raised in [limits(11, 20), limits(10, 21)] {
            assert!(progress.keys_done(raised).unwrap_err().to_string().contains("lower limits"));
        }
    }

    #[test]
    fn notes_are_for_one_dump() {
        let folder = tempfile::tempdir().unwrap();
        let dump = folder.path().join("dump");
        let notes = Notes::beside(&dump, 5, 1000, at(&[1], None));
        assert!(notes.read().is_err(), "nothing was begun");
        notes.write((500, 7));
        let expected = Progress {
            created_ms: 5,
            file_bytes: 1000,
            offset: 500,
            records: 7,
            destination: Some(at(&[1], None)),
            left_out_under: None,
        };
        assert_eq!(notes.read().unwrap(), expected);
        assert!(Notes::beside(&dump, 6, 1000, at(&[1], None)).read().is_err());
        assert!(Notes::beside(&dump, 5, 1001, at(&[1], None)).read().is_err());
        notes.remove().unwrap();
        assert!(notes.read().is_err());
    }

    #[test]
    fn a_dump_in_a_folder_that_takes_no_files_is_loaded_all_the_same() {
        let notes = Notes::beside(Path::new("/proc/dump"), 5, 9, at(&[1], None));
        notes.write((500, 7));
        assert!(notes.path.borrow().is_none());
        notes.remove().unwrap();
    }
}
