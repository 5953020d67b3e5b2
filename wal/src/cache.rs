//! Limits the memory for cached entries over all streams. The oldest entries are dropped first.
//!
//! The entries themselves are stored in their streams (as a suffix of each); the cache keeps their order of
//! arrival. Invariants: `bytes` is the cost of every cached entry; each cached entry has exactly one token,
//! in LSN order; an entry that is not flushed is never evicted, so queued and in-flight entries may exceed
//! the limit, but nothing else.

use std::collections::{BTreeMap, VecDeque};

use crate::stream::{CachedEntry, StreamLog};
use crate::types::{Lsn, StreamId};
use crate::width::to_u64;

/// Memory that an entry takes besides its payload: its slot and its token.
const ENTRY_OVERHEAD_BYTES: u64 = 96;

#[derive(Debug, Clone, Copy)]
struct Token {
    stream: StreamId,
    lsn: Lsn,
}

#[derive(Debug, Clone, Default)]
pub(crate) struct Cache {
    bytes_max: u64,
    /// The part of `bytes_max` that the index of the history uses.
    lent_bytes: u64,
    bytes: u64,
    entries: usize,
    tokens: VecDeque<Token>,
}

impl Cache {
    pub(crate) fn new(bytes_max: u64) -> Self {
        Self { bytes_max, ..Self::default() }
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(crate) fn bytes_max(&self) -> u64 {
        self.bytes_max
    }

    pub(crate) fn set_bytes_max(&mut self, bytes_max: u64) {
        self.bytes_max = bytes_max;
    }

    pub(crate) fn lend(&mut self, bytes: u64) {
        self.lent_bytes = bytes;
    }

    /// Adds the entry just appended to `log`.
    pub(crate) fn push(&mut self, stream: StreamId, log: &mut StreamLog, cached: CachedEntry) {
        self.bytes += cost(&cached);
        self.entries += 1;
        self.tokens.push_back(Token { stream, lsn: cached.lsn });
        log.cached.push_back(cached);
    }

    /// Accounts for entries that their stream dropped.
    pub(crate) fn forget(&mut self, gone: &[CachedEntry]) {
        self.bytes -= gone.iter().map(cost).sum::<u64>();
        self.entries -= gone.len();
    }

    /// Drops the oldest flushed entries until the bound holds.
    pub(crate) fn evict(&mut self, streams: &mut BTreeMap<StreamId, StreamLog>, flushed: Lsn) {
        while self.bytes + self.lent_bytes > self.bytes_max {
            let Some(token) = self.tokens.front().copied() else { break };
            if let Some(log) = streams.get_mut(&token.stream).filter(|log| is_live(token, log)) {
                let oldest = log.cached.front().expect("a live token names the front");
                if oldest.end_lsn() > flushed {
                    break;
                }
                let gone = log.cached.pop_front().expect("looked at above");
                self.bytes -= cost(&gone);
                self.entries -= 1;
            }
            self.tokens.pop_front();
        }
        self.sweep(streams);
    }

    /// Removes tokens whose entries were dropped by their stream, once these tokens are the majority.
    fn sweep(&mut self, streams: &BTreeMap<StreamId, StreamLog>) {
        const SLACK: usize = 64;
        if self.tokens.len() <= 2 * self.entries + SLACK {
            return;
        }
        self.tokens.retain(|token| {
            streams
                .get(&token.stream)
                .is_some_and(|log| log.cached.binary_search_by_key(&token.lsn, |cached| cached.lsn).is_ok())
        });
        assert_eq!(self.tokens.len(), self.entries, "one token per cached entry");
    }

    /// Panics if the accounting is off.
    pub(crate) fn check_invariants(&self, streams: &BTreeMap<StreamId, StreamLog>) {
        let cached = || streams.values().flat_map(|log| log.cached.iter());
        assert_eq!(self.bytes, cached().map(cost).sum::<u64>());
        assert_eq!(self.entries, cached().count());
        assert!(self.tokens.len() >= self.entries);
    }
}

/// True if the entry of this token is cached. Tokens and a stream's cached entries are both in LSN order, so
/// the oldest live token of a stream belongs to its oldest cached entry.
fn is_live(token: Token, log: &StreamLog) -> bool {
    log.cached.front().is_some_and(|cached| cached.lsn == token.lsn)
}

fn cost(cached: &CachedEntry) -> u64 {
    to_u64(cached.entry.payload.len()) + ENTRY_OVERHEAD_BYTES
}
