//! Tells the first `ringkv serve --data DIR` from one whose directory was emptied, or whose disk is not mounted.
//!
//! Nothing in DIR can show that. So the account's state directory has a file for each DIR that it has used, with the mount
//! point under which DIR lay, or with the note that its cluster has other nodes. An account without a writable home has no such evidence.

use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io, thread};

use engine_node::data_dir::map_file;
use engine_node::host::files;
use engine_node::host::signals::Blocked;

/// The record of a node whose cluster has other nodes. It is no mount point.
const MEMBER: &[u8] = b"member";
/// Pause between two looks at the map of a node that is alone.
const PAUSE: Duration = Duration::from_secs(1);

/// The record of one directory.
#[derive(Clone)]
pub struct UsedDir {
    dir: PathBuf,
    file: Option<PathBuf>,
}

impl UsedDir {
    /// `dir` must be absolute.
    pub fn of(dir: &Path) -> UsedDir {
        let dir: PathBuf = dir.components().collect();
        let variable = |name: &str| std::env::var_os(name).map(PathBuf::from).filter(|it| it.is_absolute());
        let state = variable("XDG_STATE_HOME").or_else(|| Some(variable("HOME")?.join(".local/state")));
        let name = format!("ringkv/used-{:08x}", crc32c::crc32c(dir.as_os_str().as_bytes()));
        UsedDir { file: state.map(|state| state.join(name)), dir }
    }

    /// True if a node has run in the directory, unless it was alone, and the directory itself was deleted since then, from a
    /// disk that is still mounted. That is how a user begins anew. Also true if the record would be lost together with the
    /// data, as on the volume of a container.
    pub fn may_be_used(&self) -> bool {
        if self.file.as_ref().is_some_and(|file| file.starts_with(&self.dir)) {
            return true;
        }
        let recorded = self.file.as_ref().and_then(|file| fs::read(file).ok());
        recorded.is_some_and(|recorded| self.dir.exists() || recorded != self.mount_point())
    }

    /// Records that a node runs in the directory, if the account can. Then follows the map in `data_dir`, until it has another
    /// node.
    pub fn note(&self, data_dir: PathBuf) -> io::Result<()> {
        if self.file.as_ref().is_some_and(|file| !file.exists()) {
            self.write(&self.mount_point());
        }
        let used = self.clone();
        let follow = move || {
            // The node has a thread of its own for signals.
            Blocked::new(&Vec::from_iter(1..32));
            loop {
                match map_file::read(&data_dir) {
                    Ok(Some(map)) if map.nodes.len() > 1 => return used.write(MEMBER),
                    Ok(Some(_)) => used.write(&used.mount_point()),
                    _ => {}
                }
                thread::sleep(PAUSE);
            }
        };
        thread::Builder::new().name("used-dir".to_owned()).spawn(follow).map(drop)
    }

    fn write(&self, record: &[u8]) {
        if let Some(file) = self.file.as_ref().filter(|it| fs::read(it).ok().as_deref() != Some(record)) {
            let folder = file.parent().expect("it lies in the state directory");
            let _ = files::ensure_dir(folder).and_then(|()| files::replace(file, record));
        }
    }

    /// Undoes [`UsedDir::note`].
    pub fn forget(&self) {
        let _ = self.file.as_deref().map(files::remove_file);
    }

    /// Returns the mount point of the file system that has the directory, or would get it.
    fn mount_point(&self) -> Vec<u8> {
        let existing = self.dir.ancestors().find_map(|path| path.canonicalize().ok()).unwrap_or_default();
        let device = |path: &Path| fs::metadata(path).map(|about| about.dev()).ok();
        let top = existing.ancestors().take_while(|path| device(path) == device(&existing)).last();
        top.map(|top| top.as_os_str().as_bytes().to_vec()).unwrap_or_default()
    }
}
