//! A small file system for the data of one node, which a test may fill completely: ext4 in a file.
//!
//! It is mounted in a mount namespace that belongs to the calling thread and to the processes it starts
//! later, so no other process sees it. When the last of these processes has ended, for whatever reason, the
//! kernel unmounts the file system and releases its loop device and disk space.

use std::ffi::CString;
use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::ptr::null;

/// Smallest unit of allocation.
const BLOCK_BYTES: i64 = 4096;

/// A file system for one test; unmounted when dropped.
pub struct SmallDisk {
    mounted: PathBuf,
}

impl SmallDisk {
    /// Creates and mounts a disk of this size at `folder`, which is created too. The error says what this
    /// machine lacks.
    pub fn mount(folder: &Path, bytes: u64) -> Result<SmallDisk, String> {
        // SAFETY: geteuid(2) cannot fail and touches no memory.
        if unsafe { libc::geteuid() } != 0 {
            return Err("only root may mount a file system".to_owned());
        }
        let reported = |what: &str| {
            let what = what.to_owned();
            move |error: io::Error| format!("{what}: {error}")
        };
        own_namespace().map_err(reported("a mount namespace"))?;
        fs::create_dir_all(folder).map_err(reported("the mount point"))?;
        let image = folder.with_extension("ext4");
        File::create(&image)
            .and_then(|file| file.set_len(bytes))
            .map_err(reported("the file of the disk"))?;
        let made = run(Command::new("mkfs.ext4").args(["-q", "-F", "-m", "0"]).arg(&image))
            .and_then(|()| run(Command::new("mount").args(["-o", "loop"]).arg(&image).arg(folder)));
        // The loop device keeps the file open.
        fs::remove_file(&image).map_err(reported("the file of the disk"))?;
        made.map(|()| SmallDisk { mounted: folder.to_owned() })
    }

    /// Allocates all free space, to the last block, with one file.
    pub fn fill(&self) {
        let file = OpenOptions::new().create(true).append(true).open(self.filler());
        let file = file.expect("a name for one more file, which needs no block");
        let mut taken = i64::try_from(file.metadata().expect("an open file").len()).expect("a small disk");
        let mut piece: i64 = 1 << 30;
        while piece >= BLOCK_BYTES {
            // SAFETY: fallocate(2) touches no memory, and the file is open.
            match unsafe { libc::fallocate(file.as_raw_fd(), 0, taken, piece) } {
                0 => taken += piece,
                _ => piece /= 2,
            }
        }
    }

    /// Like [`SmallDisk::fill`], but leaves this many bytes free.
    pub fn fill_except(&self, bytes: u64) {
        self.fill();
        let file = OpenOptions::new().write(true).open(self.filler()).expect("the file was just made");
        let taken = file.metadata().expect("an open file").len();
        file.set_len(taken - bytes).and_then(|()| file.sync_all()).expect("the file shrinks");
    }

    /// Releases the space allocated by [`SmallDisk::fill`].
    pub fn free(&self) {
        match fs::remove_file(self.filler()) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => panic!("the disk stays full: {error}"),
            _ => {}
        }
    }

    /// Uses the only directory that every ext4 file system has and no node reads.
    fn filler(&self) -> PathBuf {
        self.mounted.join("lost+found/filler")
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        let path = CString::new(self.mounted.as_os_str().as_bytes()).expect("a path without zero bytes");
        // A node that still runs keeps the disk mounted until it ends.
        // SAFETY: umount2(2) reads the path, which outlives the call.
        unsafe { libc::umount2(path.as_ptr(), libc::MNT_DETACH) };
    }
}

/// Gives this thread, and the processes it starts, a private mount namespace. Calling it twice is harmless.
pub(super) fn own_namespace() -> io::Result<()> {
    let flags = libc::MS_REC | libc::MS_PRIVATE;
    // SAFETY: both calls read the one literal path and touch no other memory of this process.
    let done = unsafe {
        libc::unshare(libc::CLONE_NEWNS) == 0
            && libc::mount(null(), c"/".as_ptr(), null(), flags, null()) == 0
    };
    if done { Ok(()) } else { Err(io::Error::last_os_error()) }
}

fn run(command: &mut Command) -> Result<(), String> {
    let name = command.get_program().to_string_lossy().into_owned();
    let output = command.output().map_err(|error| format!("{name} cannot be started: {error}"))?;
    match output.status.success() {
        true => Ok(()),
        false => Err(format!("{name}: {}", String::from_utf8_lossy(&output.stderr).trim())),
    }
}
