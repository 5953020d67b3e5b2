//! Opens the data of a core: its log, the replicas in the log, and empty replicas in place of lost ones.
//!
//! A damaged replica does not stop the node from starting. It gets what it lacks from the other nodes, or it is sealed,
//! and an empty one copies the data from them. If there are none, it joins no group and answers no request. A single node does stop
//! if the damage leaves it no shard with keys. So do all nodes at problems of the host (permissions, a full disk,
//! another process, a disk that is not mounted), and at files that only another version can read.

use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use std::io;

use net::map::{ClusterMap, ShardInfo};
use net::transport::runtime;
use raft::{Index, Term};
use wal::disk::{Fill, Io, RealDisk};
use wal::{Recovered, Remains, StreamState, Wal};

use super::waits::DISK;
use super::{CoreSetup, ServeError, random_seed, wal_config};
use crate::cluster::{placement, replica_id};
use crate::config::WalIo;
use crate::core::ReplicaSeed;
use crate::data_dir::damage::{self, Remedy, Triage, stream_of};
use crate::data_dir::kept_log::Segments;
use crate::data_dir::log_owner::{self, Owner, Verdict};
use crate::data_dir::replay_file::ReplayFile;
use crate::data_dir::replica_dirs::{ReplicaDirError, ReplicaDirs, aside};
use crate::data_dir::roster::Roster;
use crate::data_dir::runs;
use crate::data_dir::snapshot::SnapshotStore;
use crate::data_dir::start_plan::{Found, Held, Plan, Whole};
use crate::driver::Hosted;
use crate::host::{background, space};
use crate::machine::Machine;

/// Number of state machines that a core opens at the same time.
const OPENING_THREADS: usize = 8;

/// A core's log and replicas, opened.
pub(super) struct Opened {
    pub disk: RealDisk,
    pub wal: Wal,
    pub seeds: Vec<ReplicaSeed>,
    pub hosted: Vec<Hosted>,
    /// Shards with directories that are set aside until a new replica of this node has replaced the lost one.
    pub lost: BTreeSet<u32>,
    /// The replicas that first refill their logs. They are not among the `seeds`.
    pub refilling: Vec<(ReplicaSeed, Remains)>,
    /// The replicas without a database. They are not among the `hosted` ones.
    pub absent: Vec<(Held, SnapshotStore)>,
}

/// The replicas that are opened so far.
#[derive(Default)]
struct Replicas {
    seeds: Vec<ReplicaSeed>,
    hosted: Vec<Hosted>,
    absent: Vec<(Held, SnapshotStore)>,
}

impl Replicas {
    fn push(&mut self, (seed, hosted): (ReplicaSeed, Hosted)) {
        self.seeds.push(seed);
        self.hosted.push(hosted);
    }
}

impl CoreSetup {
    /// Returns the way in which the executor of this thread writes its log.
    fn wal_io(&self) -> Io {
        match self.config.wal.io {
            WalIo::Direct if runtime::is_tokio() => Io::DirectOnThread,
            WalIo::Direct => Io::Direct,
            WalIo::Buffered => Io::Buffered,
        }
    }

    /// Recovers the log and opens the replicas. When it returns, the streams of all replicas are durable.
    pub(super) async fn open(&self) -> Result<Opened, ServeError> {
        let core = self.mesh.core;
        let begin = |source| ServeError::Begin { core, source };
        let log = self.data.wal(core);
        let step = self.waits.begin(format!("reading the log in {}", log.display()), DISK);
        let replaces_lost = self.examine_log()?;
        let (disk, mut recovered) = RealDisk::open(&log, &wal_config(&self.config, core), self.wal_io())
            .await
            .map_err(|source| ServeError::Wal { core, source })?;
        let segments = Segments::of(&log, &recovered).map_err(begin)?;
        self.rescue(&mut recovered)?;
        self.own_log(replaces_lost).map_err(begin)?;
        drop(step);
        let step =
            self.waits.begin(format!("opening the replicas in {}", self.data.core(core).display()), DISK);
        let mut found = self.found(&recovered, replaces_lost)?;
        self.report(&recovered);
        let mut remains = self.remains(&mut found, &recovered);
        let mut wal = Wal::new(wal_config(&self.config, core), recovered);
        for (shard, generation) in found.duplicates() {
            self.replica_dirs.set_aside(shard, generation).map_err(|error| failed(shard, &error))?;
            found.seal((shard, generation));
        }
        self.adopt_kept(&mut found, &mut wal, &disk).await.map_err(begin)?;
        self.look_again(&mut found, &mut wal, &disk).await?;
        let mut plan = Plan::of(&found);
        if let Some(&(shard, generation)) = plan.missing.first() {
            let path = self.replica_dirs.replica(shard, generation);
            return Err(ServeError::ReplicaMissing { core, shard, path });
        }
        self.clear_folders(&plan)?;
        self.replica_dirs.clear_drafts().map_err(begin)?;
        let mut opened = self.open_held(&mut plan, &wal)?;
        found.damaged.extend(remains.keys()); // Some of them may have been sealed just now.
        self.keep_log(&segments, &found, &mut wal);
        self.open_fresh(&plan, &wal, &mut opened)?;
        let mut refilling = Vec::new();
        for seed in std::mem::take(&mut opened.seeds) {
            match remains.remove(&(seed.shard, seed.generation)) {
                Some(remains) => refilling.push((seed, remains)),
                None => opened.seeds.push(seed),
            }
        }
        for seed in &opened.seeds {
            let stream = stream_of((seed.shard, seed.generation));
            if !wal.contains(stream) {
                wal.set_state(stream, StreamState::default());
                if seed.applied > Index::ZERO {
                    // The replica was recovered: its log begins after the data in its directory.
                    wal.reset(stream, seed.applied.0, seed.applied_term.0);
                }
            }
        }
        for held in plan.forgotten {
            wal.remove(stream_of(held));
        }
        drop(step);
        let _step = self.waits.begin(format!("writing the log in {}", log.display()), DISK);
        flush(&mut wal, &disk).await.map_err(begin)?;
        // Before the first vote or acknowledgement: from now on, the node refuses to start without this log.
        self.own_log(false).map_err(begin)?;
        self.data.note_log(core)?;
        let _ = runs::stamp_log(&log); // If the disk is full, the running node writes it.
        let Replicas { seeds, hosted, absent } = opened;
        let lost = self.replica_dirs.asides().map_err(begin)?.into_iter().map(|(_, held)| held.0).collect();
        let opened = Opened { disk, wal, seeds, hosted, lost, refilling, absent };
        self.report_unavailable(&opened);
        Ok(opened)
    }

    pub(super) fn triage(&self) -> Triage<'_> {
        Triage { node: self.config.node.id, map: &self.map }
    }

    /// Names the shards whose only replica is sealed.
    fn report_unavailable(&self, opened: &Opened) {
        for ReplicaSeed { shard, generation, .. } in &opened.seeds {
            if opened.lost.contains(shard) && self.triage().is_stranded((*shard, *generation), &opened.wal) {
                tracing::error!(
                    shard = *shard,
                    "the shard is unavailable, because its only replica is damaged; the start that set it aside as \
                     lost-shard-… has logged the cause; correct it there and restart the node, or stop it and run \
                     `ringkv recover`; see docs/recovery.md"
                );
            }
        }
    }

    /// Opens the replicas that the core holds. Damaged ones start without their data if they can. The others are set aside, and
    /// their shards get empty replicas.
    fn open_held(&self, plan: &mut Plan, wal: &Wal) -> Result<Replicas, ServeError> {
        let core = self.mesh.core;
        let mut opened = Replicas::default();
        for ((shard, generation), machine) in self.open_machines(std::mem::take(&mut plan.held)) {
            let replica = machine.and_then(|machine| self.replica_of(machine, shard, generation, wal));
            let detail = match replica {
                Ok(replica) => {
                    opened.push(replica);
                    continue;
                }
                Err(ReplicaDirError::Damaged(detail)) => detail,
                Err(ReplicaDirError::Refused(detail)) => return Err(ServeError::Store { shard, detail }),
            };
            let held = (shard, generation);
            let report = || {
                tracing::error!(
                    core,
                    shard,
                    generation,
                    detail,
                    "the data of a replica is damaged; check the disk"
                )
            };
            match self.triage().remedy(held, wal, self.replica_dirs.roster(held)) {
                Remedy::AwaitCopy(roster) => {
                    report();
                    tracing::warn!(
                        shard,
                        "the replica keeps its log and its vote, and waits for a copy of the data from another one"
                    );
                    let store = self.replica_dirs.snapshot_store(shard, generation);
                    opened.absent.push((held, store.map_err(|error| failed(shard, &error))?));
                    opened.seeds.push(ReplicaSeed::without_data(roster, held, wal));
                }
                Remedy::Replace => {
                    report();
                    self.replica_dirs.set_aside(shard, generation).map_err(|error| failed(shard, &error))?;
                    plan.fresh.insert(shard);
                }
                Remedy::Stop => {
                    let detail = format!("{detail}; this node has the only copy: see docs/recovery.md");
                    return Err(ServeError::Store { shard, detail });
                }
            }
        }
        Ok(opened)
    }

    /// Opens empty replicas for the shards whose replicas this node has lost.
    fn open_fresh(&self, plan: &Plan, wal: &Wal, opened: &mut Replicas) -> Result<(), ServeError> {
        for &shard in &plan.fresh {
            let generation = replica_id::generation_from(random_seed());
            tracing::error!(
                core = self.mesh.core,
                shard,
                generation,
                "this node has lost its replica of the shard; creating a new replica, which gets its data from the \
                 other nodes, if there are any"
            );
            let machine = open_machine(&self.replica_dirs, &self.map, (shard, generation));
            let replica = machine.and_then(|machine| self.replica_of(machine, shard, generation, wal));
            opened.push(replica.map_err(|error| failed(shard, &error))?);
        }
        Ok(())
    }

    /// Fails if the core's log should exist but does not. Returns true if an operator gave up an earlier log.
    fn examine_log(&self) -> Result<bool, ServeError> {
        let core = self.mesh.core;
        let (path, store) = (self.data.wal(core), self.data.dir_status().store);
        let examined = log_owner::examine(&self.data, core);
        let (evidence, verdict) = examined.map_err(|source| ServeError::Begin { core, source })?;
        match verdict {
            Verdict::Sound => Ok(evidence.owner.is_some_and(|owner| owner.replaces_lost)),
            Verdict::Missing => Err(ServeError::LogMissing { core, path }),
            Verdict::Foreign => {
                let owner = evidence.owner.map_or_else(
                    || "another data directory".to_owned(),
                    |owner| format!("core {} of the data directory with store = {}", owner.core, owner.store),
                );
                Err(ServeError::LogForeign { core, path, owner, store })
            }
        }
    }

    fn own_log(&self, replaces_lost: bool) -> io::Result<()> {
        let (core, path) = (self.mesh.core, self.data.wal(self.mesh.core));
        let owner = Owner { store: self.data.dir_status().store, core, replaces_lost };
        space::wait_for_room("writing the owner of the log", || log_owner::ensure(&path, &owner))
    }

    fn found(&self, recovered: &Recovered, replaces_lost: bool) -> Result<Found, ServeError> {
        let (core, cores) = (self.mesh.core, self.config.cores());
        let node = self.config.node.id;
        let here = |info: &&ShardInfo| placement::core_of(info.id, cores) == core;
        let all: Vec<&ShardInfo> = self.map.shards.iter().filter(here).collect();
        let those = |wanted: &dyn Fn(&ShardInfo) -> bool| -> Vec<u32> {
            all.iter().filter(|info| wanted(info)).map(|info| info.id).collect()
        };
        // The map of a node that has joined lists its replicas. The map of the configuration shows only the
        // initial placement.
        let known = self.data.has_joined();
        let begin = |source| ServeError::Begin { core, source };
        let in_log = Found::in_log(self.data.stage(), recovered);
        let sealed = self.replica_dirs.sealed().map_err(begin)?;
        let is_bare = |held: &&Held| self.replica_dirs.is_bare(held.0, held.1);
        Ok(Found {
            shards: those(&|info| !known || placement::is_placed(info, node)),
            placed: those(&|info| info.plan.founders.contains(&node)),
            hidden: in_log.hidden || replaces_lost,
            folders: self.replica_dirs.replicas().map_err(begin)?,
            bare: sealed.iter().filter(is_bare).copied().collect(),
            sealed,
            ..in_log
        })
    }

    /// Logs the findings of the recovery.
    fn report(&self, recovered: &Recovered) {
        let core = self.mesh.core;
        if let Some(torn) = &recovered.torn_tail {
            tracing::info!(core, file = %torn.file, offset = torn.offset,
                "discarded incomplete writes at the end of the log; none of them was acknowledged");
        }
        for damage in &recovered.damage {
            let shards =
                Vec::from_iter(damage.streams.iter().map(|stream| replica_id::of_stream(stream.0).0));
            tracing::error!(core, file = %damage.file, offset = damage.offset, why = %damage.why, ?shards,
                "the log is damaged and may have lost acknowledged writes of these shards; their replicas are repaired \
                 from the other nodes, if there are any; check the disk");
        }
    }

    /// Restores lost replicas that turn out to be intact: the program or the host was at fault, not the data.
    ///
    /// This includes replicas with damaged blocks of data, because their logs and votes are intact: if their successors got
    /// nothing, the group has probably lost its majority, and needs them to rebuild its other replicas first.
    async fn look_again(&self, found: &mut Found, wal: &mut Wal, disk: &RealDisk) -> Result<(), ServeError> {
        for look in found.second_looks() {
            // Whatever the error is, the replica stays sealed and loses nothing.
            let examine = |held: Held| self.examine(held, wal).ok();
            let Some((shard, generation)) = look.choose_unreplaced(found, wal, examine) else { continue };
            for &successor in &look.successors {
                wal.remove(stream_of(successor));
            }
            // Before the directory gets its name back, so that a crash leaves at most one active replica.
            flush(wal, disk).await.map_err(|source| ServeError::Begin { core: self.mesh.core, source })?;
            self.replica_dirs
                .take_back(&aside::name(shard, generation))
                .map_err(|error| failed(shard, &error))?;
            found.take_back((shard, generation), &look.successors);
            tracing::warn!(
                shard,
                generation,
                "the log of a replica that was set aside as damaged is intact; using it again, with its log and its vote"
            );
        }
        Ok(())
    }

    /// Checks whether a sealed replica is intact, without restoring it.
    fn examine(&self, (shard, generation): Held, wal: &Wal) -> Result<Whole, ReplicaDirError> {
        if self.replica_dirs.is_bare(shard, generation) {
            follows(wal, shard, generation, 0)?;
        }
        let machine =
            self.replica_dirs.open_sealed(shard, generation, placement::founders(&self.map, shard))?;
        follows(wal, shard, generation, machine.applied().index)?;
        Ok(Whole::of(self.config.node.id, (shard, generation), wal, machine.applied(), machine.conf_state()))
    }

    fn clear_folders(&self, plan: &Plan) -> Result<(), ServeError> {
        for &(shard, generation) in &plan.lost {
            self.replica_dirs.set_aside(shard, generation).map_err(|error| failed(shard, &error))?;
        }
        for &(shard, generation) in &plan.unclaimed {
            let cleared = if self.replica_dirs.is_vacant(shard, generation) {
                self.replica_dirs.remove(shard, generation)
            } else {
                self.replica_dirs.set_aside(shard, generation)
            };
            cleared.map_err(|error| failed(shard, &error))?;
        }
        Ok(())
    }

    /// Opens state machines side by side, because each one mostly waits for its syncs. Returns them in the given order.
    fn open_machines(&self, held: BTreeMap<u32, u64>) -> Vec<(Held, Result<Machine, ReplicaDirError>)> {
        let (dirs, map, waits) = (&self.replica_dirs, &*self.map, &self.waits);
        let mut results: Vec<_> = held.into_iter().map(|held| (held, None)).collect();
        background::for_each(OPENING_THREADS, results.iter_mut().collect(), |(held, result)| {
            let _step = waits.begin(format!("opening the database of shard {}", held.0), DISK);
            *result = Some(open_machine(dirs, map, *held));
        });
        results.into_iter().map(|(held, result)| (held, result.expect("all were opened"))).collect()
    }

    fn replica_of(
        &self,
        mut machine: Machine,
        shard: u32,
        generation: u64,
        wal: &Wal,
    ) -> Result<(ReplicaSeed, Hosted), ReplicaDirError> {
        let applied = machine.applied();
        follows(wal, shard, generation, applied.index)?;
        let last_index = wal.last_index(stream_of((shard, generation)));
        if applied.index < last_index {
            let folder = self.replica_dirs.replica(shard, generation);
            machine.replay_guard = Some(Box::new(ReplayFile::open(&folder, shard, last_index)));
        }
        let actual = Roster::of(&machine);
        let saved = self.replica_dirs.roster((shard, generation));
        if saved.is_some_and(|saved| self.triage().is_current(&saved, &actual)) {
            self.replica_dirs.repair_roster((shard, generation), true);
        } else {
            let recorded = self.replica_dirs.record_roster((shard, generation), &actual);
            recorded.map_err(|error| ReplicaDirError::Refused(error.to_string()))?;
        }
        let seed = ReplicaSeed {
            shard,
            generation,
            engine: machine.engine().clone(),
            applied: Index(applied.index),
            applied_term: Term(applied.term),
            conf_state: machine.conf_state().clone(),
            topology: machine.topology().cloned(),
            domain: machine.domain(),
        };
        let snapshot_store = self
            .replica_dirs
            .snapshot_store(shard, generation)
            .map_err(|error| ReplicaDirError::Refused(error.to_string()))?;
        Ok((seed, Hosted { shard, generation, machine, snapshot_store }))
    }
}

fn open_machine(
    dirs: &ReplicaDirs,
    map: &ClusterMap,
    (shard, generation): Held,
) -> Result<Machine, ReplicaDirError> {
    let open = || dirs.open(shard, generation, placement::founders(map, shard));
    space::wait_for_room("opening a state machine", open)
}

/// Checks that a replica's log continues where its state machine ends.
fn follows(wal: &Wal, shard: u32, generation: u64, applied: u64) -> Result<(), ReplicaDirError> {
    damage::gap(wal, (shard, generation), applied).map(ReplicaDirError::Damaged).map_or(Ok(()), Err)
}

fn failed(shard: u32, error: &impl Error) -> ServeError {
    ServeError::Store { shard, detail: error.to_string() }
}

/// Writes everything that is queued and waits for it. Nothing else runs yet. The log then has at least one segment:
/// a log without any counts as missing at the next start.
pub(super) async fn flush(wal: &mut Wal, disk: &RealDisk) -> io::Result<()> {
    let mut tries = 0;
    let wait = |error| {
        // Another segment may have been freed in the meantime, or disk space for this one.
        tries += 1;
        space::pause_for_room("creating the log", &error, tries);
        Ok(())
    };
    flush_as(wal, disk, Fill::Zeros, wait).await
}

/// Like [`flush`], with this way to prepare segments. If the disk has no room for one, `on_full` waits or fails.
pub(super) async fn flush_as(
    wal: &mut Wal,
    disk: &RealDisk,
    fill: Fill,
    mut on_full: impl FnMut(io::Error) -> io::Result<()>,
) -> io::Result<()> {
    while wal.flushed_lsn() < wal.end_lsn() || wal.disk_bytes() == 0 {
        if let Some(batch) = wal.poll_write() {
            let id = batch.id;
            disk.write(batch).await?;
            wal.on_written(id);
        } else if let Some(task) = wal.poll_segment_task() {
            match disk.run_segment_task_as(&task, fill).await {
                Ok(done) => wal.on_segment_task_done(done),
                Err(error) if space::is_lacking(&error) => {
                    wal.on_segment_task_failed(task);
                    on_full(error)?;
                }
                Err(error) => return Err(error),
            }
        } else {
            return Err(io::Error::other("the log has records but no segment for them"));
        }
    }
    Ok(())
}
