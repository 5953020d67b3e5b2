//! Whether a node gets the CPU time that it needs: what it uses, what a limit withholds, and how late each event loop runs.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::Duration;

use raft::Nanos;

use crate::core::Durations;
use crate::host;
use crate::lock;

/// The event loops of a node, by core.
#[derive(Debug, Default)]
pub struct Loops(Mutex<BTreeMap<u32, Loop>>);

/// The event loop of one core, since the start of the process.
#[derive(Clone, Debug, Default)]
pub struct Loop {
    /// CPU time of its thread.
    pub cpu_us: u64,
    /// The only CPU that its thread may use. A change of the CPU set can end the pinning.
    pub pinned: Option<usize>,
    /// The times by which its clock's timer was late.
    pub delays: Durations,
}

/// The use of the CPU since the start of the process.
#[derive(Clone, Debug, Default)]
pub struct Cpu {
    pub user_us: u64,
    pub system_us: u64,
    /// Time for which the limit of a control group has stopped the process.
    pub throttled_us: u64,
    pub loops: BTreeMap<u32, Loop>,
}

impl Loop {
    /// Counts a wake-up that came `delay` after its time.
    pub(super) fn record(&mut self, delay: Duration) {
        self.delays.record(Nanos::ZERO, Nanos(u64::try_from(delay.as_nanos()).unwrap_or(u64::MAX)));
    }
}

impl Loops {
    /// Stores the figures of the calling core.
    pub(super) fn publish(&self, core: u32, own: &Loop) {
        let (user_us, system_us) = host::thread_cpu_us();
        let allowed = host::pinning::allowed_cpus();
        let pinned = (allowed.len() == 1).then(|| allowed[0]);
        lock(&self.0).insert(core, Loop { cpu_us: user_us + system_us, pinned, ..own.clone() });
    }

    /// Returns the figures of the process, and those that the cores have last published.
    pub fn cpu(&self) -> Cpu {
        let ((user_us, system_us), throttled_us) = (host::cpu_us(), host::throttled_us());
        Cpu { user_us, system_us, throttled_us, loops: lock(&self.0).clone() }
    }
}
