//! The file `AGES` of a database: for each table and value file, an entry after which it has no write. A repair takes data
//! from a replica that is behind only with this proof. Without the file, all data count as written by the last stored entry.
//!
//! ```text
//! CRC32C of the other lines
//! the entry that was being stored
//! name of a file, and its entry             any number of lines; all numbers are decimal
//! ```
//!
//! Tables never change, so their lines stay true. A later flush may point into a value file again, so these lines count only
//! for the state that the file names. Therefore the file needs no sync.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;

use super::Live;
use crate::host::files;
use crate::store::rocks::salvage::table_in;
use crate::store::rocks::tidy::lock;
use crate::store::values::ledger::Ledger;
use crate::store::values::{FileId, ValueStore};
use crate::width::u64_of;

pub(super) const FILE: &str = "AGES";

/// Reads the file of a database that has stored the entry `index`, and has the files `names`. Passes the ages of value files
/// to the ledger, and returns those of tables by their numbers.
pub(super) fn read(folder: &Path, names: &[String], index: u64, ledger: &mut Ledger) -> BTreeMap<u64, u64> {
    let (text, mut tables) = (fs::read_to_string(folder.join(FILE)).unwrap_or_default(), BTreeMap::new());
    let is_intact = |(sum, rest): &(&str, &str)| sum.parse::<u32>() == Ok(crc32c::crc32c(rest.as_bytes()));
    let mut lines = text.split_once('\n').filter(is_intact).map_or("", |(_, rest)| rest).lines();
    let is_current = lines.next().is_some_and(|line| line.parse::<u64>() == Ok(index));
    for (name, age) in lines.filter_map(|line| line.split_once(' ')) {
        let is_present = names.binary_search_by(|other| other.as_str().cmp(name)).is_ok();
        let Some(age) = age.parse::<u64>().ok().filter(|age| is_present && *age <= index) else { continue };
        match FileId::of_name(name) {
            Some(file) if is_current => ledger.recall(file, age),
            _ => tables.extend(table_in(name).map(|table| (table, age))),
        }
    }
    tables
}

impl Live {
    /// Returns an entry after which a table has no write.
    pub fn written_by(&self, table: Option<u64>) -> u64 {
        let stored = self.stored_index();
        table.and_then(|table| lock(&self.written).get(&table).copied()).unwrap_or(stored)
    }

    /// Notes the ages of the present files, before the writes up to the entry `next` are stored.
    pub(super) fn note_ages(&self, ledger: &Ledger, next: u64) {
        let tables = self.database().live_files().unwrap_or_default();
        let numbers = tables.iter().filter_map(|table| table_in(&table.name));
        let present = BTreeMap::from_iter(numbers.map(|table| (table, self.written_by(Some(table)))));
        let mut text = format!("{next}\n");
        text.extend(present.iter().map(|(table, age)| format!("{table:06}.sst {age}\n")));
        text.extend(ledger.files().map(|(file, need)| format!("{} {}\n", file.name(), need.since)));
        *lock(&self.written) = present;
        // Another database may get the path of a retired one.
        if !self.is_retired()
            && let Err(error) = write(&self.folder, &format!("{}\n{text}", crc32c::crc32c(text.as_bytes())))
        {
            tracing::debug!(path = %self.folder.display(), %error, "cannot note the ages of files");
        }
    }

    /// Lets all data of the closed database at `folder` count as written by its last entry.
    pub(crate) fn forget_ages(folder: &Path) -> io::Result<()> {
        files::remove(&folder.join(FILE)).and_then(|()| files::sync(folder))
    }
}

/// Writes in place, which seldom needs space on a full disk.
fn write(folder: &Path, text: &str) -> io::Result<()> {
    let file = File::options().write(true).create(true).truncate(false).open(folder.join(FILE))?;
    file.write_all_at(text.as_bytes(), 0)?;
    file.set_len(u64_of(text.len()))
}
