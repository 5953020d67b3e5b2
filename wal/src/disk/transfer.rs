//! Completes a direct read or write that io_uring ends early.
//!
//! io_uring first tries a request without waiting. If it does not fit into the disk's queue, kernels before Linux 6 may end
//! it with `EAGAIN`, and would do so again for the same size. Any kernel may transfer only a part.

use std::io;
use std::ops::Range;
use std::time::Duration;

use crate::types::BLOCK_BYTES;

/// Direct I/O transfers multiples of this, except at the end of a file.
pub(super) const SECTOR_BYTES: usize = 512;
/// Pause while the queue has no room for a single block.
const FULL_PAUSE: Duration = Duration::from_millis(1);

/// The progress of one read or write. Make a request for each [`next_part`](Self::next_part), and pass its result to
/// [`advance`](Self::advance).
#[derive(Debug)]
pub struct Transfer {
    len_bytes: usize,
    done_bytes: usize,
    part_bytes_max: usize,
    is_cut_off: bool,
}

impl Transfer {
    /// Begins a transfer of whole blocks.
    pub fn new(len_bytes: usize) -> Self {
        Self { len_bytes, done_bytes: 0, part_bytes_max: len_bytes, is_cut_off: false }
    }

    /// Returns the bytes of the next request, counted from the start of the transfer; `None` at its end.
    pub fn next_part(&self) -> Option<Range<usize>> {
        let part = self.done_bytes..self.len_bytes.min(self.done_bytes + self.part_bytes_max);
        (!part.is_empty() && !self.is_cut_off).then_some(part)
    }

    /// Takes the result of a request. Returns its error unless another request can succeed. A full queue is waited for
    /// without a limit, like a slow disk.
    pub async fn advance(&mut self, count: io::Result<usize>) -> io::Result<()> {
        match count {
            Ok(count) => {
                self.done_bytes += count;
                self.is_cut_off = count == 0 || !count.is_multiple_of(SECTOR_BYTES);
            }
            Err(error) if matches!(error.raw_os_error(), Some(libc::EAGAIN | libc::EINTR)) => {
                let refused_bytes = self.next_part().map_or(0, |part| part.len());
                if refused_bytes > BLOCK_BYTES {
                    self.part_bytes_max = (refused_bytes / 2).next_multiple_of(BLOCK_BYTES);
                } else {
                    glommio::timer::sleep(FULL_PAUSE).await;
                }
            }
            Err(error) => return Err(error),
        }
        Ok(())
    }

    /// Ends a write: fails unless all of it was written.
    pub fn finish_write(self) -> io::Result<()> {
        if self.done_bytes < self.len_bytes {
            return Err(io::Error::new(
                io::ErrorKind::WriteZero,
                "the disk accepted only a part of the write",
            ));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn error(code: i32) -> io::Result<usize> {
        Err(io::Error::from_raw_os_error(code))
    }

    /// Writes to a `disk` that gets the length of each request. Returns the result, and the bytes that the disk took.
    fn write(len_bytes: usize, mut disk: impl FnMut(usize) -> io::Result<usize>) -> (io::Result<()>, usize) {
        let mut taken = 0;
        let result = glommio::LocalExecutor::default().run(async {
            let mut transfer = Transfer::new(len_bytes);
            while let Some(part) = transfer.next_part() {
                assert!(part.start == taken && part.len().is_multiple_of(SECTOR_BYTES), "{part:?}");
                transfer.advance(disk(part.len()).inspect(|count| taken += count)).await?;
            }
            transfer.finish_write()
        });
        (result, taken)
    }

    #[test]
    fn a_request_that_is_too_large_for_the_queue_is_made_in_parts() {
        for blocks in [1, 3, 255, 256] {
            let disk = |len| if len > 2 * BLOCK_BYTES { error(libc::EAGAIN) } else { Ok(len) };
            assert!(
                matches!(write(blocks * BLOCK_BYTES, disk), (Ok(()), all) if all == blocks * BLOCK_BYTES)
            );
        }
    }

    #[test]
    fn a_full_queue_and_a_signal_are_waited_for() {
        let mut refusals = [libc::EAGAIN, libc::EINTR].repeat(10);
        assert!(matches!(write(8192, |len| refusals.pop().map_or(Ok(len), error)), (Ok(()), 8192)));
    }

    #[test]
    fn a_short_transfer_continues_where_it_ended() {
        assert!(matches!(write(16_384, |len| Ok(len.min(1536))), (Ok(()), 16_384)));
    }

    #[test]
    fn a_fault_and_the_end_of_the_file_end_the_transfer() {
        assert_eq!(write(8192, |_| error(libc::EIO)).0.unwrap_err().raw_os_error(), Some(libc::EIO));
        for count in [0, 100] {
            let (result, taken) = write(8192, |_| Ok(count));
            assert_eq!((result.unwrap_err().kind(), taken), (io::ErrorKind::WriteZero, count));
        }
    }
}
