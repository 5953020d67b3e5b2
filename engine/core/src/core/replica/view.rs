//! A [view](crate::view) of a replica: the task that opens it, and those that read its pages.

use net::map::SlotRange;
use net::protocol::Refusal;
use net::types::RequestId;

use super::read_task::{Query, ReadTask};
use super::{Origin, ReplicaId};
use crate::store::values::stand_in::Beyond;
use crate::view::{PageStart, View};

/// A view, and the replica whose state it shows.
#[derive(Debug)]
pub struct ShardView {
    pub(crate) state: View,
    /// The id that the views of one cut share.
    pub(crate) cut: Option<u64>,
    pub(crate) replica: ReplicaId,
}

impl ReadTask {
    /// Opens a view of the replica's slots from `first` on.
    pub(super) fn open_view(
        &self,
        first: u16,
        slots: SlotRange,
        cut: Option<u64>,
    ) -> Result<ShardView, Refusal> {
        assert!(self.is_within(slots), "a view is opened only of slots that the replica has");
        if !slots.contains(first) {
            return Err(Refusal::Conflict { why: format!("slot {first} is not in this shard") });
        }
        let (slots, times) = (SlotRange { first, ..slots }, (self.now_ms, self.ahead_ms));
        let state = View::open(self.engine.clone(), slots, times, self.expects_repair)?;
        Ok(ShardView { state, cut, replica: self.replica })
    }
}

impl ShardView {
    /// True if the position lies in this view.
    pub fn shows(&self, at: &PageStart) -> bool {
        // An export skips what lies before the view.
        let is_inside =
            matches!(at, PageStart::Export(_)) || self.state.slots.contains(at.position().start.slot);
        at.position().shard == self.replica.shard && is_inside
    }

    /// Returns the task that reads a page.
    pub fn page(
        &self,
        origin: Origin,
        request: RequestId,
        at: PageStart,
        limit: u32,
        beyond: Beyond,
    ) -> ReadTask {
        let query = Query::Page(Box::new((self.state.passing(beyond), at, limit)));
        ReadTask::without_time(self.replica, self.state.engine.clone(), (origin, request), query)
    }
}
