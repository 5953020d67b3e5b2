//! An empty file in the data directory of a node that has not saved confirmed users yet. The saved map of such a node
//! may be of any age.

use std::path::Path;

use super::identity::DataDirError;
use super::map_file;
use crate::host::files;

const NAME: &str = "USERS_UNKNOWN";

/// Sets the mark durably.
pub fn set(dir: &Path) -> Result<(), DataDirError> {
    let path = dir.join(NAME);
    files::replace(&path, &[]).map_err(|source| DataDirError::Io { action: "write", path, source })
}

/// True unless the mark is known to be absent.
pub fn is_set(dir: &Path) -> bool {
    dir.join(NAME).try_exists().unwrap_or(true)
}

/// Removes the mark if the saved map is at least as new as the users that were confirmed at the epoch `confirmed`.
pub fn clear_if_saved(dir: &Path, confirmed: u64) {
    if confirmed > 0
        && is_set(dir)
        && matches!(map_file::read(dir), Ok(Some(saved)) if saved.epoch >= confirmed)
    {
        // If the file stays, the next start only waits for the leader again. Another attempt follows.
        let _ = files::remove_file(&dir.join(NAME));
    }
}
