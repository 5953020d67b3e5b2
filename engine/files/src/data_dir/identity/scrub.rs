//! Verifies the small files whose contents a running node knows. Their damage would refuse the next start.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use super::{DataDir, Identity, NAME, write_durably};
use crate::data_dir::contents::twins;
use crate::data_dir::log_owner::{self, Owner};
use crate::data_dir::map_file::{self, MapFileError};
use crate::host::files;

impl DataDir {
    /// Writes `IDENTITY` and the `OWNER` of a core's log again, if they are damaged. Returns those that were. Blocks.
    pub fn repair_files(&self, core: u32) -> io::Result<Vec<PathBuf>> {
        let (path, mut repaired) = (self.path.join(NAME), Vec::new());
        let known = self.identity();
        if is_damaged(&path, |text| toml::from_str::<Identity>(text).is_ok_and(|found| found == *known))?
            || twins::is_damaged(&path)
        {
            write_durably(&path, &known)?;
            repaired.push(path);
        }
        drop(known);
        let owner = Owner { store: self.store, core, replaces_lost: false };
        let path = self.wal(core).join(log_owner::NAME);
        if is_damaged(&path, |text| toml::from_str::<Owner>(text).is_ok_and(|found| found == owner))? {
            log_owner::write(&self.wal(core), &owner)?;
            repaired.push(path);
        }
        Ok(repaired)
    }

    /// True if the saved cluster map or its twin is damaged. Blocks.
    pub fn is_map_damaged(&self) -> bool {
        let path = self.path.join(map_file::NAME);
        forget_pages(&path);
        match self.map() {
            Ok(_) => twins::is_damaged(&path),
            Err(MapFileError::Unreadable { source, .. }) => files::is_damage(&source),
            Err(MapFileError::Damaged { .. }) => true,
        }
    }
}

/// A missing file is an error instead: the directory may have been moved, or its disk unmounted.
fn is_damaged(path: &Path, is_intact: impl FnOnce(&str) -> bool) -> io::Result<bool> {
    forget_pages(path);
    match fs::read(path) {
        Ok(bytes) => Ok(!str::from_utf8(&bytes).is_ok_and(is_intact)),
        Err(error) if files::is_damage(&error) => Ok(true),
        Err(error) => Err(error),
    }
}

fn forget_pages(path: &Path) {
    if let Ok(file) = File::open(path) {
        files::forget_pages(&file, 0, 0);
    }
}
