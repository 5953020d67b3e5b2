//! Session stamps for the writes that this node's own cores get, so that they can be repeated at the next leader. Forwarded
//! writes get theirs from the client.

use foldhash::HashMap;
use net::client::core::Session;
use net::credentials::random_bytes;
use net::protocol::{Access, Answer, Op, SessionStamp, WriteConsistency};

/// The session of a core's own calls.
pub(super) struct Sessions {
    session: Session,
    /// By shard: a committed position of its log. The leader refuses a position that is too old.
    positions: HashMap<u32, u64>,
}

fn new_session() -> Session {
    Session::new(u64::from_le_bytes(random_bytes()))
}

impl Default for Sessions {
    fn default() -> Sessions {
        Sessions { session: new_session(), positions: HashMap::default() }
    }
}

impl Sessions {
    /// Stamps a write that waits for its commit. Weaker writes promise nothing after a change of the leader.
    pub(super) fn stamp(&mut self, shard: u32, op: &mut Op) -> Option<SessionStamp> {
        match op {
            Op::Write { consistency: WriteConsistency::Strong, .. }
            | Op::Execute { consistency: Access::Write(_), .. } => {}
            _ => return None,
        }
        if self.session.is_full() {
            self.session = new_session();
        }
        let since = Some(self.positions.get(&shard).copied().unwrap_or(0));
        let stamp = SessionStamp { since, ..self.session.stamp() };
        op.set_stamp(stamp);
        Some(stamp)
    }

    /// Notes that a shard's log is committed up to `position`.
    pub(super) fn learn(&mut self, shard: u32, position: u64) {
        self.positions.insert(shard, position);
    }

    /// Notes the position in the answer to a stamped write.
    pub(super) fn learn_from(&mut self, shard: u32, answer: &Answer) {
        if let Answer::Written { index, .. } | Answer::Executed { index, .. } = answer {
            self.learn(shard, *index);
        }
    }

    /// Notes that a write will not be sent again.
    pub(super) fn settle(&mut self, stamp: &SessionStamp) {
        self.session.settle(stamp);
    }

    /// Begins a new session, because a shard has forgotten this one.
    pub(super) fn renew(&mut self, shard: u32) {
        self.positions.remove(&shard);
        self.session = new_session();
    }
}
