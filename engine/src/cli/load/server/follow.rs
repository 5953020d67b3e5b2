//! Copies a server and follows it. A **session** lasts until any connection fails; the next one begins from the [`Note`] in the
//! cluster, like a new process.
//!
//! Invariants:
//! - The cluster has all writes up to the note's place, and none beyond its `planned` offset.
//! - From before the first copied key until the end of the move, its databases take no other writes.
//! - Keys are deleted only with `--replace`, or if the note says that they are a copy of writes that the server still has.

use std::collections::BTreeSet;
use std::io;
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use engine_node::cluster::level;
use engine_node::machine::redis::rdb::SnapshotError;
use engine_node::machine::replay::Hold;
use engine_node::machine::replay::stream::Place;
use flume::{Receiver, Sender};
use serde_json::json;

use super::connection::{Interrupted, Master, Source};
use super::feed::{Block, Feed};
use super::lag::{self, Gauge};
use super::libraries::{self, Change, Libraries};
use super::masters::{Masters, Opened, synchronize};
use super::note::{ABANDONED, End, MISSED, Note, Progress, epoch_after};
use super::steps::{Diverged, Step};
use super::target::{self, Lanes, Target};
use super::{Options, Scope, declined, late};
use crate::cli::database::{Command, Database, require_level};
use crate::cli::load::shown;
use crate::cli::{Client, Output, executor};

/// Time for which a move can be continued without a follower and without a new copy. Expired keys keep their space for so long.
pub(super) const HOLD: Duration = Duration::from_secs(3600);
const RENEW: Duration = Duration::from_secs(60);
const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// Number of copies in a row that may end before the cluster has caught up.
const COPIES_MAX: u32 = 5;
const BUFFER_ADVICE: &str = "if the server's log says that it has closed a replica for its output buffer, raise its \
                             `client-output-buffer-limit` for replicas, as far as its memory allows";

struct Follower<'a> {
    source: Source,
    options: &'a Options,
    output: Output,
    /// Says how Redis clients reach the keys.
    whereabouts: String,
    target: Target,
    /// `None` unless this process has begun or continued a move, and still has it.
    note: Option<Note>,
    /// The copies since the cluster has last caught up.
    copies: u32,
}

fn is_passing(error: &anyhow::Error) -> bool {
    error.chain().any(|cause| {
        cause.is::<io::Error>()
            || cause.is::<Interrupted>()
            || matches!(cause.downcast_ref(), Some(SnapshotError::Io(_)))
            || cause.downcast_ref().is_some_and(target::is_passing)
    })
}

/// True if a hold must be renewed.
fn is_due(hold: &Hold) -> bool {
    u128::from(hold.left_ms) <= (HOLD - RENEW).as_millis()
}

pub(super) async fn run(
    source: Source,
    (client, whereabouts): (Client, String),
    scope: Scope,
    options: &Options,
    output: Output,
) -> Result<ExitCode> {
    require_level(&client, level::FLOOR, "moves from a running server").await?;
    let target = Target::new(client, scope)?;
    let (mut follower, mut said) =
        (Follower { source, options, output, whereabouts, target, note: None, copies: 0 }, String::new());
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
            let way_out = follower.note().way_out();
            eprintln!(
                "ringkv: the move is not finished, so its databases refuse writes; `{way_out}` gives it up"
            );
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
        if follower.target.look(scope.databases()[0]).await.is_ok_and(|it| is_due(&it)) {
            let _ = follower.hold_all().await;
        }
        // Each new copy makes all masters fork.
        let failed = if follower.note().is_complete() { 0 } else { follower.copies.min(COPIES_MAX) };
        executor::pause(RETRY_PAUSE * 2_u32.pow(failed)).await;
    }
}

impl Follower<'_> {
    fn scope(&self) -> Scope {
        self.target.converter.scope
    }

    async fn session(&mut self) -> Result<()> {
        let (scope, first) = (self.scope(), self.scope().databases()[0]);
        let own_epoch = self.note.as_ref().map(|_| self.target.epoch);
        let mut hold = self.look_after_finish(first).await?;
        if self.note.is_some() && hold.epoch > self.target.epoch {
            return self.give_way(&hold);
        }
        if let Some(note) = Note::of(&hold)
            && let Some(end) = note.ending
        {
            self.target.epoch = epoch_after(&hold);
            note.end(&self.target, end).await?;
            let is_wanted = self.note.take().is_some() || self.options.finish;
            if end == End::Finished && is_wanted && note.scope.matches(scope) {
                self.report_finish();
                return Ok(());
            }
            hold = self.target.look(first).await?;
        }
        let (stored, epoch) = (Note::of(&hold), epoch_after(&hold));
        let libraries = stored.as_ref().map(|note| note.libraries.clone()).unwrap_or_default();
        let earlier = match &self.note {
            Some(own) => stored.map(|note| Note { diverged: own.diverged.clone().or(note.diverged), ..note }),
            None => stored.filter(|_| !self.options.replace),
        };
        let known =
            Vec::from_iter(earlier.iter().flat_map(|it| &it.streams).map(|it| it.master.address.clone()));
        let (masters, ends) = self.survey(known).await?;
        let why_copy = match &earlier {
            Some(note) => self.plan(note, &hold, &masters)?,
            None => self.check_start(&hold).await.map(|()| None)?,
        };
        let written = earlier.as_ref().map(|note| note.written.clone());
        let after = earlier.filter(|_| why_copy.is_none());
        let streams = after.as_ref().map(|note| note.streams.clone());
        let Masters { all: masters, connections, .. } = masters;
        let (sender, blocks) = flume::bounded(masters.len().min(4));
        let shared = sender.clone();
        let opened = executor::blocking(move || synchronize(connections, streams, &shared)).await?;
        self.target.converter.is_partial = masters.len() > 1;
        // The server may have taken seconds, in which the move may have ended, even within its epoch, and clients have written.
        if self.target.look(first).await.map(|it| (it.epoch, it.copy))? != (hold.epoch, hold.copy) {
            drop(opened);
            return Box::pin(self.session()).await;
        }
        let places = match after {
            Some(note) if opened.iter().all(|(.., snapshot)| snapshot.is_none()) => {
                (self.target.epoch, self.target.copy) = (epoch, hold.copy);
                if own_epoch != Some(hold.epoch)
                    && !note.take_over(&self.target, &hold, self.options.finish).await?
                {
                    drop(opened);
                    return Box::pin(self.session()).await;
                }
                self.resume(note, &masters, &opened).await?
            }
            Some(note) => {
                self.note = Some(note);
                self.target.epoch = hold.epoch;
                bail!(Diverged(MISSED.into()));
            }
            None => {
                (self.target.epoch, self.target.copy) = (epoch, epoch);
                self.begin(why_copy.zip(written), libraries, &masters, &opened).await?
            }
        };
        self.apply(&blocks, &self.start_feeds(masters, opened, &places, sender), ends).await
    }

    /// Returns the hold with the note. A follower first waits for a `--finish` that has taken over, because that may refuse, or die.
    /// Then its hold is due, and the follower takes the move back.
    async fn look_after_finish(&mut self, first: Database) -> Result<Hold> {
        let mut hold = self.target.look(first).await?;
        while self.note.is_some()
            && self.options.follow
            && hold.epoch > self.target.epoch
            && Note::of(&hold).is_some_and(|it| it.is_finishing && it.ending.is_none())
        {
            if is_due(&hold) {
                self.target.epoch = hold.epoch;
            } else {
                executor::pause(RETRY_PAUSE / 10).await;
                hold = self.target.look(first).await?;
            }
        }
        Ok(hold)
    }

    /// Ends this process, because a later one has replaced its hold.
    fn give_way(&mut self, hold: &Hold) -> Result<()> {
        self.note = None;
        let stored = Note::of(hold);
        if hold.note == ABANDONED || stored.as_ref().is_some_and(|it| it.ending == Some(End::Abandoned)) {
            bail!(declined("the move was abandoned".into()));
        }
        if !self.options.follow || stored.is_some_and(|it| !it.is_finishing && it.ending.is_none()) {
            bail!(declined("another `ringkv load` has taken the move over".into()));
        }
        let text = || "`--finish` has taken over, so this follower ends".to_owned();
        self.output.show(&json!({"state": "finished"}), text);
        Ok(())
    }

    /// Connects to the masters. Without `--follow`, also returns the offsets that the cluster must reach.
    async fn survey(&self, known: Vec<String>) -> Result<(Masters, Vec<u64>)> {
        let (source, scope, follows) = (self.source.clone(), self.scope(), self.options.follow);
        executor::blocking(move || {
            let mut masters = Masters::connect(&source, &known, scope)?;
            let ends = if follows { Vec::new() } else { masters.ends(&source)? };
            Ok((masters, ends))
        })
        .await
    }

    /// Fails unless a new move may begin.
    async fn check_start(&self, hold: &Hold) -> Result<()> {
        let is_finished = hold.epoch > 0 && hold.note.is_empty();
        if self.options.finish {
            let done = if is_finished { "; the last one is already finished" } else { "" };
            bail!(declined(format!(
                "no move into these databases is under way{done}; to finish another, give the same options as with --follow, \
                 such as --sharded"
            )));
        }
        require_level(&self.target.client, level::EXCLUSIVE_MOVES, "moves from a running server").await?;
        let (databases, replaces) = (self.scope().databases(), self.options.replace && self.note.is_none());
        // A move of all databases has its note in the first.
        for namespace in BTreeSet::from_iter(databases.iter().map(|it| it.namespace).chain([0])) {
            if let Some(note) = Note::of(&self.target.look(Database { namespace, ..databases[0] }).await?)
                && note.scope.databases().iter().any(|it| databases.contains(it))
                && !(replaces && note.scope.databases() == databases)
            {
                bail!(note.is_in_the_way());
            }
        }
        let remark = if is_finished {
            "; an earlier move is finished, so they may be newer than the server's"
        } else {
            ""
        };
        match replaces {
            true => Ok(()),
            false => self.keys_in_the_way(remark).await?.map_or(Ok(()), Err),
        }
    }

    /// Returns the error for a target database that has keys, if there is one.
    async fn keys_in_the_way(&self, remark: &str) -> Result<Option<anyhow::Error>> {
        for database in self.scope().databases() {
            if let Some(key) = self.target.any_key(database).await? {
                return Ok(Some(declined(format!(
                    "nothing was written, because {database} has keys, such as {}{remark}; copy one database at a time into an \
                     empty one, as in redis://HOST/0 --namespace 5, or add --replace, which empties all target databases",
                    shown(&key)
                ))));
            }
        }
        Ok(None)
    }

    /// Decides whether a move continues. Returns why it needs another copy, or fails if that must not delete what is there.
    fn plan(&self, note: &Note, hold: &Hold, masters: &Masters) -> Result<Option<String>> {
        if !note.scope.matches(self.scope()) {
            bail!(note.is_in_the_way());
        }
        let why = note.why_copy(hold, &self.source.address, masters)?;
        if let Some(why) = why.as_ref().filter(|_| self.options.finish) {
            bail!(declined(format!(
                "the move cannot be finished, because {why}; repeat --finish when a follower (--follow) has caught up"
            )));
        }
        Ok(why)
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
        mut libraries: Libraries,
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
        let is_again = again.is_some();
        let written = again.map_or_else(|| replaced.collect(), |(_, written)| written);
        let (address, scope) = (self.source.address.clone(), self.scope());
        libraries.values_mut().for_each(|it| it.sources.clear());
        let note = self.note.insert(Note {
            address,
            scope,
            streams,
            diverged: None,
            written,
            is_finishing: false,
            is_exclusive: true,
            libraries,
            ending: None,
        });
        if is_again {
            note.inherit(&self.target).await?;
        }
        self.hold_all().await?;
        self.flush(scope.databases()).await?;
        self.note().written.clear();
        // A client may have written after the first look, and before the holds.
        if let Some(error) = self.keys_in_the_way("").await? {
            self.undo().await?;
            return Err(error);
        }
        // Keys that have expired may still be stored, and the server's commands would see them.
        for database in scope.databases() {
            self.target.flush(database).await?;
        }
        Ok(opened.iter().map(|(.., offset)| Place { offset: offset.unwrap_or(0), database: 0 }).collect())
    }

    /// Removes what an incomplete copy has written, and gives the move up.
    async fn undo(&mut self) -> Result<()> {
        self.flush(self.scope().databases()).await?;
        self.note().libraries.values_mut().for_each(|it| it.sources.clear());
        self.prune_libraries().await?;
        self.note().clone().end(&self.target, End::Abandoned).await?;
        self.note = None;
        Ok(())
    }

    async fn prune_libraries(&mut self) -> Result<()> {
        let client = self.target.client.clone();
        libraries::prune(&client, &mut self.note().libraries).await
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
        blocks: Sender<Result<Block>>,
    ) -> Arc<Gauge> {
        let is_copying = opened.iter().any(|(.., snapshot)| snapshot.is_some());
        let applied =
            places.iter().map(|place| AtomicU64::new(if is_copying { 0 } else { place.offset })).collect();
        let gauge = Arc::new(Gauge { applied, is_copying: is_copying.into(), ..Gauge::default() });
        for (source, ((received, ..), place)) in opened.into_iter().zip(places.to_vec()).enumerate() {
            let converter = self.target.converter.clone();
            let feed = Feed { source, converter, blocks: blocks.clone() };
            std::thread::spawn(move || feed.run(received, place));
        }
        let (source, shared, output) = (self.source.clone(), gauge.clone(), self.output);
        std::thread::spawn(move || lag::report(&source, &masters, &shared, output, &blocks));
        gauge
    }

    /// Applies the blocks. Without `--follow`, it ends the move when the cluster has the writes up to these offsets, and
    /// no client writes for some time after that.
    async fn apply(
        &mut self,
        blocks: &Receiver<Result<Block>>,
        gauge: &Gauge,
        mut ends: Vec<u64>,
    ) -> Result<()> {
        let (mut renewed, mut copied_at, mut are_last) = (Instant::now(), None, false);
        loop {
            let places = Vec::from_iter(self.note().streams.iter().map(|it| it.place));
            if places.iter().all(Option::is_some) {
                if gauge.is_copying.swap(false, Relaxed) {
                    self.prune_libraries().await?;
                    self.save().await?;
                    eprintln!("ringkv: the copy of {} keys is complete", gauge.keys.load(Relaxed));
                }
                if !self.options.follow
                    && places.iter().flatten().zip(&ends).all(|(at, end)| at.offset >= *end)
                {
                    if are_last {
                        self.note().clone().end(&self.target, End::Finished).await?;
                        self.report_finish();
                        return Ok(());
                    }
                    executor::pause(late::QUIET).await;
                    (ends, are_last) = (self.last_ends().await?, true);
                    continue;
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
                    let round = Vec::from_iter(round.into_iter().flatten());
                    if are_last {
                        self.refuse_late_writes(&round).await?;
                    }
                    self.apply_round(round, gauge).await?;
                    errors.into_iter().try_for_each(|error| error.map(drop))?;
                }
                // This also notices another follower.
                None => self.save().await?,
            }
        }
    }

    /// Fails if a client has written to the server. The move continues, with the follower if one waits.
    async fn refuse_late_writes(&mut self, round: &[Block]) -> Result<()> {
        let Some(write) = late::first_write(&self.target.client, round).await? else { return Ok(()) };
        let note = serde_json::to_vec(self.note())?.into();
        self.target.save(self.scope().databases()[0], HOLD - RENEW, note).await?;
        bail!(declined(format!(
            "clients still write to {}, such as {write}; stop them, and then end the move with --finish",
            self.source.address
        )))
    }

    /// Returns the present offsets of the streams.
    async fn last_ends(&mut self) -> Result<Vec<u64>> {
        let streams = self.note().streams.clone();
        let (masters, ends) =
            self.survey(streams.iter().map(|it| it.master.address.clone()).collect()).await?;
        let now =
            masters.all.iter().zip(&masters.infos).map(|(it, info)| (&it.slots, info.text("master_replid")));
        if !now.eq(streams.iter().map(|it| (&it.master.slots, &it.history[..]))) {
            bail!(Interrupted("the server has failed over, or its slots have moved".into()));
        }
        Ok(ends)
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
            Step::Library(command) => self.change_libraries(source, command).await,
            // A flush has no position, so it must never be repeated after a later write.
            Step::Flush(databases, place) => {
                self.flush(databases).await?;
                self.note().streams[source].place = Some(place);
                self.save().await
            }
            Step::Write { .. } => unreachable!("it has a lane"),
        }
    }

    async fn change_libraries(&mut self, source: usize, command: Command) -> Result<()> {
        let (change, target) = (Change::of(command)?, self.target.clone());
        if change.remove(&mut self.note().libraries, source) {
            self.prune_libraries().await?;
        }
        if !change.loads.is_empty() {
            let stored = libraries::stored(&target.client).await?;
            // The consent is for the libraries that the cluster has at the start, not for those of later days.
            let may_replace = self.options.replace && !self.note().is_complete();
            if !may_replace && let Some(name) = change.conflict(&target, self.note(), &stored).await? {
                if !self.note().is_complete() {
                    self.undo().await?;
                }
                bail!(declined(format!(
                    "the cluster has a library {} with other code than the server's; if nothing needs it, remove it with FUNCTION \
                     DELETE and run this command again, or add --replace, which replaces it and empties all target databases",
                    shown(name.as_bytes())
                )));
            }
            change.add(&mut self.note().libraries, source, &stored);
            self.save().await?;
        }
        match change.command {
            Some(command) => libraries::run(&target.client, command).await.map(drop),
            None => Ok(()),
        }
    }

    fn report_finish(&self) {
        let (address, ports) = (&self.source.address, &self.whereabouts);
        let text =
            || format!("the move is finished: later writes of {address} do not reach the cluster\n{ports}");
        self.output.show(&json!({"state": "finished"}), text);
    }
}
