//! The damaged values of one replica that wait for their [repair](super::repair). The list is in memory only: after a start,
//! the scrubber finds them again.

use std::collections::VecDeque;
use std::sync::{Mutex, MutexGuard, PoisonError};

use bytes::Bytes;

/// Limit on the memory of the list. A later pass of the scrubber finds what did not fit.
const BYTES_MAX: usize = 1 << 20;
/// After so many keys, the log names only those whose repair makes no progress.
const NAMED_MAX: usize = 100;

/// A key whose value cannot be read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finding {
    pub key: Bytes,
    /// The pointer that it had, as stored.
    pub pointer: Bytes,
    /// True the one time that [`Findings::next`] returns it for the log.
    pub is_new: bool,
    is_named: bool,
    /// The number of repaired values when it was returned last.
    repaired: Option<u64>,
}

impl Finding {
    fn bytes(&self) -> usize {
        size_of::<Finding>() + self.key.len() + self.pointer.len()
    }
}

/// Never locked during I/O.
#[derive(Debug, Default)]
pub struct Findings(Mutex<List>);

#[derive(Debug, Default)]
struct List {
    findings: VecDeque<Finding>,
    bytes: usize,
    has_overflowed: bool,
    repaired: u64,
    named: usize,
}

impl Findings {
    fn lock(&self) -> MutexGuard<'_, List> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Notes a damaged value. One that a read or an entry waits for `is_urgent`, and comes first. Returns true if it is new.
    pub fn note(&self, key: &[u8], pointer: &[u8], is_urgent: bool) -> bool {
        let mut list = self.lock();
        let known = list.remove(key, pointer);
        let is_new = known.is_none();
        let finding = known.unwrap_or_else(|| Finding {
            key: Bytes::copy_from_slice(key),
            pointer: Bytes::copy_from_slice(pointer),
            is_new: false,
            is_named: false,
            repaired: None,
        });
        list.bytes += finding.bytes();
        match is_urgent {
            true => list.findings.push_front(finding),
            false => list.findings.push_back(finding),
        }
        while list.bytes > BYTES_MAX
            && let Some(last) = list.findings.pop_back()
        {
            list.bytes -= last.bytes();
            list.has_overflowed = true;
        }
        is_new
    }

    /// Returns up to `count` findings, which then go to the end: those that no replica has must not keep the others waiting.
    pub fn next(&self, count: usize) -> Vec<Finding> {
        let List { findings, repaired, named, .. } = &mut *self.lock();
        let count = count.min(findings.len());
        let take = |finding: &mut Finding| {
            let is_stuck = finding.repaired.replace(*repaired) == Some(*repaired);
            let is_new = !finding.is_named && (is_stuck || *named < NAMED_MAX);
            finding.is_named |= is_new;
            *named += usize::from(is_new);
            Finding { is_new, ..finding.clone() }
        };
        let next = findings.iter_mut().take(count).map(take).collect();
        findings.rotate_left(count);
        next
    }

    pub fn contains(&self, key: &[u8], pointer: &[u8]) -> bool {
        self.lock().position(key, pointer).is_some()
    }

    /// Drops a finding whose value `is_repaired`, or is no longer needed.
    pub fn remove(&self, key: &[u8], pointer: &[u8], is_repaired: bool) {
        let mut list = self.lock();
        list.repaired += u64::from(is_repaired);
        list.remove(key, pointer);
    }

    /// Drops all findings, before all values are verified again.
    pub fn clear(&self) {
        let mut list = self.lock();
        (list.findings, list.bytes, list.named) = Default::default();
    }

    pub fn count(&self) -> usize {
        self.lock().findings.len()
    }

    /// True if a pass should let the repair make room before it notes more.
    pub fn is_crowded(&self) -> bool {
        self.lock().bytes > BYTES_MAX / 2
    }

    /// Returns the number of values that were repaired.
    pub fn repaired(&self) -> u64 {
        self.lock().repaired
    }

    /// True if findings were dropped since the last call.
    pub fn take_overflow(&self) -> bool {
        std::mem::take(&mut self.lock().has_overflowed)
    }
}

impl List {
    /// The findings that are being repaired are at the end.
    fn position(&self, key: &[u8], pointer: &[u8]) -> Option<usize> {
        self.findings.iter().rposition(|it| it.key == key && it.pointer == pointer)
    }

    fn remove(&mut self, key: &[u8], pointer: &[u8]) -> Option<Finding> {
        let position = self.position(key, pointer)?;
        self.findings.remove(position).inspect(|finding| self.bytes -= finding.bytes())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urgent_findings_come_first_and_all_get_their_turn() {
        let findings = Findings::default();
        let next = |count| Vec::from_iter(findings.next(count).iter().map(|it| (it.key[0], it.is_new)));
        assert!((1..=3).all(|key| findings.note(&[key], b"p", false)));
        assert!(!findings.note(&[3], b"p", true));
        assert_eq!((next(2), next(2)), (vec![(3, true), (1, true)], vec![(2, true), (3, false)]));
        findings.remove(&[1], b"other", false);
        assert!(findings.contains(&[1], b"p") && !findings.take_overflow());
        (4..100).for_each(|key| _ = findings.note(&[key; 16 << 10], b"p", false));
        findings.note(&[100; 16 << 10], b"p", true);
        assert!(findings.take_overflow() && findings.count() < 70);
        assert_eq!(next(1), [(100, true)]);
    }

    #[test]
    fn many_keys_are_named_only_if_their_repair_makes_no_progress() {
        let findings = Findings::default();
        (0..=255).for_each(|key| _ = findings.note(&[key], b"p", false));
        let named = || findings.next(usize::MAX).iter().filter(|it| it.is_new).count();
        assert_eq!(named(), NAMED_MAX);
        findings.remove(&[255], b"p", true);
        assert_eq!([named(), named(), named()], [0, 255 - NAMED_MAX, 0]);
    }
}
