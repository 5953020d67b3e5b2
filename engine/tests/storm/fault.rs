//! Faults of a storm: the effect of each on a node, its end, and its requirements on the host.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use super::abuse;
use super::journal::Journal;
use super::links;
use super::plan::Planned;
use super::reshape;
use super::restart::Restart;
use super::rot;
use super::site::Site;
use crate::harness::{HostClock, Signal, clocks_missing};

/// Error of a wrong clock.
const HOUR: Duration = Duration::from_secs(3600);
/// Time between two SIGHUPs.
const HANG_UP_PACE: Duration = Duration::from_millis(500);

/// Time after which a sleeping host has lost its connections.
const GIVEN_UP: Duration = Duration::from_millis(500);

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
    /// The host of a node sleeps: its process and its monotonic clock stop, and the other nodes close their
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
    /// Bits flip in the stored data of a node.
    Rot,
    /// Bits flip in the log, the snapshots and the small files of a node.
    RotLog,
}

impl Fault {
    /// All faults but [`Fault::Rot`] and [`Fault::RotLog`], which must be named.
    pub const ALL: [Fault; 14] = [
        Fault::Split,
        Fault::Move,
        Fault::Restart,
        Fault::Kill,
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
            Fault::RotLog => "rot-log",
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
            let found =
                Fault::ALL.into_iter().chain([Fault::Rot, Fault::RotLog]).find(|fault| fault.name() == name);
            let known = Fault::ALL.map(Fault::name).join(", ");
            found.unwrap_or_else(|| panic!("there is no fault `{name}`; there are: {known}, rot, rot-log"))
        };
        names.split(',').map(|name| parse(name.trim())).collect()
    }

    /// True if the node cannot be expected to lead or serve during the fault.
    pub fn hurts(self) -> bool {
        matches!(
            self,
            Fault::Disk
                | Fault::Clock
                | Fault::Freeze
                | Fault::Suspend
                | Fault::Restart
                | Fault::Kill
                | Fault::Rot
                | Fault::RotLog
        )
    }

    /// True if the two faults cannot affect a node at the same time.
    pub fn excludes(self, other: Fault) -> bool {
        // Its scrub needs all nodes.
        if self == Fault::RotLog || other == Fault::RotLog {
            return true;
        }
        let disks = [Fault::Disk, Fault::Disks];
        let stopped = [Fault::Freeze, Fault::Suspend, Fault::Restart, Fault::Kill];
        // SIGHUP ends any process in the moment between its start and its first instruction.
        let signalled = [Fault::HangUp, Fault::Restart, Fault::Kill];
        [&disks[..], &stopped, &signalled].iter().any(|group| group.contains(&self) && group.contains(&other))
    }

    /// Returns what this host lacks for the fault, if anything.
    pub fn missing(self, site: &Site) -> Option<String> {
        match self {
            Fault::Disk | Fault::Disks => site.equipment(1).disk.as_ref().err().cloned(),
            Fault::Clock | Fault::Suspend => clocks_missing(),
            _ => None,
        }
    }

    fn describe(self, node: u64) -> String {
        match self {
            Fault::Disk => format!("the disk of node {node} is full to the last block"),
            Fault::Disks => "the disks of all nodes are full to the last block".to_owned(),
            Fault::Log => format!("the log output of node {node} is blocked"),
            Fault::Clock => format!("the time of day at node {node} is wrong by an hour"),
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
            Fault::Rot => format!("bits flip in the files of node {node}"),
            Fault::RotLog => format!("bits flip in the log, snapshots and small files of node {node}"),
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
}

impl Active {
    /// Starts a fault.
    pub fn begin(site: &mut Site, journal: &Journal, planned: Planned) -> Active {
        let Planned { fault, node, lasts } = planned;
        let all = 1..=site.cluster.settings.nodes;
        let hurts: BTreeSet<u64> = match fault {
            Fault::Disks => all.clone().collect(),
            fault if fault.hurts() => BTreeSet::from([node]),
            _ => BTreeSet::new(),
        };
        let event = journal.begin(fault.name(), format!("{}, for {lasts:.1?}", fault.describe(node)), hurts);
        let stop = Arc::new(AtomicBool::new(false));
        let restart = matches!(fault, Fault::Restart | Fault::Kill)
            .then(|| Restart::begin(site, node, fault == Fault::Kill, lasts / 4));
        let target = site.cluster.node(node);
        let mut abuse = None;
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
            Fault::HangUp | Fault::Restart | Fault::Kill => {}
            Fault::Rot => rot::flip(site, node, u64::from(lasts.subsec_nanos())),
            Fault::RotLog => rot::flip_log(site, node, u64::from(lasts.subsec_nanos())),
            Fault::Crowd => abuse = Some(abuse::crowd(target, &stop)),
            Fault::Garbage => abuse = Some(abuse::garbage(target, &stop)),
            Fault::Foreign => abuse = Some(abuse::foreign(target, &stop)),
            Fault::Move => abuse = Some(reshape::start_move(site.operator(), node, lasts, &stop)),
            Fault::Split => abuse = Some(reshape::start_split(site.operator(), &stop)),
        }
        Active { planned, event, since: Instant::now(), last_done: None, stop, abuse, restart }
    }

    /// True if its time is over.
    pub fn is_over(&self) -> bool {
        // A move or a split goes on by itself once it is accepted.
        if matches!(self.planned.fault, Fault::Move | Fault::Split)
            && self.abuse.as_ref().is_some_and(JoinHandle::is_finished)
        {
            return true;
        }
        self.restart.as_ref().map_or(self.since.elapsed() >= self.planned.lasts, Restart::is_done)
    }

    /// Performs the actions that are due during the fault.
    pub fn go_on(&mut self, site: &mut Site, journal: &Journal) {
        if let Some(restart) = &mut self.restart {
            return restart.go_on(site, journal);
        }
        let node = self.planned.node;
        match self.planned.fault {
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
                site.equipment(node).clock().shift(HostClock::Monotonic, self.since.elapsed(), false);
                site.signal(node, Signal::Continue);
            }
            Fault::HangUp | Fault::Crowd | Fault::Garbage | Fault::Foreign | Fault::Restart | Fault::Kill => {
            }
            Fault::Rot => rot::scrub(site),
            Fault::RotLog => rot::heal(site, journal),
            Fault::Move | Fault::Split => {}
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
