//! The record of a move in the cluster, the decisions that follow from it, and the end of a move.
//!
//! Invariant: the note says that a move ends before any of its databases takes other writes. So no later process replays a write
//! into such a database, or empties it.

use std::collections::BTreeSet;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use bytes::Bytes;
use engine_node::machine::replay::Hold;
use engine_node::machine::replay::closed::abandon_command;
use engine_node::machine::replay::stream::Place;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::connection::{Info, Master};
use super::follow::HOLD;
use super::libraries::Libraries;
use super::masters::Masters;
use super::steps::MOVED;
use super::target::{LAPSED, Target};
use super::{Scope, declined};
use crate::cli::backup::time::now_ms;
use crate::cli::database::Database;
use crate::cli::{Client, Output};

/// Takes the place of the note of an abandoned move. A finished move leaves nothing.
pub(super) const ABANDONED: &str = "abandoned";
pub(super) const MISSED: &str =
    "the server no longer has the missed writes; to keep more, raise its `repl-backlog-size`";

/// What the cluster has of the server. It is stored in the hold of the move's first database.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Note {
    /// The address in the URL.
    pub address: String,
    pub scope: Scope,
    pub streams: Vec<Progress>,
    /// Set if only a new copy can continue the move, with the reason.
    pub diverged: Option<String>,
    /// The databases into which the move may have put keys.
    pub written: BTreeSet<u8>,
    /// True if the process that has written this runs with `--finish`.
    pub is_finishing: bool,
    /// False if the move began below level 9, so that other clients may have written to its databases.
    #[serde(default)]
    pub is_exclusive: bool,
    #[serde(default)]
    pub libraries: Libraries,
    #[serde(default)]
    pub ending: Option<End>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Progress {
    pub master: Master,
    /// The id of the server's history.
    pub history: String,
    /// `None` until the snapshot is complete.
    pub place: Option<Place>,
    pub planned: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum End {
    Finished,
    Abandoned,
}

impl Progress {
    /// Returns why a server with this `INFO` lacks writes that the cluster may have, if it does.
    fn loss(&self, info: &Info) -> Option<&'static str> {
        if info.text("master_replid") == self.history {
            (info.number("master_repl_offset") < self.planned).then_some("it is behind the cluster")
        } else if info.text("master_replid2") == self.history {
            (info.number("second_repl_offset") <= self.planned)
                .then_some("it has lost its last writes in a failover or a restart")
        } else {
            Some("it was restarted or replaced")
        }
    }
}

/// Returns an epoch and a number for a copy that replace those of a hold.
pub(super) fn epoch_after(hold: &Hold) -> u64 {
    (hold.epoch.max(hold.copy) + 1).max(now_ms() * 1000 + u64::from(std::process::id() % 1000))
}

impl Note {
    /// Returns the note of a move that is under way.
    pub fn of(hold: &Hold) -> Option<Note> {
        serde_json::from_slice(&hold.note).ok()
    }

    /// Returns the move that is under way into a database, with the hold of its note.
    pub async fn find(target: &Target, database: Database) -> Result<Option<(Note, Hold)>> {
        for namespace in [database.namespace, 0] {
            let hold = target.look(Database { namespace, ..database }).await?;
            if let Some(note) = Note::of(&hold).filter(|note| note.scope.databases().contains(&database)) {
                return Ok(Some((note, hold)));
            }
        }
        Ok(None)
    }

    pub fn is_complete(&self) -> bool {
        self.streams.iter().all(|it| it.place.is_some())
    }

    /// Returns the command that gives this move up.
    pub fn way_out(&self) -> String {
        abandon_command((self.scope.space(), self.scope.databases()[0].namespace))
    }

    /// Returns why the move needs a new copy, if it does. Fails if that would delete data that the server lacks.
    pub fn why_copy(&self, hold: &Hold, address: &str, masters: &Masters) -> Result<Option<String>> {
        let has = |info: &Info, it: &Progress| {
            ["master_replid", "master_replid2"].iter().any(|id| info.text(id) == it.history)
        };
        let is_related = masters.infos.iter().any(|info| self.streams.iter().any(|it| has(info, it)));
        if !is_related && self.address != address {
            bail!(self.is_in_the_way());
        }
        let loss = self.streams.iter().find_map(|progress| {
            let number = masters.all.iter().position(|it| it.slots == progress.master.slots)?;
            Some((&masters.all[number].address, progress.loss(&masters.infos[number])?))
        });
        let has_data = self.is_complete() && !(self.written.is_empty() && self.libraries.is_empty());
        if let Some((address, why)) = loss.filter(|_| has_data) {
            bail!(declined(format!(
                "the cluster may have the only copy of data that {address} lacks, because {why}; nothing was deleted. To keep \
                 the cluster's keys, end the move with `{}`. To delete them and copy the server again, start the move with \
                 --replace",
                self.way_out()
            )));
        }
        let has_moved =
            !masters.all.iter().map(|it| &it.slots).eq(self.streams.iter().map(|it| &it.master.slots));
        // The server would answer a request for these writes with a snapshot, for which it forks.
        let is_missed = self.streams.iter().zip(&masters.infos).any(|(it, info)| {
            it.place.is_some_and(|place| place.offset + 1 < info.number("repl_backlog_first_byte_offset"))
        });
        let why = (self.diverged.as_deref())
            .or(has_moved.then_some(MOVED))
            .or((!self.is_complete()).then_some("the last copy has not finished"))
            .or(loss.map(|_| "the server has another history"))
            .or((hold.left_ms == 0).then_some(LAPSED))
            .or(is_missed.then_some(MISSED));
        if let Some(why) = why.filter(|_| !self.is_exclusive) {
            bail!(declined(format!(
                "the move needs a new copy, because {why}. An earlier version has begun it, so its databases may have writes \
                 of other clients; to delete all their keys, start the move with --replace"
            )));
        }
        Ok(why.map(str::to_owned))
    }

    /// Returns the error for another move into one of its databases.
    pub fn is_in_the_way(&self) -> anyhow::Error {
        declined(format!(
            "a move from {} with other options or from another server is under way; repeat its command, end it with --finish, \
             or give it up with `{}`",
            self.address,
            self.way_out()
        ))
    }

    /// Fences the process that has the hold. Returns false if that has stored a later note than this one, which is from the `seen`
    /// hold. A flush before the later place must not be repeated, because the writes after it would not be.
    pub async fn take_over(&self, target: &Target, seen: &Hold, is_finishing: bool) -> Result<bool> {
        let databases = self.scope.databases();
        // This note may be outdated. So if this process ends here, the next one must empty all databases, and copy again.
        let diverged = Some("a `ringkv load` has ended while it took the move over".to_owned());
        let written = databases.iter().map(|it| it.namespace).collect();
        let unsure = serde_json::to_vec(&Note { diverged, written, is_finishing, ..self.clone() })?;
        let found = target.swap(databases[0], HOLD, unsure.into()).await?;
        let newest = Note::of(&found).context("the move has ended meanwhile")?;
        target.save(databases[0], HOLD, serde_json::to_vec(&Note { is_finishing, ..newest })?.into()).await?;
        Ok(found.note == seen.note)
    }

    /// Fences the process that has the hold with this note of a new copy, and takes from its last note what the earlier copy has
    /// written. If it has just ended the move, nothing may be deleted.
    pub async fn inherit(&mut self, target: &Target) -> Result<()> {
        // If this process ends here, the next one must delete nothing on the word of an outdated note.
        self.written.clear();
        self.libraries.clear();
        let found = target.swap(self.scope.databases()[0], HOLD, serde_json::to_vec(&*self)?.into()).await?;
        let last = Note::of(&found).filter(|it| it.ending.is_none());
        (self.written, self.libraries) = last.map(|it| (it.written, it.libraries)).unwrap_or_default();
        self.libraries.values_mut().for_each(|it| it.sources.clear());
        Ok(())
    }

    /// Ends the move, so that its databases take the writes of all clients. A repetition does what is left.
    pub async fn end(&self, target: &Target, end: End) -> Result<()> {
        // New numbers also replace a hold that has lapsed.
        let [ending, ended] = [1, 2].map(|step| Target { copy: target.epoch + step, ..target.clone() });
        let (note, databases) = (Note { ending: Some(end), ..self.clone() }, self.scope.databases());
        ending.hold(databases[0], Duration::ZERO, serde_json::to_vec(&note)?.into()).await?;
        for database in &databases[1..] {
            if Note::of(&target.look(*database).await?).is_none() {
                ending.hold(*database, Duration::ZERO, Bytes::new()).await?;
            }
        }
        let last = if end == End::Abandoned { ABANDONED } else { "" };
        ended.save(databases[0], Duration::ZERO, last.into()).await
    }
}

/// `--abandon`: ends the move into the first of these databases that has one. It needs no server.
pub(super) async fn abandon(client: Client, scopes: &[Scope], output: Output) -> Result<ExitCode> {
    for scope in scopes {
        let target = Target::new(client.clone(), *scope)?;
        let Some((note, hold)) = Note::find(&target, scope.databases()[0]).await? else { continue };
        note.end(&Target { epoch: epoch_after(&hold), ..target }, End::Abandoned).await?;
        let state = match note.is_complete() {
            true => "the copied keys stay, but may lack the server's last writes",
            false => {
                "the copy was not complete, so the cluster has only some keys, and perhaps only a part of one"
            }
        };
        output.show(&json!({"state": "abandoned", "is_complete": note.is_complete()}), || {
            format!(
                "the move from {} is abandoned, and its databases take writes again\n{state}",
                note.address
            )
        });
        return Ok(ExitCode::SUCCESS);
    }
    // The database may be closed although the shard with the note has been lost.
    for scope in scopes {
        let (target, database) = (Target::new(client.clone(), *scope)?, scope.databases()[0]);
        let hold = target.look(database).await?;
        let epoch = epoch_after(&hold);
        if Note::of(&hold).is_none() {
            Target { epoch, copy: epoch, ..target }.hold(database, Duration::ZERO, hold.note).await?;
        }
    }
    bail!(declined(format!(
        "no move into {} is under way; to give up another one, name its database with --namespace",
        scopes[0].databases()[0]
    )))
}
