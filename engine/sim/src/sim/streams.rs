//! The random streams of a world. Each subsystem has its own, so that a change of one leaves the others as they are.

use super::rng::Rng;

/// Random numbers for each subsystem.
pub struct Streams {
    /// Turns and completions.
    pub executor: Rng,
    /// Engines and transfers.
    pub store: Rng,
    /// Value files: flushes, collectors and reads.
    pub values: Rng,
    /// Clocks.
    pub clock: Rng,
    /// Disks.
    pub disk: Rng,
    /// Crashes, partitions and stalls.
    pub crash: Rng,
    /// Operators.
    pub members: Rng,
    /// Splits.
    pub splits: Rng,
    /// Messages of broken nodes.
    pub confusion: Rng,
    /// Directories that are not in their place.
    pub folders: Rng,
    /// Pauses of hosts.
    pub freezes: Rng,
    /// Errors of wall clocks.
    pub missets: Rng,
    /// Bursts of puts.
    pub bursts: Rng,
    /// Script threads.
    pub scripts: Rng,
    /// Costs of applying, and the load that exceeds them.
    pub costs: Rng,
    /// The operator who changes users.
    pub users: Rng,
    /// Links that stay broken.
    pub links: Rng,
    /// The operator who lets the cluster grow.
    pub growth: Rng,
    /// Changes of the cores.
    pub regroupings: Rng,
}

impl Streams {
    pub fn new(seed: u64) -> Streams {
        let stream = |name| Rng::new(seed, name);
        Streams {
            executor: stream("executor"),
            store: stream("store"),
            values: stream("value files"),
            clock: stream("clock"),
            disk: stream("disk"),
            crash: stream("crash"),
            members: stream("members"),
            splits: stream("split"),
            confusion: stream("confusion"),
            folders: stream("folders that move"),
            freezes: stream("freeze"),
            missets: stream("misset"),
            bursts: stream("bursts"),
            scripts: stream("scripts"),
            costs: stream("costs"),
            users: stream("users"),
            links: stream("links"),
            growth: stream("growth"),
            regroupings: stream("regroupings"),
        }
    }
}
