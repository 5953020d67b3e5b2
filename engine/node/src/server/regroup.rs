//! Gives the data directory the configured number of cores, before anything is opened: see [`regroup`].

use std::io;
use std::sync::Arc;

use futures_lite::future::block_on;
use wal::disk::blocking::BlockingDisk;
use wal::disk::{Fill, RealDisk};
use wal::{Wal, WalConfig};

use super::open::flush_as;
use super::recover::logs::Log;
use super::{ServeError, wal_config, watch_disk};
use crate::config::{Config, WalIo};
use crate::data_dir::identity::DataDir;
use crate::data_dir::log_owner::{self, Owner, Verdict};
use crate::data_dir::regroup::{self, Obstacle, swap};
use crate::data_dir::replica_dirs::ReplicaDirs;
use crate::data_dir::runs;
use crate::data_dir::start_plan::Found;
use crate::driver::Listeners;
use crate::host::descriptors::{self, Share};
use crate::host::space::{self, Space};
use crate::host::{background, files};
use crate::width::{u64_of, usize_of};

/// Number of logs that are read or written at the same time.
const THREADS: usize = 8;
/// Each write of a new log waits for a sync, so it is larger than those of a running node.
const WRITE_BYTES: usize = 4 << 20;

/// Returns the configuration with the number of cores that the directory has afterwards. `space` gets the reserve for that number.
pub(super) fn follow(
    mut config: Arc<Config>,
    data: &DataDir,
    space: &mut Space,
    listeners: &Listeners,
) -> Result<Arc<Config>, ServeError> {
    let (from, to) = (data.cores(), config.cores());
    if from == to {
        return Ok(config);
    }
    tracing::info!(from, to, "regrouping the replicas for another number of cores");
    listeners.progress.set(format!("regrouping the replicas for {to} core(s)"));
    let outcome = if to > from && Share::of_config(&config, descriptors::limit()).is_short {
        Err("the limit on open files is too low; raise nofile (LimitNOFILE in the systemd unit)".to_owned())
    } else {
        prepare(&config, data, space).map_err(|obstacle| obstacle.to_string())
    };
    if outcome.is_ok() {
        swap::commit(&config.node.data_dir).map_err(|source| ServeError::Begin { core: 0, source })?;
    }
    data.resume_regrouping()?;
    match outcome {
        Ok(()) => *space = watch_disk(&config)?,
        Err(why) => tracing::warn!("the node keeps its {from} core(s) instead of {to}, because {why}"),
    }
    Arc::make_mut(&mut config).set_cores(data.cores());
    Ok(config)
}

/// Writes the new logs.
fn prepare(config: &Config, data: &DataDir, space: &Space) -> Result<(), Obstacle> {
    let dir = &config.node.data_dir;
    regroup::check_node(data.stage(), data.map().map_err(|_| Obstacle::Damage)?.map(|map| map.level))?;
    // The files that show a copy stay only in the remaining logs, so the first log must show it too.
    let is_copied = |core| runs::is_copied(&data.wal(core));
    if runs::Record::read(dir).old_log(data).is_some() || (!is_copied(0) && (1..data.cores()).any(is_copied))
    {
        return Err(Obstacle::Copy);
    }
    swap::check(dir, data.cores(), config.cores())?;
    let former = each_core(data.cores(), |core| read(config, data, core))?;
    let bytes: u64 =
        former.iter().flat_map(|it| it.wal.streams().map(|stream| it.wal.stream_bytes(stream))).sum();
    let disk = files::space(dir)?;
    // The other half of the reserve is a file.
    let to_copy = bytes
        + 2 * u64::from(config.cores()) * config.wal.segment_bytes
        + space::reserve_bytes(config, disk.total) / 2;
    let to_serve = growth_bytes(config, data.cores(), disk.total);
    match to_copy.saturating_sub(disk.free).max(to_serve.saturating_sub(space.room_bytes())) {
        0 => each_core(config.cores(), |core| write(config, data, core, &former)).map(drop),
        lacking => Err(Obstacle::Space(lacking.div_ceil(1 << 20))),
    }
}

/// Returns the disk space that the node needs beyond that of its `former` cores, on a disk of `total` bytes. Each further core
/// has a log with spare segments, and raises the reserve.
fn growth_bytes(config: &Config, former: u32, total: u64) -> u64 {
    let [before, after] = [&config.with_cores(former), config].map(|it| space::reserve_bytes(it, total));
    let of_a_log = u64_of(config.wal.pool_min + 1) * config.wal.segment_bytes;
    after.saturating_sub(before) + u64::from(config.cores().saturating_sub(former)) * of_a_log
}

fn each_core<T: Send>(
    cores: u32,
    work: impl Fn(u32) -> Result<T, Obstacle> + Sync,
) -> Result<Vec<T>, Obstacle> {
    let mut results = Vec::from_iter((0..cores).map(|core| (core, None)));
    background::for_each(THREADS, results.iter_mut().collect(), |(core, result)| *result = Some(work(*core)));
    results.into_iter().map(|(_, result)| result.expect("all have run")).collect()
}

/// Returns the settings of a log whose entries are needed only once.
fn without_cache(config: &Config, core: u32) -> WalConfig {
    WalConfig { cache_bytes_max: 0, replay_bytes_max: 0, ..wal_config(config, core) }
}

/// Recovers a former log, and changes nothing in it.
fn read(config: &Config, data: &DataDir, core: u32) -> Result<Log, Obstacle> {
    let (evidence, verdict) = log_owner::examine(data, core)?;
    if verdict != Verdict::Sound || evidence.owner.is_some_and(|owner| owner.replaces_lost) {
        return Err(Obstacle::Damage);
    }
    let (dir, config) = (data.wal(core), without_cache(config, core));
    let recovered = wal::disk::files::recover(&dir, &config).map_err(io::Error::other)?;
    let dirs = ReplicaDirs::new(data.core(core), None);
    let in_log = Found::in_log(data.stage(), &recovered);
    regroup::check_core(&Found { folders: dirs.replicas()?, sealed: dirs.sealed()?, ..in_log })?;
    Ok(Log { dir, wal: Wal::new(config, recovered) })
}

fn write(config: &Config, data: &DataDir, core: u32, former: &[Log]) -> Result<(), Obstacle> {
    let dir = swap::draft(&config.node.data_dir, core);
    let batch_bytes_max = WRITE_BYTES.min(usize_of(config.wal.segment_bytes) - wal::BLOCK_BYTES);
    let settings = WalConfig { batch_bytes_max, ..without_cache(config, core) };
    let (disk, empty) =
        BlockingDisk::open(&dir, &settings, config.wal.io == WalIo::Direct).map_err(io::Error::other)?;
    let (disk, mut new) = (RealDisk::Blocking(disk), Wal::new(settings, empty));
    regroup::fill(
        (&mut new, core, config.cores()),
        &Vec::from_iter(former.iter().map(|log| &log.wal)),
        |position, plan| former[position].fetch(plan),
        |wal| block_on(flush_as(wal, &disk, Fill::Allocate, Err)),
    )?;
    Ok(log_owner::write(&dir, &Owner { store: data.dir_status().store, core, replaces_lost: false })?)
}
