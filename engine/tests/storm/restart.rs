//! Ends the process of a node and starts it again, while the other faults and the clients go on.

use std::os::unix::process::ExitStatusExt;
use std::time::{Duration, Instant};

use super::journal::Journal;
use super::site::Site;
use crate::harness::Signal;

/// Time limit for the process to end, and for the next one to serve.
const STEP_MAX: Duration = Duration::from_secs(30);

/// A restart in progress.
pub struct Restart {
    node: u64,
    /// True if the process was killed, false if it was asked to stop.
    is_killed: bool,
    /// The earliest time of the next start.
    start_at: Instant,
    step: Step,
    since: Instant,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Step {
    Ending,
    Down,
    Starting,
    Done,
}

impl Restart {
    /// Ends the process of a node. It starts again after `pause`, or when it has ended.
    pub fn begin(site: &mut Site, node: u64, is_killed: bool, pause: Duration) -> Restart {
        // A process that has ended by itself is started again after the faults.
        let step = if site.down.insert(node) { Step::Ending } else { Step::Done };
        match step {
            Step::Ending if is_killed => site.cluster.node_mut(node).kill_soon(),
            Step::Ending => site.cluster.node(node).signal(Signal::Terminate),
            _ => {}
        }
        Restart { node, is_killed, start_at: Instant::now() + pause, step, since: Instant::now() }
    }

    /// True if the node serves again, or has failed to.
    pub fn is_done(&self) -> bool {
        self.step == Step::Done
    }

    /// Takes the next step, if it is due.
    pub fn go_on(&mut self, site: &mut Site, journal: &Journal) {
        let (id, is_late) = (self.node, self.since.elapsed() >= STEP_MAX);
        let wrong =
            |site: &Site, what| journal.wrong((journal.now(), journal.now()), what, site.last_words(id));
        let node = site.cluster.node_mut(id);
        self.step = match self.step {
            Step::Ending if is_late || !node.is_running() => {
                if is_late {
                    node.kill_soon();
                }
                let status = node.wait_exit(STEP_MAX);
                let is_expected =
                    if self.is_killed { status.signal() == Some(libc::SIGKILL) } else { status.success() };
                if !is_expected {
                    wrong(site, format!("node {id} did not stop in order: {status}"));
                }
                Step::Down
            }
            Step::Down if Instant::now() >= self.start_at => {
                site.start_node(id);
                Step::Starting
            }
            // The storm itself reports a process that has ended.
            Step::Starting if !node.is_running() || node.status().is_ok() => Step::Done,
            Step::Starting if is_late => {
                wrong(site, format!("node {id} does not serve {STEP_MAX:?} after its start"));
                Step::Done
            }
            _ => return,
        };
        self.since = Instant::now();
    }
}
