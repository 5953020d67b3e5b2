//! Notices that clients still write to a server whose move is about to end.

use std::time::Duration;

use anyhow::Result;
use net::protocol::{Access, ReadConsistency};
use net::resp::Value;

use super::feed::Block;
use super::steps::Step;
use crate::cli::Client;
use crate::cli::database::{Command, Database, command};
use crate::cli::load::shown;

/// Time for which no client may write to the server before a move ends.
pub(super) const QUIET: Duration = Duration::from_secs(2);
/// Time by which an expiry in the cluster may follow that on the server, because of their clocks and of the lag.
const EXPIRY_SLACK_MS: i64 = 60_000;

/// Describes the first write of a client among blocks that are not applied yet.
pub(super) async fn first_write(client: &Client, blocks: &[Block]) -> Result<Option<String>> {
    for step in blocks.iter().flat_map(|block| &block.steps) {
        return Ok(Some(match step {
            Step::Write { database, command, .. } if is_expiry(client, *database, command).await? => continue,
            Step::Write { command, .. } => {
                format!(
                    "{} {}",
                    command[0].escape_ascii(),
                    command.get(1).map(|it| shown(it)).unwrap_or_default()
                )
            }
            Step::Copy { to: (_, key), .. } => format!("a write of {}", shown(key)),
            Step::Flush(..) => "a flush".to_owned(),
            Step::Library(command) => command[0].escape_ascii().to_string(),
        }));
    }
    Ok(None)
}

/// True if a write only removes what expires in the cluster anyway. A server sends an expiry like the deletion of a client.
async fn is_expiry(client: &Client, database: Database, write: &Command) -> Result<bool> {
    let question = match &write[..] {
        [name, key] if name == "DEL" => command("PTTL", [key.clone()]),
        [name, key, fields @ ..] if name == "HDEL" => {
            let start = [key.clone(), "FIELDS".into(), fields.len().to_string().into()];
            command("HPTTL", start.into_iter().chain(fields.iter().cloned()))
        }
        _ => return Ok(false),
    };
    let [left] =
        database.run(client, &write[1], [question], Access::Read(ReadConsistency::Linearizable)).await?;
    // -2 means that it is gone, and -1 that it never expires.
    let is_due = |left: &Value| matches!(left, Value::Integer(-2 | 0..=EXPIRY_SLACK_MS));
    Ok(if let Value::Array(fields) = &left { fields.iter().all(is_due) } else { is_due(&left) })
}
