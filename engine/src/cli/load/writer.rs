//! Writes the parts of a file to the cluster.
//!
//! Invariants:
//! - A key gets its whole value at once, so writing it again has no further effect. A collection that fits into one
//!   transaction replaces its key there. A larger one is built under a temporary key, which is then renamed.
//! - A temporary key always has an expiry time, so none is left for good by a load that is killed.
//! - Each step watches the temporary key. So a collection is never completed after its start has expired, or with the
//!   elements of another load.
//! - To keep existing keys, the transaction that gives a key its value watches that the key is absent.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use bytes::Bytes;
use engine_node::machine::redis::rdb::{HRESTORE, PURGE};
use engine_node::scripting::library;
use net::protocol::{Oversize, Program, Refusal, Watched};
use net::resp::Value;
use net::slot::slot_of;
use net::{ClientError, PutOptions};

use super::part::{Key, Limits, Part, size, split};
use super::shown;
use crate::cli::backup::time::now_ms;
use crate::cli::database::{self, Command, Database, Space, WRITE, command};
use crate::cli::{Client, Declined, WriteLevel, executor};

/// Size of a transaction. A larger one would delay the other requests of its shard for long.
const PROGRAM_BYTES: usize = 256 << 10;
/// Time after its last change at which a temporary key expires.
const TEMPORARY_MS: &str = "900000";
/// A temporary key begins with up to this many bytes of its final name, so that the user's key patterns cover it.
const KEPT_NAME_BYTES: usize = 200;
const TEMPORARY_MARK: &str = ":ringkv-load:";
/// Time after which no node runs a replaced function any more. It exceeds the lease in `driver/script_calls.rs`.
const FUNCTIONS_WAIT: Duration = Duration::from_millis(100);

/// The numbers for the report.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Done {
    pub loaded: u64,
    pub expired: u64,
    pub kept: u64,
    pub unselected: u64,
    pub scripts: u64,
    pub libraries: u64,
    pub kept_libraries: u64,
}

/// Something that could not be written.
pub(super) struct Unwritten {
    what: String,
    error: anyhow::Error,
}

type Written = Result<(), Unwritten>;
/// A write. Its result is true if its key exists, and is kept.
type Request = Pin<Box<dyn Future<Output = Result<bool, Unwritten>>>>;

pub(super) struct Writer {
    client: Client,
    level: WriteLevel,
    limits: Limits,
    keeps_existing: bool,
    /// True if a library may replace one with the same name and other code.
    pub replaces_libraries: bool,
    /// The collection that has begun, unless it has expired.
    open: Option<Collection>,
    /// The transactions that are being filled, by database and slot.
    batches: BTreeMap<(Database, u16), Batch>,
    /// The requests of the current block. They are sent together, so they share commits.
    requests: Vec<Request>,
    pub done: Done,
}

/// A collection with the commands that were not sent yet.
struct Collection {
    key: Key,
    commands: Vec<Command>,
    bytes: usize,
    /// The name of its temporary key, and the version of that; 0 before the first reply.
    temporary: Option<(Bytes, u64)>,
    /// True for a hash with expiring fields. They begin to expire with [`PURGE`].
    has_times: bool,
}

/// Commands that write whole keys.
#[derive(Default)]
struct Batch {
    commands: Vec<Command>,
    bytes: usize,
}

impl Writer {
    pub fn new(client: Client, level: WriteLevel, limits: Limits, keeps_existing: bool) -> Writer {
        let (batches, requests, done) = Default::default();
        Writer {
            client,
            level,
            limits,
            keeps_existing,
            replaces_libraries: false,
            open: None,
            batches,
            requests,
            done,
        }
    }

    /// Writes a block. Afterwards only the end of a collection that continues in the next block is not written.
    pub async fn write(&mut self, parts: Vec<Part>) -> Written {
        let now_ms = now_ms();
        let libraries = self.done.libraries;
        for part in parts {
            self.add(part, now_ms).await?;
        }
        if self.done.libraries > libraries {
            executor::pause(FUNCTIONS_WAIT).await;
        }
        for (place, batch) in std::mem::take(&mut self.batches) {
            self.send(place, batch.commands, None);
        }
        let results = executor::together(self.requests.drain(..)).await;
        for is_kept in results {
            if is_kept? {
                self.done.loaded -= 1;
                self.done.kept += 1;
            }
        }
        Ok(())
    }

    /// Gives the unfinished collection up. If its temporary key cannot be deleted, it expires.
    pub async fn abandon(&mut self) {
        if let Some(Collection { key, temporary: Some((name, version)), .. }) = self.open.take() {
            let _ = step(&self.client, &key, (&name, version), vec![command("DEL", [name.clone()])]).await;
        }
    }

    async fn add(&mut self, part: Part, now_ms: u64) -> Written {
        match part {
            Part::String(key, _) | Part::Begin(key) if (1..=now_ms).contains(&key.expiry_ms) => {
                self.done.expired += 1;
            }
            // A put has only a time to live, which begins when it arrives. A command has the time of the expiry.
            Part::String(key, value)
                if key.database.space == Space::Sharded && key.expiry_ms == 0 && !self.keeps_existing =>
            {
                self.put(key, value);
            }
            Part::String(key, value) => {
                self.prepare(&key)?;
                let mut set = command("SET", [key.name.clone(), value]);
                set.extend(expiry(&key).into_iter().flat_map(|at| ["PXAT".into(), at]));
                self.batch(&key, vec![set]);
            }
            Part::Begin(key) => {
                self.prepare(&key)?;
                self.open = Some(Collection {
                    key,
                    commands: Vec::new(),
                    bytes: 0,
                    temporary: None,
                    has_times: false,
                });
            }
            Part::Elements(command) => self.extend(command).await?,
            Part::End => self.end().await?,
            Part::Abandon => self.abandon().await,
            Part::Unselected => self.done.unselected += 1,
            Part::Script(text) => {
                self.done.scripts += 1;
                self.store("a script", command("SCRIPT", ["LOAD".into(), text])).await?;
            }
            Part::Library(code) => self.load_library(code).await?,
        }
        Ok(())
    }

    /// Checks that commands can write a key.
    fn prepare(&self, key: &Key) -> Written {
        let (actual, limit) = (key.name.len() as u64, self.limits.key_bytes_max as u64);
        let checked = match actual > limit {
            true => Err(ClientError::TooLarge { what: Oversize::Key, actual, limit }.into()),
            false => key.database.checked().map(drop),
        };
        checked.map_err(|error| Unwritten::key(key.database, &key.name, error))
    }

    fn put(&mut self, Key { database, name, .. }: Key, value: Bytes) {
        let client = self.client.with_namespace(database.namespace);
        let options = PutOptions { ttl: None, consistency: self.level.into() };
        self.done.loaded += 1;
        self.requests.push(Box::pin(async move {
            let written = client.put_with(name.clone(), value, options).await;
            written.map(|_| false).map_err(|error| Unwritten::key(database, &name, error.into()))
        }));
    }

    /// Stores a script or a library.
    async fn store(&mut self, what: &str, command: Command) -> Written {
        let what = format!("{what} that begins with {}", shown(command.last().expect("it has a text")));
        let stored = async {
            let replies = database::execute(&self.client, library::program(command), WRITE).await?;
            database::first_error(&replies.unwrap_or_default()).map_or(Ok(()), |(_, error)| Err(error.into()))
        };
        stored.await.map_err(|error| Unwritten { what, error })
    }

    async fn load_library(&mut self, code: Bytes) -> Written {
        let mut load = command("FUNCTION", ["LOAD".into()]);
        load.extend(self.replaces_libraries.then(|| "REPLACE".into()).into_iter().chain([code.clone()]));
        match self.store("a library", load).await {
            Err(Unwritten { what, error }) if error.to_string().starts_with("ERR Library '") => {
                let dump = library::program(command("FUNCTION", ["DUMP".into()]));
                let stored = database::execute(&self.client, dump, WRITE).await;
                match stored.as_ref().map(Option::as_deref) {
                    Ok(Some([Value::Bulk(all)])) if library::is_loaded("function|load", &code, all) => {}
                    _ if self.keeps_existing => {
                        self.done.kept_libraries += 1;
                        return Ok(());
                    }
                    _ => {
                        let why =
                            "the cluster has another library with this name; --replace-libraries replaces it";
                        return Err(Unwritten {
                            what,
                            error: stored.err().unwrap_or_else(|| anyhow!(Declined(why.to_owned()))),
                        });
                    }
                }
            }
            stored => stored?,
        }
        self.done.libraries += 1;
        Ok(())
    }

    fn program_bytes(&self) -> usize {
        PROGRAM_BYTES.min(self.limits.value_bytes_max)
    }

    /// Returns the condition that a key is absent, if existing keys are kept.
    fn absence(&self, key: &Key) -> Option<Watched> {
        self.keeps_existing.then(|| key.database.watch(key.name.clone(), 0))
    }

    /// Adds the commands that write a whole key to the transaction of its slot.
    fn batch(&mut self, key: &Key, commands: Vec<Command>) {
        let place = (key.database, key.database.slot_of(&key.name));
        self.done.loaded += 1;
        if let Some(absence) = self.absence(key) {
            // The condition applies to a whole transaction, so the key cannot share one.
            self.send(place, commands, Some(absence));
            return;
        }
        let bytes: usize = commands.iter().map(|command| size(command)).sum();
        let mut batch = self.batches.remove(&place).unwrap_or_default();
        if batch.bytes > 0 && batch.bytes + bytes > self.program_bytes() {
            self.send(place, std::mem::take(&mut batch).commands, None);
        }
        batch.commands.extend(commands);
        batch.bytes += bytes;
        self.batches.insert(place, batch);
    }

    fn send(&mut self, (database, slot): (Database, u16), commands: Vec<Command>, absence: Option<Watched>) {
        let client = self.client.clone();
        self.requests.push(Box::pin(async move {
            let program =
                Program { watched: Vec::from_iter(absence), ..database.program(slot, commands.clone()) };
            let replies = database::execute(&client, program, WRITE).await;
            let replies = replies.map_err(|error| Unwritten::batch(database, &commands, error))?;
            let Some((position, error)) = replies.as_deref().and_then(database::first_error) else {
                return Ok(replies.is_none());
            };
            // An error does not undo the other commands, so the key may have a part of its elements.
            let name = &commands[position][1];
            let _ = database.run(&client, name, [command("DEL", [name.clone()])], WRITE).await;
            Err(Unwritten::key(database, name, error.into()))
        }));
    }

    /// Adds elements to the open collection.
    async fn extend(&mut self, mut command: Command) -> Written {
        let bytes_max = self.program_bytes();
        let Some(open) = &mut self.open else { return Ok(()) };
        command[1] = open.key.name.clone();
        open.has_times |= command[0] == HRESTORE;
        // The temporary key may be longer than the key.
        let margin = TEMPORARY_MARK.len() + 8;
        for command in split(command, bytes_max.saturating_sub(margin)) {
            let bytes = size(&command) + margin;
            if open.bytes > 0 && open.bytes + bytes > bytes_max {
                open.flush(&self.client, self.limits).await?;
            }
            open.commands.push(command);
            open.bytes += bytes;
        }
        Ok(())
    }

    async fn end(&mut self) -> Written {
        let bytes_max = self.program_bytes();
        let Some(open) = &mut self.open else { return Ok(()) };
        let (key, name) = (open.key.clone(), open.key.name.clone());
        let expire = expiry(&key).map(|at| command("PEXPIREAT", [name.clone(), at]));
        let purge = open.has_times.then(|| command(PURGE, [name.clone()]));
        let names = 2 + usize::from(open.has_times);
        if open.temporary.is_some() || (open.bytes > 0 && open.bytes + names * name.len() > bytes_max) {
            let (temporary, version) = open.flush(&self.client, self.limits).await?;
            let rename = command("RENAME", [temporary.clone(), name.clone()]);
            let mut commands = vec![rename, expire.unwrap_or_else(|| command("PERSIST", [name]))];
            commands.extend(purge);
            let mut watched = vec![key.database.watch(temporary.clone(), version)];
            watched.extend(self.absence(&key));
            if run_watching(&self.client, &key, watched, commands).await?.is_some() {
                self.done.loaded += 1;
            } else {
                // This step fails if the temporary key has changed. Otherwise the key exists.
                step(&self.client, &key, (&temporary, version), vec![command("DEL", [temporary.clone()])])
                    .await?;
                self.done.kept += 1;
            }
        } else if open.bytes > 0 {
            let commands = [command("DEL", [name])].into_iter().chain(open.commands.drain(..)).chain(expire);
            let commands = commands.chain(purge).collect();
            self.batch(&key, commands);
        }
        self.open = None;
        Ok(())
    }
}

impl Collection {
    /// Sends the commands to the temporary key. Returns its name and its version.
    async fn flush(&mut self, client: &Client, limits: Limits) -> Result<(Bytes, u64), Unwritten> {
        let (name, version) = self.temporary.get_or_insert_with(|| (temporary_name(&self.key, limits), 0));
        // An interrupted load may have left the key.
        let mut commands = Vec::from_iter((*version == 0).then(|| command("DEL", [name.clone()])));
        for mut command in self.commands.drain(..) {
            command[1] = name.clone();
            commands.push(command);
        }
        commands
            .extend([command("PEXPIRE", [name.clone(), TEMPORARY_MS.into()]), database::version_of(name)]);
        self.bytes = 0;
        let stepped = step(client, &self.key, (name, *version), commands).await;
        let found = stepped.and_then(|reply| {
            database::number(&reply).map_err(|error| Unwritten::key(self.key.database, &self.key.name, error))
        });
        // After an error the version is unknown.
        *version = *found.as_ref().unwrap_or(&0);
        Ok((name.clone(), found?))
    }
}

/// Runs commands if the temporary key of `key` still has this version, or if that is 0. Returns the last reply.
async fn step(
    client: &Client,
    key: &Key,
    (name, version): (&Bytes, u64),
    commands: Vec<Command>,
) -> Result<Value, Unwritten> {
    let watched = Vec::from_iter((version != 0).then(|| key.database.watch(name.clone(), version)));
    run_watching(client, key, watched, commands).await?.ok_or_else(|| {
        let error = anyhow!(
            "its temporary key {} has expired, or another load or client has changed it",
            shown(name)
        );
        Unwritten::key(key.database, &key.name, error)
    })
}

/// Runs commands in the slot of `key`. Returns the last reply; `None` if a watched key has changed.
async fn run_watching(
    client: &Client,
    key: &Key,
    watched: Vec<Watched>,
    commands: Vec<Command>,
) -> Result<Option<Value>, Unwritten> {
    let program = Program { watched, ..key.database.program(key.database.slot_of(&key.name), commands) };
    let replied = async {
        let Some(mut replies) = database::execute(client, program, WRITE).await? else {
            return anyhow::Ok(None);
        };
        match database::first_error(&replies) {
            Some((_, error)) => Err(error.into()),
            None => replies.pop().context("the cluster's answer is empty").map(Some),
        }
    };
    replied.await.map_err(|error| Unwritten::key(key.database, &key.name, error))
}

/// Returns the argument for the expiry time of a key, if it has one.
pub(super) fn expiry(key: &Key) -> Option<Bytes> {
    (key.expiry_ms != 0).then(|| key.expiry_ms.min(i64::MAX.unsigned_abs()).to_string().into())
}

/// Returns the name under which a collection is built. It belongs to the same slot, and is the same in every load.
fn temporary_name(key: &Key, limits: Limits) -> Bytes {
    let room = limits.key_bytes_max.saturating_sub(TEMPORARY_MARK.len() + 8).min(KEPT_NAME_BYTES);
    let start = [&key.name[..key.name.len().min(room)], TEMPORARY_MARK.as_bytes()].concat();
    // A hash tag cannot be added to every key, so this searches for an end that gives the slot.
    let (slot, mut name) = (slot_of(&key.name), start.clone());
    for number in 0_u32.. {
        name.truncate(start.len());
        name.extend((0..5).rev().map(|digit| b'a' + (number >> (4 * digit) & 15) as u8));
        if name != key.name && (key.database.space != Space::Sharded || slot_of(&name) == slot) {
            break;
        }
    }
    name.into()
}

impl Unwritten {
    pub fn key(database: Database, name: &[u8], error: anyhow::Error) -> Unwritten {
        Unwritten { what: format!("the key {} of {database}", shown(name)), error }
    }

    /// The refusal of a batch does not say which of its keys is the reason.
    fn batch(database: Database, commands: &[Command], error: anyhow::Error) -> Unwritten {
        let mut unwritten = Unwritten::key(database, &commands[0][1], error);
        if commands.iter().any(|command| command[1] != commands[0][1]) {
            unwritten.what.insert_str(0, "a batch of keys that begins with ");
        }
        unwritten
    }

    /// Returns an error that names the key, what must change before the key can be written, and `then`.
    pub fn explain(self, then: &str) -> anyhow::Error {
        let setting = |what: &Oversize| match what {
            Oversize::Key => "limits.key_bytes_max",
            Oversize::Value | Oversize::Batch | Oversize::Request => "limits.value_bytes_max",
        };
        let first = match self.error.downcast_ref() {
            Some(ClientError::TooLarge { what, actual, .. }) => {
                format!("raise {} to at least {actual} on all nodes and restart them, then ", setting(what))
            }
            Some(ClientError::Refused(Refusal::TooLarge { what, .. })) => {
                format!("raise {} on all nodes and restart them, then ", setting(what))
            }
            Some(ClientError::Refused(Refusal::DiskFull { .. })) => {
                "free disk space or add nodes, then ".to_owned()
            }
            Some(ClientError::Refused(Refusal::Denied { .. })) => {
                "use a user who may write it, and ".to_owned()
            }
            Some(ClientError::Refused(Refusal::Invalid { .. })) | None => {
                "correct the cause, then ".to_owned()
            }
            Some(_) => "when `ringkv status` shows a healthy cluster, ".to_owned(),
        };
        self.error.context(format!("cannot load {} ({first}{then})", self.what))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_temporary_key_has_the_slot_of_its_key() {
        let long = format!("{}{{tag}}", "x".repeat(300));
        for name in ["", "queue", "{user}:jobs", "open{", "a{}{b}", "}", &long] {
            for key_bytes_max in [30, 65536] {
                let key = Key { database: Database::sharded(0), name: name.to_owned().into(), expiry_ms: 0 };
                let temporary = temporary_name(&key, Limits { key_bytes_max, value_bytes_max: 1 });
                assert_eq!(slot_of(&temporary), slot_of(&key.name), "{name}");
                assert!(temporary != key.name && temporary.len() <= key_bytes_max, "{name}");
            }
        }
    }
}
