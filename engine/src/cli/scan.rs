//! `ringkv scan`, and the iteration over all keys, which `dump` uses too.

use std::ffi::OsString;
use std::io::{BufWriter, IsTerminal, Write};
use std::ops::Range;
use std::process::ExitCode;

use anyhow::{Context, Result};
use bytes::Bytes;
use clap::Args;
use net::ClientError;
use net::client::Target;
use net::map::SlotRange;
use net::protocol::{Access, Answer, Op, ReadConsistency, Refusal, ScanItem};
use net::resp::Value;
use net::slot::{SLOT_COUNT, slot_of};
use serde_json::Map;

use super::database::{self, Database, Space, command, is_wrong_type};
use super::progress::{Unit, bar};
use super::{Client, Data, Output, ReadLevel, bytes, executor, text};
use crate::output::{Stdout, visible};

/// Number of items to request at once. The servers may return fewer, and limit the bytes.
pub(super) const PAGE_ITEMS: u32 = 1000;
/// Number of values that are read at once, if a scan cannot return them.
const READS_MAX: usize = 32;

#[derive(Debug, Args)]
pub struct Scan {
    /// Print only keys with this prefix. The scan still reads all keys, because they are stored by slot.
    prefix: Option<OsString>,
    /// Print the values too; for a Redis collection, its type in parentheses.
    #[arg(long)]
    values: bool,
    /// The maximum number of keys to print.
    #[arg(long)]
    limit: Option<u64>,
    /// Which replica answers, and how fresh the result is.
    #[arg(long, value_enum, default_value = "linearizable")]
    consistency: ReadLevel,
    #[command(flatten)]
    data: Data,
}

impl Scan {
    pub(super) fn run(self) -> Result<ExitCode> {
        let Scan { prefix, values, limit, consistency, data } = self;
        let (prefix, output, database) = (bytes(prefix.unwrap_or_default()), data.output, data.database()?);
        data.with_client(async move |client| {
            let mut listing = Listing {
                client: client.clone(),
                database,
                consistency: consistency.into(),
                prefix,
                values,
                left: limit.unwrap_or(u64::MAX),
                output,
                bar: bar("scanned", None, Unit::Keys),
                last: None,
            };
            match database.space {
                Space::Sharded => listing.sharded().await?,
                _ => listing.one_shard().await?,
            }
            listing.bar.finish_and_clear();
            // A person may miss a key among others, but the log of a script needs no hint after a result.
            let is_empty = listing.left == limit.unwrap_or(u64::MAX);
            if listing.left > 0 && (is_empty || std::io::stdout().is_terminal()) {
                database.point_to_twin(&client, None, listing.consistency).await;
            }
            Ok(ExitCode::SUCCESS)
        })
    }
}

/// A scan in progress.
struct Listing {
    client: Client,
    database: Database,
    consistency: ReadConsistency,
    prefix: Bytes,
    values: bool,
    /// Number of keys that may still be printed.
    left: u64,
    output: Output,
    bar: indicatif::ProgressBar,
    /// The last key of the pages so far.
    last: Option<Bytes>,
}

impl Listing {
    async fn sharded(&mut self) -> Result<()> {
        let (client, consistency) = (self.client.clone(), self.consistency);
        if self.values {
            let visit = &mut async |items| self.page(items, true).await;
            match walk(&client, 0..SLOT_COUNT, consistency, false, visit).await {
                // A shard refuses a page of values that has a collection. The rest is read key by key.
                Err(error) if is_wrong_type(&error) => {}
                result => return result,
            }
        }
        let printed = self.last.take().map(|key| (slot_of(&key), key));
        let first = printed.as_ref().map_or(0, |(slot, _)| *slot);
        let visit = &mut async |mut items: Vec<ScanItem>| {
            items.retain(|item| {
                printed.as_ref().is_none_or(|(slot, key)| (slot_of(&item.key), &item.key) > (*slot, key))
            });
            self.page(items, false).await
        };
        walk(&client, first..SLOT_COUNT, consistency, true, visit).await
    }

    async fn one_shard(&mut self) -> Result<()> {
        let (database, access, mut cursor) =
            (self.database, Access::Read(self.consistency), Bytes::from("0"));
        loop {
            let scan = command("SCAN", [cursor, "COUNT".into(), PAGE_ITEMS.to_string().into()]);
            let [Value::Array(page)] = database.run(&self.client, &[], [scan], access).await? else {
                return Err(ClientError::UnexpectedAnswer.into());
            };
            let [Value::Bulk(next), Value::Array(keys)] = &page[..] else {
                return Err(database::unreadable(&page));
            };
            for keys in keys.chunks(PAGE_ITEMS as usize) {
                let keys = keys
                    .iter()
                    .filter_map(|key| if let Value::Bulk(key) = key { Some(key.clone()) } else { None });
                // The user may have no access to the other keys.
                let (keys, others): (Vec<Bytes>, Vec<Bytes>) =
                    keys.partition(|key| key.starts_with(&self.prefix));
                self.bar.inc(u64::try_from(others.len())?);
                let items = keys.into_iter().map(|key| describe(self.client.clone(), database, key, access));
                let items = executor::together(items).await.into_iter().filter_map(Result::transpose);
                if !self.page(items.collect::<Result<_>>()?, false).await? {
                    return Ok(());
                }
            }
            if next == "0" {
                return Ok(());
            }
            cursor = next.clone();
        }
    }

    /// Prints a page, and returns false after the last key. Without `has_values`, the data of an item are the type of
    /// a collection, or empty.
    async fn page(&mut self, mut items: Vec<ScanItem>, has_values: bool) -> Result<bool> {
        self.bar.inc(u64::try_from(items.len())?);
        self.last = items.last().map(|item| item.key.clone()).or(self.last.take());
        items.retain(|item| item.key.starts_with(&self.prefix));
        // Output appears page by page.
        let mut out = BufWriter::new(Stdout);
        for items in items.chunks(READS_MAX) {
            let is_missing = |item: &ScanItem| self.values && !has_values && item.value.data.is_empty();
            let reads = items.iter().filter(|item| is_missing(item)).map(|item| {
                let (client, database, consistency) = (self.client.clone(), self.database, self.consistency);
                let key = item.key.clone();
                async move { database.get(&client, &key, consistency).await }
            });
            let mut read = executor::together(reads).await.into_iter();
            for item in items {
                let value = match is_missing(item).then(|| read.next()).flatten() {
                    _ if self.left == 0 => break,
                    None => item.value.clone(),
                    Some(Ok(Some(value))) => value,
                    Some(Err(error)) if !is_wrong_type(&error) => return Err(error),
                    // The string was deleted or replaced after the scan.
                    Some(_) => continue,
                };
                self.print(&mut out, &item.key, &value, !has_values && !item.value.data.is_empty())?;
                self.left -= 1;
            }
            if self.left == 0 {
                break;
            }
        }
        out.flush()?;
        Ok(self.left > 0)
    }

    fn print(
        &self,
        out: &mut impl Write,
        key: &[u8],
        value: &net::Value,
        is_collection: bool,
    ) -> std::io::Result<()> {
        let (name, data) = (|| text::printable(key), || text::printable(&value.data));
        match self.output {
            Output::Text if self.values && is_collection => writeln!(out, "{}\t({})", name(), data()),
            Output::Text if self.values => writeln!(out, "{}\t{}", name(), data()),
            Output::Text => writeln!(out, "{}", name()),
            Output::Json => {
                let mut object = Map::new();
                text::insert(&mut object, "key", key);
                if is_collection || self.values {
                    text::insert(&mut object, if is_collection { "type" } else { "value" }, &value.data);
                }
                object.insert("version".to_owned(), value.version.into());
                writeln!(out, "{}", visible(serde_json::Value::from(object).to_string()))
            }
        }
    }
}

/// Returns a key as a scan without values does; `None` if it does not exist any more.
async fn describe(
    client: Client,
    database: Database,
    key: Bytes,
    access: Access,
) -> Result<Option<ScanItem>> {
    let commands = [command("TYPE", [key.clone()]), database::version_of(&key)];
    let replies =
        database.run(&client, &key, commands, access).await.map_err(|error| match error.downcast_ref() {
            Some(ClientError::Refused(Refusal::Denied { .. })) => {
                error.context("a scan of a one-shard database needs access to all keys with its prefix")
            }
            _ => error,
        });
    let [Value::Simple(kind), version] = replies? else {
        return Err(ClientError::UnexpectedAnswer.into());
    };
    let (data, version) =
        (if kind == "string" { Bytes::new() } else { kind.into_owned().into() }, database::number(&version)?);
    Ok((version != 0).then_some(ScanItem { key, value: net::Value { data, version } }))
}

/// Reads the keys of the client's namespace in these slots, with one page in memory. Stops when `visit` returns false.
/// Shards may be split meanwhile, so each request goes to the shard that has the slot of its position.
pub(super) async fn walk(
    client: &Client,
    slots: Range<u16>,
    consistency: ReadConsistency,
    keys_only: bool,
    visit: &mut impl AsyncFnMut(Vec<ScanItem>) -> Result<bool>,
) -> Result<()> {
    let slot_start = |slot: u16| Bytes::copy_from_slice(&slot.to_be_bytes());
    let mut start = slot_start(slots.start);
    loop {
        let slot = u16::from_be_bytes(*start.first_chunk().ok_or(ClientError::UnexpectedAnswer)?);
        if slot >= slots.end {
            return Ok(());
        }
        let (_, before) = shard_of(client, slot)?;
        let op = Op::Scan { start: start.clone(), end: None, limit: PAGE_ITEMS, consistency, keys_only };
        let Answer::Scan { mut items, next, .. } = client.call(Target::Key, op).await? else {
            return Err(ClientError::UnexpectedAnswer.into());
        };
        // After a split during the request, the map does not tell at which slot the answer ended.
        if next.is_none() && shard_of(client, slot)?.1 != before {
            continue;
        }
        items.retain(|item| slots.end == SLOT_COUNT || slot_of(&item.key) < slots.end);
        if !visit(items).await? {
            return Ok(());
        }
        start = next.unwrap_or_else(|| slot_start(before.last + 1));
    }
}

/// Returns the shard that has a slot in the client's current map, and all its slots.
pub(super) fn shard_of(client: &Client, slot: u16) -> Result<(u32, SlotRange)> {
    let map = client.cluster_map();
    let mut shards = map.shards.iter().filter_map(|shard| Some((shard.id, shard.slots?)));
    shards.find(|(_, slots)| slots.contains(slot)).with_context(|| format!("no shard has slot {slot}"))
}
