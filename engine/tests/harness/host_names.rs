//! Host names that only one test knows: a hosts file of its own in place of /etc/hosts.
//!
//! It is mounted in a mount namespace that belongs to the calling thread and to the processes and threads it
//! starts later, so no other process sees it.

use std::ffi::CString;
use std::fs;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::ptr::null;

use super::small_disk::own_namespace;

const PLACE: &std::ffi::CStr = c"/etc/hosts";

/// The host names of one test.
pub struct HostNames {
    file: PathBuf,
}

impl HostNames {
    /// Replaces /etc/hosts by a file in `folder`. The error says what this machine lacks.
    pub fn mount(folder: &Path) -> Result<HostNames, String> {
        let file = folder.join("hosts");
        let names = HostNames { file };
        names.set(&[]);
        own_namespace().map_err(|error| format!("a mount namespace: {error}"))?;
        let path = CString::new(names.file.as_os_str().as_bytes()).expect("a path without zero bytes");
        // SAFETY: mount(2) reads the two paths, which outlive the call.
        let mounted =
            unsafe { libc::mount(path.as_ptr(), PLACE.as_ptr(), null(), libc::MS_BIND, null()) } == 0;
        if mounted { Ok(names) } else { Err(format!("a hosts file: {}", io::Error::last_os_error())) }
    }

    /// Gives these names their addresses; all earlier ones are unknown from now on.
    pub fn set(&self, names: &[(&str, &[&str])]) {
        let mut text = "127.0.0.1 localhost\n::1 localhost\n".to_owned();
        for (name, addresses) in names {
            addresses.iter().for_each(|address| text.push_str(&format!("{address} {name}\n")));
        }
        fs::write(&self.file, text).expect("the test folder is writable");
    }
}

impl Drop for HostNames {
    fn drop(&mut self) {
        // SAFETY: umount2(2) reads the path, which is static.
        unsafe { libc::umount2(PLACE.as_ptr(), libc::MNT_DETACH) };
    }
}
