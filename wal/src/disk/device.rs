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

/// True if glommio finds all that it needs in `/sys` for direct I/O in `dir`. `dir` need not exist yet.
pub(super) fn suits_glommio(dir: &Path) -> bool {
    let about =
        std::path::absolute(dir).ok().and_then(|dir| dir.ancestors().find_map(|dir| dir.metadata().ok()));
    let Some(about) = about else { return true };
    let described = PathBuf::from(format!("/sys/dev/block/{}:0", libc::major(about.dev())));
    // glommio uses defaults if there is no such device.
    described.metadata().is_err_and(|error| error.kind() == ErrorKind::NotFound)
        || PROPERTIES.iter().all(|name| std::fs::File::open(described.join(name)).is_ok())
}
