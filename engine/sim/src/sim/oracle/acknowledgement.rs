//! Checks that acknowledgements are true when they are sent: a `strong` write is committed (and so flushed on
//! a majority), a `leader` write is on the leader's disk, and the answer is the state machine's outcome for
//! that write of that entry.

use bytes::Bytes;
use net::protocol::{Answer, WriteConsistency};

use super::{Oracle, Shard, Verdict, violated};
use crate::convert;
use crate::sim::requests::stored_key;
use crate::width::usize_of;

impl Oracle {
    /// Checks a node's confirmation that the entry `index` holds a client's write. The `keys` of its mutations identify the write
    /// in a bundle.
    pub(crate) fn observe_claim(
        &self,
        (node, shard): (u64, u32),
        consistency: WriteConsistency,
        keys: &[Bytes],
        (index, answer): (u64, &Answer),
    ) -> Verdict {
        const PROPERTY: &str = "no acknowledgement before its time";
        let Shard { commitment, reference, .. } = self.shard(shard);
        let flushed = self.seen[usize_of(node)][usize_of(shard)].as_ref().map_or(0, |it| it.flushed);
        match consistency {
            WriteConsistency::Strong => {
                if index > commitment.last() {
                    let detail = format!(
                        "node {node} acknowledges entry {index}; only {} are committed",
                        commitment.last()
                    );
                    return violated(PROPERTY, detail);
                }
                let stored_keys = Vec::from_iter(keys.iter().map(|key| stored_key(key)));
                let returned =
                    reference.outcome(index, &stored_keys).map(|it| convert::outcome(index, it.clone()));
                if !matches!(&returned, Some(Ok(returned)) if returned == answer) {
                    let detail = format!(
                        "node {node} answered {answer:?} for {keys:?} of shard {shard}, but the state machine returned {returned:?}"
                    );
                    return violated("answers are those of the state machine", detail);
                }
            }
            WriteConsistency::Leader if index > flushed => {
                let detail = format!("node {node} acknowledges entry {index}; {flushed} are on its disk");
                return violated(PROPERTY, detail);
            }
            WriteConsistency::Leader | WriteConsistency::Eventual => {}
        }
        Ok(())
    }
}
