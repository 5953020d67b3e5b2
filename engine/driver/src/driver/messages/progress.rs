//! How far a watch of all shards has passed on their changes, and the wait until it has caught up with the present.
//!
//! The mark of an idle shard is old, because its leader holds the watch's poll. So a wait asks the leader itself whether any change
//! lies behind the mark. It never disturbs the watch, and may run on any core.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use net::keys::Database;
use net::keys::changes::{Changes, Filter, Mark, Poll};
use net::map::SlotRange;
use net::slot::SLOT_COUNT;
use net::transport::keys::Caller;

use super::Waiting;
use crate::driver::executor::{pause, together, within};
use crate::driver::gateway::Gateway;
use crate::lock;

/// Pause after a failed request, and the time after which a wait asks again.
const RETRY_PAUSE: Duration = Duration::from_millis(50);
/// Pause while a leader applies entries that it has already acknowledged.
const APPLY_PAUSE: Duration = Duration::from_millis(1);

/// The marks of a watch, each with the slots of its shard, in ascending order. Empty while there is no watch.
pub type Marks = Vec<(SlotRange, Mark)>;

/// The marks up to which the changes are passed on.
#[derive(Debug, Default)]
pub struct Progress(Mutex<(Marks, Waiting)>);

/// Returns the entry of the shard that has a slot.
pub fn mark_of(marks: &Marks, slot: u16) -> Option<(SlotRange, Mark)> {
    marks.get(marks.partition_point(|(slots, _)| slots.last < slot)).copied()
}

/// Asks the shard with this first slot for its first changes after a mark, or for its present mark. It does not wait for any.
pub async fn probe(gateway: &Gateway, filter: &Filter, slot: u16, after: Option<Mark>) -> Option<Changes> {
    let poll = Poll { filter: filter.clone(), after, hold_ms: 0, bytes: 1 };
    gateway.send(0, poll.op(Database::default(), slot)).await.ok().and_then(Changes::decode)
}

impl Progress {
    /// Takes the marks of the watch, each with the first slot of its shard.
    pub fn set(&self, all: impl IntoIterator<Item = (u16, Mark)>) {
        let (marks, waiting) = &mut *lock(&self.0);
        marks.clear();
        for (first, mark) in all {
            marks.last_mut().into_iter().for_each(|(slots, _)| slots.last = first - 1);
            marks.push(((first, SLOT_COUNT - 1).into(), mark));
        }
        waiting.wake();
    }

    pub fn marks(&self) -> Marks {
        lock(&self.0).0.clone()
    }

    /// True while there is a watch.
    pub fn is_following(&self) -> bool {
        !lock(&self.0).0.is_empty()
    }

    /// Waits until the changes are passed on that the `wanted` shards have committed by now. Returns false if the watch has ended.
    /// It has no time limit.
    pub async fn catch_up(
        self: &Arc<Self>,
        gateway: &Gateway,
        filter: &Filter,
        wanted: impl Fn(SlotRange) -> bool,
    ) -> bool {
        let shards = self.marks().into_iter().map(|(slots, _)| slots);
        let all = together(shards.filter(|slots| wanted(*slots)).map(|slots| {
            let (progress, gateway, filter) = (self.clone(), gateway.clone(), filter.clone());
            async move { progress.catch_up_in(&gateway, &filter, slots).await }
        }));
        let ended = async {
            self.until(Marks::is_empty).await;
            false
        };
        futures_lite::future::or(ended, async { all.await.iter().all(Option::is_some) }).await
    }

    /// Waits for one shard, and for the children that have some of its `slots` by now.
    async fn catch_up_in(&self, gateway: &Gateway, filter: &Filter, mut slots: SlotRange) -> Option<()> {
        while slots.first <= slots.last {
            let first = self.mark_at(slots.first)?.0.first;
            let Some(Changes::Found { next: end, split, .. }) = probe(gateway, filter, first, None).await
            else {
                pause(RETRY_PAUSE).await;
                continue;
            };
            let mut passed = Mark::default();
            while let mark = self.mark_at(first)?.1
                && mark.max(passed) < end
            {
                match probe(gateway, filter, first, Some(mark.max(passed))).await {
                    Some(Changes::Found { events, next, split: None }) if events.is_empty() => {
                        if std::mem::replace(&mut passed, next) == next {
                            pause(APPLY_PAUSE).await;
                        }
                    }
                    _ => {
                        let has_moved = |marks: &Marks| mark_of(marks, first).is_none_or(|it| it.1 != mark);
                        within(RETRY_PAUSE, self.until(has_moved)).await;
                    }
                }
            }
            slots.first = slots.first.max(split.unwrap_or(SLOT_COUNT));
        }
        Some(())
    }

    fn mark_at(&self, slot: u16) -> Option<(SlotRange, Mark)> {
        mark_of(&lock(&self.0).0, slot)
    }

    /// Waits until the marks meet a condition.
    pub async fn until(&self, is_met: impl Fn(&Marks) -> bool) {
        loop {
            let woken = match &mut *lock(&self.0) {
                (marks, _) if is_met(marks) => return,
                (_, waiting) => waiting.add(),
            };
            let _ = woken.recv_async().await;
        }
    }
}
