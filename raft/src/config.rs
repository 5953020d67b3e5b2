//! Settings of one node, and their bounds.

use crate::error::ConfigError;
use crate::types::{Nanos, NodeId};

/// Settings of one node. All members of a group should use the same values, except for `id` and `priority`.
/// The values of `lease`, `check_quorum` and `clock_drift_max_ppm` must be equal, and a leader must know of
/// members with a shorter election timeout ([`RawNode::limit_lease`](crate::RawNode::limit_lease)).
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Config {
    /// The id of this node.
    pub id: NodeId,
    /// The bits of an id that name its host. A host runs one member at a time: a new one begins after the former has ended.
    pub host_mask: u64,
    /// Ticks without a leader before a follower starts an election. Each timeout is random, between this and
    /// twice this value.
    pub election_ticks: u32,
    /// Ticks between heartbeats. At most half of `election_ticks`.
    pub heartbeat_ticks: u32,
    /// The length of one tick.
    pub tick: Nanos,
    /// Run a pre-vote before each election, so that a node that cannot win does not increase the term (thesis
    /// §9.6).
    pub pre_vote: bool,
    /// A leader that cannot reach a quorum for an election timeout steps down, and a follower that hears its leader
    /// ignores candidates (thesis §6.2, §4.2.3).
    pub check_quorum: bool,
    /// The leader answers reads by its lease (thesis §6.4.1). Needs `check_quorum` and clocks within
    /// `clock_drift_max_ppm` of each other: a leader whose clock has stood still answers with stale data. Without a
    /// lease, a quorum confirms each batch of reads.
    pub lease: bool,
    /// Limit on the difference in rate between two members' clocks, in parts per million. It shortens every
    /// lease.
    pub clock_drift_max_ppm: u32,
    /// Limit on the bytes of entries in one append message. A larger entry is sent alone.
    pub append_bytes_max: u64,
    /// Limit on the append messages in flight to one follower. At the limit, the leader sends nothing until
    /// the follower answers.
    pub inflight_messages_max: usize,
    /// Limit on the bytes of entries in flight to one follower. The message that crosses the limit is still
    /// sent.
    pub inflight_bytes_max: u64,
    /// Limit on the bytes of committed entries in one `Ready`, which holds at least one entry. At most four
    /// times as many bytes are handed out before `on_applied` reports them.
    pub committed_bytes_max: u64,
    /// Limit on the bytes proposed and not committed. At the limit `propose` returns `Busy`. While nothing is
    /// uncommitted, a proposal of any size is accepted.
    pub uncommitted_bytes_max: u64,
    /// Limit on the reads that wait for their index. At the limit `read_index` returns `Busy`.
    pub pending_reads_max: usize,
    /// Preference for this node as leader. At 0 the election timeout is drawn from the whole window; higher
    /// values draw it from an earlier part, and a node with 255 times out first. Applies only to the first
    /// attempt after a leader was heard.
    pub priority: u8,
}

impl Config {
    /// Returns the defaults for node `id`: ticks of 50 ms, heartbeats every 100 ms, elections after 0.5–1 s.
    #[must_use]
    pub fn new(id: NodeId) -> Config {
        Config {
            id,
            host_mask: u64::MAX,
            election_ticks: 10,
            heartbeat_ticks: 2,
            tick: Nanos::from_millis(50),
            pre_vote: true,
            check_quorum: true,
            lease: false,
            clock_drift_max_ppm: 50_000,
            append_bytes_max: 1 << 20,
            inflight_messages_max: 128,
            inflight_bytes_max: 16 << 20,
            committed_bytes_max: 4 << 20,
            uncommitted_bytes_max: 64 << 20,
            pending_reads_max: 1 << 16,
            priority: 0,
        }
    }

    /// Checks every bound.
    ///
    /// # Errors
    /// The first bound that is broken.
    pub fn validate(&self) -> Result<(), ConfigError> {
        if self.id == NodeId(0) {
            return Err(ConfigError::ZeroNodeId);
        }
        if self.tick == Nanos::ZERO {
            return Err(ConfigError::Zero { field: "tick" });
        }
        if self.heartbeat_ticks == 0 {
            return Err(ConfigError::Zero { field: "heartbeat_ticks" });
        }
        if self.election_ticks / 2 < self.heartbeat_ticks {
            return Err(ConfigError::ElectionTooShort {
                election_ticks: self.election_ticks,
                heartbeat_ticks: self.heartbeat_ticks,
            });
        }
        if self.election_ticks > ELECTION_TICKS_MAX {
            return Err(ConfigError::ElectionTooLong { election_ticks: self.election_ticks });
        }
        if self.lease && !self.check_quorum {
            return Err(ConfigError::LeaseWithoutCheckQuorum);
        }
        if self.clock_drift_max_ppm >= PPM {
            return Err(ConfigError::DriftTooLarge { clock_drift_max_ppm: self.clock_drift_max_ppm });
        }
        let zeros = [
            ("append_bytes_max", self.append_bytes_max == 0),
            ("inflight_bytes_max", self.inflight_bytes_max == 0),
            ("committed_bytes_max", self.committed_bytes_max == 0),
            ("uncommitted_bytes_max", self.uncommitted_bytes_max == 0),
            ("inflight_messages_max", self.inflight_messages_max == 0),
            ("pending_reads_max", self.pending_reads_max == 0),
        ];
        if let Some((field, _)) = zeros.into_iter().find(|(_, is_zero)| *is_zero) {
            return Err(ConfigError::Zero { field });
        }
        Ok(())
    }

    /// Returns the shortest time without a leader after which a node may vote for another.
    #[must_use]
    pub fn election_timeout(&self) -> Nanos {
        self.tick.times(self.election_ticks)
    }

    /// Returns how long this node votes for no other candidate after it heard a leader, even across a
    /// restart. The leases of the other nodes depend on it. Zero without check-quorum, and without leases,
    /// because the node then does not wait after a restart.
    #[must_use]
    pub fn vote_hold(&self) -> Nanos {
        if self.lease && self.check_quorum { self.election_timeout() } else { Nanos(0) }
    }

    /// Returns the length of a lease: the election timeout minus the clock drift. A lease starts when the
    /// round that a quorum echoed was opened.
    #[must_use]
    pub fn lease_length(&self) -> Nanos {
        self.less_the_drift(self.election_timeout())
    }

    /// Converts a length of time on another member's clock to the least that passes on this node's clock
    /// meanwhile.
    #[must_use]
    pub(crate) fn less_the_drift(&self, time: Nanos) -> Nanos {
        let kept = u128::from(PPM - self.clock_drift_max_ppm);
        let nanos = u128::from(time.0) * kept / u128::from(PPM);
        Nanos(u64::try_from(nanos).expect("a part is no larger than the whole"))
    }
}

const PPM: u32 = 1_000_000;

/// Twice this many ticks still fit 32 bits.
const ELECTION_TICKS_MAX: u32 = 1 << 20;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_defaults_are_valid() {
        assert_eq!(Config::new(NodeId(1)).validate(), Ok(()));
    }

    #[test]
    fn every_bound_is_checked() {
        let base = Config::new(NodeId(1));
        let broken = [
            Config { id: NodeId(0), ..base.clone() },
            Config { tick: Nanos(0), ..base.clone() },
            Config { heartbeat_ticks: 0, ..base.clone() },
            Config { heartbeat_ticks: 6, ..base.clone() },
            Config { election_ticks: u32::MAX, ..base.clone() },
            Config { lease: true, check_quorum: false, ..base.clone() },
            Config { clock_drift_max_ppm: 1_000_000, ..base.clone() },
            Config { append_bytes_max: 0, ..base.clone() },
            Config { inflight_messages_max: 0, ..base.clone() },
            Config { inflight_bytes_max: 0, ..base.clone() },
            Config { committed_bytes_max: 0, ..base.clone() },
            Config { uncommitted_bytes_max: 0, ..base.clone() },
            Config { pending_reads_max: 0, ..base.clone() },
        ];
        for config in broken {
            assert!(config.validate().is_err(), "{config:?}");
        }
    }

    #[test]
    fn a_lease_is_the_election_timeout_less_the_drift() {
        let config = Config { clock_drift_max_ppm: 100_000, ..Config::new(NodeId(1)) };
        assert_eq!(config.lease_length(), Nanos::from_millis(450));
    }

    #[test]
    fn only_a_node_with_leases_holds_its_vote_over_a_restart() {
        let config = Config { lease: true, ..Config::new(NodeId(1)) };
        assert_eq!(config.vote_hold(), config.election_timeout());
        assert_eq!(Config { lease: false, ..config }.vote_hold(), Nanos(0));
    }
}
