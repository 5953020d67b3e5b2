//! Faults of a storm: the effect of each on a node, its end, and its requirements on the host.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use super::abuse;
use super::copies::{Clones, Image};
use super::damage::{self, Harm};
use super::journal::Journal;
use super::links;
use super::plan::Planned;
use super::random::Random;
use super::reshape;
use super::restart::{Change, Restart};
use super::site::Site;
use crate::harness::{Held, HostClock, Signal, clocks_missing};

/// Error of a wrong clock.
const HOUR: Duration = Duration::from_secs(3600);
/// Time between two SIGHUPs.
const HANG_UP_PACE: Duration = Duration::from_millis(500);

/// Time after which a sleeping host has lost its connections.
const GIVEN_UP: Duration = Duration::from_millis(500);
/// Time after a pause of a host until its wall clock is set right. No clock shows the pause before.
const UNNOTICED: Duration = Duration::from_millis(600);

/// Kinds of faults.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fault {
    /// The disk of a node is full.
    Disk,
    /// The disks of all nodes are full.
    Disks,
    /// The log of a node is not read.
    Log,
    /// The wall clock of a node is wrong by an hour.
    Clock,
    /// The process of a node is stopped.
    Freeze,
    /// The host of a node is paused: its process and all its clocks stop, and the other nodes close their
    /// connections.
    Suspend,
    /// A node receives SIGHUP repeatedly.
    HangUp,
    /// A node gets more connections than it may have descriptors.
    Crowd,
    /// Every port of a node receives random bytes.
    Garbage,
    /// A process that is not a node uses the peer protocol.
    Foreign,
    /// A node receives SIGTERM, and is started again.
    Restart,
    /// A node is killed, and is started again.
    Kill,
    /// A replica moves to the node that has none of its shard.
    Move,
    /// The widest shard is split.
    Split,
    /// The shards get another number of replicas, and then three again.
    Replicas,
    /// All nodes but one begin to leave, and are taken back. The replicas must grow to three by themselves.
    Leave,
    /// Bits flip in the files of a running node, and files lose their ends.
    Rot,
    /// The same happens while a node is stopped.
    RotStopped,
    /// Sectors of a node's files cannot be read.
    Sectors,
    /// A node is started on an old copy of its disk.
    OldDisk,
    /// Copies of one node or of all are started at other addresses.
    Clone,
    /// The compaction threads of a node are stopped, perhaps while they hold a lock.
    Compactions,
}

impl Fault {
    /// All faults. In the first rounds, the split and the restarts meet the damage of the rounds before them.
    pub const ALL: [Fault; 22] = [
        Fault::Rot,
        Fault::Split,
        Fault::Move,
        Fault::Sectors,
        Fault::Restart,
        Fault::Kill,
        Fault::RotStopped,
        Fault::Replicas,
        Fault::OldDisk,
        Fault::Clone,
        Fault::HangUp,
        Fault::Log,
        Fault::Garbage,
        Fault::Foreign,
        Fault::Crowd,
        Fault::Freeze,
        Fault::Suspend,
        Fault::Clock,
        Fault::Disk,
        Fault::Disks,
        Fault::Compactions,
        Fault::Leave,
    ];

    /// Returns its name on the command line.
    pub fn name(self) -> &'static str {
        match self {
            Fault::Disk => "disk",
            Fault::Disks => "disks",
            Fault::Log => "log",
            Fault::Clock => "clock",
            Fault::Freeze => "freeze",
            Fault::Suspend => "suspend",
            Fault::HangUp => "hangup",
            Fault::Crowd => "crowd",
            Fault::Garbage => "garbage",
            Fault::Foreign => "foreign",
            Fault::Restart => "restart",
            Fault::Kill => "kill",
            Fault::Move => "move",
            Fault::Split => "split",
            Fault::Rot => "rot",
            Fault::RotStopped => "rot-stopped",
            Fault::Sectors => "sectors",
            Fault::Replicas => "replicas",
            Fault::Leave => "leave",
            Fault::OldDisk => "old-disk",
            Fault::Clone => "clone",
            Fault::Compactions => "compactions",
        }
    }

    /// Parses a list of names, or `all`.
    ///
    /// # Panics
    /// If a name is unknown.
    pub fn parse_all(names: &str) -> Vec<Fault> {
        if names == "all" {
            return Fault::ALL.to_vec();
        }
        let parse = |name: &str| {
            let found = Fault::ALL.into_iter().find(|fault| fault.name() == name);
            let known = Fault::ALL.map(Fault::name).join(", ");
            found.unwrap_or_else(|| panic!("there is no fault `{name}`; there are: {known}"))
        };
        names.split(',').map(|name| parse(name.trim())).collect()
    }

    /// True if the fault changes the files of a node.
    pub fn damages(self) -> bool {
        matches!(self, Fault::Rot | Fault::RotStopped | Fault::Sectors | Fault::OldDisk)
    }

    fn restarts(self) -> bool {
        matches!(self, Fault::Restart | Fault::Kill | Fault::RotStopped | Fault::OldDisk)
    }

    fn stops(self) -> bool {
        self.restarts() || matches!(self, Fault::Freeze | Fault::Suspend | Fault::Compactions)
    }

    /// True if the two faults cannot be active at the same time.
    pub fn excludes(self, other: Fault, is_same_node: bool) -> bool {
        let excludes = |one: Fault, other: Fault| match one {
            Fault::Disks => other == Fault::Disk,
            Fault::Leave => other == Fault::Replicas,
            // A copy of a node that does not run is that node at a new address.
            Fault::Clone => other.stops(),
            // SIGHUP ends any process in the moment between its start and its first instruction.
            Fault::HangUp => is_same_node && other.restarts(),
            _ => is_same_node && one.stops() && other.stops(),
        };
        excludes(self, other) || excludes(other, self)
    }

    /// Returns what this host lacks for the fault, if anything.
    pub fn missing(self, site: &Site) -> Option<String> {
        match self {
            Fault::Disk | Fault::Disks => site.equipment(1).disk.as_ref().err().cloned(),
            Fault::Clock | Fault::Suspend | Fault::Sectors => clocks_missing(),
            _ => None,
        }
    }

    fn describe(self, node: u64) -> String {
        match self {
            Fault::Disk => format!("the disk of node {node} is full to the last block"),
            Fault::Disks => "the disks of all nodes are full to the last block".to_owned(),
            Fault::Log => format!("the log output of node {node} is blocked"),
            Fault::Clock => format!("the time of day at node {node} is wrong by an hour"),
            Fault::Compactions => format!("the compactions of node {node} are stopped"),
            Fault::Freeze => format!("node {node} is stopped"),
            Fault::Suspend => format!("the host of node {node} sleeps"),
            Fault::HangUp => format!("node {node} is sent SIGHUP"),
            Fault::Crowd => format!("node {node} has more clients than descriptors"),
            Fault::Garbage => format!("garbage is sent to all ports of node {node}"),
            Fault::Foreign => format!("a foreign process sends peer messages to node {node}"),
            Fault::Restart => format!("node {node} is sent SIGTERM and started again"),
            Fault::Kill => format!("node {node} is killed and started again"),
            Fault::Move => format!("a replica moves from or to node {node}"),
            Fault::Split => "the widest shard is split".to_owned(),
            Fault::Replicas => "the number of replicas changes".to_owned(),
            Fault::Leave => format!("all nodes but node {node} begin to leave, and are taken back"),
            Fault::Rot => format!("files of node {node} are damaged"),
            Fault::RotStopped => format!("files of node {node} are damaged while it is stopped"),
            Fault::Sectors => format!("sectors of node {node} become unreadable"),
            Fault::OldDisk => format!("node {node} returns to an old copy of its disk"),
            Fault::Clone => format!("a clone of node {node} is started, or one of each node"),
        }
    }
}

/// An active fault.
pub struct Active {
    planned: Planned,
    /// Its id in the journal.
    event: usize,
    since: Instant,
    last_done: Option<Instant>,
    stop: Arc<AtomicBool>,
    abuse: Option<JoinHandle<()>>,
    restart: Option<Restart>,
    /// The copy to which the node will return.
    image: Option<Image>,
    clones: Option<Clones>,
    held: Option<Held>,
}

impl Active {
    /// Starts a fault.
    pub fn begin(site: &mut Site, journal: &Journal, planned: Planned) -> Active {
        let Planned { fault, node, lasts, seed } = planned;
        let all = 1..=site.cluster.settings.nodes;
        let hurts: BTreeSet<u64> = match fault {
            Fault::Disks => all.clone().collect(),
            _ if fault.stops() || matches!(fault, Fault::Disk | Fault::Clock) => BTreeSet::from([node]),
            _ => BTreeSet::new(),
        };
        let event = journal.begin(fault.name(), format!("{}, for {lasts:.1?}", fault.describe(node)), hurts);
        let stop = Arc::new(AtomicBool::new(false));
        let restart = (fault.restarts() && fault != Fault::OldDisk).then(|| {
            let change = (fault == Fault::RotStopped).then_some(Change::Damage(seed));
            let is_killed = fault == Fault::Kill || (change.is_some() && seed.is_multiple_of(2));
            Restart::begin(site, node, is_killed, lasts / 4, change)
        });
        let target = site.cluster.node(node);
        let held = (fault == Fault::Compactions).then(|| Held::of(target));
        let (mut abuse, mut image, mut clones) = (None, None, None);
        match fault {
            Fault::Disk => fill(site, node),
            Fault::Disks => all.for_each(|node| fill(site, node)),
            Fault::Log => {
                site.equipment(node).log.stop();
                // The garbage makes the node write log lines.
                abuse = Some(abuse::garbage(target, &stop));
            }
            Fault::Clock => {
                site.equipment(node).clock().shift(HostClock::Wall, HOUR, is_ahead(lasts));
            }
            Fault::Freeze | Fault::Suspend => site.signal(node, Signal::Stop),
            Fault::HangUp
            | Fault::Restart
            | Fault::Kill
            | Fault::RotStopped
            | Fault::Replicas
            | Fault::Leave
            | Fault::Compactions => {}
            Fault::Rot => damage::inflict(site, journal, node, Harm::SILENT, seed),
            Fault::Sectors => damage::inflict(site, journal, node, &[Harm::Unreadable], seed),
            Fault::OldDisk => image = Some(Image::take(site, journal, node)),
            Fault::Clone => {
                let nodes = if seed.is_multiple_of(3) { vec![node] } else { all.collect() };
                clones = Some(Clones::start(site, journal, nodes));
            }
            Fault::Crowd => abuse = Some(abuse::crowd(target, &stop)),
            Fault::Garbage => abuse = Some(abuse::garbage(target, &stop)),
            Fault::Foreign => abuse = Some(abuse::foreign(target, &stop)),
            Fault::Move => abuse = Some(reshape::start_move(site.operator(), node, lasts, &stop)),
            Fault::Split => abuse = Some(reshape::start_split(site.operator(), &stop)),
        }
        Active {
            planned,
            event,
            since: Instant::now(),
            last_done: None,
            stop,
            abuse,
            restart,
            image,
            clones,
            held,
        }
    }

    /// True if the fault is about to damage a replica or to move one. The number of replicas changes only afterwards: the damage
    /// could reach a last copy, and the move would keep the number that it has seen.
    pub fn needs_three_replicas(&self) -> bool {
        matches!(self.planned.fault, Fault::RotStopped | Fault::OldDisk | Fault::Move)
    }

    /// True if its time is over.
    pub fn is_over(&mut self) -> bool {
        let is_finished = self.abuse.as_ref().is_some_and(JoinHandle::is_finished);
        match (self.planned.fault, &self.restart, &mut self.clones) {
            (_, Some(restart), _) => restart.is_done(),
            (_, _, Some(clones)) => clones.have_ended(),
            (Fault::OldDisk, ..) => false,
            (Fault::Replicas | Fault::Leave, ..) => is_finished,
            // A move or a split goes on by itself once it is accepted.
            (Fault::Move | Fault::Split, ..) if is_finished => true,
            _ => self.since.elapsed() >= self.planned.lasts,
        }
    }

    /// Performs the actions that are due during the fault.
    pub fn go_on(&mut self, site: &mut Site, journal: &Arc<Journal>, may_change_replicas: bool) {
        if let Some(restart) = &mut self.restart {
            return restart.go_on(site, journal);
        }
        let Planned { fault, node, lasts, seed } = self.planned;
        match fault {
            Fault::OldDisk if self.since.elapsed() >= lasts => {
                let change = self.image.take().map(Change::SetBack);
                self.restart =
                    Some(Restart::begin(site, node, seed.is_multiple_of(2), Duration::ZERO, change));
            }
            Fault::Replicas if may_change_replicas && self.abuse.is_none() => {
                let counts =
                    Vec::from_iter([1, 2, 4].into_iter().filter(|it| *it <= site.cluster.nodes().len()));
                let count = *Random::new(seed).pick(&counts);
                self.abuse = Some(reshape::start_replicas(site.operator(), journal, [count, 3]));
            }
            Fault::Leave if may_change_replicas && self.abuse.is_none() => {
                let others = (1..=site.cluster.settings.nodes).filter(|other| *other != node).collect();
                self.abuse = Some(reshape::start_leave(site.operator(), journal, others));
            }
            Fault::HangUp if self.last_done.is_none_or(|last| last.elapsed() >= HANG_UP_PACE) => {
                site.signal(node, Signal::HangUp);
            }
            // The other nodes close their connections to a sleeping host after some time.
            Fault::Suspend if self.last_done.is_none() && self.since.elapsed() >= GIVEN_UP => {
                links::cut(&site.cluster, site.cluster.node(node));
            }
            _ => return,
        }
        self.last_done = Some(Instant::now());
    }

    /// Ends the fault.
    pub fn end(mut self, site: &mut Site, journal: &Journal) {
        while let Some(restart) = self.restart.as_mut().filter(|restart| !restart.is_done()) {
            restart.go_on(site, journal);
            std::thread::sleep(Duration::from_millis(50));
        }
        drop(self.held);
        let node = self.planned.node;
        self.stop.store(true, Ordering::Relaxed);
        if let Some(abuse) = self.abuse {
            abuse.join().expect("a nuisance ends without a panic");
        }
        match self.planned.fault {
            Fault::Disk => free(site, node),
            Fault::Disks => (1..=site.cluster.settings.nodes).for_each(|node| free(site, node)),
            Fault::Log => site.equipment(node).log.go_on(),
            Fault::Clock => {
                let ahead = is_ahead(self.planned.lasts);
                site.equipment(node).clock().shift(HostClock::Wall, HOUR, !ahead);
            }
            Fault::Freeze => site.signal(node, Signal::Continue),
            Fault::Suspend => {
                let pause = self.since.elapsed();
                for clock in [HostClock::Wall, HostClock::Monotonic, HostClock::Boot] {
                    site.equipment(node).clock().shift(clock, pause, false);
                }
                site.signal(node, Signal::Continue);
                std::thread::sleep(UNNOTICED);
                site.equipment(node).clock().shift(HostClock::Wall, pause, true);
            }
            _ => {}
        }
        if let Some(clones) = self.clones {
            clones.end(journal);
        }
        journal.end(self.event);
    }
}

fn fill(site: &Site, node: u64) {
    site.equipment(node).disk.as_ref().expect("checked before").fill();
}

fn free(site: &Site, node: u64) {
    site.equipment(node).disk.as_ref().expect("checked before").free();
}

/// True if the wrong clock is ahead, false if it is behind.
fn is_ahead(lasts: Duration) -> bool {
    lasts.subsec_millis().is_multiple_of(2)
}
