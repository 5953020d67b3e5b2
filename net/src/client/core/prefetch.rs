//! Brings the state for a batch of replies into the CPU's cache. A client that has slept finds none of it there, and misses
//! that overlap take about as long as one.

use super::ClientCore;
use crate::protocol::Op;
use crate::types::RequestId;

/// A guess at the number of requests that follow a batch of replies.
const SUCCESSORS: usize = 8;

impl ClientCore {
    /// Starts to load the requests with these ids, and the tables that their successors need. Returns their tokens.
    pub(crate) fn prefetch(
        &self,
        ids: impl Iterator<Item = RequestId> + Clone,
    ) -> impl Iterator<Item = u64> + Clone {
        // One request uses too little of each table.
        if ids.clone().nth(1).is_some() {
            self.prefetch_tables();
        }
        ids.clone().for_each(|id| self.operations.prefetch(id));
        ids.filter_map(|id| self.operations.by_request(id)).map(|(_, operation)| {
            if let Op::Write { mutations, .. } = &operation.request.op {
                mutations.first().into_iter().for_each(cpu_cache::load);
            }
            operation.token
        })
    }

    fn prefetch_tables(&self) {
        self.positions.prefetch();
        self.leaders.prefetch();
        self.session.prefetch();
        self.operations.prefetch_tables();
        let (older, newer) = self.deadlines.as_slices();
        cpu_cache::load_table(older);
        cpu_cache::load_end(if newer.is_empty() { older } else { newer }, SUCCESSORS);
        cpu_cache::load_end(self.effects.as_slices().0, 1);
        self.connections.iter().take(SUCCESSORS).for_each(|(_, connection)| cpu_cache::load(connection));
    }
}
