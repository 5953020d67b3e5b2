//! The scan of all keys with a prefix.
//!
//! Nodes do not filter by prefix, and refuse a page with values if any of its keys holds a collection. The scan then reads
//! the keys of that page, and the values of those with the prefix one by one.

use std::collections::VecDeque;

use bytes::Bytes;
use net::ClientError;
use net::client::cursor::Cursor;
use net::protocol::{ReadConsistency, Refusal, ScanItem};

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
            cursor: Cursor::of_prefix(prefix),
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
            while self.page.is_empty() && self.cursor.position().is_some() {
                self.read_page().await?;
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

    async fn read_page(&mut self) -> Result<()> {
        let Scan { client, cursor, page_items, consistency, .. } = self;
        let mut page = client.next_page(cursor, *page_items, *consistency, self.keys_only).await;
        let lacks_values = page.as_ref().is_err_and(is_at_collection);
        if lacks_values {
            page = client.next_page(cursor, *page_items, *consistency, true).await;
        }
        (self.page, self.lacks_values) = (page?.unwrap_or_default().into(), lacks_values);
        Ok(())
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
