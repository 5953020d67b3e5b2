//! Deliberate faults. Tests enable them to prove that the checkers find them.
//!
//! Without the feature `mutations`, [`Mutation::is_active`] is a constant and no fault is compiled in. The list includes
//! the faults of the crates above, so that one switch serves a whole simulation.

macro_rules! mutations {
    ($($(#[$doc:meta])* $name:ident,)*) => {
        /// A rule broken on purpose.
        #[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
        pub enum Mutation {
            $($(#[$doc])* $name,)*
        }

        /// Every [`Mutation`].
        pub const ALL: &[Mutation] = &[$(Mutation::$name),*];
    };
}

mutations! {
    /// Votes for every up-to-date candidate, even after voting for another one in the same term.
    VoteTwice,
    /// Commits an entry of an earlier term as soon as a quorum holds it.
    CommitOldTerm,
    /// A leader treats its lease as valid no matter how long ago a quorum answered.
    SkipLeaseCheck,
    /// In a joint configuration, requires a majority of the incoming voters only.
    JointIncomingOnly,
    /// Serves reads from the unconfirmed commit index, even before the first commit of the term.
    ReadUnconfirmed,
    /// Keeps a suffix that conflicts with the leader's log, but acknowledges as if it were replaced.
    LoseTruncate,
    /// Installs a snapshot although the node has already committed later entries.
    SnapshotOverNewer,
    /// Sends messages that must wait for the disk without waiting.
    AckBeforePersist,
    /// Keeps the previous configuration when a snapshot is installed.
    ForgetConfState,
    /// Counts a learner toward the quorum that commits.
    LearnerCounts,
    /// Writes a membership change to disk before the commit index that it proves.
    ConfChangeBeforeCommit,
    /// A node that is a quorum by itself stands for election although it has just heard a leader.
    LoneVoterBreaksLease,
    /// Treats a heartbeat whose commit index lies past the log as a commit of the whole log.
    BelieveAnyCommit,
    /// Enters any term that a message contains.
    AdoptAnyTerm,
    /// The core: acknowledges a write before it is flushed.
    AckBeforeFlush,
    /// The core: hands entries to the state machine in the wrong order.
    ReorderApply,
    /// The core: gives a new replica the raft id of the one it replaces.
    ReuseRaftId,
    /// The core: a new leader answers puts when they are committed, although its log may hold a split that it
    /// does not know.
    AckPastSplit,
    /// The core: deletes the remains of a damaged replica before another replica has replaced it.
    DestroyDamaged,
    /// The core: a leader whose log cannot grow keeps its leaderships.
    LeadWhenStuck,
    /// The core: accepts writes that add data however full the disks are.
    FillDisks,
    /// The core: answers a write when it is committed, although the state machine may refuse it as forgotten.
    AckForgotten,
    /// A leader keeps its lease although its clock may have stood still.
    LeaseOverPause,
    /// The core: raises the feature level of the cluster as soon as one node supports it.
    RaiseLevelEarly,
    /// The storage engine: contains a key that was never written.
    ExtraKey,
    /// Young values: a removed key does not hide its stored value.
    ForgetYoungRemoval,
    /// Young values: a lookup ignores the table that is being stored.
    SkipFrozenTable,
    /// Young values: a table is stored with the position of later writes.
    StoreLatestPosition,
    /// A read between turns does not wait until the commit index is applied.
    ReadBeforeApply,
    /// Overwrites a file as a new log segment although a replica or a snapshot has a name for it.
    RecycleLinkedFile,
    /// Copies the pointers of a replica, but gives the copy no names for their value files.
    SnapshotWithoutLinks,
    /// Drops an emptied value file although a read in flight or a view needs it.
    DropFileDuringRead,
    /// Drops an emptied value file before the new pointers are durable.
    DropFileBeforeFlush,
    /// Points a key to the copy of its old value, although the key was overwritten meanwhile.
    MoveOverwrittenValue,
    /// Stores a pointer into a value file that a crash can still lose.
    PointBeforeFileIsDurable,
    /// Bundles: the slot of a waiting put is not checked again when its bundle is proposed.
    BundlePastSplit,
    /// Bundles: the pointer to a value gets the checksum of its neighbour.
    BundleWrongChecksum,
    /// The state machine: a collect entry deletes a body although its head points to it.
    CollectUnchecked,
    /// The core: the entry of a script does not watch the keys that the script used.
    ScriptWithoutWatch,
    /// The core: a wait does not notice a write that came before it.
    LostWakeUp,
    /// Probes: a starting node is ready before it has applied what it has missed.
    ReadyBeforeApply,
    /// Users: a node that may have missed a change trusts its users without asking the meta shard.
    TrustUnconfirmedUsers,
    /// Growth: a new number of replicas does not apply to the meta shard.
    MetaKeepsReplicas,
    /// Growth: a shard gives up replicas although a node that keeps one is silent.
    ShrinkOntoSilentNode,
    /// Growth: a dead node is removed as soon as no shard is placed on it, although it still has votes.
    RemoveVotingNode,
    /// Growth: a shard is split by the size of its engine, which includes the keys that the last split has moved.
    SplitUntrimmed,
    /// Admission: a leader takes writes at its own pace, however far behind its followers are.
    IgnoreFollowersBacklog,
    /// The history: a leader keeps no entries for the receiver of a snapshot.
    DropLogOfTransfer,
    /// Admission: a node that was away never asks its leaders to slow down.
    NeverCatchUp,
    /// Routes: a node keeps its relay although that no longer reaches the other node.
    KeepBrokenRelay,
    /// Repair: accepts a value that its key had only before the damaged one.
    RepairWithOlderValue,
    /// Repair: accepts a value that its key has only after the damaged one.
    RepairWithNewerValue,
    /// Repair: a snapshot for a halted replica resets its log.
    CopyResetsLog,
    /// The history: searches a segment for an entry by its index alone, and so finds a truncated entry.
    ServeTruncatedEntry,
    /// The log: a damaged stream is rescued although its last vote may lie in the hole.
    HoleHidesVote,
    /// Repair: stores a value although its key was overwritten or deleted since the damage was found.
    RepairRevivesKey,
    /// Repair: a replica passes over an entry that it cannot apply, instead of halting.
    SkipFailedEntry,
    /// Repair: a leader removes voters although none that stays has verified its data.
    RemoveUnverified,
    /// Repair: replicas wait for ever for a value that none has.
    AwaitLostValue,
    /// Probes: a shard counts as unserved as soon as the node misses one of its voters.
    UnservedWithoutAllVoters,
    /// The collector: counts from a catalog that lacks a change of the stored state, such as a repair.
    CatalogMissesChange,
    /// The collector: a flush does not record the pointers of renamed strings in the catalog.
    CatalogOmitsRenames,
    /// Reads: a program that runs again after reads of the disk does not check whether a trim has removed its keys.
    RerunIgnoresTrim,
    /// The flush of a new expiry stores the pointer that the key had then, although the collector may have moved the data.
    HeaderIgnoresMove,
    /// The state machine: the retry of a batch whose reads were not logged executes them, after the writes of that batch.
    RetryReadsAgain,
    /// A leader logs the results of a program although an entry that it has not applied writes a key of it.
    ComputeOnStaleKey,
    /// Reads: a key counts as missing if its lookup has no result after a read of the disk.
    UnreadKeyIsMissing,
    /// The cache: a flush leaves the value of a key that was deleted, or that has got a small value.
    CacheKeepsRemovedKey,
    /// The cache: keeps the old pointer of a value that the collector has moved, or that was repaired.
    CacheMissesMove,
    /// Backups: a leader confirms a cut although it has committed further entries since its hold.
    CutIgnoresCommit,
    /// Backups: a shard is asked to confirm a cut before all shards have answered the hold.
    CutRoundsOverlap,
    /// Backups: a leader confirms a cut without confirming its leadership.
    CutByDeposedLeader,
    /// Backups: a replica returns entries that are not committed.
    ShipUncommitted,
    /// Backups: an object counts as stored before it is durable.
    StoredBeforeDurable,
    /// Backups: a base lacks the sessions.
    BaseWithoutSessions,
    /// Backups: a cut is accepted although it does not cover all slots.
    CutOmitsChild,
    /// Backups: pruning ignores what the chain of a child needs of its parent's.
    PruneParent,
    /// Watches: a retry of a put is reported as a change.
    RetryNotifies,
    /// Watches: a command that is undone is reported as a change.
    UndoneCommandNotifies,
    /// Watches: a replica claims to have the changes that a snapshot has skipped.
    SnapshotHidesGap,
    /// Watches: a hibernating leader without a quorum keeps answering polls.
    IsolatedLeaderHolds,
    /// Watches: the feed of a child begins before its parent's last events are reported. The simulator's client has it.
    ChildOvertakesParent,
    /// Watches: the marks are taken after the present keys are listed. The simulator's client has it.
    InitialListsFirst,
    /// Listings: a shard answers for the slots after its own, as before its split.
    ParentListsChildKeys,
    /// Pipelines: a transaction that meets a limit keeps the effects of its earlier commands.
    HalfUndoneTransaction,
    /// Pipelines: a read that tries a command returns its reply, although the command would write.
    TrialHidesWrite,
    /// Storage: a tally counts each key that is not young as a new one.
    TallyAssumesNewKey,
    /// Short reads: a value is visible until its removal is applied.
    ShortReadIgnoresExpiry,
    /// Following Redis: a command that is sent again takes effect again.
    ReplayRepeats,
    /// Following Redis: a sweep removes the expired values of a held database.
    SweepIgnoresHold,
    /// Transactions: a leader proposes a write of a locked key.
    WriteIgnoresLock,
    /// Transactions: a read does not wait for a lock.
    ReadIgnoresLock,
    /// Transactions: a read of several keys is answered although a prepare has overtaken it.
    LateViewAnswers,
    /// Transactions: a finish does not count among the recent writes.
    ComputeIgnoresFinish,
    /// Transactions: a finish executes any part of its attempt.
    LatePrepareCommits,
    /// Transactions: a sweep removes a locked key.
    SweepIgnoresLock,
    /// Transactions: a shard with locks is split.
    SplitIgnoresLocks,
    /// Transactions: a flush removes locked keys.
    FlushIgnoresLocks,
    /// Transactions: a replica knows no locks after its start, or after a snapshot.
    StartForgetsLocks,
    /// Transactions: an old part is dropped without a question to its home.
    LockEndsByTime,
    /// Transactions: an attempt can be decided after its home has said that it has no decision.
    QuestionSetsNoFence,
    /// Transactions: a decision is deleted although a finish has failed.
    ForgetBeforeFinish,
    /// Transactions: a part that only reads is not stored.
    ReadingPartLocksNothing,
    /// Transactions: the parts that are prepared side by side wait for locks.
    WaitInAnyOrder,
    /// Transactions: a script does not wait for the locks in its Redis database.
    ScriptIgnoresLocks,
    /// Connections: the values from several shards are returned without a check of their versions.
    ReadSkipsCheck,
    /// Connections: the commands behind a failed one are executed.
    PipelineGoesOn,
    /// Connections: the messages of a transaction go into the log of any of its shards.
    MessageLeavesItsLog,
    /// Dumps: a view does not finish the parts of committed transactions.
    ViewSkipsFinish,
    /// Loads: the child of a split gives out versions without the lead of its parent.
    SplitForgetsLead,
    /// Blocking pops: a part takes from the last of its keys that has elements.
    PartPopsLastKey,
    /// Regrouping: a new log has the term of a replica, but not its vote.
    RegroupingDropsVote,
}

// One value per thread, because many simulations run in parallel.
#[cfg(feature = "mutations")]
thread_local!(static ACTIVE: std::cell::Cell<Option<Mutation>> = const { std::cell::Cell::new(None) });

/// Enables a mutation on this thread, or none.
#[cfg(feature = "mutations")]
pub fn set(mutation: Option<Mutation>) {
    ACTIVE.set(mutation);
}

impl Mutation {
    /// True if the code must break this rule.
    #[must_use]
    #[inline]
    pub fn is_active(self) -> bool {
        #[cfg(feature = "mutations")]
        return ACTIVE.get() == Some(self);
        #[cfg(not(feature = "mutations"))]
        false
    }

    /// Returns the name on command lines, such as `vote-twice`.
    #[must_use]
    pub fn name(self) -> String {
        let mut name = String::new();
        for letter in format!("{self:?}").chars() {
            if letter.is_ascii_uppercase() && !name.is_empty() {
                name.push('-');
            }
            name.push(letter.to_ascii_lowercase());
        }
        name
    }
}

/// `mutated!(VoteTwice)` is true if the code must break that rule.
macro_rules! mutated {
    ($mutation:ident) => {
        $crate::mutation::Mutation::$mutation.is_active()
    };
}

pub(crate) use mutated;
