//! A cache of source texts by their hashes, bounded in bytes.

use std::collections::BTreeMap;

use bytes::Bytes;
use script::{SOURCE_BYTES_MAX, Sha};

/// Limit on the size of a cache.
pub const BYTES_MAX: usize = 16 << 20;
const OVERHEAD_BYTES: usize = 128;

/// Source texts. At the limit, those go that were not used for the longest time.
#[derive(Debug, Default)]
pub struct Texts {
    texts: BTreeMap<Sha, Text>,
    bytes: usize,
    uses: u64,
}

#[derive(Debug)]
struct Text {
    source: Bytes,
    last_use: u64,
    sent_ms: u64,
}

impl Texts {
    #[allow(clippy::len_without_is_empty)]
    pub fn len(&self) -> usize {
        self.texts.len()
    }

    pub fn get(&mut self, sha: Sha) -> Option<Bytes> {
        self.uses += 1;
        let text = self.texts.get_mut(&sha)?;
        text.last_use = self.uses;
        Some(text.source.clone())
    }

    /// Keeps a copy of a text that a client has sent at `sent_ms`. Returns true if the cache had it already.
    pub fn insert(&mut self, sha: Sha, source: &[u8], sent_ms: u64) -> bool {
        self.uses += 1;
        if let Some(text) = self.texts.get_mut(&sha) {
            (text.last_use, text.sent_ms) = (self.uses, text.sent_ms.max(sent_ms));
            return true;
        }
        if source.len() <= SOURCE_BYTES_MAX {
            self.bytes += source.len() + OVERHEAD_BYTES;
            self.texts
                .insert(sha, Text { source: Bytes::copy_from_slice(source), last_use: self.uses, sent_ms });
        }
        if self.bytes > BYTES_MAX {
            self.shrink();
        }
        false
    }

    pub fn remove(&mut self, sha: Sha) {
        self.bytes -= self.texts.remove(&sha).map_or(0, |text| text.source.len() + OVERHEAD_BYTES);
    }

    /// Removes the texts that no client has sent after this time.
    pub fn remove_sent_until(&mut self, time_ms: u64) {
        self.texts.retain(|_, text| text.sent_ms > time_ms);
        self.bytes = self.texts.values().map(|text| text.source.len() + OVERHEAD_BYTES).sum();
    }

    /// Frees a quarter at once, so that the cost of sorting is shared by many insertions.
    fn shrink(&mut self) {
        let mut by_use: Vec<(u64, Sha)> =
            self.texts.iter().map(|(sha, text)| (text.last_use, *sha)).collect();
        by_use.sort_unstable();
        for (_, sha) in by_use {
            if self.bytes <= BYTES_MAX / 4 * 3 {
                break;
            }
            self.remove(sha);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn texts_in_use_survive_a_flood_of_others() {
        let (mut texts, hot) = (Texts::default(), Sha::of(b"hot"));
        assert!(!texts.insert(hot, b"hot", 1));
        for number in 0..100 {
            texts.insert(Sha([number; 20]), &vec![number; SOURCE_BYTES_MAX / 2], 2);
            assert!(texts.get(hot).is_some() && texts.bytes <= BYTES_MAX);
        }
        assert!(texts.get(Sha([0; 20])).is_none());
        texts.remove_sent_until(1);
        assert!(texts.get(hot).is_none() && texts.get(Sha([99; 20])).is_some());
    }
}
