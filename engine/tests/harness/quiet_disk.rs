//! Waits until the disk has finished the work of earlier tests.
//!
//! Their files are written back and discarded after they have ended. Meanwhile each sync takes many times as long, and a
//! limit on an outage would measure that.

use std::io::Write;
use std::os::fd::AsRawFd;
use std::time::{Duration, Instant};

use super::within;

/// The disk is quiet if it does this many syncs in a row within [`SYNC_MAX`] each.
const SYNCS: usize = 100;
const SYNC_MAX: Duration = Duration::from_millis(10);

/// Returns when the disk is quiet, or after a minute: some disks are always slow.
pub fn wait_for_quiet_disk() {
    let mut file = tempfile::tempfile_in(env!("CARGO_TARGET_TMPDIR")).expect("cargo's folder is writable");
    // SAFETY: syncfs(2) touches no memory, and the file is open.
    assert_eq!(unsafe { libc::syncfs(file.as_raw_fd()) }, 0, "{}", std::io::Error::last_os_error());
    let mut sync = |_| {
        let begun = Instant::now();
        file.write_all(b"x").and_then(|()| file.sync_all()).expect("the disk has room");
        let took = begun.elapsed();
        if took <= SYNC_MAX { Ok(()) } else { Err(format!("a sync took {took:?}")) }
    };
    if let Err(slow) = within(Duration::from_secs(60), || (0..SYNCS).try_for_each(&mut sync)) {
        eprintln!("the disk is still slow: {slow}");
    }
}
