//! `ringkv scan`, and the iteration over all keys, which `dump` uses too.

use std::ffi::OsString;
use std::io::{BufWriter, Write};
use std::ops::Range;
use std::process::ExitCode;

use anyhow::{Context, Result};
use bytes::Bytes;
use clap::Args;
use net::ClientError;
use net::client::Target;
use net::map::SlotRange;
use net::protocol::{Answer, Op, ReadConsistency, ScanItem};
use net::slot::{SLOT_COUNT, slot_of};
use serde_json::Map;

use super::progress::{Unit, bar};
use super::{Client, Data, Output, ReadLevel, bytes, text};
use crate::output::Stdout;

/// Number of items to request at once. The servers may return fewer, and limit the bytes.
pub(super) const PAGE_ITEMS: u32 = 1000;

#[derive(Debug, Args)]
pub struct Scan {
    /// Print only keys with this prefix. The scan still reads all keys, because they are stored by slot.
    prefix: Option<OsString>,
    /// Print the values too.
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
        let (prefix, output) = (bytes(prefix.unwrap_or_default()), data.output);
        data.with_client(async move |client| {
            let mut out = BufWriter::new(Stdout);
            let bar = bar("scanned", None, Unit::Keys);
            let mut left = limit.unwrap_or(u64::MAX);
            let mut visit = async |items: Vec<ScanItem>| {
                bar.inc(u64::try_from(items.len())?);
                for item in items.iter().filter(|item| item.key.starts_with(&prefix)) {
                    if left == 0 {
                        return Ok(false);
                    }
                    left -= 1;
                    print(&mut out, item, values, output)?;
                }
                // Output appears page by page.
                out.flush()?;
                Ok(left > 0)
            };
            walk(&client, 0..SLOT_COUNT, consistency.into(), !values, &mut visit).await?;
            bar.finish_and_clear();
            Ok(ExitCode::SUCCESS)
        })
    }
}

fn print(out: &mut impl Write, item: &ScanItem, values: bool, output: Output) -> std::io::Result<()> {
    match output {
        Output::Text if values => {
            writeln!(out, "{}\t{}", text::printable(&item.key), text::printable(&item.value.data))
        }
        Output::Text => writeln!(out, "{}", text::printable(&item.key)),
        Output::Json => {
            let mut object = Map::new();
            text::insert(&mut object, "key", &item.key);
            if values {
                text::insert(&mut object, "value", &item.value.data);
            }
            object.insert("version".to_owned(), item.value.version.into());
            writeln!(out, "{}", serde_json::Value::from(object))
        }
    }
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
