//! Makes the pages of a listing from the requests that clusters below feature level 7 know. Those do not filter, so all keys
//! cross the network.

use bytes::Bytes;
use futures_util::future::try_join_all;

use super::{Caller, execute};
use crate::client::ClientError;
use crate::client::cursor::{Cursor, DatabaseCursor};
use crate::keys::list::{List, Page};
use crate::keys::{Database, Item};
use crate::protocol::{Access, ReadConsistency, Refusal, ScanItem};
use crate::resp::Value;
use crate::slot::{SLOT_COUNT, slot_of};

/// A cursor of `SCAN` has the slot above these bits.
const CURSOR_HASH_BITS: u32 = 39;
const SCANNED_KEYS: u32 = 1000;
/// Number of keys that are read at once.
const READS_MAX: usize = 32;

/// Returns the page for an unsorted request.
pub(super) async fn page(
    caller: &impl Caller,
    database: Database,
    list: &List,
    consistency: ReadConsistency,
) -> Result<Page, ClientError> {
    let (mut page, is_complete) = match database.is_one_shard {
        true => (database_keys(caller, database, list, consistency).await?, false),
        false => match scan(caller, database, list, consistency, list.has_values).await {
            // A shard refuses a page of values that has a collection.
            Err(error) if list.has_values && is_wrong_type(&error) => {
                (scan(caller, database, list, consistency, false).await?, false)
            }
            page => (page?, true),
        },
    };
    let start = (list.slots.first, &list.resume);
    page.items.retain(|item| list.range.contains(&item.key) && (slot_of(&item.key), &item.key) >= start);
    if !is_complete {
        for items in std::mem::take(&mut page.items).chunks(READS_MAX) {
            let reads = items.iter().map(|item| read(caller, database, item, list.has_values, consistency));
            page.items.extend(try_join_all(reads).await?.into_iter().flatten());
        }
    }
    Ok(page)
}

fn is_wrong_type(error: &ClientError) -> bool {
    matches!(error, ClientError::Refused(Refusal::Conflict { why }) if why.starts_with("WRONGTYPE"))
}

async fn scan(
    caller: &impl Caller,
    database: Database,
    list: &List,
    consistency: ReadConsistency,
    has_values: bool,
) -> Result<Page, ClientError> {
    let mut cursor = Cursor::of_prefix(Bytes::copy_from_slice(list.range.prefix()));
    cursor.seek(list.slots.first, &list.resume);
    let mut page = Page { last_slot: list.slots.last, ..Page::default() };
    let Some((slot, op)) = cursor.request(SCANNED_KEYS, consistency, !has_values) else { return Ok(page) };
    let answer = caller.send(database.namespace, op).await?;
    let end = caller.first_slots().into_iter().find(|first| *first > slot).unwrap_or(SLOT_COUNT);
    for ScanItem { key, value } in cursor.advance(answer, end - 1).ok_or(ClientError::UnexpectedAnswer)? {
        let name =
            (!has_values && !value.data.is_empty()).then(|| String::from_utf8_lossy(&value.data).into());
        let (version, value) = (value.version, has_values.then_some(value.data));
        page.items.push(Item { key, version, value, collection: name });
    }
    page.next = cursor.slot().zip(cursor.position().map(|position| position.slice(2..)));
    Ok(page)
}

/// Returns the names of the keys in some whole slots of a one-shard database.
async fn database_keys(
    caller: &impl Caller,
    database: Database,
    list: &List,
    consistency: ReadConsistency,
) -> Result<Page, ClientError> {
    let first = list.slots.first;
    let (mut cursor, mut keys, mut end) =
        (DatabaseCursor(Some(u64::from(first) << CURSOR_HASH_BITS)), vec![], first);
    while let Some(command) = cursor.command(SCANNED_KEYS).filter(|_| end == first) {
        let replies = execute(caller, database, &[], vec![command], Access::Read(consistency)).await?;
        keys.extend(replies.last().and_then(|it| cursor.advance(it)).ok_or(ClientError::UnexpectedAnswer)?);
        end = cursor.0.and_then(|it| u16::try_from(it >> CURSOR_HASH_BITS).ok()).unwrap_or(SLOT_COUNT);
    }
    let items = keys.into_iter().filter(|key| slot_of(key) < end).map(|key| Item::new(key, 0)).collect();
    Ok(Page { items, last_slot: end.saturating_sub(1), next: None })
}

/// Completes an item. Returns `None` if its key was deleted or has another type by now.
async fn read(
    caller: &impl Caller,
    database: Database,
    item: &Item,
    has_values: bool,
    consistency: ReadConsistency,
) -> Result<Option<Item>, ClientError> {
    let (mut item, key) = (item.clone(), &item.key);
    let run = |names: [&'static str; 2]| {
        let commands = names.map(|name| vec![name.into(), key.clone()]).into();
        execute(caller, database, key, commands, Access::Read(consistency))
    };
    if item.version == 0 {
        let [Value::Simple(kind), Value::Integer(version)] = &run(["TYPE", "RINGKV.VERSION"]).await?[..]
        else {
            return Err(ClientError::UnexpectedAnswer);
        };
        (item.version, item.collection) =
            (version.unsigned_abs(), (kind != "string").then(|| kind.to_string()));
    }
    if !has_values || item.collection.is_some() {
        return Ok((item.version != 0).then_some(item));
    }
    match run(["GET", "RINGKV.VERSION"]).await.as_deref() {
        Ok([Value::Bulk(value), Value::Integer(version)]) => {
            Ok(Some(Item { value: Some(value.clone()), version: version.unsigned_abs(), ..item }))
        }
        Err(error) if !is_wrong_type(error) => Err(error.clone()),
        _ => Ok(None),
    }
}
