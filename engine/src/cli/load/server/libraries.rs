//! The function libraries of a move. All applications of a cluster share them, so the note records which ones are copies.
//!
//! Invariants:
//! - Without `--replace`, a move replaces or deletes a library only while it has code that came from the server.
//! - The stored note has the digest of a code before the cluster has that code, so any suffix of the stream may be repeated.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context, Result, anyhow, bail};
use bytes::Bytes;
use engine_node::machine::redis::{decode_libraries, in_known_version};
use engine_node::scripting::library::{self, NO_LIBRARY};
use net::protocol::NAMESPACES;
use net::resp::Value;
use serde::{Deserialize, Serialize};

use super::note::Note;
use super::target::Target;
use crate::cli::Client;
use crate::cli::database::{self, Command, Database, Space, WRITE, command};
use crate::cli::load::shown;

/// Limit on the codes in one payload. A cluster takes less.
const CODE_BYTES_MAX: usize = 64 << 20;

/// The libraries that the server has, by name.
pub(super) type Libraries = BTreeMap<String, Copied>;
/// The digests of codes, by the names of their libraries.
pub(super) type Digests = BTreeMap<String, String>;

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Copied {
    /// The digests of the codes that the cluster may have from the server.
    digests: BTreeSet<String>,
    /// The masters that have the library. Each master of a Redis Cluster has its own.
    pub sources: BTreeSet<usize>,
    /// True if the cluster had the same library before, so that another application may use it.
    pub is_shared: bool,
}

/// What a command of a master does to its libraries, in this order.
#[derive(Debug, Default)]
pub(super) struct Change {
    flushes: bool,
    deletes: Option<String>,
    pub loads: Digests,
    /// The command for the cluster. A repetition has no further effect.
    pub command: Option<Command>,
}

pub(super) fn digest_of(code: &[u8]) -> Result<(String, String)> {
    let name = script::library_name(code).map_err(|why| anyhow!("cannot copy a library: {why}"))?;
    Ok((name, script::Sha::of(code).to_string()))
}

fn digests_in(payload: &Bytes) -> Result<Digests> {
    let codes = decode_libraries(&in_known_version(payload.clone()), CODE_BYTES_MAX);
    codes.map_err(|why| anyhow!("cannot read libraries: {why}"))?.iter().map(|code| digest_of(code)).collect()
}

impl Change {
    /// Converts a `SCRIPT` or `FUNCTION` command.
    pub fn of(args: Command) -> Result<Change> {
        let is =
            |at: usize, word: &str| args.get(at).is_some_and(|it| it.eq_ignore_ascii_case(word.as_bytes()));
        let function = |words: [Bytes; 3]| Some(command("FUNCTION", words));
        let none = Change::default();
        Ok(match &args[2..] {
            _ if !is(0, "function") => Change { command: Some(args.clone()), ..none },
            _ if is(1, "flush") => Change { flushes: true, ..none },
            [name] if is(1, "delete") => {
                Change { deletes: Some(String::from_utf8_lossy(name).into()), ..none }
            }
            [.., code] if is(1, "load") => Change {
                loads: [digest_of(code)?].into(),
                command: function(["LOAD".into(), "REPLACE".into(), code.clone()]),
                ..none
            },
            [payload, ..] if is(1, "restore") => Change {
                flushes: is(3, "flush"),
                loads: digests_in(payload)?,
                command: function(["RESTORE".into(), payload.clone(), "REPLACE".into()]),
                ..none
            },
            _ => bail!("the server has executed FUNCTION {}, which RingKV lacks", shown(&args[1])),
        })
    }

    /// Notes the libraries that the master no longer has. Returns true if there may be some.
    pub fn remove(&self, libraries: &mut Libraries, source: usize) -> bool {
        for (name, copied) in libraries {
            if (self.flushes && !self.loads.contains_key(name)) || self.deletes.as_ref() == Some(name) {
                copied.sources.remove(&source);
            }
        }
        self.flushes || self.deletes.is_some()
    }

    /// Returns a library that the change would replace, although its `stored` code has not come from the server.
    pub async fn conflict(&self, target: &Target, note: &Note, stored: &Digests) -> Result<Option<&str>> {
        for (name, digest) in &self.loads {
            if let Some(old) = stored.get(name).filter(|old| *old != digest)
                && !has_copied(note, name, old)
                && !other_move_has_copied(target, note, name, old).await?
            {
                return Ok(Some(name));
            }
        }
        Ok(None)
    }

    /// Notes the codes that the cluster is about to get.
    pub fn add(&self, libraries: &mut Libraries, source: usize, stored: &Digests) {
        for (name, digest) in &self.loads {
            let old = stored.get(name);
            let new = || Copied { is_shared: old == Some(digest), ..Copied::default() };
            let copied = libraries.entry(name.clone()).or_insert_with(new);
            copied.digests.retain(|it| Some(it) == old);
            copied.digests.insert(digest.clone());
            copied.sources.insert(source);
        }
    }
}

fn has_copied(note: &Note, name: &str, digest: &str) -> bool {
    note.libraries.get(name).is_some_and(|it| it.digests.contains(digest))
}

/// True if the move of another database of the same server has loaded a code. Its follower may be ahead of this one.
async fn other_move_has_copied(target: &Target, own: &Note, name: &str, digest: &str) -> Result<bool> {
    let is_related = |note: &Note| {
        note.streams.iter().any(|one| own.streams.iter().any(|other| one.history == other.history))
    };
    for space in [Space::OneShard, Space::Sharded] {
        for namespace in 0..NAMESPACES {
            let note = Note::of(&target.look(Database { space, namespace }).await?);
            if note.is_some_and(|note| is_related(&note) && has_copied(&note, name, digest)) {
                return Ok(true);
            }
        }
    }
    Ok(false)
}

/// Deletes the copied libraries that no master has, and forgets them.
pub(super) async fn prune(client: &Client, libraries: &mut Libraries) -> Result<()> {
    if libraries.values().all(|it| !it.sources.is_empty()) {
        return Ok(());
    }
    let stored = stored(client).await?;
    for (name, copied) in libraries.iter().filter(|(_, it)| it.sources.is_empty() && !it.is_shared) {
        if stored.get(name).is_some_and(|digest| copied.digests.contains(digest)) {
            run(client, command("FUNCTION", ["DELETE".into(), name.clone().into()])).await?;
        }
    }
    libraries.retain(|_, it| !it.sources.is_empty());
    Ok(())
}

/// Returns the libraries of the cluster.
pub(super) async fn stored(client: &Client) -> Result<Digests> {
    match run(client, command("FUNCTION", ["DUMP".into()])).await? {
        Value::Bulk(payload) => digests_in(&payload),
        other => Err(database::unreadable(&other)),
    }
}

/// Runs a command on the stored scripts or functions.
pub(super) async fn run(client: &Client, args: Command) -> Result<Value> {
    let what = format!("{} {} has failed", shown(&args[0]), shown(&args[1..].join(&b' ')));
    let replies = database::execute(client, library::program(args), WRITE).await.context(what.clone())?;
    match replies.and_then(|mut all| all.pop()).context("the cluster's answer is empty")? {
        Value::Error(text) if !text.starts_with(NO_LIBRARY) => bail!("{what}: {text}"),
        reply => Ok(reply),
    }
}
