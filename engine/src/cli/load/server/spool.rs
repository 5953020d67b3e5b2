//! A pipe between two threads that overflows into a temporary file.
//!
//! A server keeps its child process until a replica has taken the whole snapshot, and cannot save meanwhile. It also keeps all
//! later writes in memory until then. So one thread receives at the speed of the server, and the cluster takes the bytes from here.
//!
//! Invariant: the bytes in memory precede those in the file.

use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::{Buf, BytesMut};
use engine_node::host::files::{self, Space};
use engine_node::width::{u64_of, usize_of};

/// Bytes beyond this size go to the file.
const MEMORY_BYTES_MAX: usize = 4 << 20;
/// Time for which a writer waits for room before it looks after its connection.
const WAIT_MAX: Duration = Duration::from_millis(250);
/// The files leave a fifth of their disk free, but at most this much. The disk may be that of the server or of a node.
const FREE_BYTES_MAX: u64 = 20 << 30;

/// A file without a name. It grows while its disk has room, and is then used as a ring.
pub(super) struct Ring {
    file: File,
    pub folder: PathBuf,
    /// Examines the disk.
    pub space: fn(&Path) -> io::Result<Space>,
    /// The size at which it has stopped growing. When it holds that much, the writer waits for the reader.
    final_bytes: Option<u64>,
    /// The bytes that have left and entered the file since it was last empty.
    read: u64,
    written: u64,
}

#[derive(Default)]
struct State {
    memory: BytesMut,
    ring: Option<Ring>,
    /// Set when no more bytes follow.
    end: Option<io::Result<()>>,
}

#[derive(Default)]
struct Shared {
    state: Mutex<State>,
    changed: Condvar,
}

pub(super) struct Writer(Arc<Shared>);

/// Waits for bytes. It returns the writer's error only after all of them.
pub(super) struct Reader(Arc<Shared>);

/// Returns both ends. Without a file, the pipe holds only what fits into its memory.
pub(super) fn pipe(ring: Option<Ring>) -> (Writer, Reader) {
    let shared = Arc::new(Shared { state: State { ring, ..State::default() }.into(), ..Shared::default() });
    (Writer(shared.clone()), Reader(shared))
}

impl Ring {
    /// Creates a file, if a temporary folder is writable. `/tmp` comes last, because it is often in memory.
    pub fn create() -> Option<Ring> {
        let chosen = std::env::var_os("TMPDIR").filter(|it| !it.is_empty()).map(PathBuf::from);
        let folders = chosen.map_or_else(|| vec!["/var/tmp".into(), "/tmp".into()], |it| vec![it]);
        folders.into_iter().find_map(|folder: PathBuf| {
            let file = tempfile::tempfile_in(&folder).ok()?;
            Some(Ring { file, folder, space: files::space, final_bytes: None, read: 0, written: 0 })
        })
    }

    /// Returns by how much the file may grow now; other programs and other moves also take space. It leaves as much free as it
    /// takes, because the server may want to save a snapshot of that size on the same disk.
    pub fn room(&self) -> u64 {
        let Ok(Space { free, total }) = (self.space)(&self.folder) else { return 0 };
        (free.saturating_sub(self.written) / 2).min(free.saturating_sub((total / 5).min(FREE_BYTES_MAX)))
    }

    fn is_empty(&self) -> bool {
        self.read == self.written
    }

    /// Returns the offset of a position in the file, and how many of the `wanted` bytes lie between it and `end` in one piece.
    fn piece(&self, position: u64, end: u64, wanted: usize) -> (u64, usize) {
        let size = self.final_bytes.unwrap_or(u64::MAX);
        let offset = position % size;
        (offset, usize_of((end - position).min(size - offset).min(u64_of(wanted))))
    }

    /// A disk that takes nothing counts as full. The pipe continues in memory when the file is read.
    fn write(&mut self, bytes: &[u8]) -> usize {
        let end = self.final_bytes.map_or_else(|| self.written + self.room(), |size| self.read + size);
        let (offset, count) = self.piece(self.written, end, bytes.len());
        let count = self.file.write_at(&bytes[..count], offset).unwrap_or(0);
        self.written += u64_of(count);
        // A writer that waited for an empty file could be silent for so long that the server gives up.
        if count == 0 && self.written > 0 {
            self.final_bytes.get_or_insert(self.written);
        }
        count
    }

    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        let (offset, count) = self.piece(self.read, self.written, out.len());
        self.file.read_exact_at(&mut out[..count], offset)?;
        self.read += u64_of(count);
        if self.is_empty() {
            (self.read, self.written, self.final_bytes) = (0, 0, None);
            self.file.set_len(0)?;
        }
        Ok(count)
    }
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Writer {
    /// Takes the first bytes, and returns their number. If there is no room, it waits briefly for some, and returns 0.
    pub fn offer(&self, bytes: &[u8]) -> usize {
        let mut state = self.0.lock();
        let room = MEMORY_BYTES_MAX - state.memory.len();
        let count = match &mut state.ring {
            Some(ring) if room == 0 || !ring.is_empty() => ring.write(bytes),
            _ => {
                let count = room.min(bytes.len());
                state.memory.extend_from_slice(&bytes[..count]);
                count
            }
        };
        match count {
            0 => drop(self.0.changed.wait_timeout(state, WAIT_MAX)),
            _ => self.0.changed.notify_all(),
        }
        count
    }

    pub fn has_reader(&self) -> bool {
        Arc::strong_count(&self.0) > 1
    }

    /// Ends the pipe. A reader waits until this is called.
    pub fn close(self, end: io::Result<()>) {
        self.0.lock().end = Some(end);
        self.0.changed.notify_all();
    }
}

impl Read for Reader {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        let is_waiting = |it: &mut State| {
            it.memory.is_empty() && it.ring.as_ref().is_none_or(Ring::is_empty) && it.end.is_none()
        };
        let mut state =
            self.0.changed.wait_while(self.0.lock(), is_waiting).unwrap_or_else(PoisonError::into_inner);
        self.0.changed.notify_all();
        let State { memory, ring, end } = &mut *state;
        match (ring, end) {
            _ if !memory.is_empty() => memory.reader().read(out),
            (Some(ring), _) if !ring.is_empty() => ring.read(out),
            (_, Some(Err(error))) => Err(io::Error::new(error.kind(), error.to_string())),
            _ => Ok(0),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RING_BYTES: usize = 100_003;

    /// Returns a file that grows to [`RING_BYTES`].
    fn ring() -> Ring {
        Ring { space: |_| Ok(Space { free: u64_of(RING_BYTES) + 1, total: 0 }), ..Ring::create().unwrap() }
    }

    #[test]
    fn file_leaves_its_own_size_and_a_fifth_of_the_disk_free() {
        let room = |written, space: fn(&Path) -> io::Result<Space>| Ring { written, space, ..ring() }.room();
        assert_eq!(room(0, |_| Ok(Space { free: 800, total: 1000 })), 400);
        assert_eq!(room(400, |_| Ok(Space { free: 400, total: 1000 })), 0);
        assert_eq!(room(10, |_| Ok(Space { free: 230, total: 1000 })), 30);
        assert_eq!(room(0, |_| Ok(Space { free: 100, total: 1000 })), 0);
    }

    /// Offers bytes until they are taken, or the pipe is full. Returns the rest.
    fn fill<'a>(writer: &Writer, mut bytes: &'a [u8]) -> &'a [u8] {
        while !bytes.is_empty()
            && let count @ 1.. = writer.offer(bytes)
        {
            bytes = &bytes[count..];
        }
        bytes
    }

    #[test]
    fn pipe_is_bounded_and_keeps_its_order_through_the_ring() {
        let sent = Vec::from_iter((0..1_200_000_u32).flat_map(u32::to_le_bytes));
        let read_only = Ring { file: File::open("/dev/null").unwrap(), ..ring() };
        for (ring, file_bytes) in [(Some(ring()), RING_BYTES), (None, 0), (Some(read_only), 0)] {
            let (writer, mut reader) = pipe(ring);
            let rest = fill(&writer, &sent);
            assert_eq!(sent.len() - rest.len(), MEMORY_BYTES_MAX + file_bytes);
            // The next bytes wrap around the end of the file.
            let mut received = vec![0; MEMORY_BYTES_MAX + file_bytes / 2];
            reader.read_exact(&mut received).unwrap();
            let (before, mut rest) = (rest.len(), fill(&writer, rest));
            assert!(before - rest.len() >= file_bytes / 2);
            let error = std::thread::scope(|scope| {
                scope.spawn(move || {
                    while !rest.is_empty() {
                        rest = fill(&writer, rest);
                    }
                    writer.close(Err(io::Error::other("broken")));
                });
                reader.read_to_end(&mut received).unwrap_err()
            });
            assert!(received == sent && error.to_string() == "broken");
            let state = reader.0.lock();
            assert!(state.ring.iter().all(|it| it.file.metadata().unwrap().len() == 0));
        }
    }
}
