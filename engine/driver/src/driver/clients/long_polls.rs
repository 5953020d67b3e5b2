//! The long polls in progress on one connection.

use foldhash::HashMap;
use net::types::RequestId;

/// Limit on the polls for other cores. A core bounds the polls that it holds, but a stalled one cannot refuse any.
/// By default, a healthy core refuses polls at the same size.
const FORWARDED_BYTES_MAX: usize = 64 << 20;
/// Memory that a decoded poll takes besides its frame.
const OVERHEAD_BYTES: usize = 512;

#[derive(Default)]
pub(super) struct LongPolls {
    /// Each poll's part of `forwarded_bytes`, and for that of a watch the epoch of the users that have allowed it.
    polls: HashMap<RequestId, (usize, Option<u64>)>,
    forwarded_bytes: usize,
}

impl LongPolls {
    /// Adds a poll, with the size of its frame if it is for another core. Returns false if its id is in use or there is no
    /// room: it must then count as an ordinary request, so that reading pauses.
    pub fn add(&mut self, id: RequestId, forwarded: Option<usize>, epoch: Option<u64>) -> bool {
        let bytes = forwarded.map_or(0, |bytes| bytes + OVERHEAD_BYTES);
        if self.forwarded_bytes + bytes > FORWARDED_BYTES_MAX || self.polls.contains_key(&id) {
            return false;
        }
        self.polls.insert(id, (bytes, epoch));
        self.forwarded_bytes += bytes;
        true
    }

    /// Removes a poll that is answered, and returns its epoch. Returns `None` for any other request.
    pub fn remove(&mut self, id: RequestId) -> Option<Option<u64>> {
        self.polls.remove(&id).inspect(|(bytes, _)| self.forwarded_bytes -= bytes).map(|(_, epoch)| epoch)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_forwarded_polls_are_limited_and_an_answer_makes_room() {
        let (mut polls, half) = (LongPolls::default(), Some(FORWARDED_BYTES_MAX / 2 - OVERHEAD_BYTES));
        let added = [(1, half), (1, half), (2, half), (3, Some(1)), (4, None)];
        assert_eq!(
            added.map(|(id, bytes)| polls.add(RequestId(id), bytes, Some(id))),
            [true, false, true, false, true]
        );
        assert_eq!([1, 1, 3].map(|id| polls.remove(RequestId(id))), [Some(Some(1)), None, None]);
        assert!(polls.add(RequestId(3), half, None));
    }
}
