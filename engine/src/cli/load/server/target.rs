//! The follower's requests to the cluster: holds, replayed commands and flushes (`machine/replay.rs`).

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, bail};
use bytes::Bytes;
use engine_node::machine::names::FLUSH;
use engine_node::machine::replay::{Hold, NOT_HELD, Position, Replay};
use net::ClientError;
use net::keys::Range;
use net::keys::list::List;
use net::protocol::{Oversize, Program, ProgramCommand, ReadConsistency, Refusal};
use net::resp::Value;
use net::slot::SLOT_COUNT;
use net::transport::keys::Lister;

use super::Scope;
use super::connection::Interrupted;
use super::steps::{Converter, Diverged, Step, lacking_option, positioned};
use crate::cli::database::{self, Command, Database, ErrorReply, WRITE, command};
use crate::cli::load::part::{Limits, size};
use crate::cli::load::shown;
use crate::cli::load::writer::Unwritten;
use crate::cli::{Client, executor};

/// Time for which a replayed program is repeated. The server keeps the connection of a replica no longer.
const RETRY_MAX: Duration = Duration::from_secs(60);
pub(super) const LOST_HOLD: &str = "the cluster no longer takes the writes of this process";
pub(super) const LAPSED: &str = "the move has paused for about an hour";
/// Size of a command's position.
const POSITION_BYTES: usize = 16;

/// The commands for each database and slot, in their order.
pub(super) type Lanes = BTreeMap<(usize, Database, u16), Vec<(Position, Command)>>;

/// The cluster, for one epoch of one copy.
#[derive(Clone)]
pub(super) struct Target {
    pub client: Client,
    pub epoch: u64,
    pub copy: u64,
    pub converter: Converter,
}

/// True if the cluster may soon take what it has not taken now.
pub(super) fn is_passing(error: &ClientError) -> bool {
    use Refusal::{Conflict, Denied, DiskFull, Invalid, TooLarge};
    !matches!(
        error,
        ClientError::TooLarge { .. }
            | ClientError::Refused(
                Conflict { .. } | Denied { .. } | DiskFull { .. } | Invalid { .. } | TooLarge { .. }
            )
    )
}

impl Target {
    /// Returns a target that holds nothing yet.
    pub fn new(client: Client, scope: Scope) -> Result<Target> {
        let converter = Converter { scope, limits: Limits::of(&client)?, is_partial: false, open: None };
        Ok(Target { client, epoch: 0, copy: 0, converter })
    }

    fn replay(&self, database: Database) -> Replay {
        Replay { namespace: database.namespace, epoch: self.epoch, copy: self.copy, ..Replay::default() }
    }

    async fn send(
        &self,
        database: Database,
        slot: u16,
        replay: ProgramCommand,
        commands: Vec<Command>,
    ) -> Result<Value> {
        let mut program: Program = database.program(slot, commands);
        program.commands.insert(0, replay);
        match database::execute(&self.client, program, WRITE).await?.and_then(|mut replies| replies.pop()) {
            Some(Value::Error(text)) if text == NOT_HELD => {
                bail!(Interrupted(LOST_HOLD.into()))
            }
            reply => reply.context("the cluster's answer is empty"),
        }
    }

    /// Holds a database in the shard of a slot. Returns the last slot of that, and the hold that it had.
    async fn hold_at(
        &self,
        database: Database,
        slot: u16,
        length: Duration,
        note: Bytes,
    ) -> Result<(u16, Hold)> {
        let replay = Replay { hold_ms: length.as_millis().try_into()?, data: note, ..self.replay(database) };
        let reply = self.send(database, slot, replay.directive(), Vec::new()).await?;
        let (last_slot, found) = Hold::of_reply(&reply).ok_or_else(|| database::unreadable(&reply))?;
        if self.epoch != 0 && !replay.replaces(&found) {
            if found.epoch <= self.epoch {
                bail!(Diverged(LAPSED.into()));
            }
            bail!(Interrupted(LOST_HOLD.into()));
        }
        Ok((last_slot, found))
    }

    /// Returns the hold that has the note of a database.
    pub async fn look(&self, database: Database) -> Result<Hold> {
        let nobody = Target { epoch: 0, copy: 0, ..self.clone() };
        Ok(nobody.hold_at(database, first_slot(database), Duration::ZERO, Bytes::new()).await?.1)
    }

    /// Renews only that hold.
    pub async fn save(&self, database: Database, length: Duration, note: Bytes) -> Result<()> {
        self.swap(database, length, note).await.map(drop)
    }

    /// The same, and returns the hold that it has replaced.
    pub async fn swap(&self, database: Database, length: Duration, note: Bytes) -> Result<Hold> {
        Ok(self.hold_at(database, first_slot(database), length, note).await?.1)
    }

    /// Holds a database in all its shards.
    pub async fn hold(&self, database: Database, length: Duration, note: Bytes) -> Result<()> {
        each_shard(database, async |slot| Ok(self.hold_at(database, slot, length, note.clone()).await?.0))
            .await
    }

    /// Deletes all keys of a database. Only a later epoch may repeat that, because it fences this request.
    pub async fn flush(&self, database: Database) -> Result<()> {
        let flush = async |slot| {
            let reply = self
                .send(database, slot, self.replay(database).directive(), vec![command(FLUSH, [])])
                .await?;
            Ok(database::number(&reply)?.try_into()?)
        };
        each_shard(database, flush).await
    }

    /// Returns some key of a database.
    pub async fn any_key(&self, database: Database) -> Result<Option<Bytes>> {
        let first = List { limit: 1, ..List::of(Range::default()) };
        let mut lister =
            Lister::new(self.client.clone(), database.keys(), first, None, ReadConsistency::Linearizable);
        Ok(lister.peek().await?.map(|item| item.key.clone()))
    }

    /// Writes all lanes at the same time.
    pub async fn write(&self, lanes: Lanes) -> Result<()> {
        let written = lanes.into_iter().map(|((source, database, slot), commands)| {
            let target = self.clone();
            async move { target.write_lane(source, database, slot, &commands).await.map(drop) }
        });
        executor::together(written).await.into_iter().collect()
    }

    /// Returns the replies of the last program.
    async fn write_lane(
        &self,
        source: usize,
        database: Database,
        slot: u16,
        mut rest: &[(Position, Command)],
    ) -> Result<Value> {
        let replay = Replay { source: source.try_into()?, ..self.replay(database) };
        let (mut count_max, mut answered_at, mut replies) = (usize::MAX, Instant::now(), Value::Null);
        while let Some((_, first)) = rest.first() {
            let mut bytes = 0;
            let fits = |(_, command): &&(Position, Command)| {
                bytes += size(command) + POSITION_BYTES;
                bytes <= self.converter.program_bytes()
            };
            let batch = &rest[..rest.iter().take(count_max).take_while(fits).count().max(1)];
            let (directive, commands) =
                (replay.at(batch.iter().map(|it| it.0)), batch.iter().map(|it| it.1.clone()));
            let error = match self.send(database, slot, directive, commands.collect()).await {
                Ok(Value::Error(text)) => {
                    anyhow!(ErrorReply(text.split_once(' ').unwrap_or_default().1.to_owned()))
                }
                Ok(reply) => {
                    (rest, replies, answered_at) = (&rest[batch.len()..], reply, Instant::now());
                    count_max = count_max.saturating_mul(2);
                    continue;
                }
                Err(error) => error,
            };
            let is_of_one = error.is::<ErrorReply>()
                || matches!(
                    error.downcast_ref(),
                    Some(
                        ClientError::TooLarge { .. }
                            | ClientError::Refused(Refusal::TooLarge { what: Oversize::Key, .. })
                    )
                );
            match error.downcast_ref().is_some_and(is_passing) || error.is::<Interrupted>() {
                true if error.is::<Interrupted>() || answered_at.elapsed() > RETRY_MAX => return Err(error),
                true => executor::pause(Duration::from_millis(200)).await,
                // The commands may have met a limit together. Otherwise this finds the one that fails.
                false if is_of_one && batch.len() > 1 => count_max = batch.len() / 2,
                false => return Err(unwritten(database, first, error)),
            }
        }
        Ok(replies)
    }

    /// Gives the value of one key to another. The first is deleted last, so a repetition finds it, or has nothing left to do.
    pub async fn copy(
        &self,
        source: usize,
        from: (Database, Bytes),
        to: (Database, Bytes),
        removes: bool,
        offset: u64,
    ) -> Result<()> {
        let reads =
            ["DUMP", "PEXPIRETIME"].map(|name| (Position::default(), command(name, [from.1.clone()])));
        let mut replies = Vec::new();
        for read in reads.chunks(1) {
            replies.push(self.write_lane(source, from.0, from.0.slot_of(&from.1), read).await?);
        }
        let mut writes = Vec::new();
        if let [Value::Array(value), Value::Array(time)] = &replies[..]
            && let ([Value::Bulk(payload)], [Value::Integer(expiry_ms)]) = (&value[..], &time[..])
        {
            writes.push((to.0, self.converter.restore(&to.1, payload, (*expiry_ms).max(0).unsigned_abs())?));
        }
        writes.extend(removes.then(|| (from.0, vec![command("DEL", [from.1])])));
        for (database, commands) in writes {
            let mut lanes = Lanes::new();
            positioned(database, commands, offset)?
                .into_iter()
                .for_each(|step| _ = add(&mut lanes, source, step));
            self.write(lanes).await?;
        }
        Ok(())
    }
}

/// Says what to do about a write that the cluster has refused. A move that continues meets the same write again.
fn unwritten(database: Database, write: &Command, error: anyhow::Error) -> anyhow::Error {
    let key = if write[0] == "XGROUP" || write[0] == "BITOP" { &write[2] } else { &write[1] };
    let (name, cure) = (shown(&write[0]), "change the application, then copy again with --replace");
    let then = match (error.is::<ErrorReply>(), lacking_option(write)) {
        (true, Some(option)) => {
            return error.context(format!(
                "the server has executed {name} on {} with the option {option}, which RingKV lacks; {cure}",
                shown(key)
            ));
        }
        (true, None) => format!("run the same command again; if RingKV lacks what this write needs, {cure}"),
        (false, _) => "run the same command again".to_owned(),
    };
    Unwritten::key(database, key, error.context(format!("{name} has failed"))).explain(&then)
}

/// Adds a step to its lane. Returns it if it must wait for all lanes instead.
pub(super) fn add(lanes: &mut Lanes, source: usize, step: Step) -> Option<Step> {
    let Step::Write { database, slot, position, command } = step else { return Some(step) };
    lanes.entry((source, database, slot)).or_default().push((position, command));
    None
}

fn first_slot(database: Database) -> u16 {
    database.space.fixed_slot(database.namespace).unwrap_or(0)
}

/// Calls `visit` with a slot of each shard of a database. It returns the last slot of that shard, so a split is noticed.
async fn each_shard(database: Database, visit: impl AsyncFn(u16) -> Result<u16>) -> Result<()> {
    let mut slot = first_slot(database);
    while slot < SLOT_COUNT {
        slot = visit(slot).await? + 1;
        if database.space.fixed_slot(0).is_some() {
            break;
        }
    }
    Ok(())
}
