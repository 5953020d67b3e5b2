//! The replies of programs that are too long for a session's record, which is written again with every batch.
//!
//! ```text
//! meta tag | 'p' | client u64 | sequence modulo 1,024 u16     =  sequence u64 | replies         big-endian
//! ```
//!
//! A client reuses its keys, so most of these records are overwritten before the engine stores them. A record is deleted
//! when its client acknowledges it, when its session is forgotten, or when the shard has too many. A retry that finds
//! none has an unknown outcome.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;

use super::SessionTable;
use crate::machine::Outcome;
use crate::machine::command::{META_TAG, Session};
use crate::machine::garbage::stored;
use crate::store::{StorageEngine, StoreError};
use crate::width::u64_of;

/// Replies up to this size are in the session's record.
const INLINE_BYTES_MAX: usize = 32;
/// Limit on the stored replies of a shard. Beyond it, the oldest are dropped until a quarter is free; never the newest.
const STORED_BYTES_MAX: u64 = 64 << 20;
const KEYS_PER_CLIENT: u64 = 1024;

type ReplyKey = [u8; 12];

/// Replies that have a record of their own.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct StoredReply {
    pub sequence: u64,
    /// The entry that produced them.
    pub index: u64,
    pub bytes: u64,
}

/// The stored replies of all sessions.
#[derive(Debug, Default)]
pub(super) struct ReplyRecords {
    pub bytes: u64,
    /// The records to write with the current batch; `None` to delete one.
    pending: BTreeMap<ReplyKey, Option<Bytes>>,
    pending_bytes: usize,
}

impl ReplyRecords {
    /// Deletes a client's replies below the sequence `floor`.
    pub fn release(&mut self, client: u64, replies: &mut VecDeque<StoredReply>, floor: u64) {
        while let Some(reply) = replies.front().copied().filter(|reply| reply.sequence < floor) {
            replies.pop_front();
            self.delete(client, reply);
        }
    }

    pub fn delete(&mut self, client: u64, reply: StoredReply) {
        self.bytes -= reply.bytes;
        self.pending.insert(key(client, reply.sequence), None);
    }
}

impl SessionTable {
    /// Remembers the replies of a program that was admitted as fresh. The shard may store `room` bytes more than usual.
    pub(in crate::machine) fn remember_replies(&mut self, stamp: Session, replies: &Bytes, room: usize) {
        if replies.len() <= INLINE_BYTES_MAX {
            return self.remember(stamp, &Outcome::Executed(Some(replies.clone())));
        }
        let Session { client, sequence, .. } = stamp;
        let session = self.sessions.get_mut(&client).expect("an admitted write has a session");
        let reply = StoredReply { sequence, index: session.last_used, bytes: u64_of(replies.len()) };
        session.stored.insert(session.stored.partition_point(|it| it.sequence < sequence), reply);
        let record = [&sequence.to_be_bytes()[..], replies].concat();
        self.replies.bytes += reply.bytes;
        self.replies.pending_bytes += record.len();
        self.replies.pending.insert(key(client, sequence), Some(record.into()));
        self.remember(stamp, &Outcome::RepliesDropped);
        let bytes_max = STORED_BYTES_MAX + u64_of(room);
        if self.replies.bytes > bytes_max {
            self.drop_oldest_replies(reply.index, bytes_max);
        }
    }

    /// Returns the outcome of a program whose session remembers [`Outcome::RepliesDropped`].
    pub(in crate::machine) fn recall_replies(
        &self,
        engine: &dyn StorageEngine,
        stamp: Session,
    ) -> Result<Outcome, StoreError> {
        let key = key(stamp.client, stamp.sequence);
        let record = self.replies.pending.get(&key).cloned().map_or_else(|| stored(engine, &key), Ok)?;
        let sequence = stamp.sequence.to_be_bytes();
        // The copy pins no memory of the engine.
        let replies = record.as_ref().and_then(|it| it.strip_prefix(&sequence)).map(Bytes::copy_from_slice);
        Ok(replies.map_or(Outcome::SessionExpired, |replies| Outcome::Executed(Some(replies))))
    }

    /// True if so many more bytes of replies displace none. Finding the oldest ones takes long.
    pub(in crate::machine) fn has_room_for_replies(&self, bytes: usize) -> bool {
        self.replies.bytes + u64_of(bytes) <= STORED_BYTES_MAX
    }

    /// Returns the memory of the records that [`Self::drain_replies`] would return.
    pub(in crate::machine) fn pending_bytes(&self) -> usize {
        self.replies.pending_bytes
    }

    /// Returns the records of replies that changed since the last call; `None` for one to delete.
    pub(in crate::machine) fn drain_replies(&mut self) -> Option<BTreeMap<ReplyKey, Option<Bytes>>> {
        self.replies.pending_bytes = 0;
        (!self.replies.pending.is_empty()).then(|| std::mem::take(&mut self.replies.pending))
    }

    fn drop_oldest_replies(&mut self, index: u64, bytes_max: u64) {
        let mut all = Vec::new();
        for (client, session) in &self.sessions {
            all.extend(session.stored.iter().filter(|it| it.index < index).map(|reply| (*client, *reply)));
        }
        // An entry has one program, so the order does not depend on the hash table.
        all.sort_unstable_by_key(|(_, reply)| reply.index);
        for (client, reply) in all {
            if self.replies.bytes <= bytes_max / 4 * 3 {
                break;
            }
            self.sessions.get_mut(&client).expect("just listed").stored.retain(|other| *other != reply);
            self.replies.delete(client, reply);
            self.touched.push(client);
        }
    }
}

fn key(client: u64, sequence: u64) -> ReplyKey {
    let mut key = [META_TAG, b'p', 0, 0, 0, 0, 0, 0, 0, 0, 0, 0];
    key[2..10].copy_from_slice(&client.to_be_bytes());
    key[10..].copy_from_slice(&(sequence % KEYS_PER_CLIENT).to_be_bytes()[6..]);
    key
}
