//! `--compare`: compares a new snapshot of the server with the cluster, key by key, and then looks for keys that only the cluster has.
//!
//! A value is reduced to the sum of the hashes of its elements, so neither its size nor the order in which it is stored matters.

use std::collections::BTreeSet;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::ops::ControlFlow;
use std::process::ExitCode;

use anyhow::{Context, Result, bail};
use bytes::Bytes;
use engine_node::machine::names::{EXPORT, XRESTORE};
use engine_node::machine::redis::rdb::{self, HRESTORE, Item};
use engine_node::machine::redis::{Kind, integer, paged};
use net::ClientError;
use net::keys::Range;
use net::keys::list::List;
use net::protocol::{Access, ReadConsistency, Refusal};
use net::resp::Value;
use net::slot::slot_of;
use net::transport::keys::Lister;
use serde_json::json;

use super::connection::{Connection, Master, Source, bulks};
use super::libraries::{self, Digests};
use super::masters::Masters;
use super::note::Note;
use super::target::Target;
use super::{Scope, receive};
use crate::cli::backup::time::now_ms;
use crate::cli::database::{Command, Database, command, is_wrong_type, unreadable};
use crate::cli::load::part::split;
use crate::cli::load::shown;
use crate::cli::progress::{Unit, bar};
use crate::cli::{Client, Output, executor};

const READ: Access = Access::Read(ReadConsistency::Linearizable);
/// Number of keys that are read from the cluster at the same time, and the size of a piece of a string.
const BATCH_KEYS: usize = 128;
const CHUNK_BYTES: usize = 512 << 10;
/// The server may delete a field that expires so soon before the cluster is asked for it.
const SOON_MS: u64 = 60_000;
/// The cluster converts expiry times with its own idea of the time of day.
const TOLERANCE_MS: u64 = 1_000;
const LISTED_MAX: usize = 100;

/// What is compared of a key.
#[derive(Clone, Debug, Default)]
struct Summary {
    kind: &'static str,
    expiry_ms: u64,
    sum: u64,
    /// Number of elements so far, for those whose order matters.
    count: u64,
    /// Fields that expire before this time are left out.
    horizon_ms: u64,
}

/// A key of the server.
struct Expected {
    database: Database,
    key: Bytes,
    summary: Summary,
    /// True if the server sends times to live, which begin later in a replica.
    is_relative: bool,
}

impl Summary {
    fn add(&mut self, element: impl Hash) {
        let mut hasher = DefaultHasher::new();
        element.hash(&mut hasher);
        (self.sum, self.count) = (self.sum.wrapping_add(hasher.finish()), self.count + 1);
    }

    /// Adds the next bytes of a string. A server stores the last count of a HyperLogLog in its header.
    fn add_text(&mut self, text: &[u8]) {
        for chunk in text.chunks(CHUNK_BYTES) {
            let is_counter = self.count == 0 && chunk.starts_with(b"HYLL") && chunk.len() >= 16;
            self.add((self.count, if is_counter { (&chunk[..8], &chunk[16..]) } else { (&[][..], chunk) }));
        }
    }

    /// Adds the elements in a command that rebuilds a value.
    fn add_elements(&mut self, command: Command) {
        for args in split(command, 0) {
            match (&args[0][..], &args[2..]) {
                (b"SET", [text]) => self.add_text(text),
                (b"RPUSH", [element]) => self.add((self.count, element)),
                (b"SADD", [member]) => self.add(member),
                (b"HSET", [field, value]) => self.add((field, value, 0_u64)),
                (b"ZADD", [score, member]) => {
                    let score =
                        String::from_utf8_lossy(score).parse().map(|score: f64| (score + 0.0).to_bits());
                    self.add((member, score.ok()));
                }
                (name, [field, value, time]) if name == HRESTORE.as_bytes() => {
                    match integer(time).unwrap_or(0).max(0).unsigned_abs() {
                        ms if (1..self.horizon_ms).contains(&ms) => {}
                        ms => self.add((field, value, ms)),
                    }
                }
                // A server does not send every change of its counters and idle times to a replica.
                (name, [form, rest @ ..]) if name == XRESTORE.as_bytes() && !rest.is_empty() => {
                    match &form[..] {
                        b"ENTRIES" => self.add(rest),
                        b"STATE" => self.add(&rest[..1]),
                        b"GROUP" => self.add((form, rest.get(..2))),
                        b"PENDING" if rest.len() > 3 => self.add((form, &rest[..3])),
                        _ => {}
                    }
                }
                _ => {}
            }
        }
    }
}

impl Expected {
    /// Returns how the key differs in the cluster, if it does.
    async fn difference(&self, client: &Client) -> Result<Option<&'static str>> {
        let own = &self.summary;
        let found = match self.read(client).await {
            Err(error) if is_wrong_type(&error) => return Ok(Some("has another type in the cluster")),
            found => found
                .with_context(|| format!("cannot read the key {} of {}", shown(&self.key), self.database))?,
        };
        let is_later = self.is_relative && own.expiry_ms != 0 && found.expiry_ms > own.expiry_ms;
        Ok(match found.kind {
            _ if (1..now_ms() + TOLERANCE_MS).contains(&own.expiry_ms) => None,
            "none" if own.kind == "hash" && own.count == 0 => None,
            "none" => Some("is missing in the cluster"),
            kind if kind != own.kind => Some("has another type in the cluster"),
            _ if found.sum != own.sum => Some("has another value in the cluster"),
            _ if found.expiry_ms.abs_diff(own.expiry_ms) > TOLERANCE_MS && !is_later => {
                Some("has another expiry time in the cluster")
            }
            _ => None,
        })
    }

    async fn read(&self, client: &Client) -> Result<Summary> {
        let of_key =
            |name, args: &[Bytes]| command(name, [self.key.clone()].into_iter().chain(args.to_vec()));
        let mut found = Summary { horizon_ms: self.summary.horizon_ms, ..Summary::default() };
        let mut cursor = Bytes::from("0");
        loop {
            let range = [0, CHUNK_BYTES - 1]
                .map(|at| (found.count * CHUNK_BYTES as u64 + at as u64).to_string().into());
            let piece = if self.summary.kind == "string" {
                of_key("GETRANGE", &range)
            } else {
                of_key(EXPORT, &[cursor])
            };
            let commands = [of_key("TYPE", &[]), of_key("PEXPIRETIME", &[]), piece];
            let replies = self.database.run(client, &self.key, commands, READ).await?;
            let [Value::Simple(kind), Value::Integer(expiry_ms), piece] = replies else {
                bail!(unreadable(&replies))
            };
            found.kind = Kind::ALL.map(Kind::name).into_iter().find(|name| *name == kind).unwrap_or("none");
            found.expiry_ms = expiry_ms.max(0).unsigned_abs();
            cursor = match piece {
                Value::Bulk(text) => {
                    found.add_text(&text);
                    if text.len() == CHUNK_BYTES { "1" } else { "0" }.into()
                }
                Value::Array(fields) => {
                    let [Value::Bulk(next), _, _, Value::Array(commands)] = &fields[..] else {
                        bail!(unreadable(&fields))
                    };
                    commands.iter().for_each(|command| found.add_elements(bulks(command)));
                    next.clone()
                }
                _ => "0".into(),
            };
            if cursor == "0" {
                return Ok(found);
            }
        }
    }
}

/// Reads a snapshot of a master, and passes its keys on in batches. Returns its libraries.
fn summarize(
    mut connection: Connection,
    scope: Scope,
    batches: &flume::Sender<Vec<Expected>>,
) -> Result<Digests> {
    let is_relative = connection.info("server")?.text("redis_version").starts_with("6.");
    connection.synchronize(None)?;
    let (mut batch, mut open, mut failure) = (Vec::new(), None, None);
    let mut digests = Vec::new();
    rdb::read_snapshot(receive::snapshot(connection), (paged::LENGTH_MAX, paged::LENGTH_MAX), |item| {
        match item {
            Item::Key { database, key, kind, expiry_ms } => {
                let (kind, horizon_ms) = (kind.map_or("module", Kind::name), now_ms() + SOON_MS);
                let expiry_ms = expiry_ms.map_or(0, |at| at.max(1).unsigned_abs());
                let summary = Summary { kind, expiry_ms, horizon_ms, ..Summary::default() };
                let database =
                    scope.database(database).unwrap_or_else(|error| failure.replace(error).and(None));
                open = database.map(|database| Expected { database, key, summary, is_relative });
            }
            Item::Piece(piece) => open
                .iter_mut()
                .for_each(|it: &mut Expected| it.summary.add_elements(piece.clone().command(Bytes::new()))),
            Item::Function(code) => digests.push(libraries::digest_of(&code)),
            _ => batch.extend(open.take()),
        }
        let is_over = failure.is_some()
            || (batch.len() == BATCH_KEYS && batches.send(std::mem::take(&mut batch)).is_err());
        if is_over { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    })?;
    let _ = batches.send(failure.map_or(Ok(batch), Err)?);
    digests.into_iter().collect()
}

#[derive(Default)]
struct Differences {
    count: u64,
    listed: Vec<String>,
    /// The libraries that differ.
    libraries: BTreeSet<String>,
}

impl Differences {
    fn add(&mut self, database: Database, key: &[u8], how: &str) {
        self.count += 1;
        if self.listed.len() < LISTED_MAX {
            self.listed.push(format!("the key {} of {database} {how}", shown(key)));
        }
    }
}

pub(super) async fn run(source: &Source, client: Client, scope: Scope, output: Output) -> Result<ExitCode> {
    let mut masters = Masters::connect(source, &[], scope)?;
    masters.ends(source)?;
    let (masters, mut libraries) = (masters.all, Vec::new());
    let (mut differences, bar) = (Differences::default(), bar("compared", None, Unit::Keys));
    for master in &masters {
        let (connection, (sender, batches)) = (source.connect_to(master)?, flume::bounded(1));
        let reader = std::thread::spawn(move || summarize(connection, scope, &sender));
        while let Ok(batch) = batches.recv_async().await {
            let compared = batch.into_iter().map(|expected| {
                let client = client.clone();
                async move { (expected.difference(&client).await, expected) }
            });
            for (difference, Expected { database, key, .. }) in executor::together(compared).await {
                difference?.into_iter().for_each(|how| differences.add(database, &key, how));
                bar.inc(1);
            }
        }
        libraries.extend(reader.join().expect("a panic ends the process")?);
    }
    differences.libraries = compare_libraries(&Target::new(client.clone(), scope)?, &libraries).await?;
    for (number, database) in (scope.only.map_or(0, |(from, _)| from)..).zip(scope.databases()) {
        find_extra(source, &masters, &client, (number, database), &mut differences).await?;
    }
    let (keys, Differences { count, mut listed, libraries }) = (bar.position(), differences);
    let all = count + libraries.len() as u64;
    listed.extend(libraries);
    bar.finish_and_clear();
    output.show(&json!({"keys": keys, "differences": all, "listed": listed}), || match count {
        0 if all == 0 => format!("the server and the cluster are equal in all {keys} keys"),
        0 => listed.join("\n"),
        _ => {
            let advice = match count >= keys {
                true => "Give the same options as for the copy, such as --sharded",
                false => "Keys that are written during a comparison differ too, so stop the writers first",
            };
            format!("{}\nkeys that differ: {count}; the server has {keys}. {advice}", listed.join("\n"))
        }
    });
    Ok(ExitCode::from(u8::from(all > 0)))
}

/// Describes the server's libraries that differ in the cluster, and the copied ones that the server no longer has.
async fn compare_libraries(target: &Target, expected: &[(String, String)]) -> Result<BTreeSet<String>> {
    let copied = match Note::find(target, target.converter.scope.databases()[0]).await {
        // A user who may only read can still compare a server without libraries.
        Err(error) if matches!(error.downcast_ref(), Some(ClientError::Refused(Refusal::Denied { .. }))) => {
            None
        }
        found => found?,
    };
    let copied = copied.map(|(note, _)| note.libraries).unwrap_or_default();
    if expected.is_empty() && copied.is_empty() {
        return Ok(BTreeSet::new());
    }
    let stored = libraries::stored(&target.client).await?;
    let differing = expected.iter().filter_map(|(name, digest)| match stored.get(name) {
        None => Some((name, "is missing in the cluster")),
        Some(found) => (found != digest).then_some((name, "has another code in the cluster")),
    });
    let extra = copied.iter().filter(|(name, it)| {
        !it.is_shared && stored.contains_key(*name) && expected.iter().all(|(own, _)| own != *name)
    });
    let all = differing.chain(extra.map(|(name, _)| (name, "is missing on the server")));
    Ok(all.map(|(name, how)| format!("the library {} {how}", shown(name.as_bytes()))).collect())
}

/// Asks the server's database with this number for each key of the cluster's.
async fn find_extra(
    source: &Source,
    masters: &[Master],
    client: &Client,
    (number, database): (u8, Database),
    differences: &mut Differences,
) -> Result<()> {
    let mut lister = Lister::new(
        client.clone(),
        database.keys(),
        List::of(Range::default()),
        None,
        ReadConsistency::Linearizable,
    );
    let mut connections = Vec::new();
    while lister.peek().await?.is_some() {
        for master in &masters[connections.len()..] {
            connections.push(source.connect_to(master)?);
        }
        let keys = Vec::from_iter(std::iter::from_fn(|| Some(lister.listing.pop()?.key)));
        for (Master { slots, .. }, connection) in masters.iter().zip(&mut connections) {
            let is_own = |key: &&Bytes| {
                slots.is_empty() || slots.iter().any(|(first, last)| (*first..=*last).contains(&slot_of(key)))
            };
            let questions =
                Vec::from_iter(keys.iter().filter(is_own).map(|key| command("EXISTS", [key.clone()])));
            // A server without this database has none of its keys.
            let has_database = number == 0 || connection.ask(&["SELECT", &number.to_string()]).is_ok();
            for (question, reply) in questions.iter().zip(connection.ask_all(&questions)?) {
                if let Value::Error(text) = &reply {
                    return Err(connection.refusal("EXISTS", text));
                }
                let key = &question[1];
                // It may have expired meanwhile.
                if (reply == Value::Integer(0) || !has_database)
                    && let [Value::Integer(ms)] =
                        database.run(client, key, [command("PTTL", [key.clone()])], READ).await?
                    && (ms == -1 || ms > TOLERANCE_MS.cast_signed())
                {
                    differences.add(database, key, "is missing on the server");
                }
            }
        }
    }
    Ok(())
}
