//! The slots in which the results of requests wait for their futures; nothing is allocated per request in
//! steady state.

use crate::client::ClientError;
use crate::protocol::Answer;
use std::task::Waker;

type Ending = Result<Answer, ClientError>;

#[derive(Debug, Default)]
struct Slot {
    waker: Option<Waker>,
    result: Option<Ending>,
}

/// A slot belongs to one future from `occupy` until `take` returns its result, or until `release`.
#[derive(Debug, Default)]
pub(super) struct Slots {
    slots: Vec<Slot>,
    free: Vec<usize>,
}

impl Slots {
    pub(super) fn occupy(&mut self) -> u64 {
        let place = self.free.pop().unwrap_or_else(|| {
            self.slots.push(Slot::default());
            self.slots.len() - 1
        });
        u64::try_from(place).expect("memory is smaller than 2^64")
    }

    /// Returns the number of futures that have not taken their result yet.
    pub(super) fn occupied(&self) -> usize {
        self.slots.len() - self.free.len()
    }

    /// Frees a slot. Returns the waker left in it, if any. The caller must drop the waker while it holds no
    /// lock, because that may run foreign code.
    pub(super) fn release(&mut self, slot: u64) -> Option<Waker> {
        let (place, entry) = self.entry(slot)?;
        let left = std::mem::take(entry);
        self.free.push(place);
        left.waker
    }

    /// Stores a result. Returns the waker to call.
    #[inline]
    pub(super) fn fill(&mut self, slot: u64, result: Ending) -> Option<Waker> {
        let (_, entry) = self.entry(slot)?;
        entry.result = Some(result);
        entry.waker.take()
    }

    /// Takes the result and frees the slot, or stores the waker to call later.
    pub(super) fn take(&mut self, slot: u64, waker: &Waker) -> Option<Ending> {
        let (place, entry) = self.entry(slot)?;
        if entry.result.is_some() {
            let result = entry.result.take();
            self.free.push(place);
            return result;
        }
        if !entry.waker.as_ref().is_some_and(|known| known.will_wake(waker)) {
            entry.waker = Some(waker.clone());
        }
        None
    }

    /// Brings these slots, and the tasks that wait for them, into the CPU's cache.
    pub(super) fn prefetch(&self, slots: impl Iterator<Item = u64> + Clone) {
        // A waker usually points to the head of its task, and the future follows.
        const TASK_BYTES: usize = 576;
        let slots = slots.filter_map(|slot| self.slots.get(usize::try_from(slot).ok()?));
        slots.clone().for_each(cpu_cache::load);
        for waker in slots.filter_map(|slot| slot.waker.as_ref()) {
            cpu_cache::load_at(waker.data(), TASK_BYTES);
        }
    }

    fn entry(&mut self, slot: u64) -> Option<(usize, &mut Slot)> {
        let place = usize::try_from(slot).ok()?;
        self.slots.get_mut(place).map(|entry| (place, entry))
    }
}
