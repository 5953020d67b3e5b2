//! The larger parts of a run. Each seed draws each of them independently, as it draws its faults.

use std::ops::Range;

use super::rng::Rng;

/// The seeds of restored clusters begin here. Their runs are parts of those of lower seeds.
const RESTORED_SEEDS: u64 = 1 << 48;

/// A part that some runs have.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Feature {
    /// Overload takes the place of all faults, so that its limits on time can be demanded.
    Overload,
    /// Clients overload the cluster for some seconds among the faults.
    Surge,
    Growth,
    /// Reads that a split overtakes.
    Stalls,
    Backup,
    Watchers,
    /// The compactions of some nodes fall behind for some seconds.
    Compactions,
    /// The logs pause as if eight cores shared each disk.
    Crowd,
    /// Transactions across shards.
    Transactions,
    /// Dumps of one instant. Only seeds with transactions have them.
    Dumps,
    /// Loads, which raise the versions.
    Loads,
    /// Blocking pops that send one request for all their keys in a shard.
    Pops,
    /// Redis connections with pipelines. Only seeds with transactions have them.
    Connections,
    /// Nodes start with other numbers of cores.
    Regrouping,
}

/// The name of each feature, and its share of the seeds in parts per million.
const ALL: [(Feature, &str, u64); 14] = [
    (Feature::Overload, "overload", 80_000),
    (Feature::Surge, "surge", 80_000),
    (Feature::Growth, "growth", 80_000),
    (Feature::Stalls, "stalls", 80_000),
    (Feature::Backup, "backup", 120_000),
    (Feature::Watchers, "watchers", 120_000),
    (Feature::Compactions, "compactions", 80_000),
    (Feature::Crowd, "crowd", 150_000),
    (Feature::Transactions, "transactions", 220_000),
    (Feature::Dumps, "dumps", 500_000),
    (Feature::Loads, "loads", 250_000),
    (Feature::Pops, "pops", 80_000),
    (Feature::Connections, "connections", 600_000),
    (Feature::Regrouping, "regrouping", 200_000),
];

impl Feature {
    /// Returns the feature with this name. The error lists all names.
    pub fn named(name: &str) -> Result<Feature, String> {
        let found = ALL.iter().find(|(_, own, _)| *own == name).map(|(feature, ..)| *feature);
        found.ok_or_else(|| format!("the features are {}", ALL.map(|(_, name, _)| name).join(", ")))
    }

    /// True if the run of a seed has the feature. One with [`Feature::Overload`] has no other.
    pub fn is_in(self, seed: u64) -> bool {
        let mut rng = Rng::new(seed, "features");
        let drawn = ALL.map(|(feature, _, share)| rng.chance(share).then_some(feature));
        drawn.contains(&Some(self))
            && self.possible_seeds().contains(&seed)
            && (!matches!(self, Feature::Dumps | Feature::Connections)
                || drawn.contains(&Some(Feature::Transactions)))
            && (self == Feature::Overload || !drawn.contains(&Some(Feature::Overload)))
    }

    /// A new feature begins above the seeds that tests name, because it would change their runs.
    fn possible_seeds(self) -> Range<u64> {
        match self {
            Feature::Dumps | Feature::Loads | Feature::Pops | Feature::Connections => {
                100_000_000..RESTORED_SEEDS
            }
            Feature::Regrouping => 200_000_000..RESTORED_SEEDS,
            _ => 0..u64::MAX,
        }
    }

    /// Returns a seed without any feature.
    pub(super) fn plain_seed() -> u64 {
        (1..)
            .find(|seed| ALL.iter().all(|(feature, ..)| !feature.is_in(*seed)))
            .expect("most seeds lack each")
    }

    /// Returns the seeds that have the feature, from this one on.
    pub fn seeds(self, first: u64) -> impl Iterator<Item = u64> {
        let Range { start, end } = self.possible_seeds();
        (first.max(start)..end).filter(move |seed| self.is_in(*seed))
    }
}
