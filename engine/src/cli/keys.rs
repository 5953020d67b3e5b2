//! Commands about single keys.

use std::ffi::OsString;
use std::io::{BufWriter, IsTerminal, Read, Write};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail};
use bytes::Bytes;
use clap::Args;
use engine_node::convert::LONG_STRING;
use net::PutOptions;
use net::resp::Value;
use serde_json::{Map, json};

use super::database::{self, Database, ErrorReply, Space, WRITE, command, is_wrong_type};
use super::{Client, Data, Output, ReadLevel, Usage, WriteLevel, bytes, text};
use crate::output::{Stdout, visible};

/// Limit on the bytes read from standard input. The servers' own limit is lower.
const STDIN_BYTES_MAX: u64 = 1 << 30;

#[derive(Debug, Args)]
pub struct Get {
    /// The key.
    key: OsString,
    /// Which replica answers, and how fresh the result is.
    #[arg(long, value_enum, default_value = "linearizable")]
    consistency: ReadLevel,
    /// Print exactly the bytes of the value, without a newline after them.
    #[arg(long, conflicts_with = "output")]
    raw: bool,
    #[command(flatten)]
    data: Data,
}

impl Get {
    pub(super) async fn run(self) -> Result<ExitCode> {
        let (key, level, output) = (bytes(self.key), self.consistency, self.data.output);
        let end: &[u8] = if self.raw { b"" } else { b"\n" };
        let database = self.data.database()?;
        let client = self.data.connect().await?;
        let read = match (level, database.space) {
            (ReadLevel::Stale, Space::Sharded) => client.get_stale(key.clone()).await.map_err(Into::into),
            _ => database.get(&client, &key, level.into()).await.map(|value| (value, None)),
        };
        let (value, freshness) = read.map_err(|error| match is_wrong_type(&error) {
            true if error.to_string().contains(LONG_STRING) => anyhow!(
                "{} is a string that is too long for get; read it with GETRANGE in a Redis client",
                text::printable(&key)
            ),
            true => anyhow!(
                "{} holds a Redis collection, not a string; read it with a Redis client",
                text::printable(&key)
            ),
            false => error,
        })?;
        let found = value.is_some();
        if !found {
            database.point_to_twin(&client, &key, level.into()).await;
        }
        let mut out = BufWriter::new(Stdout);
        if output == Output::Json {
            let mut object = Map::new();
            text::insert(&mut object, "key", &key);
            object.insert("found".to_owned(), found.into());
            if let Some(value) = value {
                text::insert(&mut object, "value", &value.data);
                object.insert("version".to_owned(), value.version.into());
            }
            if let Some(freshness) = freshness {
                object.insert("lag_ms".to_owned(), freshness.lag_ms.into());
            }
            writeln!(out, "{}", visible(serde_json::Value::from(object).to_string()))?;
        } else if let Some(value) = value {
            out.write_all(&value.data)?;
            out.write_all(end)?;
        }
        Ok(ExitCode::from(u8::from(!found)))
    }
}

#[derive(Debug, Args)]
pub struct Set {
    /// The key.
    key: OsString,
    /// The value. If it is not given, it is read from standard input.
    value: Option<OsString>,
    /// Time until the key expires: a number with the unit ms, s (default), m, h or d.
    #[arg(long, value_parser = duration)]
    ttl: Option<Duration>,
    /// When the write counts as done.
    #[arg(long, value_enum, default_value = "strong")]
    consistency: WriteLevel,
    #[command(flatten)]
    data: Data,
}

impl Set {
    pub(super) async fn run(self) -> Result<ExitCode> {
        let (key, output) = (bytes(self.key), self.data.output);
        let value = match self.value {
            Some(value) => bytes(value),
            None => from_stdin("the value")?,
        };
        let options = PutOptions { ttl: self.ttl, consistency: self.consistency.into() };
        let database = self.data.database()?;
        let client = self.data.connect().await?;
        let version = if database.space == Space::Sharded {
            client.put_with(key, value, options).await?
        } else {
            let mut set = command("SET", [key.clone(), value]);
            set.extend(options.ttl.iter().flat_map(|ttl| ["PX".into(), ttl.as_millis().to_string().into()]));
            let [_, version] = database.run(&client, &key, [set, database::version_of(&key)], WRITE).await?;
            database::number(&version)?
        };
        output.show(&json!({"version": version}), || "OK".to_owned());
        Ok(ExitCode::SUCCESS)
    }
}

pub(super) fn from_stdin(what: &str) -> Result<Bytes> {
    if std::io::stdin().is_terminal() {
        eprintln!("ringkv: reading {what} from standard input; end it with Ctrl-D, or cancel with Ctrl-C");
    }
    let mut value = Vec::new();
    std::io::stdin()
        .lock()
        .take(STDIN_BYTES_MAX + 1)
        .read_to_end(&mut value)
        .with_context(|| format!("cannot read {what} from standard input"))?;
    if u64::try_from(value.len()).is_ok_and(|length| length > STDIN_BYTES_MAX) {
        bail!("standard input is longer than {STDIN_BYTES_MAX} bytes");
    }
    Ok(value.into())
}

#[derive(Debug, Args)]
pub struct Del {
    /// The keys.
    #[arg(required = true)]
    keys: Vec<OsString>,
    /// Delete all keys that begin with one of KEYS, page by page, and print their number. Exit code 1 if there is none.
    #[arg(long, conflicts_with = "consistency")]
    prefix: bool,
    /// Allow an empty prefix, which deletes all keys of the namespace.
    #[arg(long, requires = "prefix")]
    all: bool,
    /// When a deletion counts as done. Only `strong` reports whether the key existed.
    #[arg(long, value_enum, default_value = "strong")]
    consistency: WriteLevel,
    #[command(flatten)]
    data: Data,
}

impl Del {
    pub(super) async fn run(self) -> Result<ExitCode> {
        let (level, output, database) = (self.consistency, self.data.output, self.data.database()?);
        let keys: Vec<Bytes> = self.keys.into_iter().map(bytes).collect();
        if self.prefix && !self.all && keys.iter().any(Bytes::is_empty) {
            bail!(Usage(format!(
                "an empty prefix would delete all keys of {database}; to do that, add --all"
            )));
        }
        let client = self.data.connect().await?;
        if self.prefix {
            return delete_prefixes(client, database, keys, output).await;
        }
        let mut missing = false;
        for key in keys {
            let existed = if database.space == Space::Sharded {
                client.delete_with(key.clone(), level.into()).await?
            } else {
                Some(
                    database.run(&client, &key, [command("DEL", [key.clone()])], WRITE).await?
                        == [Value::Integer(1)],
                )
            };
            // Only the first missing key gets a hint, which costs a request.
            if existed == Some(false) && !std::mem::replace(&mut missing, true) {
                database.point_to_twin(&client, &key, ReadLevel::Linearizable.into()).await;
            }
            match (output, existed) {
                (Output::Text, Some(true)) => println!("deleted"),
                (Output::Text, Some(false)) => println!("no such key"),
                (Output::Text, None) => println!("accepted"),
                (Output::Json, _) => {
                    let mut object = Map::new();
                    text::insert(&mut object, "key", &key);
                    object.insert("existed".to_owned(), existed.into());
                    println!("{}", serde_json::Value::from(object));
                }
            }
        }
        Ok(ExitCode::from(u8::from(missing)))
    }
}

async fn delete_prefixes(
    client: Client,
    database: Database,
    prefixes: Vec<Bytes>,
    output: Output,
) -> Result<ExitCode> {
    for range in prefixes.iter().cloned().map(net::keys::Range::of_prefix) {
        net::transport::keys::check_deletion(&client, database.keys(), range).await?;
    }
    let mut deleted = 0;
    for prefix in prefixes {
        let (range, before) = (net::keys::Range::of_prefix(prefix.clone()), deleted);
        let done =
            net::transport::keys::delete(client.clone(), database.keys(), range.clone(), &mut deleted).await;
        done.with_context(|| format!("deleted {deleted} keys, and others may be left"))?;
        if deleted == before {
            super::scan::warn_of_pattern(&prefix, "");
            database.point_to_twin_range(&client, range, ReadLevel::Linearizable.into()).await;
        }
    }
    output.show(&json!({"deleted": deleted}), || {
        format!("deleted {deleted} key{}", if deleted == 1 { "" } else { "s" })
    });
    Ok(ExitCode::from(u8::from(deleted == 0)))
}

#[derive(Debug, Args)]
pub struct Incr {
    /// The key.
    key: OsString,
    /// The number to add; it may be negative.
    #[arg(long, default_value_t = 1, allow_negative_numbers = true)]
    by: i64,
    #[command(flatten)]
    data: Data,
}

impl Incr {
    pub(super) async fn run(self) -> Result<ExitCode> {
        let (key, by, output) = (bytes(self.key), self.by, self.data.output);
        let database = self.data.database()?;
        let client = self.data.connect().await?;
        let add = command("INCRBY", [key.clone(), by.to_string().into()]);
        match database.run(&client, &key, [add], WRITE).await {
            Ok([Value::Integer(sum)]) => {
                output.show(&json!({"value": sum}), || sum.to_string());
                Ok(ExitCode::SUCCESS)
            }
            Err(why) if why.is::<ErrorReply>() => {
                eprintln!("ringkv: {}: {why}", text::printable(&key));
                Ok(ExitCode::from(1))
            }
            other => Err(database::unreadable(&other?)),
        }
    }
}

/// Parses a duration such as `500ms`, `30` or `5m`.
fn duration(argument: &str) -> Result<Duration, String> {
    let ttl = net::notation::duration(argument, Duration::from_secs(1))?;
    match u64::try_from(ttl.as_millis()) {
        Err(_) => Err("the time is too long".to_owned()),
        Ok(0) => Err("a key must live for at least 1ms".to_owned()),
        Ok(_) => Ok(ttl),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_have_units() {
        assert_eq!(duration("500ms"), Ok(Duration::from_millis(500)));
        assert_eq!(duration("30"), Ok(Duration::from_secs(30)));
        assert_eq!(duration("2d"), Ok(Duration::from_secs(2 * 86_400)));
        for wrong in ["", "m", "-5", "5w", "0s", "1.5h", "99999999999999999d"] {
            assert!(duration(wrong).is_err(), "{wrong}");
        }
    }
}
