//! `ringkv scan`.

use std::ffi::OsString;
use std::io::{BufWriter, IsTerminal, Write};
use std::process::ExitCode;

use anyhow::{Context, Result};
use bytes::Bytes;
use clap::Args;
use net::ClientError;
use net::client::cursor::{Cursor, DatabaseCursor};
use net::map::SlotRange;
use net::protocol::{Access, ReadConsistency, Refusal, ScanItem};
use net::resp::Value;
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
    /// Print only keys with this prefix. Keys are stored by slot, so the scan reads the others too, unless the prefix has a
    /// whole {hash tag}.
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
    pub(super) async fn run(self) -> Result<ExitCode> {
        let Scan { prefix, values, limit, consistency, data } = self;
        let (prefix, output, database) = (bytes(prefix.unwrap_or_default()), data.output, data.database()?);
        let client = data.connect().await?;
        let mut listing = Listing {
            client: client.clone(),
            database,
            consistency: consistency.into(),
            prefix,
            values,
            left: limit.unwrap_or(u64::MAX),
            output,
            bar: bar("scanned", None, Unit::Keys),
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
}

impl Listing {
    async fn sharded(&mut self) -> Result<()> {
        let (mut cursor, mut keys_only) = (Cursor::of_prefix(self.prefix.clone()), !self.values);
        loop {
            let page = self.client.next_page(&mut cursor, PAGE_ITEMS, self.consistency, keys_only).await;
            self.bar.set_position(cursor.keys_seen());
            match page.map_err(anyhow::Error::from) {
                // A shard refuses a page of values that has a collection. The rest is read key by key.
                Err(error) if is_wrong_type(&error) && !keys_only => keys_only = true,
                page => match page? {
                    Some(items) if self.page(&items, !keys_only).await? => {}
                    _ => return Ok(()),
                },
            }
        }
    }

    async fn one_shard(&mut self) -> Result<()> {
        let (database, access, mut cursor) =
            (self.database, Access::Read(self.consistency), DatabaseCursor::START);
        while let Some(scan) = cursor.command(PAGE_ITEMS) {
            let [reply] = database.run(&self.client, &[], [scan], access).await?;
            let mut keys = cursor.advance(&reply).ok_or_else(|| database::unreadable(&reply))?;
            self.bar.inc(u64::try_from(keys.len())?);
            // The user may have no access to the other keys.
            keys.retain(|key| key.starts_with(&self.prefix));
            for keys in keys.chunks(PAGE_ITEMS as usize) {
                let items =
                    keys.iter().map(|key| describe(self.client.clone(), database, key.clone(), access));
                let items = executor::together(items).await.into_iter().filter_map(Result::transpose);
                if !self.page(&items.collect::<Result<Vec<_>>>()?, false).await? {
                    return Ok(());
                }
            }
        }
        Ok(())
    }

    /// Prints a page, and returns false after the last key. Without `has_values`, the data of an item are the type of
    /// a collection, or empty.
    async fn page(&mut self, items: &[ScanItem], has_values: bool) -> Result<bool> {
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

/// Returns the shard that has a slot in the client's current map, and all its slots.
pub(super) fn shard_of(client: &Client, slot: u16) -> Result<(u32, SlotRange)> {
    let map = client.cluster_map();
    let mut shards = map.shards.iter().filter_map(|shard| Some((shard.id, shard.slots?)));
    shards.find(|(_, slots)| slots.contains(slot)).with_context(|| format!("no shard has slot {slot}"))
}
