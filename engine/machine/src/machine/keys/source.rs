//! What a program needs of the state on which it runs.

use bytes::Bytes;

use crate::machine::ReadError;
use crate::machine::command::Lengths;
use crate::machine::read::LazyValue;
use crate::store::KeyVisitor;

/// The stored state below the changes of a program.
pub trait Source {
    /// Reason why the state cannot be read.
    type Error: From<ReadError>;

    /// False if the state may change between two reads. A missing row is then no proof of damage.
    const IS_STABLE: bool = true;

    /// Returns the record under a stored key.
    fn get(&mut self, key: &[u8]) -> Result<Option<Bytes>, Self::Error>;

    /// Like [`Self::get`], for a caller that needs only the header: see [`header_of`](crate::machine::header_of).
    fn header(&mut self, key: &[u8]) -> Result<(Option<Bytes>, Option<Lengths>), Self::Error> {
        Ok((self.get(key)?, None))
    }

    /// True if a change of the key's string may leave its data out: see
    /// [`crate::store::EngineValueFiles::takes_header`].
    fn takes_header(&mut self, _key: &[u8], _is_renamed: bool) -> Result<bool, Self::Error> {
        Ok(false)
    }

    /// Returns the value in the record of [`Self::get`], if the source has it in this form.
    fn decoded(&mut self, _key: &[u8]) -> Option<LazyValue> {
        None
    }

    /// See [`StorageEngine::visit_keys`](crate::store::StorageEngine::visit_keys).
    fn visit(&mut self, start: &[u8], end: &[u8], visit: &mut KeyVisitor<'_>) -> Result<(), Self::Error>;

    /// True if a stored value with this expiry, which is not 0, is no longer visible.
    fn has_expired(&mut self, expiry_ms: u64, now_ms: u64) -> Result<bool, Self::Error> {
        Ok(expiry_ms <= now_ms)
    }

    /// True if a transaction has locked a stored key. The program then has no effect.
    fn is_locked(&self, _key: &[u8]) -> bool {
        false
    }

    /// Likewise, for any key of the Redis database with this owner slot.
    fn has_locks_in(&self, _slot: u16) -> bool {
        false
    }

    /// Called before a compressed value is expanded to this size.
    fn expands(&mut self, _bytes: usize) -> Result<(), Self::Error> {
        Ok(())
    }

    /// Called before the program needs so much memory that its thread may have to wait for it.
    fn may_wait(&mut self) -> Result<(), Self::Error> {
        Ok(())
    }

    /// See [`crate::store::EngineValueFiles::prefetch`].
    fn prefetch(&mut self, _keys: &mut dyn Iterator<Item = Vec<u8>>) {}
}

/// The error of a source that only tries a command: it ends the command, whatever the reason.
pub(in crate::machine) struct Stop;

impl From<ReadError> for Stop {
    fn from(_: ReadError) -> Stop {
        Stop
    }
}
