//! Pins the executors of a node with `node.pin`, if it has its CPUs to itself. Two executors on one CPU would each get half of
//! it while others are idle, so in doubt a node stays unpinned.
//!
//! Nodes find each other by **claims**: abstract Unix sockets named `ringkv-pin:NODE:CPU`, which carry no data. They need no
//! shared directory, and end with their process. An unpinned node has its reason in the place of the CPU, for `ringkv doctor`.
//! Claims are visible only in one network namespace, so in a container only the operator sets `node.pin`.

use std::collections::BTreeSet;
use std::fs;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::path::Path;
use std::sync::OnceLock;

use super::cgroup::Limits;
use crate::config::Config;
use crate::width::usize_of;

mod choice;

use choice::{Choice, Cpu, Host, Unpinned, choose};

const CPUS: &str = "/sys/devices/system/cpu";
const CLAIM_PREFIX: &str = "ringkv-pin:";
/// The kernel shows this setting only in the host's network namespace.
const HOST_NETWORK_SIGN: &str = "/proc/sys/net/core/netdev_max_backlog";

/// The choice of a running node. Its claims last as long as this value.
pub struct Pinning {
    choice: Choice,
    _claims: Vec<UnixDatagram>,
}

impl Pinning {
    /// Chooses and claims the CPUs of a starting node, and logs the result. The data directory must exist.
    pub fn claim(config: &Config) -> Pinning {
        let pinning = Pinning::claim_as(&name_of(config), |claimed| choose_here(config, claimed));
        tracing::info!("the executors are {}", pinning.choice);
        pinning
    }

    /// `choose` gets the CPUs of other nodes.
    fn claim_as(node: &str, choose: impl Fn(Vec<usize>) -> Choice) -> Pinning {
        // The node claims before it looks, so two nodes that start together cannot both miss each other.
        let first = Pinning::publish(node, choose(Vec::new()));
        let choice = choose(Claims::read(node).of_others);
        if choice == first.choice { first } else { Pinning::publish(node, choice) }
    }

    fn publish(node: &str, choice: Choice) -> Pinning {
        let words: Vec<String> = match &choice {
            Choice::Listed(cpus) | Choice::Chosen(cpus) => cpus.iter().map(usize::to_string).collect(),
            Choice::Unpinned(Unpinned::NotAsked) => Vec::new(),
            Choice::Unpinned(why) => vec![format!("{why:?}")],
        };
        let bind = |word: &String| {
            UnixDatagram::bind_addr(&SocketAddr::from_abstract_name(format!("{CLAIM_PREFIX}{node}:{word}"))?)
        };
        match (words.iter().map(bind).collect::<Result<Vec<_>, _>>(), choice) {
            (Err(_), Choice::Chosen(_)) => {
                Pinning { choice: Choice::Unpinned(Unpinned::NoClaim), _claims: Vec::new() }
            }
            (claims, choice) => Pinning { choice, _claims: claims.unwrap_or_default() },
        }
    }

    /// Returns the CPU that was chosen for the executor of `core`; `None` also if `node.cpus` names it.
    pub fn chosen(&self, core: u32) -> Option<usize> {
        match &self.choice {
            Choice::Chosen(cpus) => cpus.get(usize_of(core)).copied(),
            Choice::Listed(_) | Choice::Unpinned(_) => None,
        }
    }
}

/// Pins the calling thread. The threads that it starts later must call [`super::background::give_way`].
pub fn pin_thread(cpu: usize) {
    if !core_affinity::set_for_current(core_affinity::CoreId { id: cpu }) {
        let error = std::io::Error::last_os_error();
        tracing::warn!(cpu, %error, "cannot pin an executor, so it runs on any CPU; check the node's CPU set");
    }
}

/// True if this process cannot see the claims of the host's other nodes.
pub fn is_in_container() -> bool {
    !Path::new(HOST_NETWORK_SIGN).exists()
}

/// Returns the CPUs that the calling thread may use, in ascending order.
pub fn allowed_cpus() -> Vec<usize> {
    core_affinity::get_core_ids().unwrap_or_default().iter().map(|core| core.id).collect()
}

/// Says what the running node has chosen, or else what a node would choose within the limits of this process.
/// Returns `None` if `node.cpus` would prevent its start.
pub(super) fn describe(config: &Config) -> Option<String> {
    let Claims { own, of_others } = Claims::read(&name_of(config));
    match own {
        Some(choice) => Some(format!("the executors of the running node are {choice}")),
        None if config.node.cpus.iter().any(|cpu| !allowed_cpus().contains(cpu)) => None,
        None => {
            Some(format!("after a start from here, the executors are {}", choose_here(config, of_others)))
        }
    }
}

/// Names a node by its data directory, in the same way under every path to it.
fn name_of(config: &Config) -> String {
    let dir = fs::metadata(&config.node.data_dir);
    dir.map(|dir| format!("{:x}-{:x}", dir.dev(), dir.ino())).unwrap_or_default()
}

fn choose_here(config: &Config, claimed: Vec<usize>) -> Choice {
    if !config.node.cpus.is_empty() {
        return Choice::Listed(config.node.cpus.clone());
    }
    if !config.node.pin {
        return Choice::Unpinned(Unpinned::NotAsked);
    }
    let locate = |id| read_cpu(Path::new(CPUS), id);
    let host = Host {
        allowed: allowed_cpus().into_iter().map(locate).collect(),
        quota_millis: Limits::read().cpu_millis,
        claimed,
    };
    choose(&host, usize_of(config.cores()))
}

/// Reads the place of a CPU. If it is unknown, the CPU counts as a physical core in NUMA node 0.
fn read_cpu(root: &Path, id: usize) -> Cpu {
    let dir = root.join(format!("cpu{id}"));
    let siblings = fs::read_to_string(dir.join("topology/thread_siblings_list")).unwrap_or_default();
    let physical = siblings.split([',', '-', '\n']).next().and_then(|first| first.parse().ok());
    let mut entries = fs::read_dir(&dir).into_iter().flatten().flatten();
    let numa = entries.find_map(|entry| entry.file_name().to_str()?.strip_prefix("node")?.parse().ok());
    Cpu {
        id,
        physical: physical.unwrap_or(id),
        numa: numa.unwrap_or(0),
        is_isolated: isolated_in(root).contains(&id),
    }
}

/// Returns the CPUs of `isolcpus`.
pub(super) fn isolated_cpus() -> &'static [usize] {
    static CPUS_ISOLATED: OnceLock<Vec<usize>> = OnceLock::new();
    CPUS_ISOLATED.get_or_init(|| isolated_in(Path::new(CPUS)))
}

fn isolated_in(root: &Path) -> Vec<usize> {
    let range = |text: &str| {
        let (first, last) = text.split_once('-').unwrap_or((text, text));
        Some(first.parse::<usize>().ok()?..=last.parse().ok()?)
    };
    fs::read_to_string(root.join("isolated"))
        .unwrap_or_default()
        .trim()
        .split(',')
        .filter_map(range)
        .flatten()
        .collect()
}

/// Returns the number of physical cores that the calling thread may use.
pub fn physical_cores() -> usize {
    BTreeSet::from_iter(allowed_cpus().into_iter().map(|id| read_cpu(Path::new(CPUS), id).physical)).len()
}

/// The claims on this machine, as one node sees them.
struct Claims {
    own: Option<Choice>,
    of_others: Vec<usize>,
}

impl Claims {
    fn read(node: &str) -> Claims {
        let sockets = fs::read("/proc/net/unix").unwrap_or_default();
        let sockets = String::from_utf8_lossy(&sockets);
        let claims = sockets
            .lines()
            .filter_map(|line| line.split_once(" @")?.1.strip_prefix(CLAIM_PREFIX)?.split_once(':'));
        let (mut own, mut reason, mut of_others) = (Vec::new(), None, Vec::new());
        for (owner, word) in claims {
            match (word.parse::<usize>(), owner == node) {
                (Ok(cpu), true) => own.push(cpu),
                (Ok(cpu), false) => of_others.push(cpu),
                (Err(_), true) => {
                    reason = Unpinned::PUBLISHED.into_iter().find(|why| format!("{why:?}") == word)
                }
                (Err(_), false) => {}
            }
        }
        own.sort_unstable();
        let own = if own.is_empty() { reason.map(Choice::Unpinned) } else { Some(Choice::Chosen(own)) };
        Claims { own, of_others }
    }
}

#[cfg(test)]
mod tests;
