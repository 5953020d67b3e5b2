//! The scan of all keys with a prefix.
//!
//! A scan iterates over positions (slot, key), not over shards, so a split neither hides keys nor repeats them.
//!
//! Nodes do not filter by prefix, and refuse a page with values if any of its keys holds a collection. The scan then reads
//! the keys of that page, and the values of those with the prefix one by one.

use std::collections::VecDeque;

use bytes::Bytes;
use net::ClientError;
use net::client::Target;
use net::protocol::position::slot_of_position;
use net::protocol::{Answer, Op, ReadConsistency, Refusal, ScanItem};
use net::slot::{SLOT_COUNT, hash_tag, slot_of};

use crate::error::is_wrong_type;
use crate::{Error, Result};

/// Default number of keys to read with one request.
const PAGE_ITEMS: u32 = 1000;

/// The keys with a prefix, from [`Client::scan_prefix`](crate::Client::scan_prefix). It holds one page in memory.
#[derive(Debug)]
#[must_use = "a scan reads nothing before `try_next` or `try_collect`"]
pub struct Scan {
    client: net::tokio::Client,
    cursor: Cursor,
    page: VecDeque<ScanItem>,
    /// True if the values of `page` are wanted, but were not read with it.
    lacks_values: bool,
    page_items: u32,
    consistency: ReadConsistency,
    keys_only: bool,
}

impl Scan {
    pub(crate) fn new(client: net::tokio::Client, prefix: Bytes) -> Scan {
        Scan {
            client,
            cursor: Cursor::new(prefix),
            page: VecDeque::new(),
            lacks_values: false,
            page_items: PAGE_ITEMS,
            consistency: ReadConsistency::Linearizable,
            keys_only: false,
        }
    }

    /// Reads no values, and so needs no permission to read them. The data of a string are empty, and those of a Redis
    /// collection are the name of its type, such as `hash`.
    pub fn keys_only(self) -> Scan {
        Scan { keys_only: true, ..self }
    }

    /// Sets the consistency of each page. The default is linearizable.
    pub fn consistency(self, consistency: ReadConsistency) -> Scan {
        Scan { consistency, ..self }
    }

    /// Sets the number of keys to read with one request. The default is 1,000.
    pub fn page_size(self, keys: u32) -> Scan {
        Scan { page_items: keys.max(1), ..self }
    }

    /// Returns the next key; `None` at the end.
    ///
    /// # Errors
    /// [`Error`]; [`Error::Refused`] if a scan with values comes to a Redis collection that has the prefix. After an error,
    /// or if the future is dropped, the next call continues at the same key.
    pub async fn try_next(&mut self) -> Result<Option<ScanItem>> {
        loop {
            while self.page.is_empty()
                && let Some(start) = self.cursor.start.clone()
            {
                self.read_page(start).await?;
            }
            let Some(first) = self.page.front().filter(|_| self.lacks_values) else {
                return Ok(self.page.pop_front());
            };
            let key = first.key.clone();
            let value = match self.client.get_with(key.clone(), self.consistency).await {
                Err(error) if is_at_collection(&error) => return Err(collection_error(&key)),
                value => value?,
            };
            self.page.pop_front();
            // The key may have been deleted since its page was read.
            if let Some(value) = value {
                return Ok(Some(ScanItem { key, value }));
            }
        }
    }

    /// Returns all remaining keys.
    ///
    /// # Errors
    /// As for [`Scan::try_next`].
    pub async fn try_collect(mut self) -> Result<Vec<ScanItem>> {
        let mut items = Vec::new();
        while let Some(item) = self.try_next().await? {
            items.push(item);
        }
        Ok(items)
    }

    async fn read_page(&mut self, start: Bytes) -> Result<()> {
        let slot = slot_of_position(&start);
        let last_before = self.last_slot_of_shard(slot)?;
        let (end, limit) = (self.cursor.end.clone(), self.page_items);
        let consistency = self.consistency;
        let op =
            |keys_only| Op::Scan { start: start.clone(), end: end.clone(), limit, consistency, keys_only };
        let mut answer = self.client.call(Target::Key, op(self.keys_only)).await;
        let lacks_values = answer.as_ref().is_err_and(is_at_collection);
        if lacks_values {
            answer = self.client.call(Target::Key, op(true)).await;
        }
        let Answer::Scan { items, next, .. } = answer? else {
            return Err(ClientError::UnexpectedAnswer.into());
        };
        // The map may have changed during the request. The answer covers at least the slots that the shard has in both.
        let last = last_before.min(self.last_slot_of_shard(slot)?);
        self.page = self.cursor.advance(items, next, last).into();
        self.lacks_values = lacks_values;
        Ok(())
    }

    fn last_slot_of_shard(&self, slot: u16) -> Result<u16, ClientError> {
        self.client.shard_slots(slot).map(|slots| slots.last).ok_or(ClientError::NoSuchShard)
    }
}

fn is_at_collection(error: &ClientError) -> bool {
    matches!(error, ClientError::Refused(Refusal::Conflict { why }) if is_wrong_type(why))
}

/// Returns the error of a scan with values at a collection. Unlike the refusal of a `get`, it names the key.
fn collection_error(key: &[u8]) -> Error {
    let key = key[..key.len().min(128)].escape_ascii();
    Error::Refused(format!(
        "WRONGTYPE the key '{key}' holds a Redis collection, which a scan with values cannot return; use `keys_only`"
    ))
}

/// The progress of a scan.
#[derive(Debug)]
struct Cursor {
    prefix: Bytes,
    /// The position of the next page; `None` at the end.
    start: Option<Bytes>,
    /// The position after the last key with the prefix, if a hash tag puts all these keys into one slot.
    end: Option<Bytes>,
}

impl Cursor {
    fn new(prefix: Bytes) -> Cursor {
        if hash_tag(&prefix).len() == prefix.len() {
            return Cursor { start: position(0, &prefix), end: None, prefix };
        }
        let slot = slot_of(&prefix);
        let last = prefix.iter().rposition(|byte| *byte < u8::MAX).expect("a hash tag has braces");
        let mut after = prefix[..=last].to_vec();
        after[last] += 1;
        Cursor { start: position(slot, &prefix), end: position(slot, &after), prefix }
    }

    /// Moves past a page from the shard that ends with slot `last`, and returns its keys with the prefix.
    fn advance(&mut self, mut items: Vec<ScanItem>, next: Option<Bytes>, last: u16) -> Vec<ScanItem> {
        // An answer from before a split also has keys of the child shard, which a later page will return.
        items.retain(|item| item.key.starts_with(&self.prefix) && slot_of(&item.key) <= last);
        self.start = match next.filter(|next| slot_of_position(next) <= last) {
            Some(next) => self.skip_other_keys(&next),
            None if self.end.is_some() => None,
            None => position(last + 1, &self.prefix),
        };
        items
    }

    /// Returns the first position at or after `next` that can have the prefix. Within a slot, those keys lie together.
    fn skip_other_keys(&self, next: &[u8]) -> Option<Bytes> {
        let (slot, key) = (slot_of_position(next), next.get(2..).unwrap_or_default());
        if key.starts_with(&self.prefix) {
            position(slot, key)
        } else if key < &self.prefix[..] {
            position(slot, &self.prefix)
        } else {
            position(slot + 1, &self.prefix)
        }
    }
}

/// Returns the position of a key in a slot; `None` after the last slot.
fn position(slot: u16, key: &[u8]) -> Option<Bytes> {
    (slot < SLOT_COUNT).then(|| [&slot.to_be_bytes(), key].concat().into())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use net::Value;

    use super::*;

    /// Scans with a map whose shards end at `listed`, from replicas whose shards end at `served`. Returns the keys and the
    /// number of requests.
    fn scan(
        keys: &[Vec<u8>],
        prefix: &[u8],
        limit: usize,
        listed: &[u16],
        served: &[u16],
    ) -> (Vec<Bytes>, usize) {
        let stored: BTreeSet<Bytes> = keys.iter().map(|key| position(slot_of(key), key).unwrap()).collect();
        let mut cursor = Cursor::new(Bytes::copy_from_slice(prefix));
        let (mut found, mut requests) = (Vec::new(), 0);
        while let Some(start) = cursor.start.clone() {
            let last = |ends: &[u16]| *ends.iter().find(|end| **end >= slot_of_position(&start)).unwrap();
            let is_wanted = |at: &&Bytes| {
                slot_of_position(at) <= last(served) && cursor.end.as_ref().is_none_or(|end| *at < end)
            };
            let page: Vec<_> = stored.range(start.clone()..).take_while(is_wanted).take(limit).collect();
            let next = page.get(limit - 1).map(|at| [&at[..], &[0]].concat().into());
            let value = Value { data: Bytes::new(), version: 1 };
            let items = page.iter().map(|at| ScanItem { key: at.slice(2..), value: value.clone() }).collect();
            found.extend(cursor.advance(items, next, last(listed)).into_iter().map(|item| item.key));
            requests += 1;
        }
        found.sort();
        (found, requests)
    }

    #[test]
    fn each_key_is_returned_once_if_replicas_lag_behind_splits() {
        let beginnings: [&[u8]; 7] = [b"a", b"b:", b"c", b"{t}", b"{t}\xff", b"{t~", b"{}"];
        let numbered =
            |beginning| (0..60).map(move |at: u32| [beginning, at.to_string().as_bytes()].concat());
        let keys: Vec<_> = beginnings.into_iter().flat_map(numbered).collect();
        let listed = [4095, 8191, 8192, 16383];
        for prefix in beginnings.into_iter().chain([&b""[..], b"{t", b"b:7", b"none"]) {
            let mut expected: Vec<_> = keys.iter().filter(|key| key.starts_with(prefix)).cloned().collect();
            expected.sort();
            for (limit, served) in [(1, &listed[..]), (7, &listed), (7, &[16383]), (1000, &[8191, 16383])] {
                assert_eq!(scan(&keys, prefix, limit, &listed, served).0, expected, "{prefix:?}, {limit}");
            }
        }
    }

    #[test]
    fn other_keys_of_a_slot_are_skipped() {
        let keys: Vec<_> = (0..3000).map(|at| format!("{at:04}{{t}}").into_bytes()).collect();
        let (found, requests) = scan(&keys, b"150", 20, &[16383], &[16383]);
        assert_eq!((found.len(), requests), (10, 3));
        assert_eq!(scan(&keys, b"1500{t}", 20, &[99, 16383], &[99, 16383]), (vec!["1500{t}".into()], 1));
    }
}
