//! Finds hosts on which glommio cannot open a file for direct I/O.
//!
//! glommio 0.9 reads the properties of block device `MAJOR:0`, whatever the minor number of the file's device, and panics
//! if one is missing. NVMe drives share their major number with all partitions from number 16 on, so `259:0` may be a
//! partition of another disk, and partitions have no such properties.

use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// What glommio reads in the directory of a device.
const PROPERTIES: [&str; 9] = [
    "queue/rotational",
    "queue/minimum_io_size",
    "queue/optimal_io_size",
    "queue/logical_block_size",
    "queue/physical_block_size",
    "queue/max_sectors_kb",
    "queue/max_segment_size",
    "queue/write_cache",
    "slaves",
];

/// Returns the file in `/sys` that direct I/O in `dir` needs, if it cannot be read. `dir` need not exist yet.
pub fn missing_property(dir: &Path) -> Option<PathBuf> {
    let dir = std::path::absolute(dir).ok()?;
    let device = dir.ancestors().find_map(|dir| dir.metadata().ok())?.dev();
    let described = PathBuf::from(format!("/sys/dev/block/{}:0", libc::major(device)));
    // glommio uses defaults if there is no such device.
    if described.metadata().is_err_and(|error| error.kind() == ErrorKind::NotFound) {
        return None;
    }
    PROPERTIES.iter().map(|name| described.join(name)).find(|path| std::fs::File::open(path).is_err())
}
