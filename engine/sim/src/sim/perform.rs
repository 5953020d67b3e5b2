//! Performs the effects of a core on simulated disks, threads and networks, in place of the driver.

use std::sync::Arc;

use net::peer::{GroupBody, GroupMessage, Pace};
use raft::{FetchId, Index, Nanos, Term};
use wal::disk::sim::SimDone;
use wal::{ReadPlan, WriteBatch};

use super::costs::{Part, time_of};
use super::files::{Folder, lock};
use super::network::{Fate, through_the_codec};
use super::node::Node;
use super::oracle::{Verdict, violated};
use super::plan::MS;
use super::store::Image;
use super::trace::note;
use super::world::{Happening, Place, World, index_of};
use crate::cluster::level::Level;
use crate::core::{
    ApplyBatch, DigestTask, Effect, Event, MapNews, Origin, ReadTask, ReceivedSnapshot, ReplicaId,
    SnapshotOffer, TakenSnapshot,
};
use crate::data_dir::roster::Roster;
use crate::machine::{SplitPlan, split};
use crate::scripting;
use crate::store::{ReadTier, StorageEngine};
use crate::width::{u64_of, usize_of};
use net::protocol::Reply;

/// What one core sends to a core of another node.
#[derive(Clone)]
pub enum Frame {
    Messages(Vec<GroupMessage>),
    Paces(Vec<Pace>),
    Repair(Box<net::peer::repair::Repair>),
}

/// A job of the apply thread.
pub enum Job {
    /// Apply entries.
    Apply(Part),
    /// Replace a state machine by a snapshot.
    Install(ReplicaId, ReceivedSnapshot),
    /// Open the state machine of a child shard after a split.
    Open(ReplicaId),
    /// Open an empty state machine.
    Create(ReplicaId, u64),
    /// Delete a state machine.
    Destroy(ReplicaId, u64),
    /// The same for a replica that continues without it.
    Discard(ReplicaId),
}

/// A job of another thread. It may end after the process that started it.
pub enum Task {
    /// Read entries back from the log.
    ReadWal { replica: ReplicaId, fetch: FetchId, plan: ReadPlan },
    /// Compute the digest of a part of a replica's data.
    Digest { replica: ReplicaId, task: DigestTask },
    /// Read values that are not in memory.
    Read(ReadTask),
    /// Read values from the files of a directory.
    ReadValues { task: ReadTask, folder: Arc<Folder> },
    /// Run scripts.
    Scripts(Box<scripting::Task>),
    /// Report the results of scripts.
    ScriptsDone(Box<scripting::Done>),
    /// Report up to which entry a state machine is durable.
    Durable { replica: ReplicaId, flush: bool },
    /// Take and store a snapshot.
    Take { replica: ReplicaId },
    /// Start to send a snapshot.
    Send { replica: ReplicaId, offer: SnapshotOffer },
    /// A snapshot has arrived at its destination.
    Arrive { replica: ReplicaId, offer: SnapshotOffer, image: Arc<Image> },
}

impl World {
    /// Performs one effect.
    pub(super) fn perform(&mut self, place: Place, effect: Effect) -> Verdict {
        match effect {
            Effect::Reply { origin, reply } => return self.reply(place, origin, reply),
            Effect::Forward { core, connection, request } => {
                self.mesh(place, core, Event::Request { origin: place.origin(connection), request });
            }
            Effect::Send { node, core, messages } => self.send(place, node, core, Frame::Messages(messages)),
            Effect::WriteWal(batch) => self.begin_write(place, batch),
            Effect::Segment(task) => {
                self.nodes[place.node].cores[place.core].run_segment_task(task, self.now);
                self.watch_disk(place);
            }
            Effect::ReadWal { replica, fetch, plan } => {
                self.task(place, 20_000, 5 * MS, Task::ReadWal { replica, fetch, plan });
            }
            Effect::Apply(batches) => self.begin_task(place, batches),
            Effect::Digest { replica, task } => {
                self.task(place, 20_000, 500 * MS, Task::Digest { replica, task });
            }
            Effect::Read(task) => self.begin_read(place, task),
            Effect::QueryDurable { replica, flush, .. } => {
                self.task(place, 10_000, 20 * MS, Task::Durable { replica, flush });
            }
            Effect::TakeSnapshot { replica, .. } => self.task(place, MS, 100 * MS, Task::Take { replica }),
            Effect::SendSnapshot { replica, offer, .. } => {
                self.task(place, MS, 100 * MS, Task::Send { replica, offer });
            }
            Effect::InstallSnapshot { replica, snapshot, .. } => {
                self.lane(place, Job::Install(replica, snapshot));
            }
            Effect::DropSnapshot { snapshot } => {
                self.nodes[place.node].received.remove(&snapshot.place);
            }
            Effect::CreateReplica { replica, generation } => {
                self.lane(place, Job::Create(replica, generation));
            }
            Effect::OpenReplica { replica } => self.lane(place, Job::Open(replica)),
            Effect::SendSplitMessage { core, message } => {
                self.mesh(place, core, Event::SplitMessage(message));
            }
            Effect::DestroyReplica { replica, generation, .. } => {
                self.lane(place, Job::Destroy(replica, generation));
            }
            Effect::ForgetLost { shard } => {
                self.nodes[place.node].cores[place.core].sealed.retain(|held, _| held.0 != shard);
            }
            Effect::MapChanged(news) => return self.on_map_changed(place, news),
            Effect::PeerCores { node, cores } => self.on_peer_cores(place, node, cores),
            Effect::Report(reports) if place.core == 0 => {
                self.broadcast(place, || Event::Reports(reports.clone()));
            }
            Effect::Report(reports) => self.mesh(place, 0, Event::Reports(reports)),
            Effect::Publish(status) => self.broadcast(place, || Event::Sibling(status.clone())),
            Effect::SendPaces { node, core, paces } => self.send(place, node, core, Frame::Paces(paces)),
            Effect::FoundEmpty { core, shard } => self.mesh(place, core, Event::FoundEmpty(shard)),
            Effect::DiscardData { replica, .. } => self.lane(place, Job::Discard(replica)),
            Effect::Resolve(coordinator) => self.resolve(place, *coordinator),
            // A node's clock may be slow.
            Effect::Alarm(delay) => self.after(delay.0 + delay.0 / 16, Happening::Alarm(place)),
            Effect::SendRepair { node, core, repair } => self.send(place, node, core, Frame::Repair(repair)),
            Effect::Reclaim { .. } | Effect::Stopped => {}
        }
        Ok(())
    }

    fn begin_write(&mut self, place: Place, batch: WriteBatch) {
        let shared =
            self.setup.scale.as_mut().map(|it| it.devices[place.node].write(batch.len_bytes, self.now));
        self.nodes[place.node].cores[place.core].disk.write(batch, shared.unwrap_or(self.now));
        self.watch_disk(place);
    }

    fn on_map_changed(&mut self, place: Place, news: MapNews) -> Verdict {
        self.check_level(place)?;
        self.meet_splits(place);
        let node = &mut self.nodes[place.node];
        let core = node.cores[place.core].running.as_ref().expect("it has just had a turn");
        self.oracle.observe_map(node.id, core)?;
        if place.core == 0 {
            node.map = Some(Arc::new(core.known_map().clone()));
            self.broadcast(place, || Event::Map(news.clone()));
        }
        Ok(())
    }

    /// Checks that every running node of the cluster supports its feature level.
    fn check_level(&self, place: Place) -> Verdict {
        let core = self.nodes[place.node].cores[place.core].running.as_ref().expect("it has just had a turn");
        let map = core.known_map();
        let is_behind = |node: &&Node| node.up && node.level < map.level && map.node(node.id).is_some();
        match self.nodes.iter().find(is_behind) {
            Some(node) => {
                let detail =
                    format!("the cluster has level {}, node {} supports {}", map.level, node.id, node.level);
                violated("every node supports the feature level of the cluster", detail)
            }
            None => Ok(()),
        }
    }

    /// Sends an event to every other core of the same node.
    pub(super) fn broadcast(&mut self, place: Place, event: impl Fn() -> Event) {
        for core in (0..self.nodes[place.node].cores.len()).filter(|core| *core != place.core) {
            self.mesh(place, u32::try_from(core).expect("few cores"), event());
        }
    }

    /// Sends an event to another core of the same node. Such events keep their order.
    fn mesh(&mut self, place: Place, core: u32, event: Event) {
        let to = Place { core: usize_of(core), ..place };
        self.after(5_000, Happening::Local(to, Box::new(event)));
    }

    fn reply(&mut self, place: Place, origin: Origin, reply: Reply) -> Verdict {
        match origin.connection {
            super::scale::CONNECTION => return self.on_scale_reply(&reply),
            super::users::CONNECTION => self.on_users_reply(&reply),
            super::loss::CONNECTION => self.loss_reply = Some(reply),
            super::stalls::CONNECTION => return self.on_list_reply(&reply),
            super::backup::CONNECTION => return self.send_backup_reply(reply),
            super::transactions::CONNECTION => return self.send_call_reply(place.node, reply),
            super::dumps::CONNECTION => return self.send_dumps_reply(reply),
            other if super::watchers::CONNECTIONS.contains(&other.0) => self.send_read_reply(reply),
            _ => return self.reply_to_workload(place, origin, reply),
        }
        Ok(())
    }

    fn reply_to_workload(&mut self, place: Place, origin: Origin, reply: Reply) -> Verdict {
        self.end_wait(reply.id);
        self.check_reply(place, &reply)?;
        self.check_nearly_full(&reply)?;
        if origin.connection == super::overload::CONNECTION {
            return self.on_load_reply(reply);
        }
        if usize_of(origin.core) != place.core {
            self.mesh(place, origin.core, Event::Forwarded { connection: origin.connection, reply });
            return Ok(());
        }
        let Ok(client) = usize::try_from(origin.connection.0) else { return Ok(()) };
        if let Some(delay) = self.network.client_delay() {
            self.after(delay, Happening::Answer { client, reply: Box::new(reply) });
        }
        Ok(())
    }

    fn send(&mut self, place: Place, node: u64, core: u32, frame: Frame) {
        let to = (index_of(node), usize_of(core));
        let from = (place.node, place.core);
        let mut sent_at = self.now;
        if let Frame::Messages(messages) = &frame {
            self.confuse(from, to, messages);
            sent_at =
                self.setup.scale.as_mut().map_or(sent_at, |it| it.devices[from.0].send(messages, sent_at));
        }
        let wall_ms = self.nodes[place.node].clock.wall_ms(self.now);
        match self.network.fate(from, to, sent_at) {
            Fate::Lost { reported } => {
                if reported {
                    self.after(MS, Happening::Disconnect(place, to.0));
                }
            }
            Fate::Arrives(mut arrivals) => {
                let last = arrivals.pop().expect("at least once");
                for at in arrivals {
                    self.at(at, Happening::Deliver { to, from, wall_ms, frame: frame.clone() });
                }
                self.at(last, Happening::Deliver { to, from, wall_ms, frame });
            }
        }
    }

    /// Ends the connections to another node, and tells a core so. The next frame brings a new hello.
    pub(super) fn disconnect(&mut self, place: Place, other: usize) {
        self.links.retain(|link| ![(place.node, other), (other, place.node)].contains(&(link.0, link.3)));
        self.push(place, Event::PeerLost { node: self.nodes[other].id, is_connected: false });
    }

    /// Handles a frame that arrives.
    pub(super) fn on_deliver(
        &mut self,
        to: (usize, usize),
        from: (usize, usize),
        wall_ms: u64,
        frame: Frame,
    ) {
        if !self.nodes[to.0].up || self.network.is_cut(from.0, to.0) {
            return;
        }
        let map = self.nodes[to.0].map.as_deref().unwrap_or(&self.setup.map);
        if !self.nodes[to.0].accepts(map, (self.nodes[from.0].id, from.1), to.1) {
            return;
        }
        // Nodes accept no connections from nodes that do not support their feature level.
        let level = self.nodes[from.0].level;
        let used = self.nodes[from.0].map.as_deref().map_or(Level(0), |map| map.level);
        if level < map.level || self.nodes[to.0].level < used {
            return;
        }
        let (messages, paces) = match frame {
            Frame::Messages(messages) => (messages, Vec::new()),
            Frame::Paces(paces) => (Vec::new(), paces),
            Frame::Repair(sent) => {
                return self.deliver_repair(self.place(to.0, to.1), self.nodes[from.0].id, &sent);
            }
        };
        for message in &messages {
            note!(
                self.now,
                self.nodes[to.0].id,
                to.1,
                kind(message),
                group = message.group,
                from = message.from,
                term = message.term,
                to = message.to
            );
            match &message.body {
                GroupBody::Map { .. } => self.counts.maps += 1,
                GroupBody::MapChanges(changes) => self.counts.map_changes += u64_of(changes.len()),
                _ => {}
            }
        }
        let encodes = paces.is_empty() && self.setup.plan.network.encode;
        let messages = if encodes { through_the_codec(messages) } else { messages };
        let place = self.place(to.0, to.1);
        let core = u32::try_from(from.1).expect("few cores");
        let node = self.nodes[from.0].id;
        // The first frame between two processes stands for a new connection with its handshake.
        let link = (place.node, place.core, place.life, from.0, from.1, self.nodes[from.0].life);
        if self.links.insert(link) {
            let vote_hold = self.setup.plan.raft_of(node).vote_hold();
            self.push(place, Event::PeerLinked { node, vote_hold, store: 0, level });
        }
        self.routers.on_frame(place, node);
        self.push(place, Event::PeerClock { node, wall_ms });
        if !paces.is_empty() {
            self.deliver_paces(place, node, paces);
        }
        self.push(place, Event::Peer { node, core, messages });
    }

    fn deliver_paces(&mut self, place: Place, node: u64, paces: Vec<Pace>) {
        let (to, core) = (self.nodes[place.node].id, place.core);
        for pace in &paces {
            note!(
                self.now,
                to,
                core,
                "pace",
                group = pace.shard,
                from = node,
                ms = pace.backlog_ms,
                work_us = pace.work_us
            );
            self.counts.backlog_reports += u64::from(pace.backlog_ms > 0);
        }
        self.push(place, Event::Paces { node, paces });
    }

    /// Schedules a check of the disk for its next completion.
    fn watch_disk(&mut self, place: Place) {
        let slot = &mut self.nodes[place.node].cores[place.core];
        let Some(due) = slot.disk.next_completion_ns() else { return };
        if slot.disk_due.is_none_or(|planned| due < planned) {
            slot.disk_due = Some(due);
            self.at(due, Happening::Disk(place));
        }
    }

    /// Handles the completed operations of the disk.
    pub(super) fn on_disk(&mut self, place: Place) {
        let now = self.now;
        self.nodes[place.node].cores[place.core].disk_due = None;
        while let Some(done) = self.nodes[place.node].cores[place.core].poll_disk(now) {
            match done {
                SimDone::Written(batch) => self.push(place, Event::WalWritten { batch }),
                SimDone::Segment(task) => self.push(place, Event::SegmentDone { task }),
                SimDone::SegmentFailed(task) => self.push(place, Event::SegmentFailed { task }),
            }
        }
        self.watch_disk(place);
    }

    pub(super) fn task(&mut self, place: Place, fastest: u64, slowest: u64, task: Task) {
        let delay = self.streams.store.between(fastest, slowest);
        self.after(delay, Happening::Task(place, Box::new(task)));
    }

    /// Queues the parts of a task. Its wait for a thread does not count as the time of its batches.
    fn begin_task(&mut self, place: Place, batches: Vec<ApplyBatch>) {
        let mut wait = self.disturb_split(place, &batches) + self.wait_for_thread();
        for part in self.divide_task(place, batches) {
            self.queue_job(place, std::mem::take(&mut wait) + time_of(&part), Job::Apply(part));
        }
    }

    fn lane(&mut self, place: Place, job: Job) {
        let wait = self.wait_for_thread();
        self.queue_job(place, wait, job);
    }

    fn wait_for_thread(&mut self) -> u64 {
        let (fastest, slowest) = self.setup.plan.store.apply;
        self.streams.store.between(fastest, slowest)
    }

    fn queue_job(&mut self, place: Place, length: u64, job: Job) {
        let slot = &mut self.nodes[place.node].cores[place.core];
        let at = slot.lane_free_at.max(self.now) + length;
        slot.lane_free_at = at;
        slot.lane.push_back(job);
        self.at(at, Happening::Lane(place));
    }

    /// Completes the next job of the apply thread.
    pub(super) fn on_lane(&mut self, place: Place) -> Verdict {
        let job = self.nodes[place.node].cores[place.core].lane.pop_front();
        let event = match job.expect("one job per happening") {
            Job::Apply(batches) => self.apply(place, batches)?,
            Job::Install(replica, snapshot) => self.install(place, replica, &snapshot)?,
            Job::Open(replica) => Event::ReplicaOpened { replica, opened: self.open_child(place, replica) },
            Job::Create(replica, generation) => {
                let slot = &mut self.nodes[place.node].cores[place.core];
                slot.engines.remove(&(replica.shard, generation));
                let hosted = slot.host(&self.setup, replica, generation, &mut self.streams.store);
                Event::ReplicaCreated { replica, engine: crate::core::Engine(hosted.engine.clone()) }
            }
            Job::Discard(replica) => return self.discard(place, replica),
            Job::Destroy(replica, generation) => {
                let slot = &mut self.nodes[place.node].cores[place.core];
                slot.hosted.remove(&replica);
                slot.absent.remove(&replica);
                slot.snapshots.remove(&(replica.shard, generation));
                if let Some(engine) = slot.engines.remove(&(replica.shard, generation)) {
                    self.check_deletion(replica.shard, &engine)?;
                    engine.destroy().expect("it was there");
                }
                return Ok(());
            }
        };
        // The core is notified slightly later than readers see the result.
        let delay = self.streams.store.between(1_000, 100_000);
        self.after(delay, Happening::Local(place, Box::new(event)));
        Ok(())
    }

    fn apply(&mut self, place: Place, batches: Part) -> Result<Event, raft::testing::checker::Violation> {
        let node = self.nodes[place.node].id;
        let slot = &mut self.nodes[place.node].cores[place.core];
        let (mut done, mut children) = (Vec::with_capacity(batches.len()), Vec::new());
        for (batch, took) in batches {
            let hosted =
                slot.hosted.get_mut(&batch.replica).expect("a machine for every replica of the core");
            let mut rng = self.streams.store.fork();
            let (parent, mut made) = (hosted.engine.clone(), None);
            let found = |_: &dyn StorageEngine, cut: &SplitPlan, applied| {
                // Some damage of the tables keeps the copy from being opened.
                if !parent.has_intact_tables() && rng.coin() {
                    parent.verify_tables()?;
                }
                let child = self.setup.new_engine(rng);
                child.install(&parent.image());
                split::found(&child, cut, applied).expect("a simulated engine always can");
                made = Some((cut.into, child));
                Ok(())
            };
            let mut applied = batch.try_apply(&mut hosted.machine, false, found).unwrap_or_else(|error| {
                panic!("node {node} cannot apply to shard {}: {error}", batch.replica.shard)
            });
            if batch.needs_roster() {
                slot.rosters.insert((batch.replica.shard, hosted.generation), Roster::of(&hosted.machine));
            }
            for extent in hosted.engine.take_logged() {
                self.counts.values_logged += 1;
                lock(&slot.segments).copy(&slot.disk, extent);
            }
            let index = hosted.machine.applied().index;
            self.oracle.observe_state(node, batch.replica.shard, index, hosted.engine.hash())?;
            if let Some(topology) = hosted.machine.topology() {
                self.oracle.observe_topology(node, topology)?;
            }
            applied.took = Some(Nanos(took));
            done.push(applied);
            children.extend(made);
        }
        for (shard, engine) in children {
            let core = self.nodes[place.node].core_of(shard);
            self.nodes[place.node].cores[core].add_child(shard, engine);
        }
        Ok(Event::Applied(done))
    }

    /// Completes the task of another thread.
    pub(super) fn on_task(&mut self, place: Place, task: Task) -> Verdict {
        let is_current = self.is_current(place);
        let is_full = self.nodes[place.node].is_full;
        // Only an arrival outlives its process, whose core may be gone.
        let slot = &mut self.nodes[place.node].cores[if is_current { place.core } else { 0 }];
        let event = match task {
            Task::Arrive { replica, offer, image } => {
                self.on_arrival(place, replica, offer, &image);
                return Ok(());
            }
            _ if !is_current => return Ok(()),
            Task::ReadWal { replica, fetch, plan } => {
                Event::EntriesRead { replica, fetch, result: self.read_log(place, &plan) }
            }
            Task::Digest { replica, task } => Event::Digested { replica, digest: task.run().ok() },
            Task::Read(task) => {
                Event::Read(task.run(ReadTier::All).expect("reading everything always answers"))
            }
            Task::ReadValues { task, folder } => {
                self.end_read(place, task, &folder);
                return Ok(());
            }
            Task::Scripts(task) => {
                self.run_scripts(place, *task);
                return Ok(());
            }
            Task::ScriptsDone(done) => {
                self.end_scripts(place, *done);
                return Ok(());
            }
            Task::Durable { replica, flush } => {
                let engine = slot.hosted.get(&replica).map(|hosted| &hosted.engine);
                if let Some(engine) = engine.filter(|_| flush && !is_full) {
                    engine.flush().expect("a simulated engine always can");
                }
                let index = engine.map_or(0, |engine| engine.applied_durable().expect("a live engine").index);
                Event::Durable { replica, index: Index(index) }
            }
            Task::Take { replica } => match self.take_snapshot(place, replica)? {
                Some(image) => {
                    let (index, term) = (Index(image.applied().index), Term(image.applied().term));
                    let snapshot = TakenSnapshot { index, term, bytes: image.bytes() };
                    Event::SnapshotTaken { replica, snapshot: Some(snapshot) }
                }
                None => Event::SnapshotTaken { replica, snapshot: None },
            },
            Task::Send { replica, offer } => return self.begin_transfer(place, replica, offer),
        };
        self.push(place, event);
        Ok(())
    }

    /// Checks an answer against the facts.
    fn check_reply(&self, place: Place, reply: &Reply) -> Verdict {
        let Some(asked) = self.workload.asked(reply.id) else { return Ok(()) };
        // Check the answer of the shard's own core only, not of a core that forwards it.
        if self.nodes[place.node].core_of(asked.shard) != place.core {
            return Ok(());
        }
        asked.check(&self.oracle, self.nodes[place.node].id, reply)
    }
}

fn kind(message: &GroupMessage) -> &'static str {
    use net::peer::GroupBody as Body;
    match message.body {
        Body::PreVote { .. } => "pre-vote?",
        Body::PreVoteResponse { granted: true } => "pre-vote yes",
        Body::PreVoteResponse { granted: false } => "pre-vote no",
        Body::Vote { .. } => "vote?",
        Body::VoteResponse { granted: true } => "vote yes",
        Body::VoteResponse { granted: false } => "vote no",
        Body::Append { ref entries, .. } if entries.is_empty() => "append (probe)",
        Body::Append { .. } => "append",
        Body::AppendResponse { .. } => "appended",
        Body::Heartbeat { .. } => "heartbeat",
        Body::HeartbeatResponse { .. } => "heartbeat echo",
        Body::ReadIndex { .. } => "read index?",
        Body::ReadIndexResponse { .. } => "read index",
        Body::TimeoutNow => "timeout now",
        Body::Join => "join",
        Body::Invite => "invite",
        Body::Gone { .. } => "gone",
        Body::Sleep { .. } => "sleep",
        Body::Digest { .. } => "digest",
        Body::Reports(_) => "reports",
        Body::MapEpoch { .. } => "map-epoch",
        Body::Map { .. } => "map",
        Body::MapChanges(_) => "map-changes",
        Body::Condition(_) => "condition",
    }
}
