//! Parameters drawn from a seed: the shape of the cluster, and the active faults with their strengths. Every
//! seed draws its own subset of faults (swarm testing), because faults that are always active hide each
//! other's bugs.

use raft::Nanos;
use wal::WalConfig;
use wal::disk::sim::SimConfig;

use super::rng::Rng;
use crate::config;
use crate::machine::SessionLimits;
use crate::store::values::COPIED_BYTES_MIN;
use crate::width::u64_of;

/// A millisecond of true time.
pub const MS: u64 = 1_000_000;
/// A second of true time.
pub const SECOND: u64 = 1_000 * MS;

/// All parameters of a run. Intervals are means in nanoseconds, 0 for never. Chances and shares are in parts
/// per million.
#[derive(Clone, Debug)]
pub struct Plan {
    /// Number of nodes.
    pub nodes: u64,
    /// Number of cores per node.
    pub cores: u32,
    /// Number of user shards.
    pub shards: u32,
    /// Initial number of replicas per shard; 0 for one on every node.
    pub replicas: u32,
    /// Duration of the faults.
    pub length: u64,
    /// Client behaviour.
    pub workload: Workload,
    /// Network faults.
    pub network: Network,
    /// Disk faults.
    pub disk: Disk,
    /// Crashes and restarts.
    pub crashes: Crashes,
    /// Faults of clocks and executors.
    pub time: Time,
    /// State machines and snapshots.
    pub store: Store,
    /// Membership changes and other operator requests.
    pub members: Members,
    /// Client sessions.
    pub sessions: Sessions,
    /// True if the founding nodes begin with an earlier version, and are upgraded at their first restart.
    pub upgrades: bool,
    /// Directories that are not in their place.
    pub folders: Folders,
    /// Raft configuration.
    pub raft: raft::Config,
    /// Difference between the election timeouts of nodes, in ticks: the default is shortened by 0, 1 or 2
    /// times this value.
    pub impatience: u32,
    /// True if idle groups hibernate.
    pub hibernate: bool,
    /// Configuration of a core's log; node and core are filled in later.
    pub wal: WalConfig,
    /// Bytes of log that are kept for lagging replicas.
    pub log_bytes_max: u64,
    /// Limit on the log's size on disk.
    pub wal_retain_bytes: u64,
}

/// Client behaviour.
#[derive(Clone, Debug)]
pub struct Workload {
    /// Number of clients.
    pub clients: u64,
    /// Limit on the parallel requests of a client.
    pub depth: usize,
    /// Pause between two operations.
    pub think: u64,
    /// Number of keys in use per shard.
    pub keys: usize,
    /// Number of operations on a key before a new key replaces it.
    pub key_operations: u32,
    /// Maximum length of a value.
    pub value_bytes: u64,
    /// Time for which a client waits for an answer.
    pub patience: u64,
    /// Share of writes without a session.
    pub no_session: u64,
    /// Share of writes that are not `strong`.
    pub weak: u64,
    /// Interval between pauses of all clients, in which groups may hibernate.
    pub lull: u64,
    /// Share of operations on keys with a time to live, in the checked history.
    pub expiring: u64,
    /// Interval between trains of bursts.
    pub bursts: u64,
    /// Chance that a client sends its unanswered writes again with a burst.
    pub reconnects: u64,
    /// Share of the values that compress.
    pub compressible: u64,
    /// Share of the operations that are updates which a leader may compute.
    pub updates: u64,
}

/// Network faults.
#[derive(Clone, Debug)]
pub struct Network {
    /// Transit time: minimum and maximum.
    pub delay: (u64, u64),
    /// Chance that a message is lost.
    pub loss: u64,
    /// Chance that a message is delivered twice.
    pub duplicate: u64,
    /// Chance that a message is late, by up to `late_max`.
    pub late: u64,
    /// Maximum extra delay of a late message.
    pub late_max: u64,
    /// Interval between partitions.
    pub partition: u64,
    /// Duration of a partition.
    pub partition_length: u64,
    /// True if some partitions cut one direction only.
    pub one_way: bool,
    /// True if senders learn of some lost messages, as after a broken connection.
    pub reports_loss: bool,
    /// True to encode and decode all messages.
    pub encode: bool,
    /// Chance that a node sends an invalid message beside a frame.
    pub confused: u64,
}

/// Disk faults.
#[derive(Clone, Debug)]
pub struct Disk {
    /// Duration of operations.
    pub speed: SimConfig,
    /// Interval between slow periods of a disk.
    pub slow: u64,
    /// Factor by which a slow disk is slower.
    pub slow_factor: u64,
    /// Interval between periods with a full disk.
    pub full: u64,
    /// Disks that stay full at the end, while the cluster must still work.
    pub stay_full: FullDisks,
    /// Chance that a crash damages flushed data, if the peers can repair it.
    pub damage: u64,
    /// Chance that a crash erases all disks of a node, if the peers can repair it.
    pub wipe: u64,
}

/// Disks that stay full at the end of a run: see `full_disks`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FullDisks {
    /// No disks.
    None,
    /// The disks of one node.
    One,
    /// All disks are nearly full.
    All,
}

/// Crashes and restarts.
#[derive(Clone, Debug)]
pub struct Crashes {
    /// Interval between crashes.
    pub interval: u64,
    /// Time until the restart.
    pub down: u64,
    /// Share of the crashes that hit all nodes at once.
    pub all: u64,
    /// Share of new leaders that fail shortly after their election, when few other disks hold what they
    /// wrote.
    pub elected: u64,
}

/// Faults of clocks and executors.
#[derive(Clone, Debug)]
pub struct Time {
    /// Rate difference between clocks, in parts per million.
    pub drift_ppm: u64,
    /// Maximum offset of a wall clock.
    pub skew_ms: u64,
    /// Interval between jumps of a wall clock.
    pub jump: u64,
    /// Interval between stalls of an executor.
    pub pause: u64,
    /// Duration of a stall.
    pub pause_length: u64,
    /// Interval between pauses of a whole host. During a pause the boot clock stops, and the host loses its
    /// connections.
    pub freeze: u64,
    /// True if the wall clock stops too, and is set right only later. Nothing then shows the pause to the node, so leases
    /// would be unsafe.
    pub hides_freezes: bool,
    /// Interval between periods in which the wall clocks of one node, or of all nodes, are wrong by hours or
    /// days.
    pub misset: u64,
}

/// State machines and snapshots.
#[derive(Clone, Debug)]
pub struct Store {
    /// Duration of an apply task: minimum and maximum.
    pub apply: (u64, u64),
    /// Interval between flushes that an engine starts by itself.
    pub flush: u64,
    /// Chance that a read cannot be answered from memory.
    pub cold: u64,
    /// Duration of a snapshot transfer: minimum and maximum.
    pub transfer: (u64, u64),
    /// Chance that a transfer fails.
    pub transfer_fails: u64,
    /// Chance that an installation fails.
    pub install_fails: u64,
    /// Interval between snapshots of a shard.
    pub snapshot_interval: u64,
    /// Bytes of log between snapshots of a shard.
    pub snapshot_bytes: u64,
    /// Value files and their collection.
    pub values: Values,
}

/// Value files and their collection.
#[derive(Clone, Copy, Debug, Default)]
pub struct Values {
    /// Interval at which engines store their young values, mostly without making them durable.
    pub store: u64,
    /// Chance that a segment cannot be linked.
    pub link_fails: u64,
    /// Chance that an operation of such a store or of the collector finds the disk full.
    pub disk_fails: u64,
    /// Size at which a new value file is complete.
    pub file_bytes: u64,
    /// Limit on the size of the value files, in percent of the live data.
    pub space_percent: u64,
    /// Interval between the steps of a pass.
    pub step: u64,
    /// Number of keys that a step scans, and of pointers that it replaces.
    pub step_keys: usize,
    /// Chance that a round empties a file that the plan has not chosen. The plan seldom chooses files whose keys are
    /// in use, but a pass must be correct for any file.
    pub eager: u64,
    /// Share of the reads from files that are slow.
    pub slow_reads: u64,
    /// Bytes of entries that a restart should replay; 0 for no limit.
    pub replay_bytes: u64,
    /// Chance that a replica gets damage at a step of the collector: see `rot`.
    pub rot: u64,
    /// True if pointers lack the header, as in earlier releases.
    pub has_former_pointers: bool,
    /// Chance that an engine denies that a key is young. The keys are so few that nearly all would be.
    pub cold_keys: u64,
}

impl Values {
    fn draw(rng: &mut Rng, workload: &Workload) -> Values {
        Values {
            store: if workload.has_large_values() { *rng.pick(&[30 * MS, 100 * MS, 500 * MS]) } else { 0 },
            link_fails: *rng.pick(&[0, 0, 0, 200_000, 1_000_000]),
            disk_fails: on(rng, 300_000, 2_000, 50_000),
            file_bytes: *rng.pick(&[4 << 10, 16 << 10]),
            space_percent: *rng.pick(&[120, 200]),
            step: *rng.pick(&[2 * MS, 10 * MS, 40 * MS]),
            step_keys: *rng.pick(&[2, 8, 32]),
            eager: on(rng, 700_000, 50_000, 500_000),
            slow_reads: on(rng, 600_000, 50_000, 400_000),
            replay_bytes: on(rng, 300_000, 4 << 10, 128 << 10),
            rot: if workload.has_large_values() { on(rng, 600_000, 20_000, 500_000) } else { 0 },
            has_former_pointers: rng.coin(),
            cold_keys: if workload.updates > 0 { *rng.pick(&[300_000, 900_000, 1_000_000]) } else { 0 },
        }
    }
}

/// Directories that a start cannot find or read; chances per start.
#[derive(Clone, Debug)]
pub struct Folders {
    /// The log of a core is missing.
    pub log_away: u64,
    /// The log is replaced by that of another node.
    pub exchanged: u64,
    /// The directory of a replica is missing.
    pub replica_away: u64,
    /// The program treats all state machines as damaged, until the next start.
    pub misread: u64,
}

/// Membership changes and other operator requests.
#[derive(Clone, Debug)]
pub struct Members {
    /// Interval between membership changes.
    pub change: u64,
    /// Interval between changes of the cluster: nodes that leave, shards that are placed manually.
    pub operator: u64,
    /// Interval between splits.
    pub split: u64,
    /// Number of nodes that join the running cluster.
    pub joiners: u64,
    /// Silence after which a node is replaced; 0 for never.
    pub replace_after: u64,
    /// Limit on the number of shards that move at the same time.
    pub moves_max: usize,
    /// Interval between leadership transfers.
    pub transfer: u64,
    /// Interval between requests for a snapshot or a compaction.
    pub maintain: u64,
}

/// Client sessions.
#[derive(Clone, Debug)]
pub struct Sessions {
    /// Limits on what a shard remembers.
    pub limits: SessionLimits,
    /// Number of writes after which a client starts a new session, once none of them is in progress; 0 for
    /// never.
    pub writes_max: u64,
}

impl Sessions {
    /// Uses either the production limits, with which a few clients are never forgotten, or limits so low that
    /// every client is forgotten repeatedly.
    fn draw(rng: &mut Rng) -> Sessions {
        if rng.coin() {
            return Sessions { limits: SessionLimits::STANDARD, writes_max: 0 };
        }
        let limits = SessionLimits {
            sessions_kept: 4,
            shard_outcomes_max: *rng.pick(&[16, 1024]),
            forget_every: *rng.pick(&[1, 8, 32]),
            ..SessionLimits::STANDARD
        };
        Sessions { limits, writes_max: *rng.pick(&[1, 3, 10]) }
    }
}

impl Plan {
    /// Draws the parameters of a seed, with faults for `length` nanoseconds.
    pub fn new(seed: u64, length: u64) -> Plan {
        let mut rng = Rng::new(seed, "plan");
        let rng = &mut rng;
        let cluster = &mut Rng::new(seed, "cluster");
        let nodes = *rng.pick(&[3, 3, 3, 4, 5]);
        let raft = raft_config(rng);
        let cores = if rng.chance(250_000) { 2 } else { 1 };
        let shards_min = if super::Feature::Transactions.is_in(seed) { 2 } else { 1 };
        let shards = u32::try_from(rng.between(1, 3)).expect("small").max(shards_min);
        let replicas = if rng.coin() { 3 } else { 0 };
        let workload = Workload::draw(seed, rng);
        let values = Values::draw(&mut Rng::new(seed, "values"), &workload);
        Plan {
            nodes,
            cores,
            shards,
            replicas,
            length,
            workload,
            network: Network::draw(seed, rng),
            disk: Disk::draw(seed, rng),
            crashes: Crashes::draw(rng),
            time: Time {
                drift_ppm: on(rng, 600_000, 1_000, u64::from(raft.clock_drift_max_ppm)),
                skew_ms: on(rng, 600_000, 10, 30_000),
                jump: on(rng, 400_000, SECOND, 20 * SECOND),
                pause: on(rng, 500_000, SECOND / 2, 10 * SECOND),
                pause_length: rng.between(200 * MS, 4 * SECOND),
                freeze: on(&mut Rng::new(seed, "freezes"), 400_000, SECOND, 10 * SECOND),
                hides_freezes: !raft.lease,
                misset: on(&mut Rng::new(seed, "missets"), 400_000, 2 * SECOND, 15 * SECOND),
            },
            store: Store::draw(rng, values),
            members: Members {
                change: on(rng, 500_000, SECOND, 12 * SECOND),
                operator: on(cluster, 300_000, SECOND, 10 * SECOND),
                split: on(&mut Rng::new(seed, "splits"), 500_000, SECOND, 12 * SECOND),
                joiners: *cluster.pick(&[0, 0, 0, 1, 2, 3]),
                replace_after: on(cluster, 300_000, 2 * SECOND, 10 * SECOND),
                moves_max: *cluster.pick(&[1, 2, 4]),
                transfer: on(rng, 500_000, 2 * SECOND, 15 * SECOND),
                maintain: on(rng, 400_000, 3 * SECOND, 15 * SECOND),
            },
            sessions: Sessions::draw(&mut Rng::new(seed, "sessions")),
            upgrades: Rng::new(seed, "upgrades").coin(),
            folders: Folders::draw(seed),
            hibernate: rng.chance(600_000),
            raft,
            wal: wal_config(rng),
            log_bytes_max: *rng.pick(&[8 << 10, 32 << 10, 256 << 10, 16 << 20]),
            wal_retain_bytes: *rng.pick(&[256 << 10, 1 << 20, 64 << 20]),
            impatience: *rng.pick(&[0, 0, 2]),
        }
    }

    /// Returns a configuration for a cluster of this shape.
    pub(super) fn configuration(&self) -> config::Config {
        let nodes: String = (1..=self.nodes)
            .map(|id| {
                format!(
                    "[[cluster.nodes]]\nid = {id}\nbinary = \"127.0.0.1:{id}\"\npeer = \"127.0.0.2:1{id}\"\ncores = {}\n",
                    self.cores
                )
            })
            .collect();
        let text = format!(
            "[node]\nid = 1\ndata_dir = \"d\"\ncores = {}\n[listen]\nbinary = \"127.0.0.1:1\"\npeer = \"127.0.0.2:11\"\n\
             [cluster]\nid = \"sim\"\nshards = {}\nreplicas = {}\n{nodes}",
            self.cores, self.shards, self.replicas
        );
        config::Config::parse(&text, std::path::Path::new("sim")).expect("a valid configuration")
    }

    /// Returns the Raft configuration of a node.
    pub(crate) fn raft_of(&self, node: u64) -> raft::Config {
        let shorter = self.impatience * u32::try_from(node % 3).expect("below 3");
        raft::Config { election_ticks: self.raft.election_ticks - shorter, ..self.raft.clone() }
    }
}

/// Returns 0, or with the given chance a number between `low` and `high`.
fn on(rng: &mut Rng, chance: u64, low: u64, high: u64) -> u64 {
    let drawn = rng.between(low, high);
    if rng.chance(chance) { drawn } else { 0 }
}

fn raft_config(rng: &mut Rng) -> raft::Config {
    raft::Config {
        tick: Nanos(50 * MS),
        lease: rng.chance(400_000),
        append_bytes_max: *rng.pick(&[256, 4 << 10, 1 << 20]),
        inflight_messages_max: *rng.pick(&[1, 4, 128]),
        inflight_bytes_max: *rng.pick(&[1 << 10, 64 << 10, 16 << 20]),
        committed_bytes_max: *rng.pick(&[512, 4 << 20]),
        ..raft::Config::new(raft::NodeId(1))
    }
}

fn wal_config(rng: &mut Rng) -> WalConfig {
    let segment_bytes = *rng.pick(&[32 << 10, 64 << 10, 128 << 10]);
    WalConfig {
        segment_bytes,
        batch_bytes_max: *rng.pick(&[4 << 10, 8 << 10, 24 << 10]),
        inflight_max: *rng.pick(&[1, 2, 4]),
        pool_min: 1,
        pool_max: 4,
        cache_bytes_max: *rng.pick(&[0, 2 << 10, 16 << 10, 1 << 20]),
        payload_bytes_max: 16 << 10,
        ..WalConfig::new(1, 0)
    }
}

impl Workload {
    fn draw(seed: u64, rng: &mut Rng) -> Workload {
        let at_least = if Rng::new(seed, "large values").chance(150_000) { 3_000 } else { 0 };
        let bursts = &mut Rng::new(seed, "plan of bursts");
        Workload {
            clients: rng.between(2, 6),
            depth: usize::try_from(rng.between(1, 4)).expect("small"),
            think: *rng.pick(&[20 * MS, 60 * MS, 200 * MS]),
            keys: usize::try_from(rng.between(1, 4)).expect("small"),
            key_operations: *rng.pick(&[20, 60]),
            value_bytes: (*rng.pick(&[16, 200, 2_000])).max(at_least),
            patience: rng.between(300 * MS, 3 * SECOND),
            no_session: on(rng, 400_000, 50_000, 400_000),
            weak: on(rng, 300_000, 20_000, 200_000),
            lull: on(rng, 400_000, 5 * SECOND, 15 * SECOND),
            expiring: on(&mut Rng::new(seed, "expiry"), 600_000, 50_000, 400_000),
            bursts: on(bursts, 700_000, 150 * MS, SECOND),
            reconnects: on(bursts, 700_000, 50_000, 400_000),
            compressible: on(&mut Rng::new(seed, "compressible"), 750_000, 200_000, 600_000),
            updates: on(&mut Rng::new(seed, "updates"), 400_000, 150_000, 400_000),
        }
    }

    /// True if some values are large enough for value files.
    pub(crate) fn has_large_values(&self) -> bool {
        self.value_bytes > u64_of(COPIED_BYTES_MIN)
    }
}

impl Network {
    fn draw(seed: u64, rng: &mut Rng) -> Network {
        let fastest = rng.between(20_000, 2 * MS);
        Network {
            delay: (fastest, fastest + rng.between(10_000, 5 * MS)),
            loss: on(rng, 500_000, 1_000, 150_000),
            duplicate: on(rng, 400_000, 1_000, 100_000),
            late: on(rng, 500_000, 1_000, 200_000),
            late_max: *rng.pick(&[20 * MS, 500 * MS, 5 * SECOND]),
            partition: on(rng, 600_000, 800 * MS, 12 * SECOND),
            partition_length: rng.between(300 * MS, 4 * SECOND),
            one_way: rng.coin(),
            reports_loss: rng.coin(),
            encode: rng.chance(150_000),
            confused: on(&mut Rng::new(seed, "confused"), 300_000, 1_000, 50_000),
        }
    }
}

impl Crashes {
    /// Draws either rare crashes of any duration, or frequent short ones, with which leaderships last a
    /// second or two.
    fn draw(rng: &mut Rng) -> Crashes {
        let is_storm = rng.chance(300_000);
        let interval = if is_storm { (300 * MS, 2 * SECOND) } else { (3 * SECOND, 20 * SECOND) };
        let down = if is_storm { (50 * MS, SECOND) } else { (100 * MS, 6 * SECOND) };
        Crashes {
            interval: on(rng, 700_000, interval.0, interval.1),
            down: rng.between(down.0, down.1),
            all: on(rng, 400_000, 50_000, 400_000),
            elected: on(rng, 300_000, 100_000, 600_000),
        }
    }
}

impl Disk {
    fn draw(seed: u64, rng: &mut Rng) -> Disk {
        let full_disks = [FullDisks::None, FullDisks::None, FullDisks::None, FullDisks::One, FullDisks::All];
        let fastest = rng.between(20_000, MS);
        Disk {
            speed: SimConfig {
                latency_min_ns: fastest,
                latency_max_ns: fastest + rng.between(10_000, 10 * MS),
                bytes_max: None,
            },
            slow: on(rng, 400_000, 2 * SECOND, 20 * SECOND),
            slow_factor: rng.between(5, 200),
            full: on(rng, 250_000, 5 * SECOND, 20 * SECOND),
            stay_full: *Rng::new(seed, "full disks").pick(&full_disks),
            damage: on(rng, 350_000, 100_000, 500_000),
            wipe: on(rng, 350_000, 50_000, 400_000),
        }
    }
}

impl Store {
    fn draw(rng: &mut Rng, values: Values) -> Store {
        let fastest = rng.between(10_000, 500_000);
        let slowest = *rng.pick(&[100_000, 5 * MS, 300 * MS]);
        let sent = rng.between(MS, 200 * MS);
        Store {
            apply: (fastest, fastest + slowest),
            flush: on(rng, 700_000, 500 * MS, 10 * SECOND),
            cold: on(rng, 500_000, 10_000, 500_000),
            transfer: (sent, sent + *rng.pick(&[10 * MS, SECOND, 5 * SECOND])),
            transfer_fails: on(rng, 500_000, 50_000, 500_000),
            install_fails: on(rng, 300_000, 50_000, 300_000),
            snapshot_interval: on(rng, 500_000, SECOND, 20 * SECOND),
            snapshot_bytes: on(rng, 400_000, 1 << 10, 64 << 10),
            values,
        }
    }
}
