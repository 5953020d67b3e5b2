//! A program written against the statuses, the mutations and the simulator of release 7c12e20. It names every field and
//! variant, so a new one keeps it from compiling.

use engine::core::{CoreStatus, Counters, ShardStatus};
use engine::sim::{Counts, Plan, Report, SECOND};
use raft::mutation::{ALL, Mutation};

fn status() -> CoreStatus {
    let shard = ShardStatus {
        shard: 0,
        role: "leader".to_owned(),
        leader: 0,
        term: 0,
        last_index: 0,
        committed: 0,
        flushed: 0,
        applied: 0,
        applied_durable: 0,
        first_index: 0,
        members: Vec::new(),
        asleep: false,
        halted: false,
        damaged: false,
        differing: Vec::new(),
    };
    CoreStatus {
        core: 0,
        shards: vec![shard],
        counters: Counters::default(),
        stages: Box::default(),
        inflight_bytes: 0,
        apply_queue_bytes: 0,
        wal_disk_bytes: 0,
        wal_queued_bytes: 0,
        log_is_slow: false,
        disk_is_full: false,
        clock_skew_ms: 0,
    }
}

fn report() -> Report {
    let counts = Counts {
        turns: 0,
        committed: 0,
        crashes: 0,
        partitions: 0,
        snapshots_installed: 0,
        wiped: 0,
        damaged: 0,
        refused: 0,
        member_changes: 0,
        joined: 0,
        cut: 0,
        maps: 0,
        map_changes: 0,
        absurd: 0,
    };
    Report { hash: 0, simulated_ns: 0, operations: 0, counts, failure: None }
}

fn length_and_clients(plan: Plan) -> (u64, u64) {
    let Plan {
        nodes: _,
        cores: _,
        shards: _,
        replicas: _,
        length,
        workload,
        network: _,
        disk: _,
        crashes: _,
        time: _,
        store: _,
        members: _,
        sessions: _,
        upgrades: _,
        folders: _,
        raft: _,
        impatience: _,
        hibernate: _,
        wal: _,
        log_bytes_max: _,
        wal_retain_bytes: _,
    } = plan;
    (length, workload.clients)
}

fn votes_twice(mutation: Mutation) -> bool {
    match mutation {
        Mutation::VoteTwice => true,
        Mutation::CommitOldTerm
        | Mutation::SkipLeaseCheck
        | Mutation::JointIncomingOnly
        | Mutation::ReadUnconfirmed
        | Mutation::LoseTruncate
        | Mutation::SnapshotOverNewer
        | Mutation::AckBeforePersist
        | Mutation::ForgetConfState
        | Mutation::LearnerCounts
        | Mutation::ConfChangeBeforeCommit
        | Mutation::LoneVoterBreaksLease
        | Mutation::BelieveAnyCommit
        | Mutation::AdoptAnyTerm
        | Mutation::BelieveAnyMap
        | Mutation::AckBeforeFlush
        | Mutation::ReorderApply
        | Mutation::ForgetSessions
        | Mutation::ReuseRaftId
        | Mutation::CompactPastDurable
        | Mutation::SkipStreamReset
        | Mutation::ApplyTwice
        | Mutation::AcceptMovingKeys
        | Mutation::ServeMovedKeys
        | Mutation::AckPastSplit
        | Mutation::SplitForgetsSessions
        | Mutation::TrustEmptyLog
        | Mutation::DestroyDamaged
        | Mutation::FoundAgain
        | Mutation::LeadWhenStuck
        | Mutation::FillDisks
        | Mutation::ForgottenIsNew
        | Mutation::AckForgotten
        | Mutation::LeaseOverPause
        | Mutation::BelieveWallClock
        | Mutation::ExpireUnlogged
        | Mutation::RaiseLevelEarly
        | Mutation::ExtraKey
        | Mutation::ForgetYoungRemoval
        | Mutation::SkipFrozenTable
        | Mutation::StoreLatestPosition
        | Mutation::ReadWithOldClock
        | Mutation::ReadBeforeApply => false,
    }
}

pub fn main() {
    assert_eq!(status().shards[0].role, "leader");
    assert_eq!(report().counts, Counts::default());
    let (length, clients) = length_and_clients(Plan::new(1, SECOND));
    assert!(length == SECOND && clients > 0);
    for &(name, mutation) in ALL {
        assert_eq!(votes_twice(mutation), name == "vote-twice");
    }
}
