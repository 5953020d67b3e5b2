//! The simulated cluster: nodes, network and clients with one clock, driven by a queue of events.

use std::collections::{BTreeMap, BTreeSet};

use net::map::ClusterMap;
use net::protocol::{Reply, Request};

use super::Counts;
use super::backup::{self, Backup};
use super::bursts::Burst;
use super::chaos::Chaos;
use super::client::Timer;
use super::dumps::Dumps;
use super::full_disks::NearlyFull;
use super::growth::Growth;
use super::links::Routers;
use super::network::Network;
use super::node::{Node, Setup};
use super::oracle::{Oracle, Verdict, value_files, violated};
use super::overload::{self, Overload};
use super::perform::{Frame, Task};
use super::plan::{MS, Plan, SECOND};
use super::queues::Queues;
use super::rng::{Rng, mix};
use super::rot::LateAnswer;
use super::scale::hardware;
use super::streams::Streams;
use super::trace::note;
use super::transactions::{self, Transactions};
use super::users::Users;
use super::watchers::{self, Watchers};
use super::workload::Workload;
use crate::cluster::{placement, replica_id};
use crate::core::replica::Replica;
use crate::core::{ConnectionId, Effect, Event, Origin, Pressure, ReadStart, compaction_pressure};
use crate::data_dir::founding::{self, Decision};
use crate::data_dir::identity::Stage;
use crate::scripting::{self, Runner};
use crate::width::{u64_of, usize_of};

/// A scheduled event.
pub enum Happening {
    /// The executor wakes up, twice per Raft tick.
    Clock(Place),
    /// The executor wakes up at the end of a pause of its log.
    Alarm(Place),
    /// A core runs a turn.
    Turn(Place),
    /// An event arrives at a core from its own node.
    Local(Place, Box<Event>),
    /// A core notices that its connection to a node has broken.
    Disconnect(Place, usize),
    /// The disk may have completed an operation.
    Disk(Place),
    /// The apply thread completes its next job.
    Lane(Place),
    /// Another thread completes a task.
    Task(Place, Box<Task>),
    /// Some engines of a node store their young values.
    Store(Place),
    /// The collector of a node takes its next step.
    Collect(Place),
    /// A frame arrives at a node.
    Deliver { to: (usize, usize), from: (usize, usize), wall_ms: u64, frame: Frame },
    /// A request arrives at a node.
    Request { node: usize, core: usize, connection: ConnectionId, request: Box<Request> },
    /// An answer arrives at a client.
    Answer { client: usize, reply: Box<Reply> },
    /// A timer of a client fires.
    Client(Timer),
    /// Clients send a burst.
    Burst(Burst),
    /// A fault begins or ends.
    Chaos(Chaos),
    /// The cost of applying changes on some cores.
    Cost,
    /// A timer of the clients of an overloaded cluster fires.
    Load(overload::Step),
    /// The backup process or its store continues.
    Backup(backup::Step),
    /// The watchers continue.
    Watchers(watchers::Step),
    /// The clients or the coordinators of transactions continue.
    Transactions(transactions::Step),
    /// The clients of dumps and loads get a reply, or continue.
    Dumps(Option<Box<Reply>>),
}

/// A core of one process of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Place {
    /// Index of the node.
    pub node: usize,
    /// Index of the core.
    pub core: usize,
    /// Number of the node's process.
    pub life: u64,
}

impl Place {
    /// Returns the origin of a request that arrives here.
    pub fn origin(self, connection: ConnectionId) -> Origin {
        Origin { core: u32::try_from(self.core).expect("few cores"), connection }
    }
}

/// A simulated cluster and its clients.
pub struct World {
    pub(super) setup: Setup,
    pub(super) now: u64,
    pub(super) nodes: Vec<Node>,
    pub(super) network: Network,
    pub(super) workload: Workload,
    pub(super) queues: Queues,
    pub(super) users: Users,
    pub(super) routers: Routers,
    pub(super) growth: Growth,
    pub(super) backup: Backup,
    pub(super) watchers: Watchers,
    pub(super) transactions: Transactions,
    pub(super) dumps: Dumps,
    pub(super) load: overload::Clients,
    /// The interpreter of all cores, once a script has run.
    pub(super) runner: Option<Runner>,
    pub(super) oracle: Oracle,
    pub(super) streams: Streams,
    pub(super) healed: bool,
    /// Set while all disks are nearly full.
    pub(super) nearly_full: Option<NearlyFull>,
    pub(super) counts: Counts,
    /// Replicas whose data are permanently lost, by shard and Raft id.
    pub(super) lost: BTreeSet<(u32, u64)>,
    /// By node and shard: the answer for a repair that is on its way.
    pub(super) late_answers: BTreeMap<(usize, u32), LateAnswer>,
    /// The last answer to a request about a lost value.
    pub(super) loss_reply: Option<Reply>,
    /// The nodes to which operators have last moved each shard. The map may not show that yet.
    pub(super) wanted: BTreeMap<u32, Vec<u64>>,
    /// Pairs of processes that have exchanged a frame: node, core and process number of both.
    pub(super) links: BTreeSet<(usize, usize, u64, usize, usize, u64)>,
    /// The splits that a train of bursts has met, by child shard.
    pub(super) met_splits: BTreeSet<u32>,
    /// Time from which the next puts may be sent to keys that a split is about to move.
    pub(super) moving_puts_at: u64,
    /// True once wall clocks have been wrong by hours.
    pub(super) clocks_were_wrong: bool,
    /// By time, and then in the order of scheduling.
    queue: BTreeMap<(u64, u64), Happening>,
    order: u64,
    events_left: u64,
}

/// Limit on the events per simulated second; more of them mean that a machine never becomes idle.
const EVENTS_PER_SECOND_MAX: u64 = 400_000;

impl World {
    /// Creates the cluster of a seed.
    pub fn new(seed: u64, plan: Plan) -> World {
        World::with_map(seed, plan, |map| map)
    }

    /// Like [`Self::new`], with what `change` makes of the first cluster map.
    pub(crate) fn with_map(seed: u64, mut plan: Plan, change: fn(ClusterMap) -> ClusterMap) -> World {
        let overload = Overload::draw(seed, &mut plan);
        let growth = Growth::draw(seed, &mut plan);
        let has_stalls = super::stalls::draw(seed, &mut plan);
        let backup = Backup::draw(seed, &mut plan);
        let watchers = Watchers::draw(seed, &mut plan);
        let transactions = Transactions::draw(seed, &mut plan);
        let map = change(placement::cluster_map(&plan.configuration()));
        let founders: Vec<_> = map.shards.iter().map(|info| placement::founders(&map, info.id)).collect();
        let stream = |name| Rng::new(seed, name);
        let mut streams = Streams::new(seed);
        let nodes: Vec<Node> = (1..=plan.nodes + plan.members.joiners)
            .map(|id| Node::new(id, &plan, &mut streams.clock, &mut streams.disk))
            .collect();
        let cores = usize_of(plan.cores.max(super::regroup::CORES_MAX));
        let mut workload = Workload::new(&plan, stream("workload"), stream("expiring"));
        World {
            now: 0,
            network: Network::new(plan.network.clone(), stream("network"), nodes.len(), cores),
            queues: Queues::new(&plan, seed, &mut workload.clients),
            workload,
            users: Users::new(&mut streams.users),
            routers: Routers::default(),
            load: overload::Clients::new(Overload::draw_surge(seed, &plan)),
            runner: None,
            growth,
            backup,
            transactions,
            dumps: Dumps::draw(seed, &plan),
            oracle: Oracle::new(nodes.len(), &founders, plan.sessions.limits),
            nodes,
            streams,
            healed: overload.is_some(),
            nearly_full: None,
            counts: Counts::default(),
            lost: BTreeSet::new(),
            late_answers: BTreeMap::new(),
            loss_reply: None,
            wanted: BTreeMap::new(),
            links: BTreeSet::new(),
            met_splits: BTreeSet::new(),
            moving_puts_at: 0,
            clocks_were_wrong: false,
            queue: BTreeMap::new(),
            order: 0,
            events_left: (plan.length / super::SECOND + 120) * EVENTS_PER_SECOND_MAX,
            setup: Setup {
                plan,
                overload,
                has_stalls,
                compactions: super::Feature::Compactions.is_in(seed).then_some(seed),
                has_crowded_disks: super::Feature::Crowd.is_in(seed),
                regroups: super::Feature::Regrouping.is_in(seed),
                scale: None,
                losses: super::harm::Losses::draw(seed),
                has_small_buffers: watchers.has_small_buffers,
                map,
                founders,
            },
            watchers,
        }
    }

    /// Runs the simulation to the end.
    pub fn run(&mut self) -> Verdict {
        for node in (0..self.nodes.len()).filter(|node| self.is_founder(*node)).collect::<Vec<_>>() {
            self.start_node(node)?;
        }
        if let Some(overload) = self.setup.overload {
            self.overload(overload)?;
            return self.converge();
        }
        self.begin_chaos();
        self.plan_costs();
        self.begin_workload();
        self.plan_train();
        self.begin_backup();
        self.begin_watchers();
        self.begin_transactions();
        self.tick_dumps();
        self.surge()?;
        self.run_until(self.setup.plan.length)?;
        self.end_run()
    }

    /// Schedules an event at a time.
    pub fn at(&mut self, at: u64, happening: Happening) {
        self.order += 1;
        self.queue.insert((at.max(self.now), self.order), happening);
    }

    /// Schedules an event after a delay.
    pub fn after(&mut self, delay: u64, happening: Happening) {
        self.at(self.now + delay, happening);
    }

    /// Handles all events up to a time.
    pub(crate) fn run_until(&mut self, end: u64) -> Verdict {
        while let Some(next) = self.queue.first_entry().filter(|next| next.key().0 <= end) {
            let ((at, _), happening) = next.remove_entry();
            self.now = at;
            self.events_left -= 1;
            if self.events_left == 0 {
                return violated("the cluster becomes idle", "too many events".to_owned());
            }
            self.happen(happening)?;
            value_files::verdict()?;
        }
        self.now = end;
        Ok(())
    }

    /// Runs in steps until there is no `problem`. A problem left at the `deadline` violates `property`.
    pub(crate) fn run_until_solved(
        &mut self,
        deadline: u64,
        step: u64,
        property: &'static str,
        problem: impl Fn(&World) -> Option<String>,
    ) -> Verdict {
        while let Some(detail) = problem(self) {
            if self.now >= deadline {
                return violated(property, detail);
            }
            self.run_until(self.now + step)?;
        }
        Ok(())
    }

    /// True if the process is still running.
    pub fn is_current(&self, place: Place) -> bool {
        let node = &self.nodes[place.node];
        node.up && node.life == place.life
    }

    fn happen(&mut self, happening: Happening) -> Verdict {
        match happening {
            Happening::Clock(place) => return self.on_clock(place),
            Happening::Turn(place) if self.is_current(place) => return self.turn(place),
            Happening::Local(place, event) if self.is_current(place) => self.push(place, *event),
            Happening::Disconnect(place, other) if self.is_current(place) => self.disconnect(place, other),
            Happening::Disk(place) if self.is_current(place) => self.on_disk(place),
            Happening::Lane(place) if self.is_current(place) => return self.on_lane(place),
            Happening::Task(place, task) => return self.on_task(place, *task),
            Happening::Store(place) if self.is_current(place) => self.on_store(place),
            Happening::Collect(place) if self.is_current(place) => self.on_collect(place),
            Happening::Alarm(place) if self.is_current(place) => self.wake(place),
            Happening::Turn(_)
            | Happening::Alarm(_)
            | Happening::Local(..)
            | Happening::Disconnect(..)
            | Happening::Disk(_)
            | Happening::Lane(_)
            | Happening::Store(_)
            | Happening::Collect(_) => {}
            Happening::Deliver { to, from, wall_ms, frame } => self.on_deliver(to, from, wall_ms, frame),
            Happening::Request { node, core, connection, request } => {
                // A node may restart while a request of a lost connection is on its way.
                let is_lost = connection == overload::CONNECTION && !self.load.awaits(request.id);
                if self.nodes[node].up && !is_lost {
                    let place = self.place(node, core % self.nodes[node].cores.len());
                    self.note_wait(place, &request);
                    self.push(place, Event::Request { origin: place.origin(connection), request: *request });
                }
            }
            Happening::Answer { client, reply } => return self.on_answer(client, *reply),
            Happening::Client(timer) => self.on_timer(timer),
            Happening::Burst(burst) => self.on_burst(burst),
            Happening::Chaos(chaos) => return self.on_chaos(chaos),
            Happening::Cost => self.change_cost(),
            Happening::Load(step) => return self.on_load_step(step),
            Happening::Backup(step) => return self.on_backup_step(step),
            Happening::Watchers(step) => return self.on_watchers_step(step),
            Happening::Transactions(step) => return self.on_transactions_step(step),
            Happening::Dumps(Some(reply)) => return self.on_dumps_reply(*reply),
            Happening::Dumps(None) => self.tick_dumps(),
        }
        Ok(())
    }

    /// Identifies the current process of a core.
    pub fn place(&self, node: usize, core: usize) -> Place {
        Place { node, core, life: self.nodes[node].life }
    }

    /// Returns the replica of a shard on a running node.
    pub fn replica_on(&self, node: usize, shard: u32) -> Option<&Replica> {
        self.nodes[node].cores[self.nodes[node].core_of(shard)].running.as_ref()?.replica(shard)
    }

    /// Returns the replicas of a shard on all running nodes.
    pub fn replicas_of(&self, shard: u32) -> impl Iterator<Item = &Replica> {
        (0..self.nodes.len()).filter_map(move |node| self.replica_on(node, shard))
    }

    /// Returns the replica of a shard that has this Raft id, if it runs.
    pub fn member(&self, shard: u32, id: raft::NodeId) -> Option<&Replica> {
        self.replica_on(index_of(replica_id::node_of(id.0)), shard).filter(|replica| replica.raft.id() == id)
    }

    /// Starts a node's process. If its data directory is new, the node first asks the others for its role in
    /// the cluster.
    pub fn start_node(&mut self, node: usize) -> Verdict {
        if !self.settle(node) {
            self.after(500 * MS, Happening::Chaos(Chaos::Restart(node)));
            return Ok(());
        }
        self.mislay(node);
        self.regroup(node)?;
        note!(self.now, self.nodes[node].id, 0, "start", life = self.nodes[node].life + 1);
        let Self { nodes, setup, streams, .. } = self;
        if let Err(why) = nodes[node].start(setup, self.now, &mut streams.executor) {
            self.nodes[node].crash(&mut self.streams.disk);
            self.refuse(node, why);
            return Ok(());
        }
        self.count_sealed(node);
        // Some replicas considered lost may turn out to be intact.
        for replica in self.nodes[node].running().flat_map(|core| core.replicas()) {
            self.lost.remove(&(replica.id.shard, replica.raft.id().0));
        }
        for core in 0..self.nodes[node].cores.len() {
            let place = self.place(node, core);
            self.look(place)?;
            if self.nearly_full.is_some() {
                self.push(place, Event::DiskFull(true));
            }
            let delay = self.streams.executor.below(CLOCK);
            self.after(delay, Happening::Clock(place));
        }
        self.on_store(self.place(node, 0));
        self.on_collect(self.place(node, 0));
        self.check_locks(node)
    }

    /// Returns true if a node knows its role in the cluster, after asking the nodes it can reach.
    fn settle(&mut self, node: usize) -> bool {
        if self.nodes[node].directory.stage != Stage::New {
            return true;
        }
        let reaches = |other: &usize| *other != node && (self.now == 0 || self.connects(node, *other));
        let answers = (0..self.nodes.len()).filter(reaches).map(|other| {
            let other = &self.nodes[other];
            (other.id, other.directory.dir_status())
        });
        let own = &self.nodes[node];
        if !self.is_founder(node) {
            return self.settle_again(node);
        }
        let founders = 1..=self.setup.plan.nodes;
        let others = founders.filter(|other| *other != own.id).collect();
        // The first start uses the permission up.
        let decision =
            founding::decide(own.id, own.directory.store, &others, &answers.collect(), self.now == 0);
        let directory = &mut self.nodes[node].directory;
        (directory.stage, directory.founders) = match decision {
            Decision::Wait { .. } => return false,
            Decision::Founder { founders } => (Stage::Founding, founders),
            Decision::Replacement { founders, .. } => (Stage::Replacing, founders),
        };
        true
    }

    /// Handles a node that joined earlier and has lost its disks: it joins again if it can reach a node that
    /// knows it.
    fn settle_again(&mut self, node: usize) -> bool {
        let Some(map) = self.map_with(self.nodes[node].id) else { return false };
        self.nodes[node].map = Some(map);
        self.nodes[node].directory.stage = Stage::Replacing;
        true
    }

    /// Wakes a core, as the driver does twice per tick.
    fn on_clock(&mut self, place: Place) -> Verdict {
        if self.is_current(place) {
            self.wake(place);
            self.after(CLOCK, Happening::Clock(place));
            self.share_disk(place, CLOCK);
            if self.setup.scale.is_some() {
                return Ok(());
            }
            self.check_waits(place)?;
            self.check_deposed(place)?;
            self.watch_users(place)?;
            self.keep_routes(place)?;
            self.watch_growth(place);
            self.register_cores(place);
            self.use_lists(place);
            self.watch_states();
        }
        Ok(())
    }

    /// Puts an event into a core's inbox.
    pub fn push(&mut self, place: Place, event: Event) {
        self.nodes[place.node].cores[place.core].inbox.push_back(event);
        self.wake(place);
    }

    /// Schedules a turn of a core soon.
    pub fn wake(&mut self, place: Place) {
        let slot = &mut self.nodes[place.node].cores[place.core];
        let delay = match self.setup.scale {
            Some(_) => u64::from(slot.paused_until < self.now) * hardware::WAKE,
            None => self.streams.executor.between(500, 20_000),
        };
        if slot.turn_at.is_none() && slot.running.is_some() {
            let at = (self.now + delay).max(slot.paused_until);
            slot.turn_at = Some(at);
            self.at(at, Happening::Turn(place));
        }
    }

    /// Runs one turn, in the same way as the driver: advance the time, handle the inbox, perform the effects.
    fn turn(&mut self, place: Place) -> Verdict {
        let now = self.now;
        let is_timed = self.setup.scale.is_some();
        let handled_max = if is_timed { 1 << 20 } else { self.streams.executor.between(8, 256) };
        let node = &mut self.nodes[place.node];
        let slot = &mut node.cores[place.core];
        slot.turn_at = None;
        if slot.paused_until > now {
            let at = slot.paused_until;
            slot.turn_at = Some(at);
            self.at(at, Happening::Turn(place));
            return Ok(());
        }
        let Some(core) = slot.running.as_mut() else { return Ok(()) };
        self.counts.turns += 1;
        if let Some(seed) = self.setup.compactions {
            // Every three seconds, each node draws its number of unmerged tables.
            let tables = mix(seed ^ mix(now / (3 * SECOND) * 64 + u64_of(place.node))) % 80;
            core.set_pressure(Pressure::NONE, compaction_pressure(if self.healed { 0 } else { tables }, 0));
        }
        let time = (node.clock.monotonic(now), node.clock.wall_ms(now));
        let mut effects = Vec::new();
        // Connections try their reads before the turn. Some reads skip that, like those from another core.
        slot.inbox.retain(|event| {
            let Event::Request { origin, request } = event else { return true };
            if handled_max.is_multiple_of(4) {
                return true;
            }
            let (origin, id) = (*origin, request.id);
            match super::reads::start(core, time, origin, request) {
                ReadStart::Answered(answer) => {
                    effects.push(Effect::Reply { origin, reply: Reply { id, result: Ok(answer) } });
                }
                ReadStart::Pending => {}
                ReadStart::NeedsTurn => return true,
            }
            false
        });
        core.handle(Event::Tick { now: time.0, wall_ms: time.1 });
        let (mut handled, mut took) = (0, 0);
        while handled < handled_max
            && let Some(event) = slot.inbox.pop_front()
        {
            took += hardware::time_of_event(&event);
            core.handle(event);
            handled += 1;
        }
        effects.extend(core.settle());
        let scripts: Vec<_> = core.take_script_tasks().collect();
        let slowed = core.take_slowed();
        self.counts.writes_waited += slowed.waited.iter().sum::<u64>();
        self.counts.writes_refused += slowed.refused.iter().sum::<u64>();
        let again = core.wants_turn() || !slot.inbox.is_empty();
        if is_timed {
            // The effects begin at the end of the turn.
            self.now += took + effects.iter().map(hardware::time_of_effect).sum::<u64>();
            slot.paused_until = self.now;
        }
        self.look(place)?;
        self.end_turn(place, effects, scripts)?;
        if again {
            self.wake(place);
        }
        self.now = now;
        Ok(())
    }

    fn end_turn(&mut self, place: Place, effects: Vec<Effect>, scripts: Vec<scripting::Task>) -> Verdict {
        self.wait_for_split(place);
        for effect in effects {
            self.perform(place, effect)?;
        }
        scripts.into_iter().for_each(|task| self.begin_scripts(place, task));
        Ok(())
    }

    /// Runs the checkers on a core.
    fn look(&mut self, place: Place) -> Verdict {
        let node = &self.nodes[place.node];
        let slot = &node.cores[place.core];
        let core = slot.running.as_ref().expect("only running cores are looked at");
        if self.counts.turns.is_multiple_of(DEEP_LOOK_TURNS) {
            core.check_invariants();
            core.log().check_invariants();
            core.replicas().for_each(|replica| replica.raft.check_invariants());
        }
        self.oracle.shared.commits.now = self.now;
        self.oracle.observe(node.id, core, &slot.disk)?;
        self.follow_executions()?;
        (0..std::mem::take(&mut self.oracle.shared.elections)).for_each(|_| self.on_elected(place.node));
        if std::mem::take(&mut self.oracle.shared.has_conf_change) {
            self.on_conf_change();
        }
        self.note_lost_time(place);
        Ok(())
    }
}

/// Interval between wake-ups of an idle core.
const CLOCK: u64 = 25 * MS;
/// Number of turns between thorough self-checks of the machines.
const DEEP_LOOK_TURNS: u64 = 251;

/// Returns the position of a node in [`World::nodes`].
pub(crate) fn index_of(node: u64) -> usize {
    usize_of(node - 1)
}
