//! The **permit** lets the cores of all nodes run their wide attempts one after the other, while these often meet each other's locks.
//! A core that waits for it gathers more members, and no attempt is wasted.
//!
//! The node that leads the meta shard keeps the permit in its memory. Nothing depends on it but speed: a core that does not get it in
//! time continues without it, and so takes it over from a holder that has died.

use std::time::Duration;

use net::map::META_SHARD;
use net::protocol::{Access, Op, Program, ProgramCommand, ReadConsistency};
use net::transport::runtime;

use super::Gateway;
use crate::machine::directive::{self, TRANSACTION};

const WAIT_MAX: Duration = Duration::from_millis(100);
/// An attempt that meets a lock adds so much to a score, and any other takes 1 off. So the score rises if more than a quarter do.
const CONFLICT_SCORE: u32 = 3;
const CONTENDED_SCORE: u32 = 12;
/// Number of attempts that then use the permit. They meet no locks, so only attempts without it can show that it is still needed.
const PERMITTED_ATTEMPTS: u32 = 256;
/// The arguments of the directive in a request for the permit.
pub(super) const TAKE: &[u8] = b"take";
pub(super) const RETURN: &[u8] = b"return";

/// A queue that is full while a core has the permit.
pub(in crate::driver) struct Permit(flume::Sender<()>, flume::Receiver<()>);

impl Default for Permit {
    fn default() -> Permit {
        let (sender, receiver) = flume::bounded(1);
        Permit(sender, receiver)
    }
}

impl Permit {
    async fn apply(&self, action: &[u8]) {
        match action {
            TAKE => drop(runtime::within(WAIT_MAX, self.0.send_async(())).await),
            _ => drop(self.1.try_recv()),
        }
    }
}

/// Decides whether a core needs the permit.
#[derive(Debug, Default)]
pub(super) struct Contention {
    score: u32,
    permitted_left: u32,
}

impl Contention {
    /// Counts a wide transaction that has ended.
    pub fn note(&mut self, has_met_lock: bool) {
        self.score = if has_met_lock { self.score + CONFLICT_SCORE } else { self.score.saturating_sub(1) };
        if self.score >= CONTENDED_SCORE {
            *self = Contention { score: 0, permitted_left: PERMITTED_ATTEMPTS };
        }
    }

    /// Counts an attempt that begins. Returns true if it should take the permit.
    pub fn needs_permit(&mut self) -> bool {
        self.permitted_left.checked_sub(1).map(|left| self.permitted_left = left).is_some()
    }
}

impl Gateway {
    /// Takes or returns the permit.
    pub(super) async fn ask_permit(self, action: &'static [u8]) {
        if self.is_local(META_SHARD) {
            return self.node_state().permit.apply(action).await;
        }
        let Some(leader) =
            self.leader_of(META_SHARD).filter(|it| self.is_alive(*it)).and_then(|it| self.node(it))
        else {
            return;
        };
        let commands = vec![
            directive::new(TRANSACTION, [action.into()]),
            ProgramCommand { namespace: 0, args: vec!["PING".into()] },
        ];
        let program = Program { slot: 0, watched: Vec::new(), commands };
        let op = Op::Execute { program, consistency: Access::Read(ReadConsistency::Linearizable) };
        runtime::within(2 * WAIT_MAX, self.call_node(&leader.binary_addr, op)).await;
    }

    /// Serves another node's request for the permit. Returns false if `op` is none.
    pub(super) async fn serve_permit(&self, op: &Op) -> bool {
        let Op::Execute { program, consistency: Access::Read(_) } = op else { return false };
        let Some([action]) = directive::find(program, TRANSACTION) else { return false };
        self.node_state().permit.apply(action).await;
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_frequent_conflicts_need_the_permit() {
        let permitted = |every: u32| {
            let mut contention = Contention::default();
            let attempt = |number: &u32| {
                let has_permit = contention.needs_permit();
                contention.note(!has_permit && number.is_multiple_of(every));
                has_permit
            };
            (1..=10_000).filter(attempt).count()
        };
        assert_eq!(permitted(5), 0);
        assert!((9_000..10_000).contains(&permitted(2)));
    }
}
