//! Files named on the command line. Not all of them are regular: `>(gzip > x.gz)` is a pipe, `/dev/stdout` a
//! descriptor that is already open, and the folder of a regular file may be read-only. Only a regular file is
//! ever replaced.

use std::fs::{self, File, OpenOptions, Permissions, TryLockError};
use std::io::{self, ErrorKind, IsTerminal, Seek, SeekFrom, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};

use crate::output::Stdout;

/// Number of symbolic links that are followed.
const LINKS_MAX: usize = 40;

/// Number of processes that may write one file at the same time. The last one to finish determines its content.
const PARTIAL_FILES_MAX: u32 = 100;

/// The kind of a file.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Place {
    /// Standard input or output: `-`, or a name of the descriptor, such as `/dev/stdout`.
    Standard,
    /// A pipe, a device, or another open descriptor.
    Stream,
    /// A regular file, or none yet. Symbolic links are resolved.
    File(PathBuf),
}

impl Place {
    /// Returns the kind of an input.
    pub fn of_input(path: &Path) -> Place {
        Place::of(path, "0")
    }

    /// Returns the kind of an output.
    pub fn of_output(path: &Path) -> Place {
        Place::of(path, "1")
    }

    fn of(path: &Path, standard: &str) -> Place {
        if path == Path::new("-") {
            return Place::Standard;
        }
        let mut at = path.to_owned();
        for _ in 0..LINKS_MAX {
            let folder = at.parent().filter(|folder| *folder != Path::new("")).unwrap_or(Path::new("."));
            let folder = folder.canonicalize().unwrap_or_else(|_| folder.to_owned());
            if folder.starts_with("/proc") && folder.ends_with("fd") {
                let is_own = fs::canonicalize("/proc/self/fd").is_ok_and(|own| own == folder);
                return if is_own && at.ends_with(standard) { Place::Standard } else { Place::Stream };
            }
            let Ok(target) = fs::read_link(&at) else { break };
            at = folder.join(target);
        }
        match fs::metadata(&at) {
            Ok(found) if !found.is_file() && !found.is_dir() => Place::Stream,
            _ => Place::File(at),
        }
    }
}

/// The destination of an output. A regular file gets its name only when it is complete.
pub(super) enum Sink {
    /// Standard output.
    Standard,
    /// A pipe or a device.
    Direct { path: PathBuf, file: File },
    /// A regular file in a folder that takes no other files. It keeps its content until the first write.
    Overwritten { path: PathBuf, file: File },
    /// A regular file, which is written under another name first.
    Replaced { path: PathBuf, partial: Partial, file: File },
}

/// A file that is removed unless it is complete.
pub(super) struct Partial {
    path: PathBuf,
    is_complete: bool,
}

impl Partial {
    /// Creates an empty, private file beside `target`. Each process has its own, which it locks. A file that is not locked
    /// is left over from a process that was killed, and is used again.
    fn create(target: &Path) -> io::Result<(Partial, File)> {
        for number in 1..=PARTIAL_FILES_MAX {
            let suffix = if number == 1 { ".partial".to_owned() } else { format!(".partial{number}") };
            let path = with_suffix(target, &suffix);
            // A later change of the mode would not affect a user that has opened the file by then.
            let opened = OpenOptions::new().write(true).create(true).truncate(false).mode(0o600).open(&path);
            let file = match opened {
                // It belongs to another user.
                Err(error) if error.kind() == ErrorKind::PermissionDenied && path.exists() => continue,
                result => result?,
            };
            match file.try_lock() {
                Err(TryLockError::WouldBlock) => continue,
                // Before it was locked, another process may have completed it, and given it its final name.
                Ok(()) if !is_at(&file, &path) => continue,
                // Some network file systems have no locks.
                Ok(()) | Err(TryLockError::Error(_)) => {}
            }
            file.set_len(0)?;
            make_private(&file, target);
            return Ok((Partial { path, is_complete: false }, file));
        }
        Err(io::Error::new(ErrorKind::AlreadyExists, "too many processes write this file"))
    }

    /// Keeps the complete file although it cannot replace `target`. It gets a name that the next output does not
    /// use before it is complete, too.
    fn keep(&mut self, target: &Path) {
        let path = with_suffix(target, ".complete");
        if fs::rename(&self.path, &path).is_ok() {
            self.path = path;
        }
        self.is_complete = true;
    }
}

pub(super) fn with_suffix(path: &Path, suffix: &str) -> PathBuf {
    let mut name = path.to_owned().into_os_string();
    name.push(suffix);
    name.into()
}

impl Drop for Partial {
    fn drop(&mut self) {
        if !self.is_complete {
            // It no longer exists if it was renamed.
            let _ = fs::remove_file(&self.path);
        }
    }
}

/// Closes a regular file that existed before, such as one that a shell has created for `>`, to all other accounts.
fn make_private(file: &File, shown: &Path) {
    let is_open = file.metadata().is_ok_and(|found| found.is_file() && found.mode() & 0o077 != 0);
    if is_open && let Err(error) = file.set_permissions(Permissions::from_mode(0o600)) {
        // The file belongs to another user, or its file system has no modes.
        eprintln!(
            "ringkv: warning: cannot give {} mode 600 ({error}); check who may read it",
            shown.display()
        );
    }
}

/// Like [`make_private`], for the standard output.
pub(super) fn make_output_private() {
    if let Ok(descriptor) = io::stdout().as_fd().try_clone_to_owned() {
        make_private(&descriptor.into(), Path::new("standard output"));
    }
}

/// True if the open file still has this name.
fn is_at(file: &File, path: &Path) -> bool {
    let id = |found: fs::Metadata| (found.dev(), found.ino());
    file.metadata().map(id).ok() == fs::metadata(path).map(id).ok()
}

/// Deletes the old content of a file before the first write.
struct Overwriting {
    file: File,
    has_begun: bool,
}

impl Write for Overwriting {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        if !self.has_begun {
            self.file.set_len(0)?;
            self.has_begun = true;
        }
        self.file.write(data)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

impl Sink {
    /// Opens the destination; without a name, standard output. Replaces a regular file only if `force` is set.
    pub fn open(path: Option<&Path>, force: bool) -> Result<Sink> {
        let path = path.unwrap_or(Path::new("-"));
        let denied = || format!("cannot write {}", path.display());
        let target = match Place::of_output(path) {
            Place::Standard => {
                make_output_private();
                return Ok(Sink::Standard);
            }
            Place::Stream => {
                let file = OpenOptions::new().append(true).open(path).with_context(denied)?;
                make_private(&file, path);
                return Ok(Sink::Direct { path: path.to_owned(), file });
            }
            Place::File(target) => target,
        };
        if target.is_dir() {
            bail!("{} is a directory; give the name of a file", path.display());
        }
        let exists = target.exists();
        if exists && !force {
            bail!("{} exists; use --force to replace it", path.display());
        }
        match Partial::create(&target) {
            Ok((partial, file)) => Ok(Sink::Replaced { path: target, partial, file }),
            // The file may be writable although its folder is not.
            Err(error)
                if exists
                    && matches!(
                        error.kind(),
                        ErrorKind::PermissionDenied | ErrorKind::ReadOnlyFilesystem
                    ) =>
            {
                Sink::overwrite(target).with_context(denied)
            }
            Err(error) => Err(error).with_context(denied),
        }
    }

    fn overwrite(path: PathBuf) -> io::Result<Sink> {
        let file = OpenOptions::new().write(true).open(&path)?;
        make_private(&file, &path);
        Ok(Sink::Overwritten { path, file })
    }

    /// True if people would see the output.
    pub fn is_terminal(&self) -> bool {
        match self {
            Sink::Standard => io::stdout().is_terminal(),
            Sink::Direct { file, .. } => file.is_terminal(),
            Sink::Overwritten { .. } | Sink::Replaced { .. } => false,
        }
    }

    /// Returns a writer, without a buffer. It may be called once.
    pub fn writer(&self) -> io::Result<Box<dyn Write>> {
        Ok(match self {
            Sink::Standard => Box::new(Stdout),
            Sink::Direct { file, .. } | Sink::Replaced { file, .. } => Box::new(file.try_clone()?),
            Sink::Overwritten { file, .. } => {
                Box::new(Overwriting { file: file.try_clone()?, has_begun: false })
            }
        })
    }

    /// Cuts a regular file to this length. Its writer continues there.
    pub fn cut(&self, length: u64) -> io::Result<()> {
        match self {
            Sink::Standard | Sink::Direct { .. } => {
                Err(io::Error::other("what was written to a pipe or a device cannot be taken back"))
            }
            Sink::Overwritten { file, .. } | Sink::Replaced { file, .. } => {
                file.set_len(length)?;
                (&*file).seek(SeekFrom::Start(length)).map(drop)
            }
        }
    }

    /// Makes the output durable and gives a regular file its name. Returns the name for the user.
    pub fn finish(self) -> Result<String> {
        match self {
            Sink::Standard => Ok("standard output".to_owned()),
            Sink::Direct { path, file } | Sink::Overwritten { path, file } => {
                sync(&file).with_context(|| format!("cannot write {}", path.display()))?;
                Ok(path.display().to_string())
            }
            Sink::Replaced { path, mut partial, file } => {
                let denied = || format!("cannot write {}", path.display());
                sync(&file).with_context(denied)?;
                if let Err(error) = replace(&partial.path, &path) {
                    partial.keep(&path);
                    let (path, kept) = (path.display(), partial.path.display());
                    return Err(error)
                        .with_context(|| format!("cannot write {path}; the complete output is in {kept}"));
                }
                sync_folder_of(&path).with_context(denied)?;
                Ok(path.display().to_string())
            }
        }
    }
}

/// Flushes a file to its disk. Pipes and devices do not support this, and need not.
fn sync(file: &File) -> io::Result<()> {
    match file.sync_all() {
        Err(error) if error.kind() == ErrorKind::InvalidInput => Ok(()),
        result => result,
    }
}

/// Makes the name of a new file durable.
fn sync_folder_of(path: &Path) -> io::Result<()> {
    let folder = path.parent().filter(|folder| *folder != Path::new("")).unwrap_or(Path::new("."));
    match File::open(folder) {
        Ok(folder) => sync(&folder),
        // Files can be created in a folder that cannot be read, but it cannot be synced.
        Err(error) if error.kind() == ErrorKind::PermissionDenied => Ok(()),
        Err(error) => Err(error),
    }
}

/// Gives `partial` the name `path`. A file that is mounted by itself, as containers do it, cannot be replaced:
/// it gets the content instead.
fn replace(partial: &Path, path: &Path) -> io::Result<()> {
    match fs::rename(partial, path) {
        Err(error) if matches!(error.kind(), ErrorKind::ResourceBusy | ErrorKind::CrossesDevices) => {
            fs::copy(partial, path)?;
            File::open(path)?.sync_all()
        }
        result => result,
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn names_lead_to_the_kind_of_the_file() {
        let folder = tempfile::tempdir().unwrap();
        let root = folder.path().canonicalize().unwrap();
        let (file, link, dangling) = (root.join("file"), root.join("link"), root.join("dangling"));
        fs::write(&file, "x").unwrap();
        symlink("file", &link).unwrap();
        symlink("later", &dangling).unwrap();
        assert_eq!(Place::of_output(&file), Place::File(file.clone()));
        assert_eq!(Place::of_output(&link), Place::File(file));
        assert_eq!(Place::of_output(&dangling), Place::File(root.join("later")));
        for standard in ["-", "/dev/stdout", "/dev/fd/1", "/proc/self/fd/1"] {
            assert_eq!(Place::of_output(Path::new(standard)), Place::Standard, "{standard}");
        }
        assert_eq!(Place::of_input(Path::new("/dev/stdin")), Place::Standard);
        for stream in ["/dev/null", "/dev/stderr", "/dev/fd/63"] {
            assert_eq!(Place::of_output(Path::new(stream)), Place::Stream, "{stream}");
        }
    }

    #[test]
    fn a_link_stays_and_an_unfinished_file_goes() {
        let folder = tempfile::tempdir().unwrap();
        let (file, link) = (folder.path().join("file"), folder.path().join("link"));
        fs::write(&file, "old").unwrap();
        symlink("file", &link).unwrap();
        assert!(Sink::open(Some(&link), false).is_err(), "not without --force");
        let sink = Sink::open(Some(&link), true).unwrap();
        sink.writer().unwrap().write_all(b"new").unwrap();
        assert_eq!(fs::read(&file).unwrap(), b"old", "not before it is complete");
        sink.finish().unwrap();
        assert!(link.is_symlink());
        assert_eq!(fs::read(&file).unwrap(), b"new");
        drop(Sink::open(Some(&link), true).unwrap());
        assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 2);
        assert!(Sink::open(Some(folder.path()), true).is_err(), "a folder is no file");
    }

    #[test]
    fn output_is_private_from_its_creation() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("file");
        fs::write(&path, "old").unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o644)).unwrap();
        let _sink = Sink::open(Some(&path), true).unwrap();
        assert_eq!(fs::metadata(with_suffix(&path, ".partial")).unwrap().mode() & 0o777, 0o600);
        let _in_place = Sink::overwrite(path.clone()).unwrap();
        assert_eq!(fs::metadata(&path).unwrap().mode() & 0o777, 0o600);
    }

    #[test]
    fn simultaneous_outputs_to_one_file_do_not_mix() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("file");
        fs::write(folder.path().join("file.partial"), "left over from a killed process").unwrap();
        let [one, other] = [(); 2].map(|()| Sink::open(Some(&path), true).unwrap());
        one.writer().unwrap().write_all(b"one").unwrap();
        other.writer().unwrap().write_all(b"other").unwrap();
        one.finish().unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"one");
        other.finish().unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"other");
        assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 1);
    }

    #[test]
    fn the_old_file_stays_until_the_output_begins() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("file");
        fs::write(&path, "old content").unwrap();
        // An error that says nothing about the permissions of the folder.
        fs::create_dir(folder.path().join("file.partial")).unwrap();
        assert!(Sink::open(Some(&path), true).is_err());
        assert_eq!(fs::read(&path).unwrap(), b"old content");
        let sink = Sink::overwrite(path.clone()).unwrap();
        let mut writer = sink.writer().unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"old content");
        writer.write_all(b"ne").unwrap();
        writer.write_all(b"w").unwrap();
        sink.finish().unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"new");
    }

    #[test]
    fn a_complete_output_is_kept_if_it_cannot_get_its_name() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("file");
        let sink = Sink::open(Some(&path), false).unwrap();
        sink.writer().unwrap().write_all(b"new").unwrap();
        fs::create_dir(&path).unwrap();
        let error = sink.finish().unwrap_err().to_string();
        let kept = folder.path().join("file.complete");
        assert!(error.contains(kept.to_str().unwrap()), "{error}");
        assert_eq!(fs::read(kept).unwrap(), b"new");
    }

    #[test]
    fn a_device_is_written_and_not_replaced() {
        let sink = Sink::open(Some(Path::new("/dev/null")), false).unwrap();
        sink.writer().unwrap().write_all(b"x").unwrap();
        assert_eq!(sink.finish().unwrap(), "/dev/null");
        assert!(!fs::metadata("/dev/null").unwrap().is_file());
    }
}
