//! `ringkv watch`.

use std::ffi::OsString;
use std::io::{IsTerminal, Write};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Result;
use clap::Args;
use futures_lite::FutureExt;
use net::ClientError;
use net::keys::changes::{Event, Filter};
use net::keys::watch::{BAD_POSITION, Start};
use net::protocol::{ReadConsistency, Refusal};
use net::transport::keys::Watcher;
use serde_json::Map;

use super::{Client, Data, Output, Usage, bytes, executor, scan};
use crate::output::visible;

/// Pause after a failed request.
const RETRY_PAUSE: Duration = Duration::from_millis(200);
/// Output is written when it reaches this size. A pipe takes it as a whole, unless its last line is longer than that.
const PIECE_BYTES: usize = libc::PIPE_BUF / 2;

#[derive(Debug, Args)]
pub struct Watch {
    /// The key, or with --prefix the beginning of the keys.
    key: OsString,
    /// Watch all keys that begin with KEY.
    #[arg(long)]
    prefix: bool,
    /// Print the values too. A value that was replaced before it could be read is `superseded`, and a later event follows.
    #[arg(long)]
    values: bool,
    /// Begin with `reset`, a `put` for each present key, and `synced`.
    #[arg(long)]
    initial: bool,
    /// Continue an earlier watch of the same keys. Its position is printed when it ends, and with each event in JSON.
    #[arg(long, value_name = "POSITION", conflicts_with = "initial")]
    from: Option<String>,
    /// End after this many events of keys, including the `put`s after a `reset`.
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..))]
    limit: Option<u64>,
    #[command(flatten)]
    data: Data,
}

impl Watch {
    pub(super) async fn run(self) -> Result<ExitCode> {
        let Watch { key, prefix, values, initial, from, limit, data } = self;
        let filter =
            Filter { key: bytes(key), is_prefix: prefix, has_values: values, has_notifications: false };
        scan::warn_of_pattern(&filter.key, if prefix { "" } else { ", and add --prefix" });
        let start = from.map_or(if initial { Start::Initial } else { Start::Now }, Start::After);
        let (output, database) = (data.output, data.database()?);
        let (client, range) = (data.connect().await?, filter.range());
        let mut watcher = match Watcher::start(client.clone(), database.keys(), filter, &start).await {
            Err(ClientError::Refused(Refusal::Invalid { why })) if why == BAD_POSITION => Err(Usage(why))?,
            watcher => watcher?,
        };
        let mut printed = watcher.watch.position();
        // A watch of the wrong database stays silent. Its events must not wait for the hint.
        let hint = async {
            if std::io::stderr().is_terminal() {
                database.point_to_twin_range(&client, range, ReadConsistency::Linearizable).await;
            }
            std::future::pending().await
        };
        let ended = executor::interrupted_for_certain()
            .or(hint)
            .or(print_events(&mut watcher, output, values, limit, &mut printed))
            .await;
        eprintln!("ringkv: to continue, add --from {printed}");
        ended.map(|()| ExitCode::SUCCESS)
    }
}

/// Prints events, and keeps the position after those that are `printed`.
async fn print_events(
    watcher: &mut Watcher<Client>,
    output: Output,
    values: bool,
    limit: Option<u64>,
    printed: &mut String,
) -> Result<()> {
    let (mut left, mut is_failing) = (limit.unwrap_or(u64::MAX), false);
    loop {
        let mut out = Vec::new();
        while left > 0
            && out.len() < PIECE_BYTES
            && let Some(event) = watcher.watch.next_event()
        {
            left -= u64::from(event.item().is_some());
            match output {
                Output::Text => writeln!(out, "{}", line(&event, values))?,
                Output::Json => {
                    let mut object = event.item().map_or_else(Map::new, scan::object);
                    object.insert("event".to_owned(), event.name().into());
                    object.insert("position".to_owned(), watcher.watch.position().into());
                    writeln!(out, "{}", visible(serde_json::Value::from(object).to_string()))?;
                }
            }
        }
        executor::print(&out).await?;
        *printed = watcher.watch.position();
        if left == 0 {
            return Ok(());
        }
        if out.len() >= PIECE_BYTES {
            continue;
        }
        match watcher.step().await {
            Ok(()) => is_failing = false,
            Err(error @ ClientError::TimedOut { .. }) => {
                if !std::mem::replace(&mut is_failing, true) {
                    eprintln!("ringkv: warning: {error}; the watch continues when the shard answers again");
                }
                executor::pause(RETRY_PAUSE).await;
            }
            Err(error) => return Err(error.into()),
        }
    }
}

fn line(event: &Event, values: bool) -> String {
    let name = event.name();
    event.item().map_or_else(|| name.to_owned(), |item| format!("{name}\t{}", scan::line(item, values)))
}
