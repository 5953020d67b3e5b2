//! The image file of an in-memory engine. It is written and read as a stream, so no memory is needed besides
//! the map.
//!
//! ```text
//! image = magic "RKVMEM" u8[6] | format u16 | applied index u64 | applied term u64 | count u64
//!       | (key length u32 | value length u32 | key | value)*       in key order
//!       | crc32c u32 of everything before                                            little-endian
//! ```

use std::fs::File;
use std::io::{self, BufReader, BufWriter, Read, Write};
use std::path::Path;

use bytes::{Buf, Bytes};

use super::super::{Applied, OpenError, StoreError, open_read};
use super::cow_map::CowMap;
use crate::host::files;
use crate::width::usize_of;

const MAGIC: &[u8; 6] = b"RKVMEM";
const FORMAT: u16 = 1;
const HEADER_BYTES: usize = 32;
const LENGTHS_BYTES: usize = 8;
const CHECKSUM_BYTES: usize = 4;
/// Name of the image in the directories of engines and checkpoints.
const FILE: &str = "image";
/// Name of a new image that is about to replace the old one.
const FILE_NEW: &str = "image.new";
const BUFFER_BYTES: usize = 256 << 10;

/// True if this engine creates files with this name, or if the node does, to name the owner of the directory.
pub(super) fn is_ours(name: &str) -> bool {
    [FILE, FILE_NEW].contains(&name) || name.starts_with("OWNER")
}

/// Saves a map to `folder`, durably. Replaces an existing image.
pub(super) fn save(folder: &Path, map: &CowMap, applied: Applied) -> io::Result<()> {
    let new = folder.join(FILE_NEW);
    write(&new, map, applied)?;
    files::rename(&new, &folder.join(FILE))?;
    files::sync(folder)
}

/// Saves a map to a new directory, which must not exist, durably.
pub(super) fn save_checkpoint(path: &Path, map: &CowMap, applied: Applied) -> io::Result<()> {
    files::create_dir(path)?;
    write(&path.join(FILE), map, applied)?;
    files::sync(path)?;
    files::sync(path.parent().unwrap_or(Path::new(".")))
}

/// Makes the image of the checkpoint at `path` also the image of `folder`. The checkpoint is unchanged.
pub(super) fn link(path: &Path, folder: &Path) -> io::Result<()> {
    let new = folder.join(FILE_NEW);
    files::remove_file(&new)?;
    files::hard_link(&path.join(FILE), &new)?;
    files::rename(&new, &folder.join(FILE))?;
    files::sync(folder)
}

/// Moves the image of the checkpoint at `path` to `folder`, and replaces the image there.
pub(super) fn adopt(path: &Path, folder: &Path) -> io::Result<()> {
    let image = path.join(FILE);
    files::sync(&image)?;
    files::rename(&image, &folder.join(FILE))?;
    files::sync(folder)
}

/// Removes the image in `folder`, durably.
pub(super) fn remove(folder: &Path) -> io::Result<()> {
    // The image is removed last: after that the engine is empty, whatever else is left.
    files::remove_file(&folder.join(FILE_NEW))?;
    files::remove_file(&folder.join(FILE))?;
    files::sync(folder)
}

/// Converts an error of writing an image.
pub(super) fn write_error(path: &Path, error: &io::Error) -> StoreError {
    let (path, detail) = (path.to_owned(), error.to_string());
    match error.kind() {
        io::ErrorKind::StorageFull => StoreError::NoSpace { path, detail },
        _ => StoreError::Io { path, detail },
    }
}

fn write(path: &Path, map: &CowMap, applied: Applied) -> io::Result<()> {
    let mut out = crc32c::Crc32cWriter::new(BufWriter::with_capacity(BUFFER_BYTES, files::create(path)?));
    out.write_all(MAGIC)?;
    out.write_all(&FORMAT.to_le_bytes())?;
    out.write_all(&applied.index.to_le_bytes())?;
    out.write_all(&applied.term.to_le_bytes())?;
    out.write_all(&u64::try_from(map.len()).map_err(io::Error::other)?.to_le_bytes())?;
    for (key, value) in map.iter() {
        out.write_all(&u32::try_from(key.len()).map_err(io::Error::other)?.to_le_bytes())?;
        out.write_all(&u32::try_from(value.len()).map_err(io::Error::other)?.to_le_bytes())?;
        out.write_all(key)?;
        out.write_all(value)?;
    }
    let (sum, mut out) = (out.crc32c(), out.into_inner());
    out.write_all(&sum.to_le_bytes())?;
    let file = out.into_inner().map_err(io::IntoInnerError::into_error)?;
    files::sync_file(&file)
}

/// Reads the image in `folder`, if there is one.
pub(super) fn read(folder: &Path) -> Result<Option<(CowMap, Applied)>, OpenError> {
    let path = folder.join(FILE);
    let Some(mut image) = Image::open(&path)? else { return Ok(None) };
    let mut map = CowMap::default();
    while let Some((key, value)) = image.next()? {
        map.insert(key, value);
    }
    image.finish()?;
    Ok(Some((map, image.applied)))
}

/// Returns the position of the image in `folder` and the value of `key`, or `None` if there is no image.
/// Reads only as far as necessary, so it does not verify the checksum.
pub(super) fn peek(folder: &Path, key: &[u8]) -> Result<Option<(Applied, Option<Bytes>)>, OpenError> {
    let path = folder.join(FILE);
    let Some(mut image) = Image::open(&path)? else { return Ok(None) };
    let mut found = None;
    while let Some((item, value)) = image.next()?
        && item.as_ref() <= key
    {
        found = (item.as_ref() == key).then_some(value);
    }
    Ok(Some((image.applied, found)))
}

/// An image being read.
struct Image<'a> {
    path: &'a Path,
    file: BufReader<File>,
    sum: u32,
    /// Number of unread bytes, without the checksum.
    left: u64,
    applied: Applied,
    /// Number of unread items.
    items: u64,
}

impl<'a> Image<'a> {
    fn open(path: &'a Path) -> Result<Option<Self>, OpenError> {
        let io_error = open_read(path);
        let Some(file) = files::if_present(File::open(path)).map_err(io_error)? else { return Ok(None) };
        let bytes = file.metadata().map_err(io_error)?.len();
        let fixed = u64::try_from(CHECKSUM_BYTES).expect("a small number");
        let file = BufReader::with_capacity(BUFFER_BYTES, file);
        let left = bytes.saturating_sub(fixed);
        let mut image = Self { path, file, sum: 0, left, applied: Applied::default(), items: 0 };
        let header = image.take(HEADER_BYTES)?;
        let Some(mut header) = header.strip_prefix(MAGIC) else {
            let detail = "the image has an invalid header".to_owned();
            return Err(OpenError::Foreign { path: path.to_owned(), detail });
        };
        let format = header.get_u16_le();
        if format != FORMAT {
            let (found, known) = (u32::from(format), u32::from(FORMAT));
            return Err(OpenError::Newer { path: path.to_owned(), found, known });
        }
        image.applied = Applied { index: header.get_u64_le(), term: header.get_u64_le() };
        image.items = header.get_u64_le();
        Ok(Some(image))
    }

    fn next(&mut self) -> Result<Option<(Bytes, Bytes)>, OpenError> {
        if self.items == 0 {
            return Ok(None);
        }
        self.items -= 1;
        let lengths = self.take(LENGTHS_BYTES)?;
        let mut lengths = lengths.as_slice();
        let mut length = || usize_of(lengths.get_u32_le());
        let (key, value) = (length(), length());
        Ok(Some((self.take(key)?.into(), self.take(value)?.into())))
    }

    /// Checks that the image has no more data and that its checksum matches.
    fn finish(&mut self) -> Result<(), OpenError> {
        if self.left != 0 {
            return Err(self.corrupt("unexpected bytes after the last item"));
        }
        let mut sum = [0; CHECKSUM_BYTES];
        if self.file.read_exact(&mut sum).is_err() || u32::from_le_bytes(sum) != self.sum {
            return Err(self.corrupt("the checksum does not match"));
        }
        Ok(())
    }

    fn take(&mut self, bytes: usize) -> Result<Vec<u8>, OpenError> {
        // Checked before the allocation, because a damaged length can have any value.
        let left = u64::try_from(bytes).ok().and_then(|bytes| self.left.checked_sub(bytes));
        self.left = left.ok_or_else(|| self.corrupt("the image is truncated"))?;
        let mut taken = vec![0; bytes];
        self.file.read_exact(&mut taken).map_err(open_read(self.path))?;
        self.sum = crc32c::crc32c_append(self.sum, &taken);
        Ok(taken)
    }

    fn corrupt(&self, detail: &str) -> OpenError {
        OpenError::Corrupt { path: self.path.to_owned(), detail: detail.to_owned() }
    }
}
