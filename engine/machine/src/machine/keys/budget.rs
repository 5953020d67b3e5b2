//! The limits of a program. They are counted the same on every replica, so a change needs a new feature level.
//!
//! From level 7 on, they follow from the limit on memory that the leader has stamped:
//!
//! | what | limit |
//! |---|---|
//! | the memory of the changes, the replies and the current command | that limit |
//! | the changes | three quarters of it |
//! | the replies | a quarter of it |
//!
//! Below level 7, they follow from the value size limit:
//!
//! | what | of strings | of collections |
//! |---|---|---|
//! | one command reads | 8 times the value size limit | 4 times what a program may write |
//! | a program writes | 8 times that limit, checked between commands | as much, at least 64 MiB; overwritten rows do not count |
//!
//! All commands together read and process at most [`WORK_BYTES_MAX`], because they delay all other entries of their shard,
//! and again when the log is replayed. Budgets count the original size of a value, so a program does the same whether its
//! values are compressed or not.

use net::resp::Value;

use super::Terms;
use crate::host::command_memory::{self, REPLIES_PART};
use crate::width::u64_of;

/// Limit on the strings that a program writes and that one command reads, as a multiple of the value size limit. All of
/// them may be in memory at once.
const VALUES_MAX: u64 = 8;
/// A small value size limit must not keep commands from working on large collections.
const COLLECTION_BYTES_MIN: u64 = 64 << 20;
const COLLECTION_READS: u64 = 4;
/// Limit on the bytes that the commands of a program read and process together. That takes up to some seconds.
const WORK_BYTES_MAX: u64 = 1 << 30;
/// Minimum cost of a lookup, because it may be a disk read.
const LOOKUP_BYTES: usize = 4 << 10;
/// From level 7 on, bytes that are only fetched or copied count this many times less than those that are processed. A
/// stored value counts more, because it may have to be expanded.
const COPY_DISCOUNT: usize = 16;
const VALUE_DISCOUNT: usize = 4;
const RAISE: &str = "or raise limits.client_bytes_max";

/// Reason why a command was aborted.
#[derive(Debug)]
pub enum Halt<E> {
    /// The command exceeded its read limit. It returns an error; the next command runs.
    ReadsTooMuch,
    /// The program exceeded its work limit. This command and all later ones return an error.
    WorksTooMuch,
    /// The program exceeded a write limit.
    WritesTooMuch,
    /// The program exceeded its limit on memory, on the size of its changes, or on that of its replies.
    HoldsTooMuch,
    ChangesTooMuch,
    RepliesTooMuch,
    /// The command has this error because of a size that Redis would accept, or of a lost value.
    Exceeds(String),
    /// The command used a key of another shard.
    Outside,
    /// The state cannot be read.
    Failed(E),
}

/// What the current command and the rest of the program may still do.
#[derive(Debug, Default)]
pub(in crate::machine) struct Budget {
    strings_max: u64,
    collections_max: u64,
    /// Bytes that the current command has read.
    strings_read: u64,
    collections_read: u64,
    /// Bytes of strings that the program has written, now and before the current command.
    strings_written: u64,
    strings_written_before: u64,
    work_left: u64,
    /// True from level 7 on.
    limits_memory: bool,
    /// False for commands that have already run within the limits.
    is_enforced: bool,
    memory_max: usize,
    /// The memory of the current command, and of the replies so far.
    pub(super) command_bytes: usize,
    pub(super) reply_bytes: usize,
    /// False for a script, whose commands reply to the interpreter.
    pub(in crate::machine) limits_replies: bool,
}

impl Budget {
    /// Returns a budget with this node's limit on memory.
    pub(super) fn new(terms: &Terms) -> Budget {
        let limits_memory = terms.level.limits_memory();
        let strings_max =
            if limits_memory { u64::MAX } else { u64_of(terms.value_bytes_max).saturating_mul(VALUES_MAX) };
        Budget {
            strings_max,
            collections_max: strings_max.max(COLLECTION_BYTES_MIN),
            work_left: WORK_BYTES_MAX,
            limits_memory,
            is_enforced: limits_memory,
            memory_max: command_memory::limit(),
            ..Budget::default()
        }
    }

    /// Replaces the limit on memory with that of a log entry.
    pub(in crate::machine) fn limit_memory(&mut self, bytes: usize) {
        self.memory_max = bytes;
    }

    /// Returns the limit on memory, if the level has one.
    pub(super) fn memory_max(&self) -> Option<usize> {
        self.limits_memory.then_some(self.memory_max)
    }

    pub(super) fn is_enforced(&self) -> bool {
        self.is_enforced
    }

    /// Returns the memory of the program. Its changes take `changed_bytes`, and what the keyspace holds for the current
    /// command `other_bytes`.
    pub(super) fn memory<E>(&self, changed_bytes: usize, other_bytes: usize) -> Result<usize, Halt<E>> {
        let bytes = (changed_bytes + other_bytes + self.reply_bytes).saturating_add(self.command_bytes);
        match self.is_enforced {
            true if bytes > self.memory_max => Err(Halt::HoldsTooMuch),
            true if changed_bytes > self.changes_max() => Err(Halt::ChangesTooMuch),
            _ => Ok(bytes),
        }
    }

    fn changes_max(&self) -> usize {
        self.memory_max - self.replies_max()
    }

    /// Checks the size that the replies would have.
    pub(super) fn check_replies<E>(&self, bytes: usize) -> Result<(), Halt<E>> {
        let is_too_much = self.is_enforced && self.limits_replies && bytes > self.replies_max();
        if is_too_much { Err(Halt::RepliesTooMuch) } else { Ok(()) }
    }

    fn replies_max(&self) -> usize {
        self.memory_max / REPLIES_PART
    }

    /// Removes the limit on work, for programs in the log of an older version.
    pub(in crate::machine) fn allow_any_work(&mut self) {
        self.work_left = u64::MAX;
    }

    /// Removes all limits, for commands that have already run within them.
    pub(in crate::machine) fn allow_all(&mut self) {
        (self.strings_max, self.collections_max, self.work_left) = (u64::MAX, u64::MAX, u64::MAX);
        self.is_enforced = false;
    }

    pub(in crate::machine) fn is_worked_out(&self) -> bool {
        self.work_left == 0
    }

    pub(super) fn begin_command<E>(&mut self) -> Result<(), Halt<E>> {
        (self.strings_read, self.collections_read, self.command_bytes) = (0, 0, 0);
        self.strings_written_before = self.strings_written;
        if self.strings_written >= self.strings_max {
            return Err(Halt::WritesTooMuch);
        }
        if self.is_worked_out() { Err(Halt::WorksTooMuch) } else { Ok(()) }
    }

    pub(super) fn undo_command(&mut self) {
        self.strings_written = self.strings_written_before;
    }

    pub(super) fn read<E>(&mut self, is_collection: bool, bytes: usize) -> Result<(), Halt<E>> {
        let (read, max) = match is_collection {
            true => (&mut self.collections_read, self.collections_max.saturating_mul(COLLECTION_READS)),
            false => (&mut self.strings_read, self.strings_max),
        };
        *read += u64_of(bytes);
        if *read > max { Err(Halt::ReadsTooMuch) } else { Ok(()) }
    }

    pub(super) fn write_string<E>(&mut self, bytes: usize) -> Result<(), Halt<E>> {
        self.strings_written += u64_of(bytes);
        if !self.limits_memory || self.copy(bytes) { Ok(()) } else { Err(Halt::WorksTooMuch) }
    }

    /// Counts a write of `bytes`, after which the program's changes of collections take `held_bytes`.
    pub(super) fn write_collection<E>(&mut self, bytes: usize, held_bytes: usize) -> Result<(), Halt<E>> {
        if u64_of(held_bytes) > self.collections_max {
            return Err(Halt::WritesTooMuch);
        }
        if self.copy(bytes) { Ok(()) } else { Err(Halt::WorksTooMuch) }
    }

    /// Subtracts processed bytes from the work budget. Returns false if the budget is exceeded; later
    /// commands then have no budget either.
    pub(super) fn work(&mut self, bytes: usize) -> bool {
        let left = self.work_left.checked_sub(u64_of(bytes));
        self.work_left = left.unwrap_or(0);
        left.is_some()
    }

    /// Like [`Self::work`], for bytes that are only fetched or copied.
    fn copy(&mut self, bytes: usize) -> bool {
        self.work(if self.limits_memory { bytes / COPY_DISCOUNT } else { bytes })
    }

    /// Like [`Self::work`], for a lookup of a row that read `bytes`.
    pub(super) fn look_up_row(&mut self, bytes: usize) -> bool {
        self.copy(bytes.max(LOOKUP_BYTES))
    }

    /// Like [`Self::work`], for a lookup of keys that read `bytes`.
    pub(super) fn look_up(&mut self, bytes: usize) -> bool {
        let weight = if self.limits_memory { COPY_DISCOUNT / VALUE_DISCOUNT } else { 1 };
        self.look_up_row(bytes * weight)
    }

    pub(super) fn reply_to<E>(&self, halt: Halt<E>) -> Result<Value, E> {
        Ok(Value::error(match halt {
            Halt::ReadsTooMuch => {
                let of_collections = self.collections_max.saturating_mul(COLLECTION_READS);
                let max =
                    if self.strings_read > self.strings_max { self.strings_max } else { of_collections };
                format!("ERR one command may read at most {max} bytes")
            }
            Halt::WritesTooMuch if self.strings_written >= self.strings_max => {
                format!("OOM a transaction may write at most {} bytes", self.strings_max)
            }
            Halt::WritesTooMuch => format!(
                "OOM a command or transaction may write at most {} bytes of collections and messages",
                self.collections_max
            ),
            Halt::HoldsTooMuch => format!(
                "ERR a command or transaction may use at most {} bytes of memory; use smaller ranges, {RAISE}",
                self.memory_max
            ),
            Halt::ChangesTooMuch => format!(
                "ERR a command or transaction may change at most {} bytes; split it, {RAISE}",
                self.changes_max()
            ),
            Halt::RepliesTooMuch => format!(
                "ERR the replies are longer than {} bytes in total; use smaller ranges, GETRANGE or scans, {RAISE}",
                self.replies_max()
            ),
            Halt::Exceeds(error) => error,
            Halt::WorksTooMuch if self.limits_memory => format!(
                "ERR a command or transaction may process at most {WORK_BYTES_MAX} bytes, or read and write \
                 {COPY_DISCOUNT} times as many; split it"
            ),
            Halt::WorksTooMuch => format!(
                "ERR the commands of a transaction may read and process at most {WORK_BYTES_MAX} bytes in total; split \
                 the transaction"
            ),
            Halt::Outside => "CROSSSLOT Keys in request don't hash to the same slot".to_owned(),
            Halt::Failed(error) => return Err(error),
        }))
    }
}
