//! Databases that were replaced or destroyed, and wait for a background thread to close and delete them.

use std::path::PathBuf;
use std::sync::{Arc, Once, RwLock};

use rocksdb::DB;

use crate::host::files;
use crate::host::ring::OpenFile;
use crate::store::values::ledger::Ledger;
use crate::store::young::Young;

/// Locked for reading while a database closes, and for writing from the moment at which the process exits. The exit destroys
/// RocksDB's static mutexes, and a close that uses one of them afterwards aborts the process.
static CLOSING: RwLock<()> = RwLock::new(());

/// A database that is pending deletion.
pub(super) struct RetiredDatabase {
    database: DB,
    young: Young,
    /// Dropping it deletes the file of its catalog.
    ledger: Ledger,
    value_files: Vec<Arc<OpenFile>>,
    folder: PathBuf,
}

impl RetiredDatabase {
    pub(super) fn new(
        database: DB,
        young: Young,
        ledger: Ledger,
        value_files: Vec<Arc<OpenFile>>,
        folder: PathBuf,
    ) -> Self {
        extern "C" fn end_closing() {
            let _held = std::mem::ManuallyDrop::new(CLOSING.write());
        }
        // Exit handlers run in reverse order, and an open database has registered those of RocksDB.
        static REGISTERED: Once = Once::new();
        // SAFETY: the handler only takes a static lock.
        REGISTERED.call_once(|| _ = unsafe { libc::atexit(end_closing) });
        Self { database, young, ledger, value_files, folder }
    }

    /// Closes the database and deletes its files. Blocks.
    pub(super) fn remove(self) {
        let closing = CLOSING.read();
        drop(self.database);
        drop((closing, self.young, self.ledger, self.value_files));
        if let Err(error) = files::remove_gently(&self.folder) {
            // Not fatal: the next open of the replica's directory tries again.
            tracing::warn!(%error, "cannot delete a database that is no longer used");
        }
    }
}
