//! The number of cores that suits a machine. `ringkv init` sizes a new node for it, and a node with `cores = "auto"` takes it at
//! each start.

use super::descriptors::{self, Share};
use super::{examine, files, pinning};
use crate::config::Config;
use crate::width::usize_of;

/// Larger nodes are not simulated, so more cores need a decision of the operator.
const CORES_MAX: u32 = 32;
/// A node gets no more cores than it has of these.
const CORE_BYTES: u64 = 1 << 30;
/// A node gets only so many cores that 1/N of its limit on open files is left for clients.
const CLIENT_FILES_PART: u64 = 8;
/// A start takes only so many cores that their logs need 1/N of the disk.
const LOGS_PART: u64 = 4;

/// What a machine or container gives to all its nodes together.
#[derive(Clone, Copy, Debug)]
pub struct Machine {
    pub cpus: u32,
    /// The physical cores among them.
    pub physical_cores: u32,
    pub memory_bytes: Option<u64>,
    /// True if unknown other nodes may count on the same memory, so that the cache must not grow into it.
    pub may_be_shared: bool,
    /// True if other containers may have the same CPUs, which a node cannot see.
    pub is_container: bool,
    /// The cores that the limit on locked memory allows.
    pub lockable_cores: u32,
    /// The limit on the open files of each process.
    pub open_files: u64,
}

/// A number of cores, and the resource that allows no more.
pub type Limit = (u32, &'static str);

impl Machine {
    /// Examines this machine, within the limits of this process.
    pub fn this() -> Machine {
        // A node does the same when it starts.
        super::raise_limits();
        Machine {
            cpus: examine::usable_cpus(),
            physical_cores: pinning::physical_cores().try_into().unwrap_or(u32::MAX),
            memory_bytes: examine::usable_memory_bytes(),
            may_be_shared: false,
            is_container: pinning::is_in_container(),
            lockable_cores: super::lockable_cores(),
            open_files: descriptors::limit(),
        }
    }

    /// Returns the cores that the hardware allows to one of `sharers` nodes, which has so much memory.
    pub fn hardware_limit(&self, sharers: u32, memory_bytes: Option<u64>) -> Limit {
        let cpus = self.cpus / sharers;
        let by_memory = memory_bytes.map_or(u64::MAX, |bytes| bytes / CORE_BYTES);
        scarcest(&[
            (
                examine::cores_for(cpus),
                if cpus > 1 { "a quarter is left to background threads" } else { "a node needs one" },
            ),
            // Two executors on one physical core would be slower than the others, and still get as many shards.
            (self.physical_cores / sharers, "one for each physical core"),
            (CORES_MAX, "no more are chosen without --cores"),
            (u32::try_from(by_memory).unwrap_or(u32::MAX), "there is memory for no more"),
        ])
    }

    /// Returns the cores that the limits of the process allow. `with_cores` gives the configuration for each number.
    pub fn process_limit(&self, sharers: u32, with_cores: impl Fn(u32) -> Config) -> Limit {
        let has_files = |cores: &u32| {
            let share = Share::of_config(&with_cores(*cores), self.open_files);
            let wanted = share.connections_wanted.min(usize_of(self.open_files / CLIENT_FILES_PART));
            !share.is_short && share.connections >= wanted
        };
        scarcest(&[
            (self.lockable_cores / sharers, "locked memory"),
            ((1..=CORES_MAX).rev().find(has_files).unwrap_or(1), "open files"),
        ])
    }

    /// Returns the cores for a start. The sizes in the configuration are given, and the disk has `disk_bytes`.
    fn cores_for(&self, config: &Config, disk_bytes: u64) -> u32 {
        let sharers = config.nodes_on_host();
        let memory_bytes = self.memory_bytes.map(|bytes| bytes / u64::from(sharers));
        let with_cores = |cores| config.with_cores(cores);
        let most =
            self.hardware_limit(sharers, memory_bytes).0.min(self.process_limit(sharers, with_cores).0);
        let fits = |cores: &u32| {
            memory_bytes.is_none_or(|bytes| examine::needed_memory_bytes(&with_cores(*cores)) <= bytes)
                && config.wal.retain_bytes.saturating_mul((*cores).into()) <= disk_bytes / LOGS_PART
        };
        (1..=most).rev().find(fits).unwrap_or(1)
    }
}

fn scarcest(limits: &[Limit]) -> Limit {
    let limits = limits.iter().map(|(cores, why)| ((*cores).max(1), *why));
    limits.min_by_key(|(cores, _)| *cores).expect("there are limits")
}

/// Replaces `cores = "auto"` by the number for this machine.
pub fn follow(config: &mut Config) {
    if config.has_auto_cores() {
        let disk = files::space(&examine::existing(&config.node.data_dir));
        config.set_cores(Machine::this().cores_for(config, disk.map_or(u64::MAX, |disk| disk.total)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn start_takes_the_cores_for_which_cpus_memory_and_disk_suffice() {
        const GIB: u64 = 1 << 30;
        let shipped = Config::parse(include_str!("../../../../ringkv.toml"), "ringkv.toml".as_ref()).unwrap();
        let mut alone = shipped.clone();
        alone.cluster.nodes.truncate(1);
        let large = Machine {
            cpus: 24,
            physical_cores: 24,
            memory_bytes: Some(512 * GIB),
            may_be_shared: false,
            is_container: false,
            lockable_cores: u32::MAX,
            open_files: 1 << 20,
        };
        assert_eq!([&alone, &shipped].map(|config| large.cores_for(config, u64::MAX)), [18, 6]);
        assert_eq!(Machine { lockable_cores: 8, ..large }.cores_for(&alone, u64::MAX), 8);
        assert_eq!([0, 12].map(|logs| large.cores_for(&alone, logs * alone.wal.retain_bytes)), [1, 3]);
        let memory_bytes = Some(examine::needed_memory_bytes(&alone.with_cores(5)));
        assert_eq!(Machine { memory_bytes, ..large }.cores_for(&alone, u64::MAX), 5);
    }
}
