//! The messages that wait for one subscriber. The first core puts them in, and the connection takes them on its own core.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex};

use bytes::Bytes;

use super::{Bell, Scope};
use crate::lock;
use crate::machine::redis::Message;

/// A mailbox that holds more is closed, as Redis closes a subscriber at this limit.
pub(super) const UNREAD_BYTES_MAX: usize = 32 << 20;
/// Memory of a letter in addition to its names and its payload.
const LETTER_BYTES: usize = 128;
/// The connection wakes whenever its mailbox has grown by this much, to report its memory.
const REPORT_BYTES: usize = 64 << 10;
/// Number of letters for which an empty mailbox keeps its memory.
const KEPT_LETTERS: usize = 8;

/// A message for one subscription.
#[derive(Debug)]
pub struct Letter {
    /// The pattern, if the subscription is one.
    pub pattern: Option<Bytes>,
    pub message: Arc<Message>,
    /// The database of the key, if the message is a keyspace notification.
    pub database: Option<u8>,
}

impl Letter {
    /// Returns the database and the name of the key, if the message is a keyspace notification.
    pub fn key(&self) -> Option<(u8, &[u8])> {
        let (database, Message { channel, payload, .. }) = (self.database?, &*self.message);
        let in_channel =
            channel.strip_prefix(b"__keyspace@").and_then(|it| it.splitn(2, |byte| *byte == b':').nth(1));
        Some((database, in_channel.unwrap_or(payload)))
    }

    /// Returns the approximate size, in memory and encoded.
    pub fn bytes(&self) -> usize {
        let pattern = self.pattern.as_ref().map_or(0, Bytes::len);
        LETTER_BYTES + pattern + self.message.channel.len() + self.message.payload.len()
    }
}

/// The unread messages of a connection.
#[derive(Debug)]
pub struct Mailbox {
    /// The id of the connection.
    pub(super) id: u64,
    pub scope: Scope,
    contents: Mutex<Contents>,
    pub(super) bell: Bell,
}

#[derive(Debug, Default)]
struct Contents {
    letters: VecDeque<Letter>,
    bytes: usize,
    is_closed: bool,
    has_overflowed: bool,
}

impl Mailbox {
    pub fn new(id: u64) -> Mailbox {
        Mailbox { id, scope: Scope::default(), contents: Mutex::default(), bell: Bell::default() }
    }

    /// Returns a future that ends when the connection has something to do. Poll it before [`Mailbox::take`].
    pub fn news(&self) -> flume::r#async::RecvFut<'static, ()> {
        self.bell.1.clone().into_recv_async()
    }

    /// Takes the oldest letter.
    pub fn take(&self) -> Option<Letter> {
        let mut contents = lock(&self.contents);
        let Some(letter) = contents.letters.pop_front() else {
            contents.letters.shrink_to(KEPT_LETTERS);
            return None;
        };
        contents.bytes -= letter.bytes();
        Some(letter)
    }

    /// Returns the number of unread letters.
    pub fn count(&self) -> usize {
        lock(&self.contents).letters.len()
    }

    /// Returns the size of the unread letters.
    pub fn bytes(&self) -> usize {
        lock(&self.contents).bytes
    }

    /// True if messages were lost. The connection must then be closed, because its client cannot learn it in another way.
    pub fn is_closed(&self) -> bool {
        lock(&self.contents).is_closed
    }

    /// Returns true, once, if the mailbox was closed because it was full.
    pub fn take_overflow(&self) -> bool {
        std::mem::take(&mut lock(&self.contents).has_overflowed)
    }

    pub(super) fn put(&self, letter: Letter) {
        let mut contents = lock(&self.contents);
        let before = contents.bytes;
        if before > UNREAD_BYTES_MAX {
            *contents = Contents { is_closed: true, has_overflowed: true, ..Contents::default() };
            return self.bell.ring();
        }
        if !contents.is_closed {
            contents.bytes += letter.bytes();
            contents.letters.push_back(letter);
            if before == 0 || before / REPORT_BYTES != contents.bytes / REPORT_BYTES {
                self.bell.ring();
            }
        }
    }

    pub(super) fn close(&self) {
        *lock(&self.contents) = Contents { is_closed: true, ..Contents::default() };
        self.bell.ring();
    }
}
