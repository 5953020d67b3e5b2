//! The old changes of the keys that watchers have asked for.
//!
//! All keys of a core share the buffer of changes. A watcher does not poll while its reader handles a listing or an answer, so
//! writes of other keys could push its mark out of the buffer, and after each reset again. Therefore a replica remembers the key or
//! prefix of each poll, and spares the changes of these keys when it drops a chunk.
//!
//! Invariant: a subject has all its changes after its `complete_after` that the chunks no longer have.

use std::collections::BTreeSet;

use foldhash::HashMap;
use raft::Nanos;

use super::changes::Wanted;
use crate::machine::changes::{Effect, changes_in};
use crate::machine::command::StoredKey;
use crate::machine::directive::Space;

/// Limit on the changes of one subject. At the limit, it forgets them.
const CHANGES_BYTES_MAX: usize = 256 << 10;
/// Memory of a subject in addition to its name and its changes.
const OVERHEAD_BYTES: usize = 160;
/// A longer prefix stands for all keys with so much of it, which limits the lookups for one change.
const PREFIX_BYTES_MAX: usize = 256;
/// Time for which a subject stays after its last poll.
const KEPT_FOR: Nanos = Nanos::from_millis(3_600_000);
/// A name has this many bytes before the key: 1 for a prefix, the space, and the namespace.
const HEAD_BYTES: usize = 3;

/// A key or a prefix that was polled.
#[derive(Debug)]
struct Subject {
    complete_after: u64,
    changes: Vec<u8>,
    polled_at: Nanos,
}

/// The subjects of a replica.
#[derive(Debug, Default)]
pub struct Spared {
    /// By name. Its order decides nothing.
    subjects: HashMap<Box<[u8]>, Subject>,
    /// The lengths of the names of prefixes.
    lengths: BTreeSet<usize>,
    bytes: usize,
}

fn head(is_prefix: bool, space: Space, namespace: u8) -> [u8; HEAD_BYTES] {
    [is_prefix.into(), space as u8, namespace]
}

/// Returns the name of a poll's subject; `None` for notifications, which concern all keys.
fn name_of(Wanted { space, namespace, filter }: &Wanted) -> Option<Vec<u8>> {
    let bytes = filter.key.len().min(if filter.is_prefix { PREFIX_BYTES_MAX } else { usize::MAX });
    (!filter.has_notifications)
        .then(|| [&head(filter.is_prefix, *space, *namespace)[..], &filter.key[..bytes]].concat())
}

impl Spared {
    /// Takes note of a poll, while the chunks are complete after an index. Returns the memory that this has taken.
    pub(super) fn note(
        &mut self,
        wanted: &Wanted,
        complete_after: u64,
        room_bytes: usize,
        now: Nanos,
    ) -> usize {
        let Some(name) = name_of(wanted) else { return 0 };
        let bytes = OVERHEAD_BYTES + name.len();
        match self.subjects.get_mut(&name[..]) {
            Some(subject) => subject.polled_at = now,
            None if bytes <= room_bytes => {
                self.lengths.extend(wanted.filter.is_prefix.then_some(name.len()));
                self.subjects
                    .insert(name.into(), Subject { complete_after, changes: Vec::new(), polled_at: now });
                self.bytes += bytes;
                return bytes;
            }
            None => {}
        }
        0
    }

    /// Returns at least the dropped changes of a poll after an index; `None` if some are lost.
    pub(super) fn after(&self, wanted: &Wanted, index: u64) -> Option<&[u8]> {
        let subject = self.subjects.get(&name_of(wanted)?[..])?;
        (index >= subject.complete_after).then_some(&subject.changes[..])
    }

    /// Takes the changes of the subjects from a chunk that is dropped.
    pub(super) fn take_from(&mut self, chunk: &[u8], room_bytes: usize) {
        if self.subjects.is_empty() {
            return;
        }
        let (bytes_max, mut name) = (self.bytes + room_bytes, Vec::new());
        for change in changes_in(chunk) {
            let key = match (change.effect(), StoredKey::parse(change.key())) {
                (Effect::None, _) => continue,
                (Effect::Split | Effect::Flush, _) | (_, Err(_)) => {
                    self.forget_through(change.index);
                    continue;
                }
                (_, Ok(key)) => key,
            };
            name.clear();
            name.extend_from_slice(&head(true, key.space(), key.namespace()));
            name.extend_from_slice(key.user_key());
            for length in self.lengths.range(..=name.len()).map(Some).chain([None]) {
                name[0] = length.is_some().into();
                let Some(subject) = self.subjects.get_mut(&name[..*length.unwrap_or(&name.len())]) else {
                    continue;
                };
                self.bytes -= subject.changes.capacity();
                subject.changes.extend_from_slice(change.encoded);
                if subject.changes.len() > CHANGES_BYTES_MAX
                    || self.bytes + subject.changes.capacity() > bytes_max
                {
                    subject.forget_through(change.index);
                }
                self.bytes += subject.changes.capacity();
            }
        }
        assert!(self.bytes <= bytes_max, "the spared changes fit into their room");
    }

    /// Takes note that the changes up to an index are incomplete for all subjects.
    pub(super) fn forget_through(&mut self, index: u64) {
        for subject in self.subjects.values_mut() {
            self.bytes -= subject.changes.capacity();
            subject.forget_through(index);
        }
    }

    /// Drops the subjects that nobody polls any more. If memory `is_short`, it drops those of the older half of the time.
    pub(crate) fn drop_idle(&mut self, is_short: bool, now: Nanos) {
        let ages = self.subjects.values().map(|it| now.since(it.polled_at).0);
        let age_max = if is_short { Nanos(ages.max().unwrap_or(0) / 2) } else { KEPT_FOR };
        for (name, subject) in self.subjects.extract_if(|_, it| now.since(it.polled_at) > age_max) {
            self.bytes -= OVERHEAD_BYTES + name.len() + subject.changes.capacity();
        }
        self.subjects.shrink_to(2 * self.subjects.len());
        self.lengths = self.subjects.keys().filter(|name| name[0] == 1).map(|name| name.len()).collect();
    }

    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Panics unless the subjects are counted and bounded.
    #[cfg(feature = "sim")]
    pub(super) fn check(&self) {
        let bytes =
            self.subjects.iter().map(|(name, it)| OVERHEAD_BYTES + name.len() + it.changes.capacity());
        assert_eq!(self.bytes, bytes.sum::<usize>(), "each subject counts for the limit");
        assert!(
            self.subjects.values().all(|it| it.changes.len() <= CHANGES_BYTES_MAX),
            "the changes of a subject are bounded"
        );
        let mut prefixes = self.subjects.keys().filter(|name| name[0] == 1);
        assert!(
            prefixes.all(|name| self.lengths.contains(&name.len())),
            "a change is looked up by each polled prefix"
        );
    }
}

impl Subject {
    fn forget_through(&mut self, index: u64) {
        (self.complete_after, self.changes) = (self.complete_after.max(index), Vec::new());
    }
}
