//! The scan of all keys with a prefix.

use net::keys::list::List;
use net::keys::{Database, Item, Range};
use net::protocol::{ReadConsistency, ScanItem};
use net::transport::keys::Lister;

use crate::{Error, IntoBytes, Result, Value};

/// The keys with a prefix, from [`Client::scan_prefix`](crate::Client::scan_prefix). It holds one page in memory, or one for each
/// shard if it is sorted.
#[derive(Debug)]
#[must_use = "a scan reads nothing before `try_next` or `try_collect`"]
pub struct Scan {
    client: net::tokio::Client,
    database: Database,
    first: List,
    consistency: ReadConsistency,
    left: u64,
    /// The keys with lost values that were passed, and not reported yet.
    lost: Vec<bytes::Bytes>,
    lister: Option<Lister<net::tokio::Client>>,
}

impl Scan {
    pub(crate) fn new(client: net::tokio::Client, database: Database, range: Range) -> Scan {
        let first = List { has_values: true, ..List::of(range) };
        Scan {
            client,
            database,
            first,
            consistency: ReadConsistency::Linearizable,
            left: u64::MAX,
            lister: None,
            lost: Vec::new(),
        }
    }

    /// Returns the keys in byte order. The default order, by slot and then by key, is faster for many keys.
    pub fn sorted(self) -> Scan {
        self.with(|first| first.is_sorted = true)
    }

    /// Leaves out the keys before this one.
    pub fn start_at(self, key: impl IntoBytes) -> Scan {
        self.within(Range { from: key.into_bytes(), ..Range::default() })
    }

    /// Leaves out this key and all later ones, unless it is empty.
    pub fn end_before(self, key: impl IntoBytes) -> Scan {
        self.within(Range { to: key.into_bytes(), ..Range::default() })
    }

    /// Ends after this many keys.
    pub fn limit(self, keys: u64) -> Scan {
        Scan { left: keys, ..self }
    }

    fn within(self, range: Range) -> Scan {
        self.with(|first| {
            first.range = range.within(first.range.clone());
            first.slots = first.range.slots();
        })
    }

    /// Changes the request. A scan that has begun continues with it at its next key.
    fn with(mut self, change: impl FnOnce(&mut List)) -> Scan {
        change(&mut self.first);
        self.restart()
    }

    fn restart(mut self) -> Scan {
        let place = self.lister.as_ref().and_then(|lister| lister.listing.place()).cloned();
        if place.is_some() {
            self.lister = Some(self.begin(place));
        }
        self
    }

    fn begin(&self, place: Option<(u16, bytes::Bytes)>) -> Lister<net::tokio::Client> {
        let limit = self.first.limit.min(u32::try_from(self.left).unwrap_or(u32::MAX)).max(1);
        Lister::new(
            self.client.clone(),
            self.database,
            List { limit, ..self.first.clone() },
            place,
            self.consistency,
        )
    }

    /// Reads no values, and so needs no permission to read them. The data of a string are empty, and those of a Redis
    /// collection are the name of its type, such as `hash`.
    pub fn keys_only(self) -> Scan {
        self.with(|first| first.has_values = false)
    }

    /// Sets the consistency of each page. The default is linearizable.
    pub fn consistency(self, consistency: ReadConsistency) -> Scan {
        Scan { consistency, ..self }.restart()
    }

    /// Sets the number of keys to read with one request. The default is 1,000. The later requests of a sorted scan are larger.
    pub fn page_size(self, keys: u32) -> Scan {
        self.with(|first| first.limit = keys)
    }

    /// Returns the next key; `None` at the end.
    ///
    /// # Errors
    /// [`Error`]; [`Error::Refused`] if a scan with values comes to a Redis collection that has the prefix. After an error,
    /// or if the future is dropped, the next call continues at the same key.
    ///
    /// A scan with values passes a value that no replica can read. After the last key, it fails once for each such key, with
    /// [`Error::Refused`] and its name.
    pub async fn try_next(&mut self) -> Result<Option<ScanItem>> {
        if self.lister.is_none() {
            self.lister = Some(self.begin(None));
        }
        while let Some(lister) = self.lister.as_mut().filter(|_| self.left > 0) {
            let Some(item) = lister.peek().await? else { break };
            let is_lost = item.collection.as_deref() == Some(Item::LOST);
            if self.first.has_values && item.collection.is_some() && !is_lost {
                return Err(collection_error(&item.key));
            }
            self.left -= 1;
            let Some(item) = lister.listing.pop() else { break };
            if !is_lost {
                let data = item.value.or(item.collection.map(Into::into)).unwrap_or_default();
                return Ok(Some(ScanItem { key: item.key, value: Value { data, version: item.version } }));
            }
            self.lost.push(item.key);
        }
        self.lost.pop().map_or(Ok(None), |key| {
            let key = key.escape_ascii();
            Err(Error::Refused(format!("the value of the key '{key}' is lost; overwrite or delete the key")))
        })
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
}

/// Returns the error of a scan with values at a collection. Unlike the refusal of a `get`, it names the key.
fn collection_error(key: &[u8]) -> Error {
    let key = key[..key.len().min(128)].escape_ascii();
    Error::Refused(format!(
        "WRONGTYPE the key '{key}' holds a Redis collection, which a scan with values cannot return; use `keys_only`"
    ))
}
