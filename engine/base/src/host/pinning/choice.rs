//! Decides whether to pin the executors, and to which CPUs. It reads nothing itself.

use std::cmp::Reverse;
use std::fmt;

use crate::width::u64_of;

/// A CPU, and its place in the machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Cpu {
    pub id: usize,
    /// The lowest CPU of its physical core.
    pub physical: usize,
    /// Its NUMA node.
    pub numa: usize,
    /// True if the scheduler moves no thread to it or away from it (`isolcpus`).
    pub is_isolated: bool,
}

/// The inputs of [`choose`].
#[derive(Clone, Debug, Default)]
pub(super) struct Host {
    /// The affinity mask of the process.
    pub allowed: Vec<Cpu>,
    /// The limit of a control group on the CPU time, in thousandths of a CPU.
    pub quota_millis: Option<u64>,
    /// The CPUs to which other nodes are pinned.
    pub claimed: Vec<usize>,
}

/// The CPUs of the executors, by core, or the reason why they have none.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Choice {
    /// Those of `node.cpus`.
    Listed(Vec<usize>),
    Chosen(Vec<usize>),
    Unpinned(Unpinned),
}

/// The reasons to stay unpinned. Claims contain the names of the variants.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Unpinned {
    NotAsked,
    Quota,
    FewCpus,
    Claimed,
    NoClaim,
}

impl Unpinned {
    /// The reasons that a claim can have.
    pub(crate) const PUBLISHED: [Unpinned; 3] = [Self::Quota, Self::FewCpus, Self::Claimed];
}

/// Chooses a CPU for each of `cores` executors.
pub(super) fn choose(host: &Host, cores: usize) -> Choice {
    let reasons = [
        // Kubernetes gives a pod CPUs of its own only together with a quota for all of them.
        (host.quota_millis.is_some_and(|millis| millis < 1000 * u64_of(host.allowed.len())), Unpinned::Quota),
        (host.allowed.len() < cores, Unpinned::FewCpus),
        (host.allowed.iter().any(|cpu| host.claimed.contains(&cpu.id)), Unpinned::Claimed),
    ];
    match reasons.into_iter().find(|(applies, _)| *applies) {
        Some((_, why)) => Choice::Unpinned(why),
        None => Choice::Chosen(best(&host.allowed, cores)),
    }
}

/// Returns `count` CPUs in ascending order. CPU 0 handles most interrupts, so it is left out if there is room. Then isolated
/// CPUs count most, then distinct physical cores, and then a single NUMA node.
fn best(allowed: &[Cpu], count: usize) -> Vec<usize> {
    let mut cpus: Vec<Cpu> = allowed.to_vec();
    cpus.retain(|cpu| cpu.id != 0 || allowed.len() == count);
    let siblings_before = |cpu: &Cpu| {
        allowed.iter().filter(|it| it.physical == cpu.physical && (1..cpu.id).contains(&it.id)).count()
    };
    let numa_size = |cpu: &Cpu| allowed.iter().filter(|it| it.numa == cpu.numa && it.physical != 0).count();
    cpus.sort_by_cached_key(|cpu| {
        (!cpu.is_isolated, siblings_before(cpu), Reverse(numa_size(cpu)), cpu.numa, cpu.physical == 0, cpu.id)
    });
    let mut ids: Vec<usize> = cpus.iter().take(count).map(|cpu| cpu.id).collect();
    ids.sort_unstable();
    ids
}

impl fmt::Display for Choice {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let why = match self {
            Choice::Listed(cpus) => return write!(f, "pinned to the CPUs {cpus:?} of node.cpus"),
            Choice::Chosen(cpus) => return write!(f, "pinned to the CPUs {cpus:?}"),
            Choice::Unpinned(Unpinned::NotAsked) => "node.pin is false",
            Choice::Unpinned(Unpinned::Quota) => {
                "the container or service has a CPU limit below the number of its CPUs"
            }
            Choice::Unpinned(Unpinned::FewCpus) => "the node has more cores than CPUs",
            Choice::Unpinned(Unpinned::Claimed) => {
                "another node on this machine is pinned to some of its CPUs"
            }
            Choice::Unpinned(Unpinned::NoClaim) => {
                "the node cannot open the Unix sockets that claim its CPUs"
            }
        };
        write!(f, "not pinned, because {why}")
    }
}
