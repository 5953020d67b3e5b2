//! Simulates a broken node: in addition to its real messages, it sends messages that no correct node sends.
//! Their positions, terms and epochs are far above any real value, so a node that accepts one of them is easy
//! to detect.

use net::map::{ClusterMap, encode_map};
use net::peer::{AppendResult, GroupBody, GroupMessage};

use super::perform::Frame;
use super::plan::MS;
use super::rng::Rng;
use super::world::{Happening, World};

/// Terms from this value on never occur in elections or in real messages.
pub const TERM_ABSURD: u64 = 1 << 33;

impl World {
    /// Sometimes sends an invalid message along with a frame.
    pub(super) fn confuse(&mut self, from: (usize, usize), to: (usize, usize), messages: &[GroupMessage]) {
        let rng = &mut self.streams.confusion;
        if self.healed || messages.is_empty() || !rng.chance(self.setup.plan.network.confused) {
            return;
        }
        let said = rng.pick(messages);
        if matches!(said.body, GroupBody::Condition(_)) {
            // This message describes the frame itself and has no field that could be invalid.
            return;
        }
        let map = self.nodes[from.0].map.as_deref().unwrap_or(&self.setup.map);
        let message = absurd(said, map, rng);
        let delay = rng.below(20 * MS);
        self.counts.absurd += 1;
        let wall_ms = self.nodes[from.0].clock.wall_ms(self.now);
        self.after(delay, Happening::Deliver { to, from, wall_ms, frame: Frame::Messages(vec![message]) });
    }
}

/// Returns an invalid variant of a message.
fn absurd(message: &GroupMessage, known: &ClusterMap, rng: &mut Rng) -> GroupMessage {
    let far = 1 << rng.between(34, 61);
    let mut absurd = message.clone();
    match &mut absurd.body {
        GroupBody::MapEpoch { epoch, .. } if rng.coin() => *epoch += far,
        GroupBody::MapEpoch { .. } | GroupBody::Map { .. } | GroupBody::MapChanges(_) => {
            let later = ClusterMap { epoch: known.epoch + far, ..known.clone() };
            absurd.body = GroupBody::Map { map: encode_map(&later) };
        }
        GroupBody::Reports(reports) => {
            reports.iter_mut().for_each(|report| report.term += far);
        }
        _ if rng.chance(400_000) => absurd.term += far,
        GroupBody::Append { round, .. } => absurd.body = GroupBody::Heartbeat { commit: far, round: *round },
        GroupBody::Heartbeat { commit, .. } | GroupBody::Sleep { commit } => *commit = far,
        GroupBody::AppendResponse { result, .. } => *result = AppendResult::Accepted { match_index: far },
        GroupBody::HeartbeatResponse { round } => *round = far,
        GroupBody::PreVote { last_term, .. } | GroupBody::Vote { last_term, .. } => *last_term = far,
        _ => absurd.term += far,
    }
    absurd
}
