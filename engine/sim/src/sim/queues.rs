//! Applications of Redis: collections, scripts and blocking pops.
//!
//! An application has a few keys in one slot, sharded or in a one-shard database. Its *workers* send the commands of
//! the table: alone, in transactions, in pipelines and in scripts. Its *consumers* block. Pipelines and consumers use the code of
//! the Redis port. All are clients of `client.rs`, so they have its sessions and retries. At the end the workers delete all keys.
//! Further applications only have a queue each, for pops across slots (`spread`).

mod jobs;
mod model;
mod rows;
mod spread;
mod wake_ups;

use std::collections::{BTreeMap, HashMap};
use std::ops::Range;

use bytes::Bytes;
use engine_backup::header::Cut;
use net::keys::Database;
use net::protocol::{Access, Answer, Op, ReadConsistency, WriteConsistency};
use net::resp::Value;

use super::client::Client;
use super::oracle::{Verdict, violated};
use super::plan::{MS, Plan};
use super::rng::Rng;
use super::trace::note;
use super::workload::{Kind, Operation};
use super::world::World;
use crate::blocking::{Habit, Interruption, Next, Waiter};
use crate::width::u64_of;
use crate::{convert, scripting};
use jobs::{Application, Job};

/// Share of the runs with queues, in parts per million.
const RUNS: u64 = 600_000;
/// Share of these with a **rush**: for some time, workers send scripts on one type at a fast beat. So scripts, their entries and
/// expiry overtake each other.
const RUSHES: u64 = 150_000;
const RUSH_LENGTH: u64 = 10_000 * MS;
const RUSH_BEAT: u64 = 20 * MS;
/// Number of workers of an application.
const WORKERS: usize = 3;
/// Time for which a leader holds a wait.
pub const HOLD_MS: u64 = 2_000;

/// A session and a sequence number.
type Stamp = (u64, u64);

/// A client of an application.
struct Member {
    application: usize,
    /// `None` for a worker, and for a client of [`spread::Poppers`].
    consumer: Option<Consumer>,
    /// The read in progress; or the write, until it has a stamp.
    job: Option<Job>,
    /// A pipeline whose early reads were sent, and its second request once they are answered.
    pipeline: Option<(Job, Option<Op>)>,
}

#[derive(Default)]
struct Consumer {
    waiter: Option<Waiter>,
    habit: Habit,
    /// True while the waiter's last program has no answer.
    is_asking: bool,
}

/// The applications of a run.
pub struct Queues {
    rng: Rng,
    applications: Vec<Application>,
    /// By the number of their client.
    members: BTreeMap<usize, Member>,
    /// Workers send at multiples of this time, so that their scripts meet in one chain.
    beat: u64,
    pub rush: Range<u64>,
    /// Chance that a client misses the answer to a write.
    misses: u64,
    /// True once the applications only remove what they have.
    pub is_ending: bool,
    /// The writes that have not been executed, each with its application. An abandoned write may still be executed.
    open: HashMap<Stamp, (usize, Job)>,
    /// The replies of the others.
    executed: HashMap<Stamp, Bytes>,
    held: wake_ups::Held,
    pub(super) poppers: spread::Poppers,
}

impl Queues {
    /// Draws the applications, and adds their clients to `clients`.
    pub fn new(plan: &Plan, seed: u64, clients: &mut Vec<Client>) -> Queues {
        let mut rng = Rng::new(seed, "queues");
        let count = if rng.chance(RUNS) { rng.between(1, 2) } else { 0 };
        let mut applications =
            Vec::from_iter((0..count).map(|number| Application::new(number, plan, &mut rng)));
        applications.extend(spread::draw_applications(count, plan, seed));
        Queues::of(applications, plan, seed, rng, clients)
    }

    /// Moves the applications to a cluster that was restored from `cut`, where they get new clients.
    pub fn restore(&mut self, cut: &Cut, plan: &Plan, seed: u64, clients: &mut Vec<Client>) -> Queues {
        let mut applications = std::mem::take(&mut self.applications);
        for application in &mut applications {
            let own = cut.shards.iter().find(|(_, slots)| slots.contains(application.slot()));
            application.model.rewind(own.expect("a cut has each slot").0);
        }
        Queues::of(applications, plan, seed, Rng::new(seed, "queues"), clients)
    }

    fn of(
        applications: Vec<Application>,
        plan: &Plan,
        seed: u64,
        mut rng: Rng,
        clients: &mut Vec<Client>,
    ) -> Queues {
        let (count, mut rushes) =
            (applications.iter().filter(|it| !it.is_spread).count(), Rng::new(seed, "rushes"));
        let rush_at = rushes.below(plan.length / 2 + 1);
        let mut members = BTreeMap::new();
        for application in 0..count {
            for position in 0..WORKERS + *rng.pick(&[1, 1, 2]) {
                let consumer = (position >= WORKERS).then(Consumer::default);
                members.insert(clients.len(), Member { application, consumer, job: None, pipeline: None });
                clients.push(Client::new(&mut rng, 1, plan));
            }
        }
        let poppers = spread::Poppers::new(&applications, plan, seed, clients, &mut members);
        Queues {
            applications,
            members,
            beat: *rng.pick(&[150 * MS, 300 * MS]) * u64_of(count.max(1)),
            rush: if rushes.chance(RUSHES) { rush_at..rush_at + RUSH_LENGTH } else { 0..0 },
            misses: *rng.pick(&[0, 100_000, 250_000]),
            is_ending: false,
            open: HashMap::new(),
            executed: HashMap::new(),
            held: wake_ups::Held::default(),
            poppers,
            rng,
        }
    }

    /// True if a client belongs to an application.
    pub fn has(&self, client: usize) -> bool {
        self.members.contains_key(&client)
    }

    /// Returns the database and the hash tag of some application, if there is one.
    pub(crate) fn some_place(&self, rng: &mut Rng) -> Option<(Database, String)> {
        (!self.applications.is_empty()).then(|| rng.pick(&self.applications).place())
    }

    /// True if an application uses a one-shard database.
    pub(crate) fn use_one_shard(&self) -> bool {
        self.applications.iter().any(|application| application.place().0.is_one_shard)
    }

    /// True if an application has this Redis database.
    pub(crate) fn use_database(&self, namespace: u8) -> bool {
        self.applications.iter().map(|it| it.place().0).any(|it| it.is_one_shard && it.namespace == namespace)
    }

    /// True if no application has a key.
    pub(crate) fn are_empty(&self) -> bool {
        self.applications.iter().all(|application| application.model.keys().next().is_none())
    }

    fn beat_at(&self, now: u64) -> u64 {
        if self.rush.contains(&now) { RUSH_BEAT } else { self.beat }
    }

    /// Returns the pause before a client's next request; `None` if it belongs to no application.
    pub fn pause(&mut self, client: usize, now: u64) -> Option<u64> {
        let member = self.members.get(&client)?;
        if let Some(pause) = self.poppers.pause(client) {
            return Some(pause);
        }
        let is_busy = match &member.consumer {
            Some(consumer) => consumer.is_asking || consumer.waiter.is_some(),
            None if member.pipeline.is_some() && !self.is_ending => true,
            None => self.is_ending && self.applications[member.application].model.keys().next().is_some(),
        };
        // A slow consumer lets a push come between its look and its wait.
        let is_quick = is_busy && !self.rng.chance(300_000);
        Some(if is_quick { MS } else { self.beat_at(now) - now % self.beat_at(now) + self.rng.below(2 * MS) })
    }

    /// Sometimes makes a client miss the answer to a write. Returns the pause before its retry.
    pub(crate) fn misses_answer(&mut self, client: usize, now: u64) -> Option<u64> {
        let misses = self.has(client) && !self.is_ending && self.rng.chance(self.misses);
        misses.then(|| self.beat_at(now) - now % self.beat_at(now))
    }

    /// Returns the next operation of a client, if it has one now.
    fn next_operation(&mut self, client: usize, now: u64, wall_ms: u64) -> Option<Operation> {
        if self.poppers.has(client) {
            return self.next_of_popper(client, now);
        }
        let beat = self.beat_at(now);
        let Queues { rng, applications, members, is_ending, rush, .. } = self;
        let member = members.get_mut(&client)?;
        member.job = None;
        if let Some((job, Some(op))) = member.pipeline.take().filter(|_| !*is_ending) {
            member.job = Some(job);
            return Some(operation(op, Kind::Program));
        }
        let owns_database = applications[member.application].owns_database(applications);
        let application = &mut applications[member.application];
        (application.commands.wall_ms, application.commands.period_ms) = (wall_ms, beat / MS);
        application.commands.has_one_type = rush.contains(&now);
        let read = Access::Read(ReadConsistency::Linearizable);
        let job = match &mut member.consumer {
            None if *is_ending => application.cleaning_job()?,
            None if application.is_spread => application.pushing_job(rng)?,
            None => match application.job(owns_database, rng) {
                (job, None) => job,
                (job, Some(reads)) => {
                    member.pipeline = Some((job, None));
                    return Some(operation(reads, Kind::Other));
                }
            },
            Some(consumer) => match consumer.next(application, *is_ending, now, rng)? {
                Next::Read(program) => {
                    return Some(operation(Op::Execute { program, consistency: read }, Kind::Other));
                }
                Next::Write(program) => application.job_of(program),
                Next::Reply(_) | Next::Leave => return None,
            },
        };
        let may_try = !*is_ending && member.consumer.is_none() && !job.is_read();
        if let Some(trial) = job.trial().filter(|_| may_try && rng.coin()) {
            member.job = Some(job);
            return Some(operation(trial, Kind::Other));
        }
        let (consistency, kind) = match job.is_read() {
            true => (read, Kind::Other),
            // A script that writes nothing may be answered without an entry.
            false if job.has_scripts() => (Access::Write(WriteConsistency::Strong), Kind::Other),
            false => (Access::Write(WriteConsistency::Strong), Kind::Program),
        };
        let op = Op::Execute { program: job.program.clone(), consistency };
        member.job = Some(job);
        Some(operation(op, kind))
    }

    /// Takes note of the stamp of a client's new write.
    pub(crate) fn on_stamp(&mut self, client: usize, stamp: Stamp) {
        let Some(member) = self.members.get_mut(&client) else { return };
        self.open.extend(member.job.take().map(|job| (stamp, (member.application, job))));
    }

    /// Takes note of the time at which the scripts of a task run.
    pub(crate) fn on_scripts(&mut self, task: &scripting::Task) {
        for stamp in task.programs.iter().filter_map(|(program, _)| program.stamp()) {
            if let Some((_, job)) = self.open.get_mut(&(stamp.client, stamp.sequence)) {
                job.runs.push((task.conditions.now_ms, task.conditions.ahead_ms));
            }
        }
    }

    /// Checks the answer to an operation. Only writes have a stamp.
    pub fn on_answer(&mut self, client: usize, stamp: Option<Stamp>, answer: &Answer) -> Verdict {
        let Some(member) = self.members.get_mut(&client) else { return Ok(()) };
        let replies = match answer {
            Answer::Executed { replies, .. } => replies.clone(),
            Answer::Written { .. } => Some(Bytes::new()),
            _ => return Ok(()),
        };
        if let Some((Job { mixed: Some(mixed), .. }, second @ None)) = &mut member.pipeline {
            *second = Some(mixed.on_reads(answer));
        }
        if let Some(Consumer { waiter: Some(waiter), is_asking, .. }) = &mut member.consumer {
            waiter.on_replies(replies.clone());
            *is_asking = false;
        }
        self.poppers.on_answer(client, replies.as_ref(), &self.applications)?;
        let (model, read) = (&mut self.applications[member.application].model, member.job.take());
        let script =
            stamp.and_then(|stamp| self.open.get(&stamp)).map(|(_, job)| job).filter(|it| it.has_scripts());
        if let (Some(unlogged), Some(replies)) = (read.as_ref().or(script), &replies) {
            return model.observe(unlogged, replies);
        }
        // A trial without replies has found that it would write.
        let Some(stamp) = stamp else { return Ok(()) };
        let executed = self.executed.get(&stamp);
        let is_unkept = executed.is_some_and(|it| String::from_utf8_lossy(it).contains(model::UNKEPT_REPLY));
        if replies.is_some() && (replies.as_ref() == executed || is_unkept) {
            return Ok(());
        }
        let detail =
            format!("{stamp:?} is answered with {replies:?}, but its entry has replied {executed:?}");
        violated("an acknowledged program has taken effect", detail)
    }
}

impl Consumer {
    /// Returns the next step of the blocking command, and begins a new one if there is none.
    fn next(&mut self, application: &Application, is_ending: bool, now: u64, rng: &mut Rng) -> Option<Next> {
        if self.waiter.is_none() && !is_ending {
            self.waiter = Some(Waiter::new(application.block(rng), self.habit, now / 1_000));
        }
        let waiter = self.waiter.as_mut()?;
        if self.is_asking {
            waiter.on_failure(Value::error("ERR the client has given up"), true);
        }
        if is_ending {
            waiter.interrupt(Interruption::Stopping);
        }
        let next = waiter.next(HOLD_MS);
        self.is_asking = matches!(next, Next::Read(_) | Next::Write(_));
        if !self.is_asking {
            self.habit = waiter.habit();
            self.waiter = None;
        }
        Some(next)
    }
}

/// Returns an operation outside of the history. Each attempt finds its shard.
fn operation(op: Op, kind: Kind) -> Operation {
    Operation { shard: 1, has_session: op.is_write(), op, actions: Vec::new(), kind }
}

impl World {
    /// Returns the next operation of an application's client, if it has one now.
    pub(super) fn next_of_queues(&mut self, client: usize) -> Option<Operation> {
        let rests = self.workload.resting && !self.queues.is_ending;
        if rests {
            return None;
        }
        if self.queues.poppers.has(client) {
            let map = self.newest_map().clone();
            self.queues.poppers.follow(&map);
        }
        self.queues.next_operation(client, self.now, self.nodes[0].clock.wall_ms(self.now))
    }

    /// Checks the programs that were committed since the last call against the models.
    pub(super) fn follow_executions(&mut self) -> Verdict {
        for mut execution in std::mem::take(&mut self.oracle.shared.executions) {
            // Retries are left to the checker of sessions.
            let Some((application, job)) = self.queues.open.remove(&execution.stamp) else { continue };
            note!(self.now, 0, 0, "job executed", index = execution.index, has_scripts = job.has_scripts());
            self.queues.executed.insert(execution.stamp, execution.replies.clone());
            if let Some(mixed) = &job.mixed {
                let answer = convert::outcome(execution.index, execution.outcome.clone()).ok();
                execution.replies =
                    answer.and_then(|it| mixed.replies(&it)).unwrap_or_default().concat().into();
            }
            self.queues.applications[application].model.execute(&job, &execution)?;
        }
        Ok(())
    }
}
