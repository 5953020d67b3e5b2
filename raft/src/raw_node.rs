//! The public facade: inputs, commands, outputs and getters.

use bytes::Bytes;
use checksum::Checksum;

use crate::confchange::ConfChange;
use crate::config::Config;
use crate::entry::{ConfState, Entry, InitialState, SnapshotMeta};
use crate::error::{
    ConfigError, LogReadError, ProposeConfError, ProposeError, ReadError, StepError, TransferError,
};
use crate::message::Message;
use crate::raft::Raft;
use crate::ready::{ReadStart, Ready};
use crate::status::{PeerStatus, Role, Status};
use crate::storage::LogStorage;
use crate::types::{FetchId, Index, Nanos, NodeId, ReadyId, Term};

/// One member of one Raft group, as a pure state machine.
///
/// The methods fall into four families: *inputs* (`tick`, `step`, `on_*`, `report_*`) report events,
/// *commands* (`propose`, `read_index`, `transfer_leader`, `campaign`) request something, *outputs*
/// (`has_ready`, `ready`) return the work to do, and the rest are getters.
///
/// The loop of a driver: pass in all available inputs and commands; then, while
/// [`has_ready`](RawNode::has_ready), take one [`Ready`] and do what its documentation says. More inputs
/// between two Readys make larger batches.
///
/// `now` is a reading of the local monotonic clock and must not decrease from call to call. Ticks drive the
/// timers; `now` limits what depends on real time: leases, and votes that could break one. So the clock must
/// be read after the message, read or tick has arrived. One reading may serve a whole batch that had arrived
/// when it was taken.
#[derive(Debug)]
pub struct RawNode<S> {
    raft: Raft<S>,
}

impl<S: LogStorage> RawNode<S> {
    /// Creates a follower in the recovered term. `seed` feeds its random numbers, and must differ between
    /// nodes and between restarts of a node: the numbers distinguish late answers to an earlier run from
    /// answers to this one.
    ///
    /// # Errors
    /// If the configuration breaks a bound, or the recovered state is inconsistent.
    pub fn new(config: Config, initial: InitialState, storage: S, seed: u64) -> Result<Self, ConfigError> {
        Ok(RawNode { raft: Raft::new(config, initial, storage, seed)? })
    }

    // Inputs

    /// Reports that one more [`Config::tick`] has passed.
    pub fn tick(&mut self, now: Nanos) {
        self.raft.tick(now);
    }

    /// Processes a message. Messages of earlier terms and from non-members are harmless and not an error.
    ///
    /// # Errors
    /// If the message is not for this node or breaks the protocol.
    pub fn step(&mut self, message: Message, now: Nanos) -> Result<(), StepError> {
        self.raft.step(message, now)
    }

    /// Reports that everything of Ready `id`, and of all before it, is durable. Repeated calls do nothing.
    pub fn on_persisted(&mut self, id: ReadyId) {
        self.raft.on_persisted(id);
    }

    /// Reports that the state machine has applied everything up to `index`.
    pub fn on_applied(&mut self, index: Index) {
        self.raft.on_applied(index);
    }

    /// Reports the result of a [`Fetch`](crate::Fetch). A late result is ignored.
    pub fn on_entries_fetched(&mut self, fetch: FetchId, result: Result<Vec<Entry>, LogReadError>) {
        self.raft.on_entries_fetched(fetch, result);
    }

    /// True if a fetch is for this node's state machine, and not for a follower.
    ///
    /// Internal to RingKV; it may change in any release.
    pub fn is_for_applying(&self, fetch: FetchId) -> bool {
        self.raft.is_for_applying(fetch)
    }

    /// Reports that messages to `node` were probably lost, for example because its connection broke.
    pub fn report_unreachable(&mut self, node: NodeId) {
        self.raft.report_unreachable(node);
    }

    /// Applies a membership change from [`Ready::committed`] and returns the new configuration. A node that
    /// is not in the new configuration continues until it is [dismissed](RawNode::dismisses).
    ///
    /// # Panics
    /// If the entry is not the next change handed out.
    pub fn apply_conf_change(&mut self, entry: &Entry) -> ConfState {
        self.raft.apply_conf_change(entry)
    }

    /// Reports that the snapshot of [`Ready::snapshot`] has durably replaced the state machine, and that the
    /// log was reset: the storage shows an empty log after `meta.index` and knows the term of that entry. All
    /// entries handed out earlier must have been applied or discarded. The log's reset itself need not be
    /// durable, if a restart repeats it where the state machine is ahead of the log.
    ///
    /// # Panics
    /// If no such snapshot was being installed, or the storage does not show the reset log.
    pub fn on_snapshot_installed(&mut self, meta: &SnapshotMeta) {
        self.raft.on_snapshot_installed(meta);
    }

    /// Reports that the snapshot of [`Ready::snapshot`] was not installed: log and state machine are
    /// unchanged.
    pub fn on_snapshot_failed(&mut self) {
        self.raft.on_snapshot_failed();
    }

    /// Reports the end of a snapshot transfer to `to`. If all of it was `sent`, the leader asks the follower
    /// from time to time whether it has installed the snapshot. Otherwise the follower is named in
    /// [`Ready::snapshots_needed`] again.
    pub fn report_snapshot(&mut self, to: NodeId, sent: bool) {
        self.raft.report_snapshot(to, sent);
    }

    // Commands

    /// Appends a command to the log. Returns its term and index.
    ///
    /// # Errors
    /// If nothing was appended. The variant says what to do.
    pub fn propose(&mut self, data: Bytes) -> Result<(Term, Index), ProposeError> {
        let checksum = Checksum::of(&data);
        self.propose_with_checksum(data, checksum)
    }

    /// Like [`RawNode::propose`], for a caller that knows the checksum of `data`.
    ///
    /// # Errors
    /// If nothing was appended. The variant says what to do.
    pub fn propose_with_checksum(
        &mut self,
        data: Bytes,
        checksum: Checksum,
    ) -> Result<(Term, Index), ProposeError> {
        let index = self.raft.propose(data, checksum)?;
        Ok((self.raft.term, index))
    }

    /// Appends a membership change. Returns its term and index. A change of more than one voter goes through
    /// a joint configuration, which the leader leaves by itself. A leader may remove itself: it continues
    /// until a quorum of the others knows of the change, then hands over. To keep the pause short, transfer
    /// the leadership first.
    ///
    /// # Errors
    /// If nothing was appended. The variant says what to do.
    pub fn propose_conf_change(&mut self, change: &ConfChange) -> Result<(Term, Index), ProposeConfError> {
        let index = self.raft.propose_conf_change(change)?;
        Ok((self.raft.term, index))
    }

    /// Starts a linearizable read, identified by `context`. A leader with a valid lease answers at once.
    ///
    /// # Errors
    /// If no leader is known, or too many reads are waiting.
    pub fn read_index(&mut self, context: u64, now: Nanos) -> Result<ReadStart, ReadError> {
        self.raft.read_index(context, now)
    }

    /// Returns the index that a linearizable read must see, if this leader is the only voter, or its lease is valid
    /// at `now`. Unlike [`RawNode::read_index`], it never causes a `Ready`.
    pub fn lease_index(&mut self, now: Nanos) -> Option<Index> {
        self.raft.lease_index(now)
    }

    /// Transfers the leadership to `to` once it has the whole log. Gives up after an election timeout.
    ///
    /// # Errors
    /// If no transfer was started. The variant says what to do.
    pub fn transfer_leader(&mut self, to: NodeId) -> Result<(), TransferError> {
        self.raft.transfer_leader(to)
    }

    /// Starts an election now. Does nothing on a leader, on a node without a vote, and while leases are in
    /// use and another node may still hold one.
    pub fn campaign(&mut self) {
        self.raft.campaign();
    }

    /// Declares that the node never ran before, whatever its term: it has heard no leader, and need not wait
    /// before it votes.
    pub fn release_hold(&mut self) {
        self.raft.release_hold();
    }

    /// Makes a leader that has nothing to do hibernate, together with its followers. Returns true if it did.
    /// A hibernating node needs no ticks. Its caller must watch the leader's machine, and wake the node when
    /// that machine falls silent.
    pub fn hibernate(&mut self) -> bool {
        self.raft.hibernate()
    }

    /// Wakes a hibernating node: a follower contacts its leader and starts an election timeout, a leader
    /// sends heartbeats.
    pub fn wake(&mut self) {
        self.raft.wake(None);
    }

    /// Changes [`Config::priority`]. The new value also applies to the election timeout that is running.
    pub fn set_priority(&mut self, priority: u8) {
        self.raft.set_priority(priority);
    }

    /// Suspends the lease until a quorum answers a round that is opened after this call. Call this when the
    /// clock behind `now` may have stood still, as it does while a virtual machine is paused.
    pub fn renew_lease(&mut self) {
        self.raft.renew_lease();
    }

    /// Sets the shortest time, by a member's own clock, for which any member votes for no other node after it
    /// heard its leader. A lease never lasts longer, and with 0 every read asks a quorum. Until the first
    /// call, all members are assumed to be configured like this node.
    pub fn limit_lease(&mut self, hold: Nanos) {
        self.raft.lease_limit = self.raft.config.less_the_drift(hold);
    }

    /// Leaves committed entries in the log while `paused`, instead of handing them out.
    ///
    /// Internal to RingKV; it may change in any release.
    pub fn pause_applying(&mut self, paused: bool) {
        self.raft.pause_applying(paused);
    }

    /// While `previews`, [`Ready::committed`] has further entries however many are unapplied. The caller applies their membership
    /// changes and drops them. Afterwards it gets them again, and must not apply these changes a second time.
    ///
    /// Internal to RingKV; it may change in any release.
    pub fn preview(&mut self, previews: bool) {
        self.raft.preview(previews);
    }

    /// Continues after a snapshot that has replaced the state machine, and keeps the log. Returns false, and does nothing,
    /// unless all entries handed out are applied, and the snapshot ends with a later one that is committed and flushed.
    ///
    /// Internal to RingKV; it may change in any release.
    pub fn skip_to(&mut self, meta: &SnapshotMeta) -> bool {
        self.raft.skip_to(meta)
    }

    /// Lets a leader step down, and leave the next election to the others.
    ///
    /// Internal to RingKV; it may change in any release.
    pub fn resign(&mut self) {
        self.raft.resign();
    }

    /// Keeps a leader from committing entries while `holds`. The hold ends with its term.
    ///
    /// Internal to RingKV; it may change in any release.
    pub fn hold_commit(&mut self, holds: bool) {
        self.raft.hold_commit(holds);
    }

    // Outputs

    /// True if [`ready`](RawNode::ready) has work to return. Cheap.
    pub fn has_ready(&self) -> bool {
        self.raft.has_ready()
    }

    /// Takes all pending work of the node.
    pub fn ready(&mut self) -> Ready {
        self.raft.ready()
    }

    // Getters

    /// Returns the current state of the node. Allocates; the getters below do not.
    pub fn status(&self) -> Status {
        self.raft.status()
    }

    /// Returns the role of this node.
    pub fn role(&self) -> Role {
        self.raft.role()
    }

    /// True if this node leads.
    pub fn is_leader(&self) -> bool {
        self.role() == Role::Leader
    }

    /// Returns the leader that this node knows.
    pub fn leader(&self) -> Option<NodeId> {
        self.raft.leader
    }

    /// Returns the id of this node.
    pub fn id(&self) -> NodeId {
        self.raft.config.id
    }

    /// Returns the current term.
    pub fn term(&self) -> Term {
        self.raft.term
    }

    /// Returns the newest entry known to be committed.
    pub fn committed(&self) -> Index {
        self.raft.log.committed()
    }

    /// Returns the newest entry that the state machine has applied.
    pub fn applied(&self) -> Index {
        self.raft.log.applied()
    }

    /// Returns the last entry of the log on this node's disk.
    pub fn flushed(&self) -> Index {
        self.raft.log.flushed()
    }

    /// Returns the last entry of the log.
    pub fn last_index(&self) -> Index {
        self.raft.log.last_index()
    }

    /// True if the log contains an entry with this index and term, or was compacted exactly up to it.
    pub fn has_entry(&self, index: Index, term: Term) -> bool {
        self.raft.log.matches(index, term)
    }

    /// True if this node leads, and is transferring its leadership.
    pub fn is_transferring(&self) -> bool {
        self.raft.is_transferring()
    }

    /// Returns the index that the next accepted [`propose`](RawNode::propose) gets.
    pub fn next_index(&self) -> Index {
        self.last_index().next()
    }

    /// Returns the members of the group.
    pub fn conf_state(&self) -> ConfState {
        self.raft.conf_state()
    }

    /// True if this leader may inform `node`, which asks for a vote or for its membership, that the group no
    /// longer needs it, so that it can be destroyed. A node that has applied its own removal must wait for
    /// this: the others may not know on disk yet that they can do without it.
    pub fn dismisses(&self, node: NodeId) -> bool {
        self.raft.dismisses(node)
    }

    /// True if this node may trust a leader of `term` that [dismisses](RawNode::dismisses) it, and may be
    /// destroyed.
    pub fn believes_dismissal(&self, term: Term) -> bool {
        self.raft.believes_dismissal(term)
    }

    /// True on a leader while a membership change is unapplied or a joint configuration is active.
    pub fn is_changing(&self) -> bool {
        self.raft.is_changing()
    }

    /// Returns the newest entry that this node acknowledged and lost, according to a leader that a quorum
    /// follows: the disk lost writes, or the data directory is an old copy. `None` again once the leader has
    /// sent the missing entries.
    pub fn lost_up_to(&self) -> Option<Index> {
        self.raft.lost_up_to()
    }

    /// Notes that the disk may be an old copy. The node then neither votes nor acknowledges entries until it has heard a
    /// leader that the others confirm, or all other voters. Has no effect on a leader.
    pub fn doubt_log(&mut self) {
        self.raft.doubt_log();
    }

    /// True from [`RawNode::doubt_log`] until the node knows what it may have lost.
    pub fn is_in_doubt(&self) -> bool {
        self.raft.is_in_doubt()
    }

    /// True while the node hibernates.
    pub fn is_dormant(&self) -> bool {
        self.raft.is_dormant()
    }

    /// True if [`hibernate`](RawNode::hibernate) would do anything.
    pub fn can_hibernate(&self) -> bool {
        self.raft.can_hibernate()
    }

    /// Returns the best voter to hand the leadership to, among the nodes that the caller considers `fit` to lead; `None`
    /// unless this node leads and such a voter is healthy.
    pub fn best_successor_of(&self, fit: impl Fn(NodeId) -> bool) -> Option<NodeId> {
        self.raft.best_successor(fit)
    }

    /// Returns the leader's view of the other members; empty unless this node leads.
    pub fn peers(&self) -> impl Iterator<Item = PeerStatus> {
        self.raft.peers()
    }

    /// Returns the lowest match index over all peers, including learners: no peer needs the entries up to it.
    /// `None` unless this node leads and has peers.
    pub fn min_match_index(&self) -> Option<Index> {
        self.peers().map(|peer| peer.match_index).min()
    }

    /// True on a leader that hibernates, or woke so recently that its active members are not known yet.
    pub fn is_waking(&self) -> bool {
        self.raft.is_waking()
    }

    /// Returns the log given to [`new`](RawNode::new).
    pub fn storage(&self) -> &S {
        &self.raft.log.storage
    }

    /// Returns the log given to [`new`](RawNode::new), for writing what a [`Ready`] contains, or for
    /// compacting up to the applied index.
    pub fn storage_mut(&mut self) -> &mut S {
        &mut self.raft.log.storage
    }

    /// Panics unless every invariant holds. Tests and simulations call it after every step.
    pub fn check_invariants(&self) {
        self.raft.check_invariants();
    }
}
