//! Copies a server and follows it. A **session** lasts until any connection fails; the next one begins from the [`Note`] in the
//! cluster, like a new process.
//!
//! Invariants:
//! - The cluster has all writes up to the note's place, and none beyond its `planned` offset.
//! - Keys are deleted only with `--replace`, or if a hold that has not lapsed says that they are a copy of this server.

use std::collections::BTreeSet;
use std::io;
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, bail};
use engine_node::cluster::level;
use engine_node::machine::redis::rdb::SnapshotError;
use engine_node::machine::replay::Hold;
use engine_node::machine::replay::stream::Place;
use flume::Receiver;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::connection::{Connection, Info, Interrupted, Master, Source};
use super::feed::{Block, Feed};
use super::lag::{self, Gauge};
use super::steps::{Converter, Diverged, Step};
use super::target::{self, Lanes, Target};
use super::{Options, Scope};
use crate::cli::database::Database;
use crate::cli::dump::now_ms;
use crate::cli::load::part::Limits;
use crate::cli::load::{shown, whereabouts, writer};
use crate::cli::{Client, Declined, Output, executor};

/// Time for which a move can be continued without a follower. Expired keys keep their space for so long.
const HOLD: Duration = Duration::from_secs(3600);
const RENEW: Duration = Duration::from_secs(60);
const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// Number of copies in a row that may end before the cluster has caught up.
const COPIES_MAX: u32 = 5;
const BUFFER_ADVICE: &str = "if the server's log says that it has closed a replica for its output buffer, raise that limit, as in \
                             `CONFIG SET client-output-buffer-limit \"replica 4gb 0 0\"`";

/// What the cluster has of the server.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct Note {
    /// The address in the URL.
    address: String,
    scope: Scope,
    streams: Vec<Progress>,
    /// Set if only a new copy can continue the move, with the reason.
    diverged: Option<String>,
    /// The databases into which the move may have put keys. It empties no others, because other applications may use them by now.
    written: BTreeSet<u8>,
    /// True if the process that has written this runs with `--finish`.
    is_finishing: bool,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
struct Progress {
    master: Master,
    /// The id of the server's history.
    history: String,
    /// `None` until the snapshot is complete.
    place: Option<Place>,
    planned: u64,
}

/// A master that has begun to send, its history, and the offset of its snapshot.
type Opened = (Connection, String, Option<u64>);

struct Follower<'a> {
    source: Source,
    options: &'a Options,
    output: Output,
    target: Target,
    /// `None` until this process has begun or continued a move.
    note: Option<Note>,
    /// The copies since the cluster has last caught up.
    copies: u32,
}

impl Progress {
    /// Returns why a server with this `INFO replication` cannot continue the stream, if that is known before it is asked.
    fn obstacle(&self, info: &Info) -> Option<&'static str> {
        let is_inherited = info.text("master_replid2") == self.history;
        match self.place {
            None => Some("the last copy has not finished"),
            _ if info.text("master_replid") == self.history => None,
            _ if is_inherited && self.planned < info.number("second_repl_offset") => None,
            _ if is_inherited => Some("the new master lacks writes that the cluster has from the old one"),
            _ => Some("the server was restarted or replaced"),
        }
    }
}

fn is_passing(error: &anyhow::Error) -> bool {
    error.chain().any(|cause| {
        cause.is::<io::Error>()
            || cause.is::<Interrupted>()
            || matches!(cause.downcast_ref(), Some(SnapshotError::Io(_)))
            || cause.downcast_ref().is_some_and(target::is_passing)
    })
}

fn declined(why: String) -> anyhow::Error {
    anyhow!(Declined(why))
}

pub(super) async fn run(
    source: Source,
    client: Client,
    scope: Scope,
    options: &Options,
    output: Output,
) -> Result<ExitCode> {
    writer::require(&client, level::REPLAYS, "the writes of a running server").await?;
    let converter = Converter { scope, limits: Limits::of(&client)?, is_partial: false, open: None };
    let target = Target { client, epoch: 0, copy: 0, converter };
    let (mut follower, mut said) =
        (Follower { source, options, output, target, note: None, copies: 0 }, String::new());
    loop {
        let begun = Instant::now();
        let error = match follower.session().await {
            Ok(()) => return Ok(ExitCode::SUCCESS),
            Err(error) if follower.note.is_none() => return Err(error),
            Err(error) => error,
        };
        if let (Some(Diverged(why)), Some(note)) = (error.downcast_ref(), &mut follower.note) {
            note.diverged = Some(why.clone());
            continue;
        }
        if !is_passing(&error) || options.finish {
            return Err(error);
        }
        let advice = if follower.copies > 0 && error.to_string().contains("connection") {
            format!("; {BUFFER_ADVICE}")
        } else {
            String::new()
        };
        let text = format!("ringkv: {error:#}; trying again{advice}");
        let is_new = text != std::mem::replace(&mut said, text.clone()) || begun.elapsed() > 10 * RETRY_PAUSE;
        // The next session says why a hold was lost.
        if is_new && error.to_string() != target::LOST_HOLD {
            eprintln!("{text}");
        }
        // The server may be away for longer than a hold lasts.
        if follower
            .target
            .look(scope.databases()[0])
            .await
            .is_ok_and(|it| it.left_ms < (HOLD - RENEW).as_millis() as u64)
        {
            let _ = follower.hold_all().await;
        }
        executor::pause(RETRY_PAUSE).await;
    }
}

impl Follower<'_> {
    fn scope(&self) -> Scope {
        self.target.converter.scope
    }

    async fn session(&mut self) -> Result<()> {
        let hold = self.target.look(self.scope().databases()[0]).await?;
        let stored = serde_json::from_slice::<Note>(&hold.note).ok();
        if self.note.is_some() && hold.epoch > self.target.epoch {
            if stored.is_some_and(|note| !note.is_finishing) {
                bail!(declined("another `ringkv load` has taken the move over".into()));
            }
            self.output.show(&json!({"state": "finished"}), || {
                "`--finish` has taken over, so this follower ends".to_owned()
            });
            return Ok(());
        }
        let stored = stored.filter(|_| hold.left_ms > 0);
        let earlier = match &self.note {
            Some(own) => stored.map(|note| Note { diverged: own.diverged.clone(), ..note }),
            None => stored.filter(|_| !self.options.replace),
        };
        let known =
            Vec::from_iter(earlier.iter().flat_map(|it| &it.streams).map(|it| it.master.address.clone()));
        let source = self.source.clone();
        let (masters, connections, infos) = executor::blocking(move || connect(&source, &known)).await?;
        let why_copy = self.plan(earlier.as_ref(), &hold, &masters, &infos).await?;
        let written = earlier.as_ref().map(|note| note.written.clone());
        let after = earlier.filter(|_| why_copy.is_none());
        let streams = after.as_ref().map(|note| note.streams.clone());
        let opened = executor::blocking(move || synchronize(connections, streams)).await?;
        self.target.converter.is_partial = masters.len() > 1;
        let epoch = (hold.epoch + 1).max(now_ms() * 1000 + u64::from(std::process::id() % 1000));
        let places = match after {
            Some(note) if opened.iter().all(|(.., snapshot)| snapshot.is_none()) => {
                (self.target.epoch, self.target.copy) = (epoch, hold.copy);
                self.resume(note, &masters, &opened).await?
            }
            Some(note) => {
                self.note = Some(note);
                self.target.epoch = hold.epoch;
                bail!(Diverged(
                    "the server no longer has the missed writes; to keep more, raise its `repl-backlog-size`"
                        .into()
                ));
            }
            None => {
                (self.target.epoch, self.target.copy) = (epoch, epoch);
                self.begin(why_copy.zip(written), &masters, &opened).await?
            }
        };
        let ends = infos.iter().map(|info| info.number("master_repl_offset")).collect();
        let (blocks, gauge) = self.start_feeds(masters, opened, &places);
        self.apply(&blocks, &gauge, ends).await
    }

    /// Decides whether the move continues. Returns why it needs another copy, or fails if that must not delete what is there.
    async fn plan(
        &self,
        earlier: Option<&Note>,
        hold: &Hold,
        masters: &[Master],
        infos: &[Info],
    ) -> Result<Option<String>> {
        let Some(note) = earlier else {
            let lapsed =
                if hold.note.is_empty() { "" } else { "; the earlier move was not continued within an hour" };
            let is_finished = hold.epoch > 0 && hold.note.is_empty();
            if self.options.finish {
                let done = if is_finished { "; the last one is already finished" } else { "" };
                bail!(declined(format!(
                    "no move into these databases is under way{lapsed}{done}; to finish another, give the same options as with \
                     --follow, such as --sharded"
                )));
            }
            let lapsed = if is_finished {
                "; an earlier move is finished, so they may be newer than the server's"
            } else {
                lapsed
            };
            for database in
                self.scope().databases().into_iter().filter(|_| !self.options.replace || self.note.is_some())
            {
                if let Some(key) = self.target.any_key(database).await? {
                    bail!(declined(format!(
                        "nothing was written, because {database} has keys, such as {}{lapsed}; copy one database at a time \
                         into an empty one, as in redis://HOST/0 --namespace 5, or add --replace, which empties all target databases",
                        shown(&key)
                    )));
                }
                if self.target.look(database).await?.left_ms > 0 {
                    bail!(declined(format!(
                        "another move into {database} is under way; end it with --finish, or add --replace"
                    )));
                }
            }
            return Ok(None);
        };
        let has = |info: &Info, it: &Progress| {
            ["master_replid", "master_replid2"].iter().any(|id| info.text(id) == it.history)
        };
        let is_related = infos.iter().any(|info| note.streams.iter().any(|it| has(info, it)));
        if note.scope != self.scope() || !(is_related || note.address == self.source.address) {
            bail!(declined(format!(
                "a move from {} with other options or from another server is under way; repeat its command, or add --replace to \
                 delete what it has copied",
                note.address
            )));
        }
        let has_moved =
            !masters.iter().map(|it| &it.slots).eq(note.streams.iter().map(|it| &it.master.slots));
        let obstacle = note.streams.iter().zip(infos).find_map(|(progress, info)| progress.obstacle(info));
        let why = note
            .diverged
            .as_deref()
            .or(has_moved.then_some("slots of the Redis Cluster have moved"))
            .or(obstacle);
        if let Some(why) = why.filter(|_| self.options.finish) {
            bail!(declined(format!(
                "the move cannot be finished, because {why}; run it with --follow until it has caught up"
            )));
        }
        Ok(why.map(str::to_owned))
    }

    async fn resume(&mut self, mut note: Note, masters: &[Master], opened: &[Opened]) -> Result<Vec<Place>> {
        for ((progress, master), (_, history, _)) in note.streams.iter_mut().zip(masters).zip(opened) {
            (progress.master, progress.history) = (master.clone(), history.clone());
        }
        let places = note.streams.iter().filter_map(|it| it.place).collect();
        self.note =
            Some(Note { address: self.source.address.clone(), is_finishing: self.options.finish, ..note });
        self.hold_all().await?;
        eprintln!("ringkv: continuing with the writes of {}", self.source.address);
        Ok(places)
    }

    /// Begins a copy. If it is not the first, `again` has the reason, and the databases of the earlier ones.
    async fn begin(
        &mut self,
        again: Option<(String, BTreeSet<u8>)>,
        masters: &[Master],
        opened: &[Opened],
    ) -> Result<Vec<Place>> {
        self.copies += 1;
        if let Some((why, _)) = &again {
            if self.copies > COPIES_MAX {
                bail!(
                    "the cluster has not caught up in {COPIES_MAX} copies, and again {why}; {BUFFER_ADVICE}"
                );
            }
            eprintln!("ringkv: copying all keys again, because {why}");
        }
        let progress = |(master, (_, history, _)): (&Master, &Opened)| Progress {
            master: master.clone(),
            history: history.clone(),
            place: None,
            planned: 0,
        };
        let streams = masters.iter().zip(opened).map(progress).collect();
        let replaced =
            self.scope().databases().into_iter().filter(|_| self.options.replace).map(|it| it.namespace);
        let written = again.map_or_else(|| replaced.collect(), |(_, written)| written);
        let (address, scope) = (self.source.address.clone(), self.scope());
        self.note = Some(Note { address, scope, streams, diverged: None, written, is_finishing: false });
        self.hold_all().await?;
        self.flush(scope.databases()).await?;
        self.note().written.clear();
        Ok(opened.iter().map(|(.., offset)| Place { offset: offset.unwrap_or(0), database: 0 }).collect())
    }

    async fn flush(&mut self, mut databases: Vec<Database>) -> Result<()> {
        databases.retain(|it| self.note().written.contains(&it.namespace));
        for database in databases {
            self.target.flush(database).await?;
        }
        Ok(())
    }

    fn note(&mut self) -> &mut Note {
        self.note.as_mut().expect("the session has begun")
    }

    /// Renews all holds. The first one has the note.
    async fn hold_all(&mut self) -> Result<()> {
        let mut note = serde_json::to_vec(self.note())?.into();
        for database in self.scope().databases() {
            self.target.hold(database, HOLD, std::mem::take(&mut note)).await?;
        }
        Ok(())
    }

    async fn save(&mut self) -> Result<()> {
        let note = serde_json::to_vec(self.note())?.into();
        self.target.save(self.scope().databases()[0], HOLD, note).await
    }

    fn start_feeds(
        &self,
        masters: Vec<Master>,
        opened: Vec<Opened>,
        places: &[Place],
    ) -> (Receiver<Result<Block>>, Arc<Gauge>) {
        let (blocks, receiver) = flume::bounded(masters.len().min(4));
        let is_copying = opened.iter().any(|(.., snapshot)| snapshot.is_some());
        let applied =
            places.iter().map(|place| AtomicU64::new(if is_copying { 0 } else { place.offset })).collect();
        let gauge = Arc::new(Gauge { applied, is_copying: is_copying.into(), ..Gauge::default() });
        for (source, ((connection, ..), place)) in opened.into_iter().zip(places.to_vec()).enumerate() {
            let converter = self.target.converter.clone();
            let feed = Feed { source, connection, converter, blocks: blocks.clone(), gauge: gauge.clone() };
            std::thread::spawn(move || feed.run(is_copying, place));
        }
        let (source, shared, output) = (self.source.clone(), gauge.clone(), self.output);
        std::thread::spawn(move || lag::report(&source, &masters, &shared, output, &blocks));
        (receiver, gauge)
    }

    /// Applies the blocks. Without `--follow`, it ends the move when the cluster has the writes up to these offsets.
    async fn apply(&mut self, blocks: &Receiver<Result<Block>>, gauge: &Gauge, ends: Vec<u64>) -> Result<()> {
        let (mut renewed, mut copied_at) = (Instant::now(), None);
        loop {
            let places = Vec::from_iter(self.note().streams.iter().map(|it| it.place));
            if places.iter().all(Option::is_some) {
                if gauge.is_copying.swap(false, Relaxed) {
                    self.save().await?;
                    eprintln!("ringkv: the copy of {} keys is complete", gauge.keys.load(Relaxed));
                }
                if !self.options.follow
                    && places.iter().flatten().zip(&ends).all(|(at, end)| at.offset >= *end)
                {
                    return self.finish().await;
                }
                if copied_at.get_or_insert_with(Instant::now).elapsed() > RETRY_PAUSE && blocks.is_empty() {
                    self.copies = 0;
                }
            }
            if renewed.elapsed() > RENEW {
                renewed = self.hold_all().await.map(|()| Instant::now())?;
            }
            match executor::within(RETRY_PAUSE, blocks.recv_async()).await {
                Some(first) => {
                    let round = [first.context("the feeds have ended")?].into_iter().chain(blocks.drain());
                    let (round, errors): (Vec<_>, Vec<_>) = round.partition(Result::is_ok);
                    self.apply_round(round.into_iter().flatten().collect(), gauge).await?;
                    errors.into_iter().try_for_each(|error| error.map(drop))?;
                }
                // This also notices another follower.
                None => self.save().await?,
            }
        }
    }

    async fn apply_round(&mut self, mut round: Vec<Block>, gauge: &Gauge) -> Result<()> {
        for Block { source, end, steps, .. } in &round {
            self.note().written.extend(steps.iter().filter_map(Step::database).map(|it| it.namespace));
            let planned = &mut self.note().streams[*source].planned;
            *planned = end.map_or(0, |end| end.offset).max(*planned);
        }
        self.save().await?;
        let mut lanes = Lanes::new();
        for Block { source, steps, .. } in &mut round {
            for step in steps.drain(..) {
                if let Some(step) = target::add(&mut lanes, *source, step) {
                    self.target.write(std::mem::take(&mut lanes)).await?;
                    self.apply_alone(*source, step).await?;
                }
            }
        }
        self.target.write(lanes).await?;
        for Block { source, end, keys, writes, .. } in round {
            gauge.keys.fetch_add(keys, Relaxed);
            gauge.writes.fetch_add(writes, Relaxed);
            if let Some(end) = end {
                self.note().streams[source].place = Some(end);
                gauge.applied[source].store(end.offset, Relaxed);
            }
        }
        Ok(())
    }

    async fn apply_alone(&mut self, source: usize, step: Step) -> Result<()> {
        match step {
            Step::Copy { from, to, removes, offset } => {
                self.target.copy(source, from, to, removes, offset).await
            }
            Step::Library(command) => self.target.change_library(command).await,
            // A flush has no position, so it must never be repeated after a later write.
            Step::Flush(databases, place) => {
                self.flush(databases).await?;
                self.note().streams[source].place = Some(place);
                self.save().await
            }
            Step::Write { .. } => unreachable!("it has a lane"),
        }
    }

    async fn finish(&mut self) -> Result<()> {
        for database in self.scope().databases() {
            self.target.hold(database, Duration::ZERO, bytes::Bytes::new()).await?;
        }
        let ports =
            whereabouts(self.scope().space(), self.target.client.cluster_map().nodes.first().cloned());
        let text = || {
            format!(
                "the move is finished: later writes of {} do not reach the cluster\n{ports}",
                self.source.address
            )
        };
        self.output.show(&json!({"state": "finished"}), text);
        Ok(())
    }
}

/// Connects to all masters, and asks each for `INFO replication`.
fn connect(source: &Source, known: &[String]) -> Result<(Vec<Master>, Vec<Connection>, Vec<Info>)> {
    let masters = source.masters(known)?;
    let open = |master: &Master| {
        let mut connection = source.connect(&master.address)?;
        connection.masters()?;
        connection.info("replication").map(|info| (connection, info))
    };
    let (connections, infos) = masters.iter().map(open).collect::<Result<_>>()?;
    Ok((masters, connections, infos))
}

fn synchronize(connections: Vec<Connection>, streams: Option<Vec<Progress>>) -> Result<Vec<Opened>> {
    std::thread::scope(|scope| {
        // A server may wait some seconds for further replicas before it answers.
        let asked = connections.into_iter().enumerate().map(|(number, mut connection)| {
            let after =
                streams.as_ref().and_then(|all| Some((&all[number].history[..], all[number].place?.offset)));
            scope.spawn(move || {
                connection.synchronize(after).map(|(history, offset)| (connection, history, offset))
            })
        });
        Vec::from_iter(asked)
            .into_iter()
            .map(|thread| thread.join().expect("a panic ends the process"))
            .collect()
    })
}
