//! A set of voters, of which more than half must agree.

use super::VoteResult;
use crate::types::NodeId;

/// A set of voters. An empty set agrees to everything, so that the missing half of a joint configuration does
/// not block the other.
///
/// Invariant: sorted, no duplicates.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct MajorityConfig {
    voters: Vec<NodeId>,
}

impl MajorityConfig {
    /// Creates a set of the given voters.
    #[must_use]
    pub fn new(voters: impl IntoIterator<Item = NodeId>) -> MajorityConfig {
        let mut voters: Vec<NodeId> = voters.into_iter().collect();
        voters.sort_unstable();
        voters.dedup();
        MajorityConfig { voters }
    }

    /// Returns the voters in ascending order.
    #[must_use]
    pub fn voters(&self) -> &[NodeId] {
        &self.voters
    }

    /// True if `node` is in the set.
    #[must_use]
    pub fn contains(&self, node: NodeId) -> bool {
        self.voters.contains(&node)
    }

    /// Returns the number of voters that must agree.
    #[must_use]
    pub fn quorum(&self) -> usize {
        self.voters.len() / 2 + 1
    }

    /// Returns the greatest value that a majority has reached, given the value of each voter; `None` if there
    /// is no voter.
    ///
    /// Quadratic in the number of voters, which is small, and free of allocation, because this runs for every
    /// acknowledgement.
    pub fn agreed<T: Ord + Copy>(&self, value: impl Fn(NodeId) -> T) -> Option<T> {
        if let [a, b, c] = self.voters[..] {
            let (a, b, c) = (value(a), value(b), value(c));
            return Some(a.min(b).max(a.max(b).min(c)));
        }
        let reached = |least: T| self.voters.iter().filter(|voter| value(**voter) >= least).count();
        self.voters.iter().map(|voter| value(*voter)).filter(|least| reached(*least) >= self.quorum()).max()
    }

    /// Returns the state of a vote; `vote` returns the answer of each voter, if there is one.
    pub fn vote_result(&self, vote: impl Fn(NodeId) -> Option<bool>) -> VoteResult {
        if self.voters.is_empty() {
            return VoteResult::Won;
        }
        let said = |what: Option<bool>| self.voters.iter().filter(|voter| vote(**voter) == what).count();
        let (yes, silent) = (said(Some(true)), said(None));
        if yes >= self.quorum() {
            VoteResult::Won
        } else if yes + silent >= self.quorum() {
            VoteResult::Pending
        } else {
            VoteResult::Lost
        }
    }
}
