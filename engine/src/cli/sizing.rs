//! Chooses the cores, shards and memory of a new node. [`size`] is a pure function, and its result is written into the
//! configuration. Only the cores of a node that has its machine to itself are chosen again at each start.
//!
//! Invariant: all founders of a cluster must list the same shards. So these are chosen only by a command that decides for all
//! founders. Otherwise the same options give the same number in every release.

use std::fs;
use std::net::{IpAddr, UdpSocket};

use engine_node::config::{Address, Config, EngineKind};
pub use engine_node::host::cores::Machine;
use engine_node::host::examine;
use engine_node::width::{u64_of, usize_of};
use toml_edit::DocumentMut;

use super::settings::{Cores, set, set_cores};

const MIB: u64 = 1 << 20;
const SHARDS_PER_CORE: u32 = 3;
const SHARDS_MAX: u32 = 4096;
/// Has room for the core's `storage.replay_bytes`, and for small values.
const WRITE_BUFFER_BYTES_PER_CORE: u64 = 192 * MIB;
/// With little memory, the limits shrink in steps of one such part.
const PARTS: u64 = 16;
/// The queues of a core keep room for four values of the largest size.
const QUEUE_BYTES_MIN: u64 = 32 * MIB;
const CACHE_STEP_BYTES: u64 = 64 * MIB;
const KEPT_SHARDS: &str = "the running cluster keeps its own number";

/// The inputs of [`size`], besides the configuration.
#[derive(Clone, Copy, Debug)]
pub struct Request {
    /// The options. They are always obeyed.
    pub cores: Option<Cores>,
    pub shards: Option<u32>,
    pub memory_bytes: Option<u64>,
    pub no_pin: bool,
    /// `None` if the node will run on another machine.
    pub machine: Option<Machine>,
    /// Number of nodes that share the machine.
    pub sharers: u32,
    /// False if the nodes are configured one by one, perhaps on other machines or by other releases.
    pub decides_for_all: bool,
}

/// The chosen sizes.
pub struct Sizing {
    config: Config,
    cores: Cores,
    /// Tells the user what was chosen, and why.
    pub report: String,
}

/// True if an address is known to belong to this machine. Sends nothing, and asks no name server.
pub fn is_here(address: &Address) -> bool {
    match address.host().parse::<IpAddr>() {
        // With `net.ipv4.ip_nonlocal_bind`, a socket can bind any address, but only a local one has a route.
        Ok(ip) => {
            ip.is_loopback() || UdpSocket::bind((ip, 0)).and_then(|it| it.connect(it.local_addr()?)).is_ok()
        }
        Err(_) => address.is_loopback() || names_match(address.host(), &host_name()),
    }
}

/// Returns how many of the nodes at `addresses` share the machine of `own`. A machine may have several names and addresses.
pub fn sharers<'a>(own: &Address, addresses: impl Iterator<Item = &'a String>) -> u32 {
    if !is_here(own) {
        return own.count_on_host(addresses);
    }
    let here = addresses.filter(|address| address.parse().is_ok_and(|address| is_here(&address)));
    u32::try_from(here.count()).unwrap_or(u32::MAX)
}

pub fn host_name() -> String {
    fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default().trim().to_owned()
}

/// True if two host names are equal, except that one may have a domain that the other one lacks.
pub fn names_match(one: &str, other: &str) -> bool {
    let extends = |long: &str, short: &str| format!("{long}.").starts_with(&format!("{short}."));
    extends(one, other) || extends(other, one)
}

/// Sizes a node. `base` is the shipped configuration with the options.
pub fn size(base: &Config, request: &Request) -> Sizing {
    let (cores, why_cores) = choose_cores(base, request);
    let shards = shards_for(base, cores);
    let all_cores = usize_of(cores) * base.cluster.nodes.len();
    let why_shards = if request.shards.is_some_and(|shards| usize_of(shards) < all_cores) {
        format!("as given, but the nodes have {all_cores} cores, so some of them will lead no shard")
    } else if request.shards.is_some() {
        "as given".to_owned()
    } else if shards == base.cluster.shards {
        "the default for a new cluster".to_owned()
    } else if request.decides_for_all {
        "for a new cluster: at least 3 per core, and the same number of leaders on each".to_owned()
    } else {
        format!(
            "the default, because all nodes must agree on it; for a new cluster, consider --shards {shards} on every node"
        )
    };
    finish(with_cores(base, request, cores), request, &why_cores, Some(&why_shards))
}

/// Sizes the nodes that join a running cluster.
pub fn size_added(base: &Config, request: &Request) -> Sizing {
    let (cores, why_cores) = choose_cores(base, request);
    finish(with_cores(base, request, cores), request, &why_cores, None)
}

/// Chooses the pinning and the memory, and writes the report. Only a new cluster has `why_shards`.
fn finish(mut config: Config, request: &Request, why_cores: &str, why_shards: Option<&str>) -> Sizing {
    let number = config.node.cores;
    let (cores, said) = match (request.is_auto(), request.machine) {
        (true, Some(_)) => (Cores::Auto, format!("auto, here {number}: {why_cores}")),
        (true, None) => (Cores::Auto, "auto: the node follows its machine".to_owned()),
        (false, _) => (Cores::Fixed(number), format!("{number}: {why_cores}")),
    };
    let (pin, why_pin) = choose_pin(&config, request);
    config.node.pin = pin;
    let shards = why_shards.map_or(KEPT_SHARDS.to_owned(), |why| format!("{}: {why}", config.cluster.shards));
    let (config, mut why_memory) = fit_memory(config, request);
    if let Some((given, usable)) = request.memory_bytes.zip(request.machine.and_then(|it| it.memory_bytes))
        && given > usable / u64::from(request.sharers)
    {
        why_memory += &format!(", but the machine has only {} MiB{}", usable / MIB, request.shared());
    }
    let report = format!(
        "Sizes of a node (see docs/sizing.md):\n  cores   {said}\n  pin     {pin}: {why_pin}\n  \
         shards  {shards}\n  memory  up to {} MiB{}: {why_memory}\n",
        examine::needed_memory_bytes(&config).div_ceil(MIB),
        match config.storage.engine {
            EngineKind::Rocksdb =>
                format!(", with {} MiB of storage.cache_bytes", config.storage.cache_bytes / MIB),
            EngineKind::Memory => " besides the data".to_owned(),
        }
    );
    Sizing { config, cores, report }
}

impl Request {
    /// True if each start chooses the cores. A node cannot tell how much its neighbours on a machine take.
    fn is_auto(&self) -> bool {
        self.cores.map_or(self.sharers == 1, |cores| cores == Cores::Auto)
    }

    /// Returns the memory that one node may use.
    fn memory_bytes(&self) -> Option<u64> {
        self.memory_bytes.or_else(|| Some(self.machine?.memory_bytes? / u64::from(self.sharers)))
    }

    /// Describes how a resource of the machine is divided.
    fn shared(&self) -> String {
        if self.sharers > 1 { format!(", divided among {} nodes", self.sharers) } else { String::new() }
    }
}

/// Returns the number of cores for which the node is sized, and the reason for it.
fn choose_cores(base: &Config, request: &Request) -> (u32, String) {
    let machine = match (request.cores, request.machine) {
        (Some(Cores::Fixed(cores)), Some(Machine { cpus, .. }))
            if cores > (cpus / request.sharers).max(1) =>
        {
            return (
                cores,
                format!(
                    "as given, but the machine has only {cpus} CPUs{}, which makes them slow",
                    request.shared()
                ),
            );
        }
        (Some(Cores::Fixed(cores)), _) => return (cores, "as given".to_owned()),
        (_, None) => return (1, "the default, because this is not the node's machine".to_owned()),
        (_, Some(machine)) => machine,
    };
    let (cores, why) = machine.hardware_limit(request.sharers, request.memory_bytes());
    let (of_process, limit) =
        machine.process_limit(request.sharers, |cores| with_cores(base, request, cores));
    let cpus = format!("of {} CPUs{}", machine.cpus, request.shared());
    // A shell usually has lower limits than the service that will run the node. With `auto`, each start applies its own.
    if cores <= of_process || request.is_auto() {
        return (cores, format!("{cpus}; {why}"));
    }
    let advice =
        format!("if the node will have a higher one, as the shipped service does, give --cores {cores}");
    (of_process, format!("{cpus}; the limit on {limit} allows no more; {advice}"))
}

/// Returns `node.pin`, and the reason for it. The node checks further conditions at each start.
fn choose_pin(config: &Config, request: &Request) -> (bool, &'static str) {
    let why_not = match request.machine {
        _ if request.no_pin => "as given",
        None => "the node's machine is unknown, and may be a container",
        Some(machine) if machine.is_container => "other containers may have the same CPUs",
        Some(_) if request.sharers > 1 || config.nodes_on_host() > 1 => "several nodes share the machine",
        Some(machine) if config.node.cores > machine.cpus => "there are more cores than CPUs",
        Some(_) => {
            return (true, "each core gets a CPU of its own, because the node is alone on its machine");
        }
    };
    (false, why_not)
}

/// Returns the number of shards that suits a new cluster.
fn shards_for(base: &Config, cores: u32) -> u32 {
    if cores <= 1 {
        return base.cluster.shards;
    }
    let all_cores = cores.saturating_mul(u32::try_from(base.cluster.nodes.len()).unwrap_or(u32::MAX));
    let least = base.cluster.shards.max(SHARDS_PER_CORE * cores);
    least.next_multiple_of(all_cores).min(SHARDS_MAX)
}

/// Returns the configuration with everything that follows from the number of cores.
fn with_cores(base: &Config, request: &Request, cores: u32) -> Config {
    let mut config = base.with_cores(cores);
    if request.shards.is_none() && request.decides_for_all {
        config.cluster.shards = shards_for(base, cores);
    }
    let storage = &mut config.storage;
    storage.write_buffer_bytes =
        storage.write_buffer_bytes.max(u64::from(cores) * WRITE_BUFFER_BYTES_PER_CORE);
    storage.background_threads = storage.background_threads.max(cores / 2);
    config
}

/// Enlarges the cache, or lowers all limits until the node fits into its memory. Also returns the reason.
fn fit_memory(mut config: Config, request: &Request) -> (Config, String) {
    let Some(bytes) = request.memory_bytes() else {
        return (
            config,
            "the default, because the memory of its machine is unknown; give it with --memory".to_owned(),
        );
    };
    let (there, wanted) = match request.memory_bytes {
        Some(_) => (format!("the given {} MiB", bytes / MIB), bytes),
        // Other programs may run on the machine too.
        None => {
            let all = bytes * u64::from(request.sharers);
            (format!("the usable {} MiB{}", all / MIB, request.shared()), bytes / 3 * 2)
        }
    };
    let needed = examine::needed_memory_bytes(&config);
    if needed > bytes {
        let fits = |config: &Config| examine::needed_memory_bytes(config) <= bytes;
        let or_cores = if config.node.cores > 1 { ", or fewer cores with --cores" } else { "" };
        // The write buffer counts several times. With a smaller one, a node with four peers fits into 1 GiB too.
        let mut least = shrunk(&config, 1);
        least.storage.write_buffer_bytes = least.storage.write_buffer_bytes / 8 * 5;
        least.storage.replay_bytes = least.storage.replay_bytes / 8 * 5;
        return match (1..PARTS).rev().map(|parts| shrunk(&config, parts)).chain([least.clone()]).find(fits) {
            Some(config) => (config, format!("caches, queues and connections are reduced to fit {there}")),
            None => (
                least,
                format!(
                    "the least, but more than the node's {} MiB; give the node more memory{or_cores}",
                    bytes / MIB
                ),
            ),
        };
    }
    // The allocator needs an eighth on top of the cache.
    let more = wanted.saturating_sub(needed) / 9 * 8 / CACHE_STEP_BYTES * CACHE_STEP_BYTES;
    if more == 0 || config.storage.engine == EngineKind::Memory {
        return (config, format!("the default, which fits {there}"));
    }
    if request.memory_bytes.is_none() && request.machine.is_some_and(|machine| machine.may_be_shared) {
        let why = format!(
            "the default, because other nodes may share {there}; to use more, raise storage.cache_bytes"
        );
        return (config, why);
    }
    config.storage.cache_bytes += more;
    let part = if wanted < bytes { "two thirds of " } else { "" };
    (config, format!("the cache is enlarged to use {part}{there}"))
}

/// Returns the configuration with `parts` of the [`PARTS`] of its memory limits.
fn shrunk(config: &Config, parts: u64) -> Config {
    let mut config = config.clone();
    let shrink = |bytes: &mut u64| *bytes = *bytes / PARTS * parts;
    shrink(&mut config.storage.cache_bytes);
    shrink(&mut config.storage.write_buffer_bytes);
    shrink(&mut config.wal.cache_bytes);
    shrink(&mut config.storage.replay_bytes);
    shrink(&mut config.limits.client_bytes_max);
    let limits = &mut config.limits;
    for bytes in [&mut limits.inflight_bytes_max, &mut limits.peer_bytes_max] {
        *bytes = (*bytes / PARTS * parts).max(QUEUE_BYTES_MIN);
    }
    limits.connections_max = usize_of(u64_of(limits.connections_max) / PARTS * parts);
    config.fit_value_limit();
    if parts == 1 {
        // The last resort is the least valid limit. It also halves the memory of scripts.
        config.limits.inflight_bytes_max = 2 * config.limits.value_bytes_max;
        // This lets a node fit into 1 GiB.
        config.storage.cache_bytes -= config.storage.cache_bytes / 5;
    }
    config
}

impl Sizing {
    /// Writes the sizes into a configuration.
    pub fn fill(&self, document: &mut DocumentMut) {
        let Config { node, cluster, storage, wal, limits, .. } = &self.config;
        set_cores(document, self.cores);
        set(document, "node", "pin", node.pin);
        for (section, key, number) in [
            ("cluster", "shards", u64::from(cluster.shards)),
            ("wal", "cache_bytes", wal.cache_bytes),
            ("storage", "cache_bytes", storage.cache_bytes),
            ("storage", "write_buffer_bytes", storage.write_buffer_bytes),
            ("storage", "replay_bytes", storage.replay_bytes),
            ("storage", "background_threads", u64::from(storage.background_threads)),
            ("limits", "inflight_bytes_max", limits.inflight_bytes_max),
            ("limits", "client_bytes_max", limits.client_bytes_max),
            ("limits", "peer_bytes_max", limits.peer_bytes_max),
            ("limits", "connections_max", u64_of(limits.connections_max)),
        ] {
            set(document, section, key, i64::try_from(number).unwrap_or(i64::MAX));
        }
    }
}

/// Parses the argument of `--memory`.
pub fn memory_bytes(argument: &str) -> Result<u64, String> {
    match net::notation::size_bytes(argument)? {
        ..MIB => Err("write a whole number with MiB or GiB, such as 16GiB".to_owned()),
        bytes => Ok(bytes),
    }
}

#[cfg(test)]
mod tests;
