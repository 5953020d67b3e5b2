//! Checks that acknowledgements are true when they are sent: a `strong` write is committed (and so flushed on
//! a majority), a `leader` write is on the leader's disk, and the answer is the state machine's outcome for
//! that write of that entry.

use bytes::Bytes;
use net::protocol::{Answer, WriteConsistency};

use super::{Oracle, Shard, Verdict, violated};
use crate::convert;
use crate::width::usize_of;

/// A node's confirmation of a write, on its way to the client.
#[derive(Debug)]
pub struct Claim {
    /// The shard.
    pub shard: u32,
    /// Consistency that the client asked for.
    pub consistency: WriteConsistency,
    /// Index of the entry that holds the write, according to the node.
    pub index: u64,
    /// The keys of its mutations, as the state machine stores them. They identify the write in a bundle.
    pub stored_keys: Vec<Bytes>,
    /// The answer.
    pub answer: Answer,
}

impl Oracle {
    /// Checks a node's confirmation of a client's write.
    pub(crate) fn observe_claim(&self, node: u64, claim: &Claim) -> Verdict {
        const PROPERTY: &str = "no acknowledgement before its time";
        let Shard { commitment, reference, .. } = self.shard(claim.shard);
        let flushed = self.seen[usize_of(node)][usize_of(claim.shard)].as_ref().map_or(0, |it| it.flushed);
        match claim.consistency {
            WriteConsistency::Strong => {
                if claim.index > commitment.last() {
                    let detail = format!(
                        "node {node} acknowledges entry {}; only {} are committed",
                        claim.index,
                        commitment.last()
                    );
                    return violated(PROPERTY, detail);
                }
                let returned = reference
                    .outcome(claim.index, &claim.stored_keys)
                    .cloned()
                    .map(|outcome| convert::outcome(claim.index, outcome));
                if !matches!(&returned, Some(Ok(answer)) if *answer == claim.answer) {
                    let detail = format!(
                        "node {node} answered {claim:?}, but the state machine returned {returned:?}"
                    );
                    return violated("answers are those of the state machine", detail);
                }
            }
            WriteConsistency::Leader if claim.index > flushed => {
                let detail =
                    format!("node {node} acknowledges entry {}; {flushed} are on its disk", claim.index);
                return violated(PROPERTY, detail);
            }
            WriteConsistency::Leader | WriteConsistency::Eventual => {}
        }
        Ok(())
    }
}
