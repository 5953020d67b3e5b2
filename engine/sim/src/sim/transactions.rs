//! Transactions across shards. Clients send [`jobs`] by [`calls`], or pass them to [`coordinators`] or
//! [`connections`].
//!
//! Properties, beside those of single steps (`oracle::steps`):
//! - The history of the lists is strictly serializable (`cycles`).
//! - The accounts have the sum 0: in each audit, and at every instant and in every cut if the decided parts count.
//! - A node that starts knows the locks in its state.
//! - A recovered cluster commits an audit, and then has no part, lock or decision.

mod calls;
mod connections;
mod coordinators;
mod jobs;

use std::collections::BTreeMap;

use net::protocol::Reply;
use raft::Nanos;

use super::oracle::{Verdict, violated};
use super::plan::{MS, Plan, SECOND};
use super::rng::Rng;
use super::world::{Happening, World};
use super::{Feature, cycles};
use crate::core::ConnectionId;
use crate::core::replica::Replica;
use crate::machine::transaction::{Attempt, Open};
use connections::Connections;
pub use jobs::{ACCOUNTS, SUM, check_sum};

/// The connection of all requests.
pub const CONNECTION: ConnectionId = ConnectionId(u64::MAX - 5);
/// Limit on the jobs in progress.
const JOBS_MAX: usize = 8;

/// An event of the clients or the coordinators.
pub enum Step {
    /// A client may begin a job.
    Think,
    /// The call with this id is due, or has got no answer in time.
    Repeat(u64),
    Reply(Box<Reply>),
    /// The pause of a coordinator ends.
    Continue(u64),
}

/// The clients and the coordinators of a run.
pub struct Transactions {
    pub is_enabled: bool,
    rng: Rng,
    /// The mean time between two jobs.
    think: u64,
    /// Chance that a coordinator dies at a step, and also that it freezes; in parts per million.
    mishaps: u64,
    client: calls::Client,
    has_connections: bool,
    connections: Connections,
    runs: BTreeMap<u64, coordinators::Run>,
    /// The last id of a call or a run.
    last_id: u64,
    /// By node: the highest fence that its coordinators have seen.
    fences: BTreeMap<usize, u64>,
    /// The attempts whose decisions the next step deletes too.
    finished: Vec<Attempt>,
    lists: jobs::Lists,
    history: Vec<cycles::Transaction>,
    /// True until an audit commits.
    pub needs_audit: bool,
}

impl Transactions {
    /// Decides whether a seed has transactions.
    pub fn draw(seed: u64, plan: &mut Plan) -> Transactions {
        let (is_enabled, mut rng) = (Feature::Transactions.is_in(seed), Rng::new(seed, "transactions"));
        // None can begin before the upgrade is complete.
        plan.upgrades &= !is_enabled || rng.below(4) == 0;
        Transactions {
            is_enabled,
            think: *rng.pick(&[15 * MS, 40 * MS, 100 * MS]),
            mishaps: *rng.pick(&[2_000, 10_000, 40_000]),
            client: calls::Client::new(&mut rng),
            has_connections: Feature::Connections.is_in(seed),
            connections: Connections::new(0),
            runs: BTreeMap::new(),
            last_id: 0,
            fences: BTreeMap::new(),
            finished: Vec::new(),
            lists: jobs::Lists::starting_at(0),
            history: Vec::new(),
            needs_audit: false,
            rng,
        }
    }

    /// Continues on a restored cluster, with the same accounts and new lists.
    pub fn inherit(&mut self, original: &Transactions) {
        self.is_enabled |= original.is_enabled;
        self.lists = original.lists.successors();
        (self.has_connections, self.connections) =
            (original.has_connections, original.connections.successors());
    }

    fn new_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    fn jobs_in_progress(&self) -> usize {
        self.client.jobs() + self.runs.values().map(coordinators::Run::jobs).sum::<usize>()
    }

    /// Sometimes returns the longest time for which a read of these clients waits for a reader thread.
    pub(crate) fn slow_read(&mut self, connection: ConnectionId) -> Option<u64> {
        (connection == CONNECTION && self.rng.chance(600_000)).then_some(SECOND / 2)
    }
}

impl World {
    pub(super) fn begin_transactions(&mut self) {
        if self.transactions.is_enabled {
            self.after(0, Happening::Transactions(Step::Think));
        }
    }

    pub(super) fn check_serial_order(&self) -> Verdict {
        let history = [self.transactions.history.clone(), self.subscriptions()?].concat();
        let checked = cycles::check_in_order(&history, &self.transactions.connections.order);
        checked.or_else(|why| violated("strict serializability", why))
    }

    pub(super) fn on_transactions_step(&mut self, step: Step) -> Verdict {
        match step {
            Step::Think => self.think_of_jobs(),
            Step::Repeat(id) => self.repeat_call(id),
            Step::Reply(reply) => self.on_call_result(reply.id.0, reply.result),
            Step::Continue(id) => self.coordinate(id),
        }
    }

    fn think_of_jobs(&mut self) -> Verdict {
        let pause = self.transactions.rng.around(self.transactions.think);
        self.after(pause, Happening::Transactions(Step::Think));
        let mut runs = std::mem::take(&mut self.transactions.runs);
        runs.retain(|_, run| self.is_current(run.place));
        self.transactions.runs = runs;
        if self.transactions.has_connections && !self.workload.resting && self.transactions.rng.coin() {
            return self.use_connection();
        }
        let (own, is_resting) = (&self.transactions, self.workload.resting);
        let room = if is_resting { usize::from(own.needs_audit) } else { JOBS_MAX };
        if own.jobs_in_progress() >= room {
            return Ok(());
        }
        check_sum(self.oracle.states())?;
        if is_resting { self.begin_audit() } else { self.begin_job() }
    }

    /// Checks the replicas of a node that has just started.
    pub(super) fn check_locks(&self, node: usize) -> Verdict {
        let running = self.nodes[node].running();
        for replica in running.flat_map(|core| core.replicas()).filter(|_| self.transactions.is_enabled) {
            let parts = Open::load(replica.engine.as_ref()).unwrap_or_default().parts;
            if let Some(key) = parts.values().flat_map(|it| &it.keys).find(|key| !replica.locks.has_key(key))
            {
                return violated(
                    "a replica knows its locks",
                    format!("{:?} has not locked {key:?}", replica.id),
                );
            }
        }
        Ok(())
    }

    /// Returns what is left of the transactions.
    pub(super) fn open_transaction(&self) -> Option<String> {
        let own = Some(&self.transactions).filter(|own| own.is_enabled)?;
        if own.needs_audit || !own.runs.is_empty() || !own.client.is_idle() {
            return Some("transactions wait for answers".to_owned());
        }
        let stored = self.oracle.states().zip(1..).find_map(|((_, engine), shard)| {
            let open = Open::load(engine).expect("nothing is damaged");
            (open.parts.len() + open.decisions.len() > 0).then(|| format!("shard {shard} still has {open:?}"))
        });
        let known = |replica: &Replica| {
            let status = replica.locks.status(Nanos(u64::MAX));
            (status.locks + status.decisions > 0).then(|| format!("{:?} still has {status:?}", replica.id))
        };
        // A node that was removed from the cluster keeps its replicas as they were.
        let members = (0..self.nodes.len()).filter(|it| self.newest_map().node(self.nodes[*it].id).is_some());
        let running = members.flat_map(|node| self.nodes[node].running());
        stored.or_else(|| running.flat_map(|core| core.replicas()).find_map(known))
    }
}
