//! The interface of commands to one shard. The state machine implements it on the current batch, and reads
//! implement it on a replica's state.

use bytes::Bytes;

use feature_level::{self as level, Level};

/// The first byte of every row of a collection.
pub const ROW_FORMAT: u8 = 1;

/// Bit of [`Entry::flags`]: the value was written by a command that edits bytes in place (APPEND, SETRANGE,
/// SETBIT), and has the encoding `raw`.
pub const ENCODING_RAW: u8 = 1;

/// Bit of [`Entry::flags`]: the value is text even if it looks like an integer (INCRBYFLOAT), and has the
/// encoding `embstr` or `raw`, depending on its length.
pub const ENCODING_TEXT: u8 = 2;

/// Bit of [`Entry::flags`]: the value is an integer that Redis would not share (COPY); for OBJECT REFCOUNT.
pub const ENCODING_UNSHARED: u8 = 4;

/// A visible value.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Entry {
    /// The value.
    pub data: Bytes,
    /// The `ENCODING_*` bits, which only OBJECT uses, and the [`Kind`] in the upper four bits.
    pub flags: u8,
    /// Expiry time in milliseconds since the Unix epoch; 0 for never.
    pub expiry_ms: u64,
    /// Index of the log entry that wrote the value. Ignored by [`Keyspace::put`], because the state machine
    /// sets it.
    pub version: u64,
}

impl Entry {
    /// Returns the type of the value. The `data` of every type but strings are the *head* of a collection.
    pub fn kind(&self) -> Kind {
        Kind::of_flags(self.flags)
    }
}

/// The type of a value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// Bytes.
    String,
    /// Fields with values.
    Hash,
    /// Elements in order.
    List,
    /// Distinct members.
    Set,
    /// Distinct members with scores.
    SortedSet,
    /// Entries with ids, and consumer groups.
    Stream,
    /// A long string that is stored like a collection. Clients see a string.
    Paged,
}

impl Kind {
    /// All types that clients see, in the order of their stored numbers.
    pub const ALL: [Kind; 6] =
        [Kind::String, Kind::Hash, Kind::List, Kind::Set, Kind::SortedSet, Kind::Stream];

    /// Returns the type in [`Entry::flags`].
    pub fn of_flags(flags: u8) -> Kind {
        Kind::numbered(flags >> 4).unwrap_or(Kind::String)
    }

    /// Returns the type with this stored number.
    #[inline]
    pub fn numbered(number: u8) -> Option<Kind> {
        Kind::ALL.get(usize::from(number)).copied().or((number == Kind::Paged as u8).then_some(Kind::Paged))
    }

    /// Returns the type that clients see.
    #[inline]
    pub fn shown(self) -> Kind {
        if self == Kind::Paged { Kind::String } else { self }
    }

    /// Returns the bits of this type in [`Entry::flags`].
    pub fn flags(self) -> u8 {
        (self as u8) << 4
    }

    /// Returns the name that TYPE gives.
    pub fn name(self) -> &'static str {
        ["string", "hash", "list", "set", "zset", "stream"][self.shown() as usize]
    }
}

/// Identifies the *body* of a collection: the rows that its head points to. An id is never used again.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct BodyId {
    /// The slot that owns the head, and so the rows.
    pub slot: u16,
    /// Index of the log entry that created the body.
    pub index: u64,
    /// Number of the body among those of that entry.
    pub ordinal: u32,
}

/// A message of PUBLISH or SPUBLISH.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Message {
    /// The channel.
    pub channel: Bytes,
    /// The contents.
    pub payload: Bytes,
    /// True for SPUBLISH.
    pub is_sharded: bool,
}

/// A part of the keys of a database.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeyPage {
    /// Visible keys.
    pub keys: Vec<(Bytes, Kind)>,
    /// The cursor of the next page; 0 after the last one.
    pub next: u64,
}

/// What a keyspace offers beyond strings.
pub trait Collections {
    /// Error of reading or changing the state.
    type Error;

    /// Returns the id of a new, empty body, and records that this key owns it. The body is garbage as soon as the head
    /// under that key does not point to it, so no command deletes the rows of a whole collection.
    fn new_body(&mut self, namespace: u8, key: &[u8]) -> Result<BodyId, Self::Error>;

    /// Records that another key of the same owner slot now owns a body.
    fn pass_body(&mut self, body: BodyId, namespace: u8, key: &[u8]) -> Result<(), Self::Error>;

    /// Returns a row of a body.
    fn row(&mut self, body: BodyId, row: u64) -> Result<Option<Bytes>, Self::Error>;

    /// Announces that these rows will be looked up. It changes no result, and counts against no limit.
    fn prefetch_rows(&mut self, _body: BodyId, _rows: &mut dyn Iterator<Item = u64>) {}

    /// Stores a row, and replaces an existing one. It begins with [`ROW_FORMAT`].
    fn put_row(&mut self, body: BodyId, row: u64, data: Bytes) -> Result<(), Self::Error>;

    /// Removes a row, if it exists.
    fn delete_row(&mut self, body: BodyId, row: u64) -> Result<(), Self::Error>;

    /// Returns the error for a head or a row that is missing or cannot be decoded: the stored data are damaged.
    fn damaged(&mut self, what: &'static str) -> Self::Error;

    /// Queues a message, to be delivered after the commit.
    fn publish(&mut self, message: Message) -> Result<(), Self::Error>;

    /// Returns about `count` keys of a one-shard database, in the order and with the cursors of SCAN. A key that
    /// exists during a whole scan is on one of its pages. `None` if the database is spread over shards.
    fn scan(&mut self, namespace: u8, cursor: u64, count: usize) -> Result<Option<KeyPage>, Self::Error>;

    /// True if the namespaces are one-shard databases. They may lie in different shards, so no command may use two of them.
    fn is_one_shard(&self) -> bool;

    /// A number that differs between requests, for commands that only read and choose at random. It is the same
    /// on all replicas. Commands that write must not use it: a script and its log entry have different ones.
    fn entropy(&mut self) -> u64;
}

/// The keys of one shard in all namespaces, at one point in time.
pub trait Keyspace {
    /// Error of reading or changing the state.
    type Error;

    /// Returns the visible value of a key.
    fn get(&mut self, namespace: u8, key: &[u8]) -> Result<Option<Entry>, Self::Error>;

    /// True if a key has a visible value. The value is not kept in memory, so there is no limit on the number
    /// of calls.
    fn exists(&mut self, namespace: u8, key: &[u8]) -> Result<bool, Self::Error> {
        Ok(self.get(namespace, key)?.is_some())
    }

    /// Like [`Self::get`], but may leave [`Entry::data`] out. Also returns their length.
    fn describe(&mut self, namespace: u8, key: &[u8]) -> Result<Option<(usize, Entry)>, Self::Error> {
        Ok(self.get(namespace, key)?.map(|entry| (entry.data.len(), entry)))
    }

    /// Announces that these keys will be looked up. It changes no result.
    fn prefetch(&mut self, _namespace: u8, _keys: &[Bytes]) {}

    /// Stores a value, and replaces an existing one. A value that has expired by [`Keyspace::now_ms`] is
    /// stored too, but is never visible.
    fn put(&mut self, namespace: u8, key: &[u8], value: Entry) -> Result<(), Self::Error>;

    /// Like [`Self::put`], for what [`Self::get`] or [`Self::describe`] has just returned for this key,
    /// with another expiry.
    fn put_expiry(&mut self, namespace: u8, key: &[u8], value: Entry) -> Result<(), Self::Error> {
        self.put(namespace, key, value)
    }

    /// True if the key has a string that [`Self::put_renamed`] can store without its data. It changes
    /// no result.
    fn renames_unread(&mut self, _namespace: u8, _key: &[u8]) -> Result<bool, Self::Error> {
        Ok(false)
    }

    /// Like [`Self::put`], for what [`Self::describe`] has just returned for another namespace and key.
    fn put_renamed(
        &mut self,
        _from: (u8, &[u8]),
        _to: (u8, &[u8]),
        _bytes: usize,
        _value: Entry,
    ) -> Result<(), Self::Error> {
        unreachable!("this keyspace renames nothing unread")
    }

    /// Counts bytes that a command is about to process, in addition to the values that it gets and puts.
    /// Called before the command changes anything.
    fn work(&mut self, _bytes: usize) -> Result<(), Self::Error> {
        Ok(())
    }

    /// Returns the limit that [`Self::reserve`] enforces in place of
    /// [`REPLY_BYTES_MAX`](crate::REPLY_BYTES_MAX), if it does.
    fn memory_bytes_max(&self) -> Option<usize> {
        None
    }

    /// Reports the memory that the current command needs now, apart from what it has stored.
    fn reserve(&mut self, _bytes: usize) -> Result<(), Self::Error> {
        Ok(())
    }

    /// Reports that the reply of the current command will have at least this size.
    fn expect_reply(&mut self, _bytes: usize) -> Result<(), Self::Error> {
        Ok(())
    }

    /// Called before a command replies with this error because of a size that Redis would accept.
    fn exceeds(&mut self, _error: &str) -> Result<(), Self::Error> {
        Ok(())
    }

    /// Reports a keyspace notification. It changes no result, and counts against no limit.
    fn notify(&mut self, _namespace: u8, _key: &[u8], _event: crate::Event) {}

    /// True if a part of a value with this expiry, which is not 0, is no longer visible.
    fn has_expired(&mut self, expiry_ms: u64) -> Result<bool, Self::Error> {
        Ok(expiry_ms <= self.now_ms())
    }

    /// Removes a key, if it exists.
    fn delete(&mut self, namespace: u8, key: &[u8]) -> Result<(), Self::Error>;

    /// Returns what `WATCH` remembers of a key without a visible value. 0 means only that the key is absent; a keyspace
    /// that records removals returns a mark, by which it can tell later whether the key was written in between.
    fn absence(&mut self, _namespace: u8, _key: &[u8]) -> Result<u64, Self::Error> {
        Ok(0)
    }

    /// The time that determines which values have expired, in milliseconds since the Unix epoch. For a write
    /// it is the leader's stamp in the log entry, so all replicas agree; for a read it is the leader's time.
    /// It advances with real time, even if wall clocks are changed.
    fn now_ms(&self) -> u64;

    /// The time for everything but the question whether a value has expired.
    fn clock_ms(&self) -> u64 {
        self.now_ms()
    }

    /// The difference between [`Keyspace::now_ms`] and the wall clocks. It converts between stored expiry
    /// times and times of day in commands and replies.
    fn ahead_ms(&self) -> i64 {
        0
    }

    /// The feature level that determines the meaning of commands. For a write it is part of the log entry, so all
    /// replicas agree.
    fn level(&self) -> Level {
        level::NEWEST
    }

    /// Size limit for stored values.
    fn value_bytes_max(&self) -> usize;

    /// Returns the part of this keyspace that goes beyond strings. Without it, commands that need it return an error.
    fn collections(&mut self) -> Option<&mut dyn Collections<Error = Self::Error>> {
        None
    }
}
