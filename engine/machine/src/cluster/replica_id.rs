//! The three names of a replica: its Raft id, its stream in the log, and its directory.
//!
//! A node holds at most one replica of a shard at a time, but over the years several in turn: a replica that
//! lost its state or was removed is replaced by a new one and never comes back under its old name. The
//! *generation* distinguishes them. It is zero for the replicas of a new cluster and a random number for
//! every later one. It is part of all three names, so a message, vote, record or file of a former replica can
//! never be mistaken for its successor's.
//!
//! ```text
//!   Raft id   generation (44 bits) | node (20 bits)
//!   stream    generation (44 bits) | shard (20 bits)
//! ```
//!
//! Invariant: an id is never reused. A replica that has lost its votes must not vote under the same name.

/// Bits of a name that hold the node or the shard. The other bits hold the generation.
const PLACE_BITS: u32 = 20;

/// Highest node id and highest shard number that fit into a name.
pub const PLACE_MAX: u64 = (1 << PLACE_BITS) - 1;

const _: () = assert!(crate::config::NODE_ID_MAX == PLACE_MAX);

/// Highest generation that fits into a name.
pub(crate) const GENERATION_MAX: u64 = (1 << (64 - PLACE_BITS)) - 1;

/// Generation of the replicas that a new cluster starts with.
pub const FOUNDING: u64 = 0;

/// Returns the Raft id of a node's replica.
///
/// # Panics
/// If the node or the generation is out of range; both are checked where they enter the process.
pub fn raft_id(node: u64, generation: u64) -> u64 {
    compose(generation, node)
}

/// Returns the node of a replica.
pub fn node_of(raft_id: u64) -> u64 {
    raft_id & PLACE_MAX
}

/// Returns the nodes of replicas, in order and without duplicates.
pub fn nodes_of(ids: impl Iterator<Item = raft::NodeId>) -> Vec<u64> {
    let mut nodes: Vec<u64> = ids.map(|id| node_of(id.0)).collect();
    nodes.sort_unstable();
    nodes.dedup();
    nodes
}

/// Returns the generation of a replica.
pub fn generation_of(raft_id: u64) -> u64 {
    raft_id >> PLACE_BITS
}

/// Returns the id of a replica's stream in its core's log.
///
/// # Panics
/// If the shard or the generation is out of range; both are checked where they enter the process.
pub fn stream_id(shard: u32, generation: u64) -> u64 {
    compose(generation, u64::from(shard))
}

/// Returns the shard and the generation of the replica that owns a stream.
pub fn of_stream(stream: u64) -> (u32, u64) {
    let shard = u32::try_from(stream & PLACE_MAX).expect("20 bits");
    (shard, stream >> PLACE_BITS)
}

/// Derives a generation from a random number; never [`FOUNDING`].
pub fn generation_from(random: u64) -> u64 {
    (random & GENERATION_MAX).max(1)
}

/// Returns the name of a replica's directory.
pub fn folder(shard: u32, generation: u64) -> String {
    match generation {
        FOUNDING => format!("shard-{shard}"),
        later => format!("shard-{shard}-{later:011x}"),
    }
}

/// Parses the name of a replica's directory into shard and generation.
pub fn of_folder(name: &str) -> Option<(u32, u64)> {
    let mut parts = name.strip_prefix("shard-")?.splitn(2, '-');
    let shard = parts.next()?.parse().ok()?;
    let generation = parts.next().map_or(Ok(FOUNDING), |digits| u64::from_str_radix(digits, 16)).ok()?;
    // Reject names that `folder` would write differently.
    (generation <= GENERATION_MAX && folder(shard, generation) == name).then_some((shard, generation))
}

fn compose(generation: u64, place: u64) -> u64 {
    assert!(place <= PLACE_MAX, "{place} does not fit {PLACE_BITS} bits");
    assert!(generation <= GENERATION_MAX, "generation {generation} does not fit");
    generation << PLACE_BITS | place
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn founding_replicas_have_plain_names() {
        assert_eq!((raft_id(3, FOUNDING), stream_id(7, FOUNDING)), (3, 7));
        assert_eq!(folder(7, FOUNDING), "shard-7");
        assert_eq!(folder(7, 0xABC), "shard-7-00000000abc");
        assert_eq!(of_folder("shard-7"), Some((7, FOUNDING)));
        assert_eq!(of_folder("shard-7-00000000abc"), Some((7, 0xABC)));
        for other in ["shard-", "shard-x", "shard-7-abc", "shard-7-00000000000", "lost-shard-7", "wal"] {
            assert_eq!(of_folder(other), None, "{other}");
        }
    }

    #[test]
    fn a_name_gives_its_parts_back() {
        for generation in [0, 1, 77, GENERATION_MAX] {
            for place in [0, 1, PLACE_MAX] {
                let id = raft_id(place, generation);
                assert_eq!((node_of(id), generation_of(id)), (place, generation));
                let shard = u32::try_from(place).unwrap();
                assert_eq!(of_stream(stream_id(shard, generation)), (shard, generation));
            }
        }
    }

    #[test]
    fn no_random_number_gives_the_generation_of_the_founders() {
        assert_eq!(generation_from(0), 1);
        assert_eq!(generation_from(1 << (64 - PLACE_BITS)), 1);
        assert_eq!(generation_from(u64::MAX), GENERATION_MAX);
    }
}
