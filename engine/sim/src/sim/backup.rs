//! In some runs a backup process runs the shipped [`Shipper`], with sizes and times so small that it renews bases and prunes.
//! It is killed at random, its uploads are slow, overtake each other and fail, and stored objects decay. `calls` is its client, and `objects` its store.
//!
//! Properties, beside those of these modules and of `oracle::commits`:
//! - a leader hears of an entry as stored only if that is durable with all earlier ones, or precedes what the process follows;
//! - when the cluster has recovered, all that it has committed becomes restorable.

mod calls;
mod objects;
mod restore;

use std::collections::BTreeMap;
use std::ops::Range;

use engine_backup::header::Header;
use engine_backup::section::Object;
use engine_backup::shipper::{Call, CallId, Effect, Notice, PutId, Route, Settings, Shipper, Start};
use net::ClientError;
use net::map::META_SHARD;
use net::protocol::{Answer, Op, Refusal, Reply};

use super::oracle::{Verdict, violated};
use super::plan::{MS, Plan, SECOND};
use super::rng::Rng;
use super::trace::note;
use super::world::{Happening, World};
use crate::cluster::backup::wire::{AFTER_ALL, Ask, Told};
use crate::cluster::backup::{Mode, Registration};
pub use calls::CONNECTION;
use calls::{Client, Pending, ask_in};
use objects::Objects;
use restore::Restore;

/// Time between two wake-ups of the process.
const TICK: u64 = 25 * MS;
/// Mean time between two losses of a store that decays.
const DECAY_PAUSE: u64 = 5 * SECOND;
/// Time that the backup has to reach a recovered cluster.
const BOUND: u64 = 60 * SECOND;

/// An event of the backup.
pub enum Step {
    Tick,
    /// A reply arrives at the process.
    Reply(Box<Reply>),
    /// An object arrives at the store.
    Put(Box<Upload>),
}

pub struct Upload {
    /// The number of its process.
    life: u64,
    id: PutId,
    object: Object,
}

/// The backup of a run, and its faults.
pub struct Backup {
    /// False in a run without a backup, and after its last check.
    is_running: bool,
    rng: Rng,
    settings: Settings,
    keep_ms: u64,
    /// The mean durations of an upload, of a process, and of the pause after it.
    upload_time: u64,
    life_time: u64,
    down_time: u64,
    /// Chance that a request or a reply takes about as long as a hold.
    delayed: u64,
    /// The present or next period in which the store fails.
    outage: Range<u64>,
    /// Counts the processes that have ended.
    life: u64,
    /// `None` until it has registered.
    process: Option<Process>,
    /// The time at which the process is killed, or the next one starts.
    switch_at: u64,
    /// `None` in a run whose objects do not decay, and once the operator has started a process with `--full`.
    decay: Option<Rng>,
    restore: Restore,
    client: Client,
    objects: Objects,
}

struct Process {
    shipper: Shipper,
    /// Its first log object that is not durable, and the headers of the later ones that are.
    sequence: u64,
    overtaking: BTreeMap<u64, Header>,
    /// By shard: the last entry that it may report as stored.
    stored_max: BTreeMap<u32, u64>,
    prune_at: u64,
    /// The objects that its pruning has yet to delete, from the last one to the first.
    prunable: Vec<String>,
}

impl Backup {
    /// Decides whether a seed has a backup. If so, it gets frequent splits, moves and changes of leaders.
    pub fn draw(seed: u64, plan: &mut Plan) -> Backup {
        let (is_running, mut rng) = (super::Feature::Backup.is_in(seed), Rng::new(seed, "backup"));
        if is_running {
            // No process can register before the upgrade is complete.
            plan.upgrades &= rng.below(4) == 0;
            (plan.members.split, plan.members.change) = (8 * SECOND, rng.between(4, 16) * SECOND);
            plan.members.transfer = rng.between(2, 10) * SECOND;
            // A leader whose host was paused is deposed, and does not know it for a while.
            plan.time.freeze = *rng.pick(&[0, 5 * SECOND]);
            // The usual faults leave few cuts.
            if rng.below(3) != 0 {
                plan.network.loss /= 10;
                plan.network.late /= 10;
                plan.crashes.interval *= 4;
                plan.store.apply.1 = plan.store.apply.1.min(10 * MS);
            }
        }
        let settings = Settings {
            object_bytes: *rng.pick(&[4 << 10, 64 << 10, 1 << 20]),
            part_bytes: *rng.pick(&[1 << 10, 32 << 10]),
            page_rows: *rng.pick(&[8, 32, 256]),
            renewal_ms: (1_000, *rng.pick(&[2_000, 5_000, 12_000])),
            renewal_bytes_min: 4 << 10,
            base_bytes_per_s: *rng.pick(&[None, Some(1 << 20)]),
        };
        Backup {
            is_running,
            settings,
            keep_ms: *rng.pick(&[1_000, 4_000, 10_000]),
            upload_time: *rng.pick(&[10 * MS, 100 * MS, 400 * MS]),
            life_time: *rng.pick(&[8 * SECOND, 16 * SECOND, 60 * SECOND]),
            down_time: *rng.pick(&[100 * MS, SECOND, 4 * SECOND]),
            delayed: *rng.pick(&[10_000, 50_000, 150_000]),
            outage: 0..0,
            life: 0,
            process: None,
            switch_at: rng.below(3 * SECOND),
            decay: Some(Rng::new(seed, "decay")).and_then(|mut rng| (rng.below(3) == 0).then_some(rng)),
            restore: Restore::draw(seed, plan),
            client: Client::default(),
            objects: Objects::default(),
            rng,
        }
    }

    fn registration(&self) -> Registration {
        Registration::new(Mode::Continuous, 1, self.life)
    }
}

impl Process {
    /// Lets it report an entry as stored.
    fn allow(&mut self, shard: u32, index: u64) {
        let stored_max = self.stored_max.entry(shard).or_default();
        *stored_max = index.max(*stored_max);
    }

    /// Takes note of a log object that is durable with all earlier ones.
    fn on_durable(&mut self, header: &Header) {
        for (shard, it) in (1..).zip(&header.shards) {
            self.allow(shard, it.last.unwrap_or(0));
        }
    }
}

impl World {
    pub(super) fn begin_backup(&mut self) {
        if self.backup.is_running {
            self.oracle.shared.commits.is_kept = true;
            self.after(TICK, Happening::Backup(Step::Tick));
        }
    }

    pub(super) fn on_backup_step(&mut self, step: Step) -> Verdict {
        match step {
            _ if !self.backup.is_running => return Ok(()),
            Step::Tick => self.tick_backup()?,
            Step::Reply(reply) => self.on_call_reply(*reply)?,
            Step::Put(upload) => self.on_upload(*upload)?,
        }
        self.settle_backup()
    }

    fn tick_backup(&mut self) -> Verdict {
        self.after(TICK, Happening::Backup(Step::Tick));
        let (now, backup) = (self.now, &mut self.backup);
        backup.restore.copy_if_due(&backup.objects, now);
        if self.healed {
            (backup.outage, backup.delayed, backup.upload_time) = (0..0, 0, 10 * MS);
        } else if now >= backup.outage.end {
            let start = now + backup.rng.around(20 * SECOND);
            backup.outage = start..start + backup.rng.around(3 * SECOND);
        }
        if let Some(rng) = backup.decay.as_mut().filter(|_| !self.healed)
            && rng.below(DECAY_PAUSE / TICK) == 0
        {
            backup.objects.decay(rng);
        }
        let needs_full = self.healed && backup.decay.is_some() && backup.objects.decayed.is_some();
        if now >= backup.switch_at || (needs_full && backup.process.is_some()) {
            if backup.process.is_some() && (!self.healed || needs_full) {
                self.end_backup_process();
            } else if backup.process.is_none() && backup.client.is_idle() {
                let op = Op::Cluster(Registration::op(Some(backup.registration())));
                self.begin_call(None, Route::Shard(META_SHARD), op);
            }
        }
        self.repeat_calls()?;
        self.prune_objects();
        self.inspect_objects()
    }

    /// Its uploads and requests are still on their way.
    fn end_backup_process(&mut self) {
        let backup = &mut self.backup;
        note!(self.now, 0, 0, "backup ends", life = backup.life);
        (backup.process, backup.life) = (None, backup.life + 1);
        backup.switch_at = self.now + backup.rng.around(backup.down_time);
        backup.client.forget_calls();
    }

    /// Starts the shipper where the catalog says. If the registration has failed, another process tries again.
    fn on_registered(&mut self, reply: Result<Answer, ClientError>) {
        let map = if let Ok(Answer::Cluster(account)) = reply { account.map } else { None };
        let own = map.as_ref().and_then(Registration::of).filter(|(it, _)| *it == self.backup.registration());
        let (Some(map), Some((_, owner))) = (map, own) else { return self.end_backup_process() };
        let backup = &mut self.backup;
        let catalog = backup.objects.catalog();
        let ((mut sequence, log), restorable_ms) =
            (catalog.next(), catalog.newest().map_or(0, |log| log.last_ms));
        let mut last = log.and_then(|log| backup.objects.intact_header(&log.to_string())).cloned();
        let is_full = self.healed && backup.objects.decayed.is_some() && backup.decay.take().is_some();
        if is_full || (log.is_some() && last.is_none()) {
            let end = catalog.logs.last().map(|log| log.name.sequence).max(backup.objects.decayed);
            (sequence, last) = (end.map_or(sequence, |end| end + 1), None);
        }
        let is_incomplete = catalog.incomplete();
        if let Some(header) = &mut last {
            header.forget(|chain| is_incomplete(&chain.base));
        }
        note!(self.now, 0, 0, "backup starts", owner = owner, sequence = sequence);
        let follows = catalog.owner_before(sequence);
        let start = Start { owner, map, sequence, follows, last: last.clone(), restorable_ms };
        let process = backup.process.insert(Process {
            shipper: Shipper::new(backup.settings, start, self.now / MS),
            sequence,
            overtaking: BTreeMap::new(),
            stored_max: BTreeMap::new(),
            prune_at: u64::MAX,
            prunable: Vec::new(),
        });
        if let Some(header) = &last {
            process.on_durable(header);
        }
        backup.switch_at = self.now + backup.rng.around(backup.life_time);
    }

    /// Gives a call its only reply.
    fn end_call(&mut self, call: &Pending, reply: Result<Answer, ClientError>) -> Verdict {
        let (Some(id), Some(process)) = (call.id, &mut self.backup.process) else {
            self.on_registered(reply);
            return Ok(());
        };
        match (ask_in(&call.op), reply.clone().ok().and_then(Told::of)) {
            (Some((shard, Ask::Log { stored: Some(AFTER_ALL), .. })), Some(Told::Log { committed, .. })) => {
                process.allow(shard, committed);
            }
            (Some((shard, Ask::Confirm { index })), Some(Told::Confirmed { .. })) => {
                note!(self.now, 0, 0, "backup confirmed", shard = shard, index = index);
                self.oracle.shared.commits.check_confirmed(shard, index, call.committed)?;
            }
            _ => {}
        }
        process.shipper.on_reply(id, reply, self.now / MS);
        Ok(())
    }

    /// Carries out the effects of the shipper.
    fn settle_backup(&mut self) -> Verdict {
        let Some(process) = &mut self.backup.process else { return Ok(()) };
        let effects = process.shipper.settle(self.now / MS);
        process.shipper.check_invariants();
        for effect in effects {
            match effect {
                Effect::Call(Call { id, route, op }) => {
                    if matches!(id, CallId::Log(_)) {
                        self.check_stored(&op)?;
                    }
                    self.begin_call(Some(id), route, op);
                }
                Effect::Put { id, object } => self.upload(Upload { life: self.backup.life, id, object }, 0),
                Effect::Notice(Notice::Gap(shard)) => {
                    note!(self.now, 0, 0, "backup has a gap", shard = shard);
                    self.counts.backup_gaps += 1;
                }
                // The registration of an earlier process may arrive late.
                Effect::Notice(Notice::Refused(Refusal::Conflict { .. })) => {
                    self.end_backup_process();
                    break;
                }
                Effect::Notice(Notice::OtherHistory(shard)) => {
                    return violated("a backup sees one history", format!("shard {shard} has other entries"));
                }
                Effect::Notice(Notice::Refused(refusal)) => {
                    return violated("the requests of a backup are valid", refusal.to_string());
                }
                Effect::Notice(_) => {}
            }
        }
        Ok(())
    }

    fn check_stored(&self, op: &Op) -> Verdict {
        let Some((shard, Ask::Log { after, stored: Some(stored), .. })) = ask_in(op) else { return Ok(()) };
        let allowed = self.backup.process.as_ref().and_then(|it| it.stored_max.get(&shard).copied());
        let allowed = allowed.unwrap_or(0).max(self.oracle.shared.commits.split_index(shard));
        if stored > allowed && (after, stored) != (AFTER_ALL, AFTER_ALL) {
            let detail = format!("shard {shard} hears of entry {stored}; the backup has reached {allowed}");
            return violated("a leader hears only of durable entries as stored", detail);
        }
        Ok(())
    }

    fn upload(&mut self, upload: Upload, pause: u64) {
        let delay = pause + self.backup.rng.around(self.backup.upload_time);
        self.after(delay, Happening::Backup(Step::Put(Box::new(upload))));
    }

    fn on_upload(&mut self, upload: Upload) -> Verdict {
        let is_current = upload.life == self.backup.life;
        if self.backup.outage.contains(&self.now) || (!is_current && self.backup.rng.coin()) {
            if is_current {
                self.upload(upload, 500 * MS);
            }
            return Ok(());
        }
        let (Backup { objects, process, .. }, name) = (&mut self.backup, upload.object.name.clone());
        if let PutId::Log(sequence) = upload.id {
            note!(self.now, 0, 0, "backup stores", life = upload.life, sequence = sequence);
        }
        objects.put(upload.object, &self.oracle.shared.commits)?;
        let Some(process) = process.as_mut().filter(|_| is_current) else { return Ok(()) };
        if let PutId::Log(sequence) = upload.id {
            process.overtaking.insert(sequence, objects.header(&name).clone());
        }
        while let Some(header) = process.overtaking.remove(&process.sequence) {
            process.on_durable(&header);
            process.sequence += 1;
            // The real process, too, prunes only once its own objects say what it needs.
            process.prune_at = if process.prune_at == u64::MAX { 0 } else { process.prune_at };
        }
        process.shipper.on_stored(upload.id);
        Ok(())
    }

    /// Begins a pruning, or deletes some more of its objects.
    fn prune_objects(&mut self) {
        let Backup { process, objects, rng, outage, keep_ms, .. } = &mut self.backup;
        let Some(process) = process.as_mut().filter(|_| !outage.contains(&self.now)) else { return };
        if process.prunable.is_empty() && self.now >= process.prune_at {
            process.prune_at = self.now + rng.around(3 * SECOND);
            for mut group in objects.catalog().prunable(*keep_ms).into_iter().rev() {
                while !group.is_empty() {
                    process.prunable.push(group.swap_remove(rng.index(group.len())));
                }
            }
        }
        let left = process.prunable.len().saturating_sub(rng.index(8));
        for name in process.prunable.drain(left..) {
            objects.delete(&name, self.now + rng.below(300 * MS));
        }
    }

    /// Waits until the backup has reached the recovered cluster, restores its newest cut, and kills the process for good.
    pub(super) fn await_backup(&mut self) -> Verdict {
        if !self.backup.is_running {
            return Ok(());
        }
        let wanted =
            Vec::from_iter((1..self.oracle.shards()).map(|shard| (shard, self.oracle.committed(shard))));
        let problem = |world: &World| {
            let objects = &world.backup.objects;
            let newest = objects.catalog().newest().filter(|log| Some(log.needs) > objects.decayed);
            let cut = newest.and_then(|log| objects.header(&log.to_string()).cuts.last());
            let reached = BTreeMap::from_iter(cut.iter().flat_map(|cut| cut.indexes()));
            let is_behind = wanted.iter().any(|(shard, index)| reached.get(shard) < Some(index));
            is_behind.then(|| format!("the newest cut has {reached:?}; the shards had {wanted:?}"))
        };
        self.run_until_solved(self.now + BOUND, 500 * MS, "a backup reaches a repaired cluster", problem)?;
        let catalog = self.backup.objects.catalog();
        self.restore_cut(&catalog, catalog.newest().expect("it has reached the cluster"))?;
        self.end_backup_process();
        self.backup.is_running = false;
        self.close_views();
        self.recover()
    }
}
