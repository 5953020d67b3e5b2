//! Verifies the header and the footer of blob files. RocksDB reads them only when it opens a file, so a running database
//! never notices their damage, but its snapshots and its next start fail.
//!
//! ```text
//! header = magic u32 | version u32 | column family u32 | flags u8 | compression u8 | 16 zeros       little-endian
//! footer = magic u32 | number of blobs u64 | 16 zeros | masked crc32c u32 of these
//! ```

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

use rocksdb::DB;

const HEADER_START: [u8; 13] = [0x37, 0x8f, 0x24, 0, 1, 0, 0, 0, 0, 0, 0, 0, 0];
/// None, LZ4 and Zstandard.
const COMPRESSIONS: [u8; 3] = [0, 4, 7];
const CRC_MASK: u32 = 0xa282_ead8;

/// Returns an error as a message in the form of RocksDB's.
pub(super) fn verify(database: &DB) -> Result<(), String> {
    // The directory also has files that are still being written. Only this description tells them apart.
    let described = database.property_value("rocksdb.sstables")?.unwrap_or_default();
    let numbers =
        described.lines().filter_map(|line| line.strip_prefix("blob_file_number: ")?.split(' ').next());
    for name in numbers.map(|number| format!("{number:0>6}.blob")) {
        // A compaction may have deleted it.
        let Ok(file) = File::open(database.path().join(&name)) else { continue };
        if !is_intact(&file).unwrap_or(false) {
            return Err(format!("Corruption: the header or the footer of {name} is damaged"));
        }
    }
    Ok(())
}

fn is_intact(file: &File) -> io::Result<bool> {
    let (mut header, mut footer) = ([0; 30], [0; 32]);
    file.read_exact_at(&mut header, 0)?;
    file.read_exact_at(&mut footer, file.metadata()?.len().saturating_sub(32))?;
    let masked = crc32c::crc32c(&footer[..28]).rotate_right(15).wrapping_add(CRC_MASK);
    Ok(header[..13] == HEADER_START
        && COMPRESSIONS.contains(&header[13])
        && header[14..] == [0; 16]
        && footer[28..] == masked.to_le_bytes())
}
