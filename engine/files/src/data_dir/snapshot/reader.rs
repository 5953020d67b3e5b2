//! Reads a file of a snapshot's manifest, whether it exists on the disk or is gathered from parts.

use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::FileExt;
use std::path::Path;

use super::{DATA, PARTS};
use crate::host::files;
use crate::store::parts::{self, Gatherer};
use crate::width::u64_of;

/// Size of each read when computing a checksum.
const READ_BYTES: usize = 64 << 10;

/// Reads a file of a snapshot to its end, and leaves nothing in the page cache. Blocks.
pub struct FileReader(Source);

enum Source {
    Whole { file: File, offset: u64 },
    Parts(Box<Gatherer>),
}

impl FileReader {
    /// Opens the file `name` of the snapshot in `folder` at `offset`.
    pub(super) fn open(folder: &Path, name: &str, offset: u64) -> io::Result<FileReader> {
        let parts = folder.join(PARTS);
        Ok(FileReader(match parts::is_listed(&parts, name) {
            true => Source::Parts(Box::new(Gatherer::open(&parts, name, offset)?)),
            false => Source::Whole { file: File::open(folder.join(DATA).join(name))?, offset },
        }))
    }

    /// Returns the length and the CRC32C of the rest of the file.
    pub(super) fn sum(self) -> io::Result<(u64, u32)> {
        let mut sum = crc32c::Crc32cWriter::new(io::sink());
        let bytes = io::copy(&mut io::BufReader::with_capacity(READ_BYTES, self), &mut sum)?;
        Ok((bytes, sum.crc32c()))
    }
}

impl Read for FileReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        match &mut self.0 {
            Source::Parts(gatherer) => gatherer.read(buffer),
            Source::Whole { file, offset } => {
                let read = file.read_at(buffer, *offset)?;
                files::forget_pages(file, *offset, u64_of(read));
                *offset += u64_of(read);
                Ok(read)
            }
        }
    }
}
