//! Pages of a view with values of all kinds, in all spaces. A collection comes in the pieces of `RINGKV.EXPORT`.
//!
//! ```text
//! data of an item = kind u8 | Export::FIRST and Export::LAST u8 | a string, or the commands of a piece in RESP3
//! ```
//!
//! A key whose value is lost, or a part of it, ends with an item of the kind [`Export::LOST`].

use bytes::{BufMut, Bytes, BytesMut};
use net::protocol::{Answer, Refusal, ScanItem};
use net::resp::{self, Value, Version};
use net::slot::SLOT_COUNT;

use super::{Export, Position, SCAN_BYTES_MAX, View};
use crate::cluster::level;
use crate::machine::command::{LOST_VALUE, StoredKey, namespace_range};
use crate::machine::directive::Space;
use crate::machine::redis::Kind;
use crate::machine::{self, Keys, ReadError, ScanPosition, Source, Terms, names};
use crate::store::{KeyVisitor, Lookup, ReadTier};

/// The cursor of `RINGKV.EXPORT` before the first piece and after the last one.
const ENDS: Bytes = Bytes::from_static(b"0");
/// The highest limit on values that any node may have had, for the budgets of reading a piece.
const VALUE_BYTES_MAX: usize = 64 << 20;
const LOST: Piece = (Export::LOST, Bytes::new(), Bytes::new());

/// The kind of an item, its string or its commands, and the cursor of the next piece.
type Piece = (u8, Bytes, Bytes);

impl View {
    /// Reads a page of at most `limit` items, which must not be 0.
    pub(super) fn export(&self, at: &Export, limit: usize) -> Result<Result<Answer, Refusal>, ReadError> {
        assert!(limit > 0, "a page without items could not be continued");
        let (space, namespace) = (Space::ALL[usize::from(at.space)], at.position.namespace);
        let (first, end) = self.range_of(space, namespace);
        let ScanPosition { slot, key } = &at.position.start;
        let from = [&first[..2], &slot.to_be_bytes(), key].concat().max(first.to_vec());
        // A long collection takes many pages, which must not each read the keys behind it.
        let keys_max = if at.cursor.is_empty() { limit } else { 1 };
        let stored = match from[..] < end[..] {
            true => self.scan_whole(&from, &end, keys_max)?,
            false => Default::default(),
        };
        let (mut items, mut bytes, mut cursor) = (Vec::new(), 0, at.cursor.clone());
        let page = |items, next: Option<Export>| {
            Ok(Ok(Answer::Scan { items, next: next.as_ref().map(Export::wire), freshness: None }))
        };
        for (stored_key, record) in &stored.items {
            let key = stored_key.slice_ref(StoredKey::parse(stored_key)?.user_key());
            let Some(mut value) = machine::visible(record.clone(), self.now_ms)? else { continue };
            let kind = Kind::of_flags(value.flags);
            let version = self.wall_ms(match kind {
                Kind::Hash => machine::redis::head::key_expiry(&value.entry()?),
                _ => value.expiry_ms,
            });
            loop {
                if items.len() >= limit || bytes >= SCAN_BYTES_MAX {
                    return page(items, Some(Export { cursor, ..at_key(at, stored_key)? }));
                }
                let (code, payload, next) = match kind {
                    Kind::String if value.is_lost() => LOST,
                    Kind::String => (0, value.entry()?.data, Bytes::new()),
                    _ => match self.piece((space, namespace), kind, &key, &cursor)? {
                        Ok(Some(piece)) => piece,
                        Ok(None) => break,
                        Err(refusal) => return Ok(Err(refusal)),
                    },
                };
                let data = item_data(code, cursor.is_empty(), next.is_empty(), &payload);
                (bytes, cursor) = (bytes + key.len() + data.len(), next);
                items.push(ScanItem { key: key.clone(), value: net::types::Value { data, version } });
                if cursor.is_empty() {
                    break;
                }
            }
        }
        match stored.items.last().filter(|_| stored.more) {
            Some((last, _)) => page(items, Some(at_key(at, &[last, &[0][..]].concat())?)),
            None => page(items, self.namespace_behind(at)?),
        }
    }

    /// Returns the range of the stored keys that this view has of a namespace; it may be empty.
    fn range_of(&self, space: Space, namespace: u8) -> ([u8; 4], [u8; 4]) {
        let (first, end) = match space.fixed_slot(namespace) {
            None => (self.slots.first, self.slots.last + 1),
            Some(owner) if self.slots.contains(owner) => (0, SLOT_COUNT),
            // The shard may have given the database away, and not deleted it yet.
            Some(_) => (0, 0),
        };
        let [tag, ..] = namespace_range(space, namespace).0;
        let at = |[high, low]: [u8; 2]| [tag, namespace, high, low];
        (at(first.to_be_bytes()), at(end.to_be_bytes()))
    }

    /// Returns the start of the next namespace with any stored key, in the same space or a later one.
    fn namespace_behind(&self, at: &Export) -> Result<Option<Export>, ReadError> {
        let mut from = at.position.namespace.checked_add(1);
        for (number, space) in (0..).zip(Space::ALL).skip(at.space.into()) {
            if let Some(from) = from {
                let (start, end) = (namespace_range(space, from).0, namespace_range(space, u8::MAX).1);
                if let Some((key, _)) = self.scan(&start, &end, 1, 0)?.items.first() {
                    return Ok(Some(at.at_start_of(number, StoredKey::parse(key)?.namespace())));
                }
            }
            from = Some(0);
        }
        Ok(None)
    }

    /// Returns a piece of a collection. Returns `None` if the key has expired by
    /// the clock of the viewed state.
    fn piece(
        &self,
        (space, namespace): (Space, u8),
        kind: Kind,
        key: &Bytes,
        cursor: &Bytes,
    ) -> Result<Result<Option<Piece>, Refusal>, ReadError> {
        let View { now_ms, ahead_ms, .. } = *self;
        // No other replica repeats a read, so it need not wait for the level of the cluster.
        let (level, value_bytes_max) = (level::NEWEST, VALUE_BYTES_MAX);
        let terms = Terms { space, slots: None, index: 0, now_ms, ahead_ms, level, value_bytes_max };
        let cursor = if cursor.is_empty() { ENDS } else { cursor.clone() };
        let args = [Bytes::from(names::EXPORT), key.clone(), cursor];
        let reply = Keys::new(Viewed { view: self, clock_ms: None }, terms).run(namespace, &args)?;
        if let Value::Array(parts) = &reply
            && let [Value::Bulk(next), _, _, commands] = &parts[..]
        {
            let mut encoded = BytesMut::new();
            resp::encode(commands, Version::Resp3, &mut encoded);
            let next = if *next == ENDS { Bytes::new() } else { next.clone() };
            return Ok(Ok(Some((kind.flags() >> 4, encoded.freeze(), next))));
        }
        Ok(match reply {
            Value::Null => Ok(None),
            Value::Error(text) if text.ends_with(LOST_VALUE) => Ok(Some(LOST)),
            other => Err(Refusal::Invalid { why: format!("cannot export a key: {other:?}") }),
        })
    }
}

/// A view as commands read it.
struct Viewed<'v> {
    view: &'v View,
    clock_ms: Option<u64>,
}

impl Source for Viewed<'_> {
    type Error = ReadError;

    fn get(&mut self, key: &[u8]) -> Result<Option<Bytes>, ReadError> {
        Ok(self.view.get(key)?)
    }

    fn visit(&mut self, start: &[u8], end: &[u8], visit: &mut KeyVisitor<'_>) -> Result<(), ReadError> {
        Ok(self.view.engine.visit_keys(start, end, visit)?)
    }

    /// The clock of the viewed state may be ahead of the time at which the view was opened. Data written after a key had
    /// expired must not be visible together with that key.
    fn has_expired(&mut self, expiry_ms: u64, now_ms: u64) -> Result<bool, ReadError> {
        let view = self.view;
        if expiry_ms > now_ms && self.clock_ms.is_none() {
            let look = |key: &[u8], _| Ok(view.get(key)?.map_or(Lookup::Missing, Lookup::Found));
            self.clock_ms = machine::clock_in(&look, ReadTier::All)?;
        }
        Ok(expiry_ms <= now_ms.max(self.clock_ms.unwrap_or(0)))
    }

    fn prefetch(&mut self, keys: &mut dyn Iterator<Item = Vec<u8>>) {
        self.view.engine.prefetch(keys);
    }
}

/// Returns the position of a stored key in the namespace of `at`.
fn at_key(at: &Export, stored_key: &[u8]) -> Result<Export, ReadError> {
    let key = StoredKey::parse(stored_key)?;
    let start = ScanPosition { slot: key.slot(), key: Bytes::copy_from_slice(key.user_key()) };
    Ok(Export { position: Position { start, ..at.position }, space: at.space, cursor: Bytes::new() })
}

fn item_data(kind: u8, is_first: bool, is_last: bool, payload: &[u8]) -> Bytes {
    let mut data = BytesMut::with_capacity(2 + payload.len());
    data.put_u8(kind);
    data.put_u8((u8::from(is_first) * Export::FIRST) | (u8::from(is_last) * Export::LAST));
    data.put_slice(payload);
    data.freeze()
}
