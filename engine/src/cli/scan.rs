//! `ringkv scan`.

use std::ffi::OsString;
use std::io::{BufWriter, IsTerminal, Write};
use std::process::ExitCode;

use anyhow::{Context, Result};
use clap::Args;
use net::keys::list::List;
use net::keys::{Item, Range};
use net::map::SlotRange;
use net::transport::keys::Lister;
use serde_json::{Map, Value};

use super::progress::{Unit, bar};
use super::{Client, Data, Output, ReadLevel, Usage, bytes, text};
use crate::output::{Stdout, visible};

/// Number of items to request at once. The servers may return fewer, and limit the bytes.
pub(super) const PAGE_ITEMS: u32 = 1000;

#[derive(Debug, Args)]
pub struct Scan {
    /// Print only keys with this prefix.
    prefix: Option<OsString>,
    /// Has no effect; `del` and `watch` need it.
    #[arg(long = "prefix", hide = true)]
    _is_prefix: bool,
    /// Print the keys in byte order. The default order, by slot, is faster for many keys.
    #[arg(long)]
    sorted: bool,
    /// Print only this key and later ones.
    #[arg(long, value_name = "KEY")]
    from: Option<OsString>,
    /// Print only keys before this one.
    #[arg(long, value_name = "KEY")]
    to: Option<OsString>,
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
        let Scan { prefix, sorted, from, to, values, limit, consistency, data, .. } = self;
        let [prefix, from, to] = [prefix, from, to].map(|key| bytes(key.unwrap_or_default()));
        if !to.is_empty() && from > to {
            Err(Usage("--from lies after --to; exchange them".to_owned()))?;
        }
        let (output, database, limit) = (data.output, data.database()?, limit.unwrap_or(u64::MAX));
        let range = Range::of_prefix(prefix.clone()).within(Range { from, to });
        let first = List {
            limit: u32::try_from(limit).unwrap_or(u32::MAX).clamp(1, PAGE_ITEMS),
            is_sorted: sorted,
            has_values: values,
            ..List::of(range.clone())
        };
        let client = data.connect().await?;
        let mut lister = Lister::new(client.clone(), database.keys(), first, None, consistency.into());
        let (bar, mut count, mut lost) = (bar("listed", None, Unit::Keys), 0, Vec::new());
        while count < limit && lister.peek().await?.is_some() {
            // Output appears page by page.
            let mut out = BufWriter::new(Stdout);
            while count < limit
                && let Some(item) = lister.listing.pop()
            {
                match output {
                    Output::Text => writeln!(out, "{}", line(&item, values))?,
                    Output::Json => writeln!(out, "{}", visible(Value::from(object(&item)).to_string()))?,
                }
                count += 1;
                lost.extend((item.collection.as_deref() == Some(Item::LOST)).then_some(item.key));
            }
            out.flush()?;
            bar.set_position(count);
        }
        bar.finish_and_clear();
        if count == 0 {
            warn_of_pattern(&prefix, "");
        }
        // A person may miss a key among others, but the log of a script needs no hint after a result.
        if count < limit && (count == 0 || std::io::stdout().is_terminal()) {
            database.point_to_twin_range(&client, range, consistency.into()).await;
        }
        for key in &lost {
            let key = text::printable(key);
            eprintln!(
                "ringkv: no replica can read the value of the key '{key}'; overwrite or delete the key"
            );
        }
        Ok(if lost.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
    }
}

/// Prints a hint if a prefix looks like a pattern of Redis.
pub(super) fn warn_of_pattern(prefix: &[u8], advice: &str) {
    if prefix.ends_with(b"*") {
        eprintln!(
            "ringkv: hint: `*` is an ordinary character here; for all keys with a prefix, leave it out{advice}"
        );
    }
}

/// Formats a key, and its value or type if `values` are wanted.
pub(super) fn line(item: &Item, values: bool) -> String {
    let key = text::printable(&item.key);
    match (&item.value, &item.collection) {
        (Some(value), _) => format!("{key}\t{}", text::printable(value)),
        (None, Some(name)) if values => format!("{key}\t({})", text::printable(name.as_bytes())),
        _ => key,
    }
}

/// Formats a key as JSON.
pub(super) fn object(item: &Item) -> Map<String, Value> {
    let mut object = Map::new();
    text::insert(&mut object, "key", &item.key);
    item.value.iter().for_each(|value| text::insert(&mut object, "value", value));
    object.extend(item.collection.clone().map(|name| ("type".to_owned(), name.into())));
    object.insert("version".to_owned(), item.version.into());
    object
}

/// Returns the shard that has a slot in the client's current map, and all its slots.
pub(super) fn shard_of(client: &Client, slot: u16) -> Result<(u32, SlotRange)> {
    let map = client.cluster_map();
    let mut shards = map.shards.iter().filter_map(|shard| Some((shard.id, shard.slots?)));
    shards.find(|(_, slots)| slots.contains(slot)).with_context(|| format!("no shard has slot {slot}"))
}
