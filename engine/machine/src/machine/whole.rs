//! [Paged strings](super::redis::paged) for readers that know only whole values: gets, scans, listings, watches, dumps and
//! comparisons. A string that exceeds the limit on values, or has a lost page, stays a head, and counts as a collection.

use bytes::Bytes;

use super::command::Record;
use super::directive::Space;
use super::keys::{Halt, Keys, Source, Terms};
use super::read::record_in;
use super::redis::{Kind, paged};
use super::{ReadError, lookup_beyond};
use crate::cluster::level;
use crate::store::values::stand_in::Beyond;
use crate::store::{KeyVisitor, ReadTier, ScanPage, StorageEngine};

/// Returns the record under a stored key. All calls must see the same state.
type Get<'a> = dyn FnMut(&[u8]) -> Result<Option<Bytes>, ReadError> + 'a;

struct Rows<'a, 'g>(&'a mut Get<'g>);

impl Source for Rows<'_, '_> {
    type Error = ReadError;

    fn get(&mut self, key: &[u8]) -> Result<Option<Bytes>, ReadError> {
        (self.0)(key)
    }

    fn visit(&mut self, _: &[u8], _: &[u8], _: &mut KeyVisitor<'_>) -> Result<(), ReadError> {
        unreachable!("a string is read without listing keys")
    }
}

/// True for the head of a paged string that [`of_record`] would try to assemble.
pub fn is_needed(record: &[u8]) -> bool {
    let head = Record::parse(record).ok().filter(|it| it.redis_kind() == Kind::Paged).and_then(Record::head);
    head.is_some_and(|head| !paged::is_large(&head))
}

/// Returns the record of a plain string for that of a paged one, and any other record as it is. May block.
pub fn of_record(record: Bytes, get: &mut Get<'_>) -> Result<Bytes, ReadError> {
    if !is_needed(&record) {
        return Ok(record);
    }
    let head = Record::parse(&record)?.head().expect("it is a head");
    let (space, level, value_bytes_max) = (Space::Sharded, level::NEWEST, usize::MAX);
    let terms = Terms { space, slots: None, index: 0, now_ms: 0, ahead_ms: 0, level, value_bytes_max };
    let mut keys = Keys::new(Rows(get), terms);
    keys.budget.allow_all();
    match paged::assemble(&mut keys, &head) {
        Ok(Some(it)) => {
            Ok([&Record::header(it.flags, it.expiry_ms, it.version)[..], &it.data].concat().into())
        }
        Err(Halt::Failed(error)) => Err(error),
        _ => Ok(record),
    }
}

/// Like [`of_record`], for a record that was just read under this key. Its rows may have changed since, so the result is that
/// of a later moment, and the key may be gone.
pub fn of_key(
    (engine, beyond): (&dyn StorageEngine, &Beyond),
    key: &[u8],
    record: Bytes,
) -> Result<Option<Bytes>, ReadError> {
    if !is_needed(&record) {
        return Ok(Some(record));
    }
    let mut found = Ok(None);
    engine.read_consistently(&mut |look| {
        let mut get =
            |key: &[u8]| Ok(record_in(lookup_beyond(look(key, ReadTier::All), (engine, beyond), key)?));
        found = get(key).and_then(|head| head.map(|head| of_record(head, &mut get)).transpose());
    })?;
    found
}

/// Replaces each record of a page with the result of `whole`. The page ends early when these have added `bytes_max`.
pub fn of_page(
    page: &mut ScanPage,
    bytes_max: usize,
    mut whole: impl FnMut(&[u8], Bytes) -> Result<Option<Bytes>, ReadError>,
) -> Result<(), ReadError> {
    let (mut at, mut bytes) = (0, 0);
    while let Some((key, record)) = page.items.get_mut(at) {
        if bytes > bytes_max {
            page.items.truncate(at);
            page.more = true;
        } else if !is_needed(record) {
            at += 1;
        } else if let Some(assembled) = whole(key, record.clone())? {
            (at, bytes, *record) = (at + 1, bytes + assembled.len(), assembled);
        } else {
            page.items.remove(at);
        }
    }
    Ok(())
}
