//! What the names of the objects of a backup say: the restorable instants, and the objects that they do not need.
//!
//! Invariants:
//! - a process that was replaced may still store some objects. Only those count that its successors have continued;
//! - an instant is listed only if all log objects that it needs exist. A base is complete before a header names it, and is
//!   deleted after the log objects that need it. So an interrupted upload or pruning never makes the list wrong;
//! - a pruning deletes neither a mark, nor an object that its instant needs.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::ops::RangeInclusive;

use engine_base::width::u64_of;

use crate::header::Base;
use crate::names::{BaseName, Keep, LogName, Mark, Pruning};
use crate::shipper::PUTS_MAX;

/// A longer time without cuts ends an interval.
pub const PAUSE_MS_MAX: u64 = 30_000;

#[derive(Debug, Default)]
pub struct Catalog {
    /// In the order of their sequences.
    pub logs: Vec<Log>,
    /// In the order of their times.
    pub marks: Vec<Mark>,
    /// The last one counts.
    pub keeps: Vec<Keep>,
    /// The last one counts.
    pub prunings: Vec<Pruning>,
    /// The size of all objects.
    pub bytes: u64,
    /// The log objects that do not count.
    void: Vec<LogName>,
    parts: Vec<(BaseName, String)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Log {
    pub name: LogName,
    pub bytes: u64,
    /// The sequence of the last missing log object that it needs.
    pub lacks: Option<u64>,
}

/// The sequences of the objects that a pruning leaves. By default, these are all.
#[derive(Debug, Default)]
pub struct Kept {
    from: u64,
    /// What the instant of each mark needs.
    marked: Vec<RangeInclusive<u64>>,
}

impl Kept {
    pub fn has(&self, sequence: u64) -> bool {
        self.from <= sequence || self.marked.iter().any(|it| it.contains(&sequence))
    }

    /// True if it has all that the instants of a log object need.
    pub fn has_instants(&self, log: LogName) -> bool {
        self.from <= log.needs
            || self.marked.iter().any(|it| it.contains(&log.needs) && it.contains(&log.sequence))
    }
}

/// The names of objects, as a listing returns them.
#[derive(Debug, Default)]
pub struct Listing(Catalog);

impl Listing {
    /// Takes the name and size of an object. It ignores those that no backup has.
    pub fn with(mut self, (name, bytes): (String, u64)) -> Listing {
        let Listing(catalog) = &mut self;
        catalog.logs.extend(LogName::parse(&name).map(|name| Log { name, bytes, lacks: None }));
        catalog.marks.extend(Mark::parse(&name));
        catalog.keeps.extend(Keep::parse(&name));
        catalog.prunings.extend(Pruning::parse(&name));
        catalog.parts.extend(BaseName::of_part(&name).map(|base| (base, name)));
        catalog.bytes += bytes;
        self
    }
}

impl Catalog {
    /// Takes the names and sizes of all objects, in any order.
    pub fn of(objects: impl IntoIterator<Item = (String, u64)>) -> Catalog {
        Catalog::of_listing(objects.into_iter().fold(Listing::default(), Listing::with))
    }

    pub fn of_listing(Listing(mut catalog): Listing) -> Catalog {
        let mut logs = std::mem::take(&mut catalog.logs);
        logs.sort_unstable_by_key(|log| (Reverse(log.name.owner), log.name.sequence));
        let (mut end, mut owner_max) = (u64::MAX, u64::MAX);
        for of_owner in logs.chunk_by(|one, next| one.name.owner == next.name.owner) {
            let counts = |log: &Log| log.name.owner <= owner_max && log.name.sequence < end;
            let (valid, void) = of_owner.split_at(of_owner.partition_point(counts));
            catalog.logs.extend(valid);
            catalog.void.extend(void.iter().map(|log| log.name));
            (end, owner_max) =
                valid.first().map_or((end, owner_max), |it| (it.name.sequence, it.name.follows));
        }
        catalog.logs.sort_unstable_by_key(|log| log.name);
        catalog.marks.sort_unstable();
        catalog.keeps.sort_unstable();
        catalog.prunings.sort_unstable();
        let (mut last, mut missing) = (0, 0);
        for Log { name, lacks, .. } in &mut catalog.logs {
            if name.sequence != last + 1 {
                missing = name.sequence - 1;
            }
            (last, *lacks) = (name.sequence, Some(missing).filter(|missing| *missing >= name.needs));
        }
        catalog
    }

    fn restorable(&self) -> impl DoubleEndedIterator<Item = LogName> {
        self.logs.iter().filter(|log| log.lacks.is_none() && log.name.has_cuts()).map(|log| log.name)
    }

    /// Returns the last log object with a restorable cut.
    pub fn newest(&self) -> Option<LogName> {
        self.restorable().next_back()
    }

    /// Returns the restorable times, in milliseconds since 1970.
    pub fn intervals(&self) -> Vec<RangeInclusive<u64>> {
        let mut intervals: Vec<RangeInclusive<u64>> = Vec::new();
        let (mut is_open, mut sequence) = (false, 0);
        for Log { name, lacks, .. } in &self.logs {
            is_open &= std::mem::replace(&mut sequence, name.sequence) + 1 == name.sequence;
            if lacks.is_none() && !name.has_cuts() {
                continue;
            }
            let continues = |last: &mut RangeInclusive<u64>| {
                is_open && name.first_ms.saturating_sub(*last.end()) <= PAUSE_MS_MAX
            };
            if lacks.is_none() {
                let first_ms = intervals.pop_if(continues).map_or(name.first_ms, |last| *last.start());
                intervals.push(first_ms..=name.last_ms);
            }
            is_open = lacks.is_none();
        }
        intervals
    }

    /// Returns the log object with the last cut at or before a time, or with the last cut of all. It may lack objects.
    pub fn find(&self, until_ms: Option<u64>) -> Option<Log> {
        let Some(ms) = until_ms else {
            return self.without_overtakers().iter().rfind(|log| log.name.has_cuts()).copied();
        };
        let at = self.position(ms)?;
        let log = self.logs[at];
        // A missing object may have had later cuts.
        let mut following = (log.name.sequence..).zip(&self.logs[at..]).skip(1);
        let next = following.find(|(sequence, next)| next.name.has_cuts() || next.name.sequence != *sequence);
        let is_pause = next.is_some_and(|(sequence, next)| {
            next.name.sequence == sequence
                && next.name.first_ms.saturating_sub(log.name.last_ms) <= PAUSE_MS_MAX
        });
        (ms <= log.name.last_ms || is_pause).then_some(log)
    }

    /// Returns the position of the last existing log object that has a cut at or before a time.
    fn position(&self, ms: u64) -> Option<usize> {
        self.logs.iter().rposition(|log| log.name.has_cuts() && log.name.first_ms <= ms)
    }

    /// Returns the log objects without those last ones that may have overtaken an upload which has not ended.
    pub fn without_overtakers(&self) -> &[Log] {
        let end = self.logs.iter().rposition(|log| log.lacks.is_none()).map_or(0, |at| at + 1);
        // The first object of a process is stored before all others.
        let overtakes = |(complete, last): (&Log, &Log)| {
            complete.name.owner == last.name.owner
                && last.name.sequence - complete.name.sequence <= u64_of(PUTS_MAX)
        };
        // A mark is stored after all uploads before it.
        let is_marked = self.marks.last().map(|it| it.wall_ms) > self.newest().map(|log| log.last_ms);
        if !is_marked && self.logs[..end].last().zip(self.logs.last()).is_some_and(overtakes) {
            &self.logs[..end]
        } else {
            &self.logs
        }
    }

    /// Divides the log objects where a process has begun without any earlier one. Only within such a **history** does an
    /// index name one entry of its shard: the cluster may have been set back in between.
    pub fn histories(&self) -> impl Iterator<Item = &[Log]> {
        self.logs
            .chunk_by(|one, next| one.name.owner == next.name.owner || next.name.needs <= one.name.sequence)
    }

    /// Returns the log objects of the history of `last`, up to that itself.
    pub fn up_to(&self, last: LogName) -> Option<&[Log]> {
        self.histories().find_map(|logs| Some(&logs[..=logs.iter().position(|log| log.name == last)?]))
    }

    /// Returns what no pruning can have deleted. Earlier versions store no [`Pruning`], so the other names count too.
    pub fn unpruned(&self) -> Kept {
        let complete = self.restorable().next().map_or(0, |log| log.needs);
        let shown = self.keeps.last().map_or(complete, |keep| complete.min(self.needed(keep.ms)));
        self.kept(shown.max(self.pruned_before()))
    }

    /// Returns the sequence of the last [`Pruning`], or 0.
    pub fn pruned_before(&self) -> u64 {
        // The sequences begin anew if all log objects were lost.
        let needs = self.logs.last().map_or(0, |log| log.name.needs);
        self.prunings.last().map_or(0, |pruning| pruning.0.min(needs))
    }

    /// Returns what a pruning of the sequences before `from` leaves.
    pub fn kept(&self, from: u64) -> Kept {
        let marked = self.marks.iter().filter_map(|mark| Some(self.logs[self.position(mark.wall_ms)?].name));
        Kept { from, marked: marked.map(|log| log.needs..=log.sequence).collect() }
    }

    /// Returns the marks among the pruned times whose own log objects are missing.
    pub fn lost_marks(&self) -> impl Iterator<Item = &Mark> {
        let from = self.pruned_before();
        let first = self.logs.iter().find(|log| from > 0 && log.name.sequence >= from && log.name.has_cuts());
        let first_ms = first.map_or(0, |log| log.name.first_ms);
        self.marks
            .iter()
            .filter(move |mark| mark.wall_ms < first_ms && self.find(Some(mark.wall_ms)).is_none())
    }

    /// Returns the lowest sequence that the instants of the last `keep_ms` before the newest one need.
    pub fn needed(&self, keep_ms: u64) -> u64 {
        let from_ms = self.newest().map_or(0, |newest| newest.last_ms.saturating_sub(keep_ms));
        let oldest = self.restorable().rfind(|log| log.first_ms <= from_ms).map_or(0, |log| log.sequence);
        self.logs
            .iter()
            .filter(|log| log.name.sequence >= oldest)
            .map(|log| log.name.needs)
            .min()
            .unwrap_or(0)
    }

    /// Returns a test of whether a base lacks any part.
    pub fn incomplete(&self) -> impl Fn(&Base) -> bool {
        let names: BTreeSet<&str> = self.parts.iter().map(|(_, name)| name.as_str()).collect();
        move |base| (0..base.parts).any(|part| !names.contains(base.name.part(part).as_str()))
    }

    /// Returns the sequence of the next log object, and the object that it continues, if it can continue any.
    pub fn next(&self) -> (u64, Option<LogName>) {
        let end = self.logs.last().map_or(0, |log| log.name.sequence);
        // Uploads end in any order, so a process may have left a hole before its last objects.
        let last = self.logs.iter().rfind(|log| log.lacks.is_none()).map(|log| log.name);
        let last = last.filter(|last| end - last.sequence <= u64_of(PUTS_MAX));
        (last.map_or(end, |last| last.sequence) + 1, last)
    }

    /// Returns [`LogName::follows`] for a process that begins with this sequence.
    pub fn owner_before(&self, sequence: u64) -> u64 {
        self.logs.iter().rfind(|log| log.name.sequence < sequence).map_or(0, |log| log.name.owner)
    }

    /// Returns the objects that neither a mark nor an instant of the last `keep_ms` before the newest one needs. Each group
    /// may be deleted only after those before it.
    pub fn prunable(&self, keep_ms: u64) -> [Vec<String>; 3] {
        let needed = self.newest().map_or(0, |_| self.needed(keep_ms));
        let kept = self.kept(needed);
        let logs = self.logs.iter().map(|log| log.name).filter(|log| !kept.has(log.sequence));
        // A later one may count again, if a process has continued it and has stored nothing yet.
        let void = self.void.iter().filter(|log| log.sequence < needed);
        let parts = self.parts.iter().filter(|(base, _)| !kept.has(base.sequence));
        [
            void.map(LogName::to_string).collect(),
            logs.map(|log| log.to_string()).collect(),
            parts.map(|(_, name)| name.clone()).collect(),
        ]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Its cuts are at 10,000 times its sequence, and a second later.
    fn log(sequence: u64, owner: u64, needs: u64) -> LogName {
        LogName {
            sequence,
            owner,
            follows: u64::from(owner > 1),
            needs,
            first_ms: sequence * 10_000,
            last_ms: sequence * 10_000 + 1000,
        }
    }

    fn part(sequence: u64) -> String {
        BaseName { sequence, owner: 1, number: 1 }.part(0)
    }

    fn catalog(logs: impl IntoIterator<Item = LogName>, others: &[String]) -> Catalog {
        Catalog::of(
            logs.into_iter().map(|log| log.to_string()).chain(others.iter().cloned()).map(|it| (it, 1)),
        )
    }

    #[test]
    fn missing_object_ends_an_interval_until_the_next_bases() {
        let catalog = catalog([log(1, 1, 1), log(2, 1, 1), log(4, 1, 1), log(5, 1, 4), log(6, 1, 4)], &[]);
        assert_eq!(catalog.intervals(), [10_000..=21_000, 50_000..=61_000]);
        let found = [9_999, 19_999, 20_000, 21_001, 40_500, 61_000, 61_001].map(|ms| catalog.find(Some(ms)));
        assert_eq!(
            found.map(|log| log.map(|log| (log.name.sequence, log.lacks))),
            [None, Some((1, None)), Some((2, None)), None, Some((4, Some(3))), Some((6, None)), None]
        );
    }

    #[test]
    fn process_that_needs_no_earlier_object_begins_a_history() {
        let catalog = catalog([log(1, 1, 1), log(2, 1, 2), log(3, 5, 3), log(4, 5, 3)], &[]);
        assert_eq!(Vec::from_iter(catalog.histories().map(<[Log]>::len)), [2, 2]);
        assert_eq!(catalog.up_to(log(3, 5, 3)).map(<[Log]>::len), Some(1));
    }

    #[test]
    fn successor_fills_the_hole_of_a_killed_process() {
        let killed = [log(1, 1, 1), log(3, 1, 1), log(4, 1, 1)];
        assert_eq!(catalog(killed, &[]).next(), (2, Some(log(1, 1, 1))));
        assert_eq!(catalog(killed, &[]).find(None).unwrap().name, log(1, 1, 1), "the last complete one");
        let continued = catalog(killed.into_iter().chain([log(2, 1, 1), log(2, 5, 1)]), &[]);
        assert_eq!((continued.newest(), continued.next().0), (Some(log(2, 5, 1)), 3));
        let lost = catalog([1, 3, 4, 5, 6, 7].map(|sequence| log(sequence, 1, 1)), &[]);
        assert_eq!(lost.next(), (8, None), "the missing object may still be found");
        assert_eq!(lost.find(None).unwrap().lacks, Some(2), "no upload lags so far");
    }

    #[test]
    fn late_object_of_a_skipped_process_does_not_count() {
        let catalog = catalog([log(1, 1, 1), log(2, 1, 1), log(2, 5, 1), log(3, 7, 1)], &[]);
        assert_eq!(Vec::from_iter(catalog.logs.iter().map(|log| log.name.owner)), [1, 1, 7]);
        assert_eq!([1, 3, 4].map(|sequence| catalog.owner_before(sequence)), [0, 1, 7]);
    }

    #[test]
    fn pruning_keeps_what_the_window_needs() {
        let logs = [log(1, 1, 1), log(2, 1, 1), log(3, 1, 2), log(4, 1, 2), log(5, 1, 4)];
        let catalog = catalog(logs, &[part(1), part(2), part(4), "notes.txt".into()]);
        assert_eq!(catalog.prunable(21_001), [[""; 0]; 3]);
        assert_eq!(catalog.prunable(21_000), [vec![], vec![logs[0].to_string()], vec![part(1)]]);
        assert_eq!(catalog.prunable(0).map(|names| names.len()), [0, 3, 2]);
    }

    #[test]
    fn pruning_keeps_what_a_mark_needs() {
        let logs = [log(1, 1, 1), log(2, 1, 1), log(3, 1, 2), log(4, 1, 2), log(5, 1, 5)];
        let mark = Mark { wall_ms: 31_000, name: "m".into() }.to_string();
        let whole = catalog(logs, &[part(1), part(2), part(4), part(5), mark.clone()]);
        assert_eq!(
            whole.prunable(0),
            [vec![], vec![logs[0].to_string(), logs[3].to_string()], vec![part(1), part(4)]]
        );

        // The retention has become longer since.
        let others = [mark, Pruning(5).to_string(), Keep { number: 2, ms: 90_000 }.to_string()];
        let pruned = catalog([logs[1], logs[2], logs[4]], &others);
        assert_eq!(pruned.intervals(), [30_000..=31_000, 50_000..=51_000]);
        let kept = pruned.unpruned();
        assert_eq!(logs.map(|log| kept.has(log.sequence)), [false, true, true, false, true]);
        assert_eq!(logs.map(|log| kept.has_instants(log)), [false, false, true, false, true]);
        assert_eq!(pruned.lost_marks().count(), 0);
        assert_eq!(catalog([logs[1], logs[4]], &others).lost_marks().count(), 1);
    }
}
