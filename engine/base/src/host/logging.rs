//! The log of a node. Lines go through a bounded queue to one thread, which is the only one that writes to
//! standard error.
//!
//! Standard error may be a pipe without a reader, a file on a full disk, or closed. The threads that serve
//! clients must never wait for it. If the queue is full, a line is dropped and counted; the number of dropped
//! lines is logged when writing works again. tracing-appender was considered, but it limits its queue by
//! lines instead of bytes, does not count lines lost by write errors, and cannot be flushed before an abort.

use std::fs::File;
use std::io::{self, Write};
use std::os::fd::{AsRawFd, FromRawFd};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, OnceLock, PoisonError};
use std::thread;
use std::time::Duration;

use tracing_subscriber::EnvFilter;

use crate::config::{ConfigError, Log, LogFormat, invalid};

/// Limit on the bytes of waiting log lines; further lines are dropped.
const QUEUE_BYTES_MAX: usize = 1 << 20;
/// Additional space for audit lines, so that other lines do not displace them.
const AUDIT_BYTES: usize = 1 << 20;
/// Additional space for the final message of the process.
const LAST_WORDS_BYTES: usize = AUDIT_BYTES + (64 << 10);
/// Capacity that the empty queue keeps.
const QUEUE_BYTES_KEPT: usize = 64 << 10;
/// Messages of the runtime that mislead. One is an error about polling, which the log provokes in order to turn polling
/// off. The other is about locked memory, which a node explains itself at its start.
const QUIET_TARGETS: [&str; 2] = ["glommio::reactor=off", "glommio::sys::uring=off"];

static LOGGING: OnceLock<Logging> = OnceLock::new();

struct Logging {
    queue: Arc<Queue>,
    set_filter: Box<dyn Fn(EnvFilter) -> bool + Send + Sync>,
}

/// Starts logging to standard error. Called once per process, with all signals blocked, because the writing
/// thread must not receive any.
pub fn start(config: &Log) -> Result<(), ConfigError> {
    let filter = filter_of(config)?;
    let queue = Arc::new(Queue::default());
    let (for_thread, for_lines) = (queue.clone(), queue.clone());
    // If the thread cannot be started, the queue fills up and lines are dropped. A node without logs is
    // better than no node.
    let thread = thread::Builder::new().name("log".to_owned()).spawn(move || for_thread.write_to(stderr()));
    let builder =
        tracing_subscriber::fmt().with_env_filter(filter).log_internal_errors(false).with_writer(for_lines);
    let set_filter: Box<dyn Fn(EnvFilter) -> bool + Send + Sync> = match config.format {
        LogFormat::Text => {
            let builder = builder.with_ansi(false).with_filter_reloading();
            let handle = builder.reload_handle();
            builder.init();
            Box::new(move |filter| handle.reload(filter).is_ok())
        }
        LogFormat::Json => {
            let builder = builder.json().with_filter_reloading();
            let handle = builder.reload_handle();
            builder.init();
            Box::new(move |filter| handle.reload(filter).is_ok())
        }
    };
    drop(thread);
    let _ = LOGGING.set(Logging { queue, set_filter });
    Ok(())
}

/// Applies `log.level` of a new configuration.
pub fn set_level(config: &Log) -> Result<(), ConfigError> {
    let filter = filter_of(config)?;
    match LOGGING.get() {
        Some(logging) if !(logging.set_filter)(filter) => {
            invalid("log.level", "cannot be changed while the node is running")
        }
        _ => Ok(()),
    }
}

fn filter_of(config: &Log) -> Result<EnvFilter, ConfigError> {
    let level = &config.level;
    let filter = EnvFilter::try_new(level).or_else(|_| {
        invalid(
            "log.level",
            format!("`{level}` is not a log level or filter; write for example info, or info,raft=debug"),
        )
    })?;
    if level.contains("glommio") {
        return Ok(filter);
    }
    let quiet = QUIET_TARGETS.iter().map(|target| target.parse().expect("a valid directive"));
    Ok(quiet.fold(filter, EnvFilter::add_directive))
}

/// Number of log lines dropped since the start of the process.
pub fn dropped_lines() -> u64 {
    LOGGING.get().map_or(0, |logging| logging.queue.dropped.load(Ordering::Relaxed))
}

/// Writes a line of the audit log, whatever the log level.
pub fn write_audit(line: &str) {
    if let Some(logging) = LOGGING.get() {
        logging.queue.push(escaped(line).as_bytes(), AUDIT_BYTES);
    }
}

/// Escapes the characters with which text from a client could control a terminal, or begin a line.
fn escaped(line: &str) -> String {
    escape(line.strip_suffix('\n').unwrap_or(line), |it| it.is_control() || is_invisible(it)) + "\n"
}

/// Writes some characters as `\uXXXX`. That has the same meaning in JSON, whose encoder escapes only those below U+0020.
pub fn escape(text: &str, is_escaped: impl Fn(char) -> bool) -> String {
    let mut shown = String::with_capacity(text.len());
    for character in text.chars() {
        match is_escaped(character) {
            true => {
                shown.extend(character.encode_utf16(&mut [0; 2]).iter().map(|unit| format!("\\u{unit:04x}")))
            }
            false => shown.push(character),
        }
    }
    shown
}

/// True for the characters above the controls of ASCII that control a terminal, begin a line, reverse the direction of
/// text, or hide in it. The joiners U+200C and U+200D are not among them, because words and emoji need them.
pub fn is_invisible(character: char) -> bool {
    matches!(
        u32::from(character),
        0x7f..=0x9f | 0xad | 0x61c | 0x180e | 0x200b | 0x200e | 0x200f | 0x2028..=0x202e | 0x2060..=0x206f | 0xfeff | 0xfff9..=0xfffb | 0xe0000..=0xe007f
    )
}

/// Writes `text` to standard error after all log lines, whatever the log level, and waits for that up to
/// `limit`. For the final message of the process.
pub fn say_last(text: &str, limit: Duration) {
    match LOGGING.get() {
        Some(logging) => {
            logging.queue.push(text.as_bytes(), LAST_WORDS_BYTES);
            logging.queue.await_written(limit);
        }
        // Logging was not started: this is the command line or a test.
        None => drop(io::stderr().write_all(text.as_bytes())),
    }
}

/// Waits until all log lines are written, up to `limit`.
pub fn flush(limit: Duration) {
    if let Some(logging) = LOGGING.get() {
        logging.queue.await_written(limit);
    }
}

/// Returns standard error without the lock of the standard library, for a thread that never drops it.
fn stderr() -> File {
    // SAFETY: the standard library opens descriptor 2 at the start if it was closed, and nothing in the
    // process closes it.
    unsafe { File::from_raw_fd(libc::STDERR_FILENO) }
}

/// The queue between the threads that log and the one that writes.
#[derive(Default)]
struct Queue {
    state: Mutex<State>,
    /// Signals that the queue is no longer empty.
    filled: Condvar,
    /// Signals that everything taken from the queue was written or dropped.
    settled: Condvar,
    dropped: AtomicU64,
}

#[derive(Default)]
struct State {
    text: Vec<u8>,
    is_writing: bool,
    /// Number of dropped lines that were not reported in the log yet.
    unreported: u64,
}

impl Queue {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Adds a line, or drops it if the queue is full. Never waits for the writer.
    fn push(&self, line: &[u8], extra_bytes: usize) {
        let mut state = self.lock();
        if state.text.len() + line.len() > QUEUE_BYTES_MAX + extra_bytes {
            state.unreported += 1;
            self.dropped.fetch_add(1, Ordering::Relaxed);
            return;
        }
        state.text.extend_from_slice(line);
        self.filled.notify_one();
    }

    fn await_written(&self, limit: Duration) {
        let is_busy = |state: &mut State| state.is_writing || !state.text.is_empty();
        // The result is ignored: in any case, the process does not wait longer.
        drop(self.settled.wait_timeout_while(self.lock(), limit, is_busy));
    }

    /// Writes lines until the process ends.
    fn write_to(&self, mut out: impl Write + AsRawFd) {
        let mut text = Vec::new();
        loop {
            {
                let mut state = self.lock();
                while state.text.is_empty() {
                    state = self.filled.wait(state).unwrap_or_else(PoisonError::into_inner);
                }
                std::mem::swap(&mut state.text, &mut text);
                state.is_writing = true;
            }
            let lost = write_lines(&mut out, &text);
            text.clear();
            text.shrink_to(QUEUE_BYTES_KEPT);
            let lines = self.settle(lost);
            if lines > 0 {
                tracing::warn!(
                    lines,
                    "dropped log lines: standard error could not be written, or was read too slowly"
                );
            }
        }
    }

    /// Records that a part of the queue was processed, and that `lost` of its lines could not be written.
    /// Returns the number of dropped lines to report, which is 0 while writing fails.
    fn settle(&self, lost: u64) -> u64 {
        self.dropped.fetch_add(lost, Ordering::Relaxed);
        let mut state = self.lock();
        state.is_writing = false;
        state.unreported += lost;
        self.settled.notify_all();
        if lost == 0 { std::mem::take(&mut state.unreported) } else { 0 }
    }
}

/// Writes lines. Returns the number of lines that were not completely written.
fn write_lines(out: &mut (impl Write + AsRawFd), text: &[u8]) -> u64 {
    let mut rest = text;
    while !rest.is_empty() {
        match out.write(rest) {
            Ok(count @ 1..) => rest = &rest[count..],
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            // Another process has made the shared pipe or terminal non-blocking.
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => wait_writable(out),
            _ => return rest.iter().filter(|byte| **byte == b'\n').count().try_into().unwrap_or(u64::MAX),
        }
    }
    0
}

fn wait_writable(out: &impl AsRawFd) {
    let mut poll = libc::pollfd { fd: out.as_raw_fd(), events: libc::POLLOUT, revents: 0 };
    // SAFETY: the kernel accesses only one structure, which outlives the call.
    unsafe { libc::poll(&raw mut poll, 1, -1) };
}

/// Receives one log line: tracing-subscriber writes each event with one call.
impl Write for &Queue {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        self.push(escaped(&String::from_utf8_lossy(line)).as_bytes(), 0);
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader};
    use std::time::Instant;

    use super::*;

    /// Returns a queue whose thread writes to a pipe, and the reading end of the pipe.
    fn queue_on_a_pipe() -> (Arc<Queue>, io::PipeReader) {
        let (reader, writer) = io::pipe().expect("a pipe");
        let queue = Arc::new(Queue::default());
        let for_thread = queue.clone();
        thread::spawn(move || for_thread.write_to(writer));
        (queue, reader)
    }

    #[test]
    fn control_characters_are_escaped() {
        assert_eq!(
            escaped("a\u{9b}2J\x7f\x1b\nb\u{202e} é\n"),
            "a\\u009b2J\\u007f\\u001b\\u000ab\\u202e é\n"
        );
    }

    #[test]
    fn lines_come_out_in_order() {
        let (queue, reader) = queue_on_a_pipe();
        (0..1000).for_each(|number| queue.push(format!("line {number}\n").as_bytes(), 0));
        let lines: Vec<String> = BufReader::new(reader).lines().take(1000).map(Result::unwrap).collect();
        assert!(lines.iter().enumerate().all(|(number, line)| *line == format!("line {number}")));
    }

    #[test]
    fn a_blocked_pipe_loses_lines_but_blocks_no_thread() {
        let (queue, reader) = queue_on_a_pipe();
        let line = [b"x".repeat(1023), b"\n".to_vec()].concat();
        let pushed = 3 * QUEUE_BYTES_MAX / line.len();
        (0..pushed).for_each(|_| queue.push(&line, 0));
        let dropped = queue.dropped.load(Ordering::Relaxed);
        assert!(dropped > 0, "three times what fits was taken");
        let begun = Instant::now();
        queue.await_written(Duration::from_millis(20));
        assert!(begun.elapsed() >= Duration::from_millis(20), "the write waited for the reader");
        let taken = u64::try_from(pushed).unwrap() - dropped;
        let read = BufReader::new(reader).lines().take(usize::try_from(taken).unwrap()).count();
        assert_eq!(u64::try_from(read).unwrap(), taken, "what was taken is written once there is a reader");
        queue.await_written(Duration::from_secs(10));
        assert_eq!(queue.lock().unreported, 0, "the dropped lines are reported after that");
    }

    #[test]
    fn lines_after_the_reader_has_closed_are_counted() {
        let (queue, reader) = queue_on_a_pipe();
        drop(reader);
        queue.push(b"one\ntwo\n", 0);
        queue.await_written(Duration::from_secs(10));
        assert_eq!(queue.dropped.load(Ordering::Relaxed), 2);
        assert_eq!(queue.lock().unreported, 2, "no line has reported them");
    }
}
