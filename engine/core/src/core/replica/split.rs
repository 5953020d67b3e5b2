//! The part of a split that concerns one replica of the parent: see `core::groups::split`.

use net::map::SlotRange;
use net::peer::repair::Unfit;
use raft::{Entry, EntryKind, Index, Nanos, Term};

use super::members::BEHIND_MAX;
use super::{ApplyQueue, Raft, Replica};
use crate::machine::Domain;
use crate::machine::command::SplitEntry;

/// Time for which a halted replica hopes to make its replica of the child in the usual way.
const MAKES_WITHIN: Nanos = Nanos::from_millis(2_000);

/// A split entry that was committed and is not applied yet.
#[derive(Clone, Copy, Debug)]
pub(super) struct PendingSplit {
    index: Index,
    /// The child.
    pub into: u32,
    /// True to make a replica of the child; `None`: not known yet.
    pub make: Option<bool>,
    /// True if it exists already, because the replica has halted at the entry.
    pub is_made: bool,
}

/// A split entry that a leader has proposed.
#[derive(Clone, Copy, Debug)]
struct SplitProposal {
    term: Term,
    index: Index,
    at: u16,
}

/// The splits of one shard.
#[derive(Debug, Default)]
pub struct Splits {
    /// Committed split entries that are not applied yet, oldest first.
    pending: Vec<PendingSplit>,
    /// The last split entry that this replica has previewed, with its child.
    previewed: Option<(Index, u32)>,
    /// The last split entry that this replica proposed as leader.
    proposed: Option<SplitProposal>,
    /// True if the state machine still has the keys that moved to a child shard.
    pub is_untrimmed: bool,
    /// Time since which the map has listed that child shard, as far as this leader knows.
    listed_since: Option<Nanos>,
    /// Time until which the replica campaigns repeatedly as long as it knows no leader.
    campaigns_until: Nanos,
    /// The slot and the child of a split that another member has applied, and whose child has no leader.
    pub passed: Option<(u64, u64)>,
}

/// What has become of the child's replica that a halted replica was to make.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Child {
    Made,
    /// The child's core expects it.
    Prepared,
    Unprepared,
}

/// Returns the index and the child of each split among some entries.
fn splits_in(entries: &[Entry]) -> impl Iterator<Item = (Index, u32)> {
    entries.iter().filter(|entry| entry.kind == EntryKind::Normal).filter_map(|entry| {
        match SplitEntry::decode(&entry.data)? {
            SplitEntry::Split { into, .. } => Some((entry.index, into)),
            SplitEntry::Trim => None,
        }
    })
}

impl Splits {
    /// Notes the splits among committed entries, and returns the child shards.
    pub fn expect(&mut self, committed: &[Entry]) -> Vec<u32> {
        let mut children = Vec::new();
        for (index, into) in splits_in(committed) {
            assert!(
                self.pending.last().is_none_or(|last| last.index < index),
                "each split is expected once, in order"
            );
            self.pending.push(PendingSplit { index, into, make: None, is_made: false });
            children.push(into);
        }
        children
    }

    /// Notes the splits among entries that are not to be applied yet.
    pub(crate) fn preview(&mut self, committed: &[Entry]) {
        self.previewed = splits_in(committed).last().or(self.previewed);
    }

    /// Notes whether a replica of a child is to be made. Returns false if no split waits for that.
    pub fn prepare(&mut self, into: u32, make: bool) -> bool {
        let waits = |pending: &&mut PendingSplit| pending.into == into && pending.make.is_none();
        let pending = self.pending.iter_mut().find(waits);
        pending.map(|pending| pending.make = Some(make)).is_some()
    }

    /// Returns the split in an entry that is not applied yet.
    pub(super) fn pending_at(&self, index: Index) -> Option<PendingSplit> {
        self.pending.iter().copied().find(|pending| pending.index == index)
    }

    pub(super) fn note_made(&mut self, index: Index) {
        self.pending.iter_mut().filter(|pending| pending.index == index).for_each(|it| it.is_made = true);
    }

    /// Forgets the splits that are applied.
    pub(super) fn on_applied(&mut self, applied: Index) {
        self.pending.retain(|pending| pending.index > applied);
    }

    /// Lets this replica of a child campaign repeatedly until a time, as long as it knows no leader.
    pub(crate) fn campaign_until(&mut self, until: Nanos) {
        self.campaigns_until = until;
    }

    /// Returns the first slot that this leader gives to a child by an entry that is not applied yet.
    pub(crate) fn given_from(&self, raft: &Raft) -> Option<u16> {
        let leads = raft.is_leader().then(|| raft.term());
        let proposal = self.proposed.filter(|split| Some(split.term) == leads)?;
        (proposal.index > raft.applied()).then_some(proposal.at)
    }

    /// True if this replica knows of a split that it has not applied yet.
    pub fn expects_split(&self, raft: &Raft) -> bool {
        let is_previewed = self.previewed.is_some_and(|(index, _)| index > raft.applied());
        !self.pending.is_empty() || is_previewed || self.given_from(raft).is_some()
    }

    /// Returns the children whose replicas were to be made by entries that this replica will not apply,
    /// because it is being destroyed.
    pub(crate) fn abandoned_children(&self, apply: &ApplyQueue) -> Vec<u32> {
        let pending = self.pending.iter().filter(|pending| pending.make == Some(true));
        pending.filter(|pending| apply.holds(pending.index)).map(|pending| pending.into).collect()
    }

    /// Campaigns if this new replica should become the leader and knows none. Returns true if it did.
    pub(crate) fn campaign_for_child(&mut self, raft: &mut Raft, now: Nanos) -> bool {
        let campaigns = self.campaigns_until > now && raft.leader().is_none();
        if campaigns {
            raft.campaign();
        }
        campaigns
    }

    /// Panics unless the pending splits are committed and consistent.
    #[cfg(feature = "sim")]
    pub(super) fn check(&self, raft: &Raft) {
        for pending in &self.pending {
            assert!(pending.index <= raft.committed(), "only a committed split makes a child");
            assert!(!pending.is_made || pending.make == Some(true), "only a child that was prepared is made");
        }
    }
}

impl Replica {
    /// Takes over the slots that the state machine has recorded, if any.
    pub(crate) fn follow_domain(&mut self, domain: Option<Domain>) {
        if let Some(domain) = domain {
            self.slots = Some(domain.slots);
            self.splits.is_untrimmed = !domain.is_trimmed;
        }
    }

    /// True if this leader may propose a split at a slot: no other split is in progress, and the leader has
    /// applied all entries that its log had when it was elected.
    pub fn may_split(&self, at: u16) -> bool {
        let fits = self.slots.is_some_and(|slots| slots.first < at && at <= slots.last);
        fits && self.raft.is_leader()
            && self.splits.given_from(&self.raft).is_none()
            && self.knows_its_log()
            && !self.raft.is_changing()
            && self.voters_follow()
    }

    /// True if every voter follows closely, and can get all it lacks from this leader's log. A voter that
    /// needs dropped entries would get a snapshot from after the split, which creates no replica of the
    /// child.
    fn voters_follow(&self) -> bool {
        let (own, compacted) = (self.raft.id(), self.retention.compacted);
        let fed = |id| self.raft.peers().any(|peer| peer.node == id && peer.match_index >= compacted);
        let mut others = self.members.conf.voters.iter().copied().filter(|id| *id != own);
        // A lost value must not keep a shard from being split.
        let is_fit = |id| self.repair.healing.report_of(id).is_none_or(|report| report == Unfit::Repairing);
        others.all(|id| fed(id) && is_fit(id) && self.health().is_healthy(id, BEHIND_MAX))
    }

    /// Stops waiting to make the replica of a child that has no leader, if this one is a founder of it and halted before the
    /// split. Returns the child.
    pub(crate) fn leave_child(&mut self, now: Nanos) -> Option<(u32, Child)> {
        if self.apply.halted_for(now).is_none_or(|time| time < MAKES_WITHIN) {
            self.splits.passed = None;
        }
        // A batch in flight may be making it.
        let (at, into) = self.splits.passed.take_if(|_| !self.apply.is_busy())?;
        let is_before = self.slots.is_some_and(|slots| u64::from(slots.last) >= at);
        let into = u32::try_from(into).ok().filter(|_| is_before && self.members.is_voter())?;
        let Some(pending) = self.splits.pending.iter_mut().rfind(|pending| pending.into == into) else {
            // If the entry is still to come, this replica is a voter at it.
            let is_late = self
                .splits
                .previewed
                .is_some_and(|(index, child)| child == into && index < self.members.promoted_at);
            return (!is_late).then_some((into, Child::Unprepared));
        };
        if pending.index < self.members.promoted_at || pending.make != Some(true) {
            return None;
        }
        pending.make = Some(false);
        Some((into, if std::mem::take(&mut pending.is_made) { Child::Made } else { Child::Prepared }))
    }

    pub(crate) fn propose_split(&mut self, at: u16, into: u32) -> bool {
        let Some(slots) = self.slots else { return false };
        assert!(slots.first < at && at <= slots.last, "a split leaves slots to both shards");
        // A refused proposal is repeated in the next round.
        let proposed = self.raft.propose(SplitEntry::Split { at, into, slots }.encode());
        self.splits.proposed = proposed.ok().map(|(term, index)| SplitProposal { term, index, at });
        self.splits.proposed.is_some()
    }

    /// Proposes to delete the keys that moved to a child shard, once the map has listed the child for
    /// `pause`. `listed` are the slots of this shard according to the map. Returns true if it did.
    pub(crate) fn propose_trim(&mut self, listed: Option<SlotRange>, pause: Nanos, now: Nanos) -> bool {
        if !self.splits.is_untrimmed {
            return false;
        }
        // Behind another split entry, the trim would also delete the keys of that split, without a pause.
        if listed != self.slots || !self.raft.is_leader() || self.splits.expects_split(&self.raft) {
            self.splits.listed_since = None;
            return false;
        }
        let since = *self.splits.listed_since.get_or_insert(now);
        if now.since(since) < pause || !self.knows_its_log() {
            return false;
        }
        // If the proposal is refused or lost, it is repeated.
        self.splits.listed_since = Some(now);
        let _ = self.raft.propose(SplitEntry::Trim.encode());
        true
    }
}
