//! The limits of a program. They are counted the same on every replica, so a change needs a new feature level.
//!
//! | what | of strings | of collections |
//! |---|---|---|
//! | one command reads | 8 times the value size limit | 4 times what a program may write |
//! | a program writes | 8 times that limit, checked between commands | as much, at least 64 MiB; overwritten rows do not count |
//!
//! All commands together read and process at most [`WORK_BYTES_MAX`], because they delay all other entries on the apply
//! thread, and again when the log is replayed. Budgets count the original size of a value, so a program does the same
//! whether its values are compressed or not.

use net::resp::Value;

use crate::width::u64_of;

/// Limit on the strings that a program writes and that one command reads, as a multiple of the value size limit. All of
/// them may be in memory at once.
const VALUES_MAX: u64 = 8;
/// A small value size limit must not keep commands from working on large collections.
const COLLECTION_BYTES_MIN: u64 = 64 << 20;
const COLLECTION_READS: u64 = 4;
/// Limit on the bytes that the commands of a program read and process together. That takes some tenths of a second;
/// storing a million elements of a collection takes several seconds.
const WORK_BYTES_MAX: u64 = 1 << 30;
/// Minimum cost of a lookup, because it may be a disk read.
const LOOKUP_BYTES: usize = 4 << 10;

/// Reason why a command was aborted.
#[derive(Debug)]
pub(crate) enum Halt<E> {
    /// The command exceeded its read limit. It returns an error; the next command runs.
    ReadsTooMuch,
    /// The program exceeded its work limit. This command and all later ones return an error.
    WorksTooMuch,
    /// The program exceeded a write limit.
    WritesTooMuch,
    /// The command used a key of another shard.
    Outside,
    /// The state cannot be read.
    Failed(E),
}

/// What the current command and the rest of the program may still do.
#[derive(Debug)]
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
}

impl Budget {
    pub(super) fn new(value_bytes_max: usize) -> Budget {
        let strings_max = u64_of(value_bytes_max).saturating_mul(VALUES_MAX);
        Budget {
            strings_max,
            collections_max: strings_max.max(COLLECTION_BYTES_MIN),
            strings_read: 0,
            collections_read: 0,
            strings_written: 0,
            strings_written_before: 0,
            work_left: WORK_BYTES_MAX,
        }
    }

    /// Removes the limit on work, for programs in the log of an older version.
    pub(in crate::machine) fn allow_any_work(&mut self) {
        self.work_left = u64::MAX;
    }

    /// Removes all limits, for commands that have already run within them.
    pub(in crate::machine) fn allow_all(&mut self) {
        (self.strings_max, self.collections_max, self.work_left) = (u64::MAX, u64::MAX, u64::MAX);
    }

    pub(super) fn is_worked_out(&self) -> bool {
        self.work_left == 0
    }

    pub(super) fn begin_command<E>(&mut self) -> Result<(), Halt<E>> {
        (self.strings_read, self.collections_read) = (0, 0);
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

    pub(super) fn write_string(&mut self, bytes: usize) {
        self.strings_written += u64_of(bytes);
    }

    /// Counts a write of `bytes`, after which the program's changes of collections take `held_bytes`.
    pub(super) fn write_collection<E>(&mut self, bytes: usize, held_bytes: usize) -> Result<(), Halt<E>> {
        if u64_of(held_bytes) > self.collections_max {
            return Err(Halt::WritesTooMuch);
        }
        if self.work(bytes) { Ok(()) } else { Err(Halt::WorksTooMuch) }
    }

    /// Subtracts processed bytes from the work budget. Returns false if the budget is exceeded; later
    /// commands then have no budget either.
    pub(super) fn work(&mut self, bytes: usize) -> bool {
        let left = self.work_left.checked_sub(u64_of(bytes));
        self.work_left = left.unwrap_or(0);
        left.is_some()
    }

    /// Like [`Self::work`], for a lookup that read `bytes`.
    pub(super) fn look_up(&mut self, bytes: usize) -> bool {
        self.work(bytes.max(LOOKUP_BYTES))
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
            Halt::WorksTooMuch => format!(
                "ERR the commands of a transaction may read and process at most {WORK_BYTES_MAX} bytes in total; split \
                 the transaction"
            ),
            Halt::Outside => "CROSSSLOT Keys in request don't hash to the same slot".to_owned(),
            Halt::Failed(error) => return Err(error),
        }))
    }
}
