//! Recovers a cluster that has lost a majority of its disks: `ringkv recover`.
//!
//! ```text
//!   examine    on each node that has its data: a report                       changes nothing
//!   plan       from the reports of all these nodes (`cluster::recovery`)      changes nothing
//!   carry_out  on each of them: new contents for the data directory, made from the old ones
//! ```
//!
//! It works on the data directories of stopped nodes, not through running ones. A stopped node cannot vote, accept
//! writes or receive a message of a node that comes back, so nothing changes between the report and the recovery. And
//! it works if a node cannot start.
//!
//! Each recovered shard starts from the state machine of one replica, with its whole log applied, and what other
//! logs have beyond their own replicas (`join`). The new contents
//! are made next to the old ones, mostly of hard links, and then replace them ([`crate::data_dir::contents`]). The old
//! contents stay until an operator deletes them, and can be put back. They keep their names of the value files, so the
//! recovered node overwrites none of these.
//!
//! If that replica is damaged, the other copies supply the keys that it lacks, when their nodes start (`supplements`).

use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

use net::map::{ClusterMap, META_SHARD};
use thiserror::Error;
use wal::disk::files::FilesError;

mod join;
pub(super) mod logs;
mod make;
mod parts;
mod remains;
mod replay;
mod salvage;
mod skips;
pub(super) mod supplements;
mod unrecovered;

use super::{ServeError, check_level, open_shared};
use crate::cluster::level;
use crate::cluster::placement::{self, core_of};
use crate::cluster::recovery::{FORMAT, Plan, PlanError, Report, list};
use crate::config::Config;
use crate::data_dir::contents::{self, DRAFT};
use crate::data_dir::identity::{self, DataDir, DataDirError, Stage, StoreId};
use crate::data_dir::log_owner::{self, Verdict};
use crate::data_dir::map_file::{self, MapFileError};
use crate::data_dir::offline::wal_config;
use crate::data_dir::{lineage, runs, undone};
use crate::driver::join::{Running, running};
use crate::host::{files, space};
use crate::store::RocksShared;
use crate::width::usize_of;
use logs::CoreLog;
pub use parts::OpenPart;
use remains::{CoreData, InLogs, Remains};
pub use salvage::LostKey;
use unrecovered::Damaged;

/// The file in the directory of core 0 that lists the [incomplete shards](Plan::incomplete_shards) of the last recovery, if any.
const INCOMPLETE: &str = "INCOMPLETE";

/// Reasons why a recovery stops. Unless the variant says otherwise, the data directory is unchanged.
#[derive(Debug, Error)]
pub enum RecoverError {
    /// There is no data directory.
    #[error("{0} is not the data directory of a node; check node.data_dir, and that its disk is mounted")]
    NoData(PathBuf),
    /// Another recovery is at work.
    #[error("another `ringkv recover` is working on {0}")]
    Busy(PathBuf),
    /// The node could not use the files that this process would create.
    #[error(
        "the data in {path} belongs to user {owner}; run this command as that user: sudo -u '#{owner}' ringkv recover …"
    )]
    OtherUser {
        /// The data directory.
        path: PathBuf,
        /// User id of the owner.
        owner: u32,
    },
    /// Other nodes of the cluster run with their data.
    #[error(
        "other nodes of this cluster are running: {}. If a majority of the nodes still has its data, start these \
         instead: nothing is lost then. A node that has started empty since the loss does not count, because it gets no \
         data from a shard without a leader. Without such a majority, stop all nodes, and run this command again on those \
         that still have their data: see docs/recovery.md",
        list(.0)
    )]
    Running(BTreeSet<u64>),
    /// It is not known whether other nodes run with their data.
    #[error(
        "cannot find out whether other nodes run with their data ({0}). Stop what is running there. If it is a node \
         that you have recovered with the same reports, wait until it serves. Then run this command again"
    )]
    Unclear(String),
    /// The data directory is in use, or belongs to another node.
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    /// The cluster map cannot be read.
    #[error(transparent)]
    Map(#[from] MapFileError),
    /// There is no cluster map.
    #[error(
        "{path} is damaged ({why}), and no replica on this node contains the cluster map; copy {path} from the data \
         directory of another node of this cluster, and run this command again"
    )]
    NoMap {
        /// The file with the map.
        path: PathBuf,
        /// Description of the damage.
        why: String,
    },
    /// A newer version has written an entry.
    #[error(
        "entry {index} in the log of shard {shard} was written by a newer version of ringkv; run this command with \
         that newer version"
    )]
    NewerEntry {
        /// The shard.
        shard: u32,
        /// Index of the entry.
        index: u64,
    },
    /// The log of a core is missing, or belongs to another core or node.
    #[error(
        "core {core}: {path} does not contain its log. Check that the disk of the log is mounted and that directories \
         were not swapped. If the log is lost for good, run `ringkv data accept-loss` first: the recovery then uses \
         the data without the latest writes"
    )]
    NoLog {
        /// The core.
        core: u32,
        /// Expected directory of the log.
        path: PathBuf,
    },
    /// The log cannot be used.
    #[error(transparent)]
    Log(#[from] FilesError),
    /// The storage engines cannot be opened, or the cluster uses a feature level that this version does not support.
    #[error(transparent)]
    Store(#[from] ServeError),
    /// The reports do not allow a recovery.
    #[error(transparent)]
    Plan(#[from] PlanError),
    /// The report of this node is missing among the given ones.
    #[error(
        "the report of node {0} is missing; every node must get the same reports, including its own: write it with \
         --report"
    )]
    NoOwnReport(u64),
    /// The data has changed since the report.
    #[error(
        "the data of node {0} has changed since its report was written; stop all nodes, then write all reports again"
    )]
    Changed(u64),
    /// A recovery with the same reports would get the same timeline: nodes that got their data from the recovered
    /// cluster could take the new one for it.
    #[error("the recovery with these reports was undone; write all reports again")]
    Undone,
    /// This node's part of the recovery is done.
    #[error("node {0} was already recovered with these reports; start it")]
    Done(u64),
    /// A shard cannot be recovered from the data that the plan names.
    #[error("cannot recover shard {shard}: {why}")]
    Shard {
        /// The shard.
        shard: u32,
        /// Cause.
        why: String,
    },
    /// The recovered data have not been used yet.
    #[error(
        "node {0} has not started since it was recovered; start it and check its data before you delete the former data"
    )]
    NotStarted(u64),
    /// There are no former contents.
    #[error("there is no former data in {0}: the node was not recovered, or its former data was deleted")]
    NothingKept(PathBuf),
    /// Reading or writing failed. If the contents are being replaced, run the command again.
    #[error("{path}: {source}")]
    Io {
        /// The file or directory.
        path: PathBuf,
        /// The system's error.
        source: io::Error,
    },
}

fn io_error(path: &Path) -> impl FnOnce(io::Error) -> RecoverError {
    let path = path.to_owned();
    move |source| RecoverError::Io { path, source }
}

/// A replacement of contents that was interrupted and is complete now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Resumed {
    /// A recovery.
    Recovery,
    /// The former contents were being put back.
    Undo,
}

/// Completes a replacement of contents that was interrupted, if there is one.
pub fn resume(config: &Config) -> Result<Option<Resumed>, RecoverError> {
    let dir = &config.node.data_dir;
    if !contents::is_underway(dir) {
        return Ok(None);
    }
    let (_alone, _lock) = (lock_contents(dir)?, identity::lock(dir)?);
    let installed = contents::resume(dir).map_err(io_error(dir))?;
    Ok(installed.map(|set| if set == DRAFT { Resumed::Recovery } else { Resumed::Undo }))
}

/// Returns the [incomplete shards](Plan::incomplete_shards) of the recovery that has made the present contents.
pub fn incomplete_shards(config: &Config) -> Result<Vec<u32>, RecoverError> {
    let path = config.node.data_dir.join("core-0").join(INCOMPLETE);
    let read = || -> io::Result<Vec<u32>> {
        let Some(text) = files::if_present(std::fs::read(&path))? else { return Ok(Vec::new()) };
        Ok(serde_json::from_slice(&text)?)
    };
    read().map_err(io_error(&path))
}

/// Excludes other recoveries of this node. Also checks that the node can use the files that this process creates.
fn lock_contents(dir: &Path) -> Result<File, RecoverError> {
    let core = dir.join("core-0");
    if !core.exists() {
        return Err(RecoverError::NoData(dir.to_owned()));
    }
    if let Some(owner) = files::other_owner(&core).map_err(io_error(&core))? {
        return Err(RecoverError::OtherUser { path: dir.to_owned(), owner });
    }
    contents::lock(dir).map_err(io_error(dir))?.ok_or_else(|| RecoverError::Busy(dir.to_owned()))
}

/// Puts the contents from before the last recovery back, for the next start.
pub fn undo(config: &Config) -> Result<(), RecoverError> {
    let dir = &config.node.data_dir;
    let _alone = lock_contents(dir)?;
    let (data, _) = DataDir::examine(config)?;
    let former = contents::kept_name(&data.dir_status().timeline.to_string());
    if !contents::is_kept(dir, &former) {
        return Err(RecoverError::NothingKept(dir.clone()));
    }
    let timeline = data.dir_status().timeline;
    contents::remove_spares(dir).map_err(io_error(dir))?;
    space::wait_for_room("undoing the recovery", || undone::add(dir, timeline)).map_err(io_error(dir))?;
    let undone = contents::free_name(dir, &format!("{timeline}-undone"));
    contents::replace(dir, &former, &undone).map_err(io_error(dir))
}

/// Permanently deletes all former contents. The node may be running. Returns how many there were.
pub fn delete_former(config: &Config) -> Result<usize, RecoverError> {
    let dir = &config.node.data_dir;
    let _alone = lock_contents(dir)?;
    if identity::stage_of(dir)? == Some(Stage::Recovered) {
        return Err(RecoverError::NotStarted(config.node.id));
    }
    let kept = contents::kept(dir).map_err(io_error(dir))?;
    kept.iter().try_for_each(|set| contents::remove(dir, set)).map_err(io_error(dir))?;
    Ok(kept.len())
}

/// What a recovery has found in the shards of this node.
#[derive(Debug, Default)]
pub struct Findings {
    /// The keys whose values are lost, unless a donor supplies them.
    pub lost: Vec<LostKey>,
    /// The parts of transactions whose outcome is not known yet.
    pub open_parts: Vec<OpenPart>,
    /// The shard and the index of each entry that should have been skipped, but was applied.
    pub unskipped: Vec<(u32, u64)>,
}

/// A recovery of one node. The data directory stays locked until this is dropped.
pub struct Recovery {
    config: Config,
    data: DataDir,
    shared: Option<RocksShared>,
    /// By core.
    logs: Vec<Option<CoreLog>>,
    remains: Vec<Remains>,
    damaged: Vec<Damaged>,
    report: Report,
    /// The shard and the index of each entry to skip.
    skips: Vec<(u32, u64)>,
    _alone: File,
}

impl Recovery {
    /// Finds out what is left on this node. Reads all data; calls `on_read` with each shard before its data are read.
    /// The recovery leaves out the entries `skips`, each given by its shard and its index. It then also runs if no disk is lost.
    pub fn examine(
        mut config: Config,
        skips: &[(u32, u64)],
        on_read: &dyn Fn(u32),
    ) -> Result<Recovery, RecoverError> {
        let alone = lock_contents(&config.node.data_dir)?;
        let (data, damage) = DataDir::examine(&config)?;
        config.set_cores(data.cores());
        // This is an emergency, and even examining the data takes some space.
        space::release_reserve(&config).map_err(io_error(&config.node.data_dir))?;
        let shared = open_shared(&config, None)?;
        let (mut problems, mut logs) = (Vec::new(), Vec::new());
        for core in 0..config.cores() {
            let log = open_log(&config, &data, core)?;
            problems.extend(log.iter().flat_map(CoreLog::problems));
            logs.push(log);
        }
        let is_set_back = is_set_back(&config, &data, &mut problems);
        let core_data = |core: u32| CoreData {
            core,
            folder: data.core(core),
            log: logs[usize_of(core)].as_ref(),
            shared: shared.as_ref(),
            is_recovered: data.stage() == Stage::Recovered,
            is_set_back,
            supported: level::supported(&config),
            skips,
            on_read,
        };
        let saved = match data.map() {
            // Without the identity, it is not known whether there was a map.
            Ok(None) if damage.is_some() => Err(map_file::missing(&config.node.data_dir)),
            saved => saved,
        };
        let in_meta_shard = || core_data(core_of(META_SHARD, config.cores())).cluster_map();
        let mut map = choose_map(saved, || placement::cluster_map(&config), in_meta_shard, &mut problems)?;
        check_level(&config, map.level)?;
        if let Some(DataDirError::Damaged { path, detail }) = damage {
            problems.push(format!(
                "{} is damaged ({detail}); the recovery uses the configuration, and assumes {} earlier recoveries",
                path.display(),
                data.dir_status().timeline.recoveries()
            ));
        }
        if map.node(config.node.id).is_none() {
            map.nodes.push(placement::own_entry(&config, 0));
        }
        let (mut remains, mut damaged, mut in_logs) = (Vec::new(), Vec::new(), InLogs::default());
        for core in 0..config.cores() {
            remains.extend(core_data(core).examine(&map, &mut problems, (&mut damaged, &mut in_logs))?);
        }
        let report = Report {
            format: FORMAT,
            nonce: super::random_seed(),
            cluster: config.cluster.id.clone(),
            node: config.node.id,
            timeline: data.dir_status().timeline,
            map,
            replicas: remains.iter().map(|remains| remains.report.clone()).collect(),
            commits: in_logs.commits,
            pieces: in_logs.pieces,
            problems,
        };
        let skips = skips.to_vec();
        Ok(Recovery { config, data, shared, logs, remains, damaged, report, skips, _alone: alone })
    }

    /// The report of this node.
    pub fn report(&self) -> &Report {
        &self.report
    }

    /// Fails if other nodes run with data of the cluster: they may have what the recovery would give up. Nodes that
    /// the same plan has recovered do not count.
    pub fn check_others_are_stopped(&self, plan: &Plan) -> Result<(), RecoverError> {
        let own = placement::own_entry(&self.config, self.data.dir_status().store.0);
        let running = running(self.config.clone().into(), own, &plan.map);
        let (mut others, mut unclear) = (BTreeSet::new(), Vec::new());
        for (node, running) in running.map_err(io_error(&self.config.node.data_dir))? {
            match running {
                Running::WithData(timeline) if timeline == plan.timeline => {}
                Running::WithData(_) => {
                    others.insert(node);
                }
                Running::Unclear(why) => unclear.push(why),
            }
        }
        match (others.is_empty(), unclear.is_empty()) {
            (true, true) => Ok(()),
            (true, false) => Err(RecoverError::Unclear(unclear.join("; "))),
            (false, _) => Err(RecoverError::Running(others)),
        }
    }

    /// Plans the recovery. `reports` are those of all nodes that have their data, including this one; none if it
    /// is the only one. `prefer_intact`: see [`Plan::of`].
    pub fn plan(&self, mut reports: Vec<Report>, prefer_intact: bool) -> Result<Plan, RecoverError> {
        let node = self.report.node;
        if reports.is_empty() {
            reports.push(self.report.clone());
        }
        let skipped =
            self.skips.iter().map(|(shard, index)| format!("entry {index} of shard {shard} is fatal"));
        reports[0].problems.extend(skipped);
        let own = reports.iter().find(|report| report.node == node).cloned();
        join::continue_all(&mut reports);
        let mut plan = Plan::of(&reports, prefer_intact)?;
        let now = std::time::UNIX_EPOCH.elapsed().unwrap_or_default();
        plan.follow_clock(now.as_micros().try_into().unwrap_or(0));
        // All nodes must refuse a wrong entry, before any of them changes its data.
        for &(shard, index) in &self.skips {
            let recovered = plan.shards.iter().find(|recovered| recovered.shard == shard);
            if recovered.is_none_or(|it| it.source.as_ref().is_some_and(|source| source.last.1 < index)) {
                return Err(RecoverError::Shard {
                    shard,
                    why: format!("it has no entry {index}; check --skip"),
                });
            }
        }
        if plan.timeline == self.report.timeline {
            return Err(RecoverError::Done(node));
        }
        let dir = &self.config.node.data_dir;
        if undone::all(dir).map_err(io_error(dir))?.contains(&plan.timeline) {
            return Err(RecoverError::Undone);
        }
        let own = own.ok_or(RecoverError::NoOwnReport(node))?;
        let (nonce, problems) = (own.nonce, own.problems.clone());
        if (Report { nonce, problems, ..self.report.clone() }) != own {
            return Err(RecoverError::Changed(node));
        }
        Ok(plan)
    }

    /// Returns the directories in which the plan sets damaged replicas of this node aside, each with its shard.
    pub fn unrecovered(&self, plan: &Plan) -> Vec<(u32, PathBuf)> {
        self.damaged.iter().filter_map(|it| Some((it.shard, it.kept_at(plan)?))).collect()
    }

    /// Carries out this node's part of the plan. Returns the name of the set that holds the former contents.
    pub fn carry_out(self, plan: &Plan) -> Result<(String, Findings), RecoverError> {
        // A node may have started while the operator was reading the plan.
        self.check_others_are_stopped(plan)?;
        let dir = &self.config.node.data_dir;
        let made = self.make(plan);
        if made.is_err() {
            contents::remove(dir, DRAFT).map_err(io_error(dir))?;
        }
        let findings = made?;
        let kept = contents::kept_name(&plan.timeline.to_string());
        contents::replace(dir, DRAFT, &kept).map_err(io_error(dir))?;
        Ok((kept, findings))
    }

    /// Makes the new contents of the data directory, durably.
    fn make(&self, plan: &Plan) -> Result<Findings, RecoverError> {
        let dir = &self.config.node.data_dir;
        contents::remove(dir, DRAFT).and_then(|()| contents::remove_spares(dir)).map_err(io_error(dir))?;
        let mut findings = Findings::default();
        for shard in &plan.shards {
            let failed = |why| RecoverError::Shard { shard: shard.shard, why };
            space::wait_for_room("writing a supplement", || self.supply(plan, shard)).map_err(failed)?;
            if shard.node == self.report.node {
                let made = space::wait_for_room("recovering a shard", || self.make_shard(plan, shard));
                let Findings { lost, open_parts, unskipped } = made.map_err(failed)?;
                findings.lost.extend(lost);
                findings.open_parts.extend(open_parts);
                findings.unskipped.extend(unskipped);
            }
        }
        for core in (0..self.config.cores()).map(|core| self.data.core(core)) {
            let keep = || unrecovered::keep(&core, &self.damaged, plan);
            space::wait_for_room("setting damaged replicas aside", keep).map_err(io_error(&core))?;
        }
        let draft = dir.join(DRAFT);
        let former = lineage::identity(&self.data.dir_status(), &self.data.former_ids(), &self.report.map);
        let (incomplete, first_core) = (plan.incomplete_shards(), self.data.core(0).join(DRAFT));
        let write = || {
            if !incomplete.is_empty() {
                files::ensure_dir(&first_core)?;
                files::write(&first_core.join(INCOMPLETE), &serde_json::to_vec(&incomplete)?)?;
                files::sync(&first_core)?;
            }
            let former_ids = former.iter().flat_map(|former| former.ids()).map(StoreId).collect();
            files::ensure_dir(&draft)?;
            identity::write_recovered(&draft, &self.config, plan.timeline, former_ids)?;
            map_file::write(&draft, &plan.map)
        };
        space::wait_for_room("writing the cluster map", write).map_err(io_error(&draft))?;
        Ok(findings)
    }
}

/// True if the data may be an old copy that has not caught up; adds that to `problems`. A recovery leaves the record as it is.
fn is_set_back(config: &Config, data: &DataDir, problems: &mut Vec<String>) -> bool {
    let record = runs::Record::read(&config.node.data_dir);
    let is_old = data.stage() != Stage::Recovered && (record.is_set_back || record.old_log(data).is_some());
    if is_old {
        problems.push("its data may be an old copy, which lacks writes that it has acknowledged".to_owned());
    }
    is_old
}

/// Opens the log of a core. Fails if it should exist but does not, or belongs to another core.
fn open_log(config: &Config, data: &DataDir, core: u32) -> Result<Option<CoreLog>, RecoverError> {
    let path = data.wal(core);
    match log_owner::examine(data, core).map_err(io_error(&path))? {
        (_, Verdict::Sound) => Ok(CoreLog::open(&path, &wal_config(config, core))?),
        (_, Verdict::Missing | Verdict::Foreign) => Err(RecoverError::NoLog { core, path }),
    }
}

/// Returns the newest cluster map that the node knows: `saved`, the one in its file, or `configured`, if it has never had
/// another one. If the file is damaged, returns the map in the meta shard. The one from the configuration would be a
/// guess: with wrong slots, the recovered shards would lose keys.
fn choose_map(
    saved: Result<Option<ClusterMap>, MapFileError>,
    configured: impl FnOnce() -> ClusterMap,
    in_meta_shard: impl FnOnce() -> Result<Option<ClusterMap>, RecoverError>,
    problems: &mut Vec<String>,
) -> Result<ClusterMap, RecoverError> {
    let (path, why) = match saved {
        Ok(saved) => return Ok(saved.unwrap_or_else(configured)),
        Err(MapFileError::Damaged { path, why }) => (path, why),
        Err(MapFileError::Unreadable { path, source }) if files::is_damage(&source) => {
            (path, source.to_string())
        }
        Err(error) => return Err(error.into()),
    };
    let Some(map) = in_meta_shard()? else { return Err(RecoverError::NoMap { path, why }) };
    problems.push(format!(
        "{} is damaged ({why}); the recovery uses the cluster map with epoch {} from the meta shard",
        path.display(),
        map.epoch
    ));
    Ok(map)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn map(epoch: u64) -> ClusterMap {
        ClusterMap { epoch, ..ClusterMap::default() }
    }

    /// Returns the epoch of the chosen map, and the number of problems.
    fn chosen(
        saved: Result<Option<ClusterMap>, MapFileError>,
        in_meta_shard: Option<ClusterMap>,
    ) -> Result<(u64, usize), RecoverError> {
        let mut problems = Vec::new();
        let map = choose_map(saved, || map(1), || Ok(in_meta_shard), &mut problems)?;
        Ok((map.epoch, problems.len()))
    }

    #[test]
    fn a_damaged_map_is_never_replaced_by_that_of_the_configuration() {
        let damaged = || Err(map_file::missing(Path::new("data")));
        assert_eq!(chosen(Ok(Some(map(7))), Some(map(8))).expect("a map"), (7, 0));
        assert_eq!(chosen(Ok(None), None).expect("the first map"), (1, 0));
        assert_eq!(chosen(damaged(), Some(map(8))).expect("a map"), (8, 1));
        let error = chosen(damaged(), None).expect_err("there is no map");
        assert!(error.to_string().contains("copy data/cluster.map from"), "{error}");
        let unreadable = |code| {
            Err(MapFileError::Unreadable { path: PathBuf::new(), source: io::Error::from_raw_os_error(code) })
        };
        assert_eq!(chosen(unreadable(libc::ENODATA), Some(map(8))).expect("a map"), (8, 1));
        let error = chosen(unreadable(libc::EACCES), Some(map(8))).expect_err("the map may be intact");
        assert!(matches!(error, RecoverError::Map(MapFileError::Unreadable { .. })), "{error}");
    }
}
