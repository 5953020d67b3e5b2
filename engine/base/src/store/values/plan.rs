//! The decisions of the collector: which files it empties, when, and how fast.
//!
//! The replicas of a core share its segments, so a *round* empties the same files in all replicas of the node, one
//! [pass](super::pass) after the other. The files are freed at its end, and writes continue meanwhile:
//!
//! ```text
//! live data ├────────────── garbage ───────────────┼── headroom ──┼─ copies ─┤ limit
//!                                         a round begins here
//! ```
//!
//! The less headroom, the later a file is emptied, and the fewer survivors it has. But each round reads all pointers, so
//! the headroom follows the cost of that ([`headroom_min_bytes`]).
//!
//! A round frees as much as the headroom, and is spread over the time in which the writes use the headroom up. So
//! under constant writes the collector works at a constant rate. If it falls behind on a nearly full disk, the writes
//! slow down ([`Outlook`]).

use std::collections::BTreeSet;
use std::time::Duration;

use super::FileId;
use crate::width::u64_of;

/// The headroom is at most this part of the garbage that the limit allows, which suits passes that scan all keys; and at
/// least the second part.
const HEADROOM_PART: u64 = 6;
const HEADROOM_PART_LEAST: u64 = 32;
/// The headroom for each byte of live records in catalogs. Those beyond the given size count the second factor more,
/// because they may not be in the page cache.
const CATALOG_FACTOR: u64 = 4;
const UNCACHED_CATALOG: (u64, u64) = (256 << 20, 8);
/// The headroom for each replica is this part of a segment, so that its survivors do not make a small file.
const REPLICA_HEADROOM_PART: u64 = 8;
/// A file is emptied only if that frees this much, or half of a smaller segment.
const GAIN_BYTES_MIN: u64 = 64 << 10;
/// Garbage that is allowed under load however little data there are, in segments; at most this part of the disk.
const SLACK_SEGMENTS: u64 = 16;
const SLACK_DISK_PART: u64 = 20;
/// Space is tight if less than this many times that garbage fits above the reserve.
const TIGHT_FACTOR: u64 = 2;
/// The limit if the disk is full. Copying a hundred bytes to free one is slow, but better than refusing writes.
const FULL_PERCENT: u64 = 101;
/// The least limit on spare files.
const SPARES_MIN: u64 = 4;
/// A file is small if it has less than this part of a segment. A replica merges its small files when it has this many.
const SMALL_PART: u64 = 64;
/// The same part of the largest file that a pass writes.
const SMALL_BYTES_MAX: u64 = 4 << 20;
const SMALL_FILES_MAX: usize = 32;
/// A round copies at least this many bytes per second, however slow the writes are.
const BYTES_PER_S_MIN: u64 = 4 << 20;
/// The least pause between two counts, and that pause as a multiple of the time that the last one took.
const IDLE_REST: (Duration, u32) = (Duration::from_secs(1), 10);
const BUSY_REST: (Duration, u32) = (Duration::from_secs(20), 100);
/// The least time without writes after which young values are stored for a count.
const YOUNG_IDLE_MIN: Duration = Duration::from_secs(5);
/// Writes that are slowed down may use the remaining room in this time, plus that of two rounds.
const ROOM_TIME: Duration = Duration::from_secs(4);
/// They aim to leave room for this many segments, which the log and the collector allocate at once.
const MARGIN_SEGMENTS: u64 = 4;

/// A value file, as all replicas of a node use it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FileUse {
    pub id: FileId,
    pub bytes: u64,
    /// The bytes that the last counts have found, and those of later pointers.
    pub counted_bytes: u64,
    pub added_bytes: u64,
    /// True if emptying it would free nothing, because the log or a damaged replica needs it too. A snapshot counts
    /// only on a full disk: the next one would link the file again, for ever.
    pub is_held: bool,
}

impl FileUse {
    /// Returns the bytes that pointers need, at most.
    pub fn live_bytes(&self) -> u64 {
        (self.counted_bytes + self.added_bytes).min(self.bytes)
    }
}

/// The settings and the state of a node.
#[derive(Clone, Copy, Debug)]
pub struct Situation {
    /// Limit on the size of the value files, in percent of the live data.
    pub space_percent: u64,
    pub segment_bytes: u64,
    /// True if no values were stored for a while.
    pub is_idle: bool,
    /// True if writes are refused for lack of disk space.
    pub is_full: bool,
    pub disk_free_bytes: u64,
    pub disk_bytes: u64,
    /// The free space below which writes are refused.
    pub reserve_bytes: u64,
    /// The free space that a refused snapshot waits for.
    pub wanted_bytes: u64,
    /// See [`headroom_min_bytes`].
    pub headroom_min_bytes: u64,
}

impl Situation {
    fn slack_bytes(&self) -> u64 {
        (SLACK_SEGMENTS * self.segment_bytes).min(self.disk_bytes / SLACK_DISK_PART)
    }

    /// Returns the bytes that writes may still take.
    pub fn room_bytes(&self) -> u64 {
        self.disk_free_bytes.saturating_sub(self.reserve_bytes)
    }

    fn is_tight(&self) -> bool {
        self.is_full || self.room_bytes() < TIGHT_FACTOR * self.slack_bytes()
    }

    /// Returns the limit in percent of the live data, and the garbage that it allows.
    fn limit(&self, live_bytes: u64, garbage_bytes: u64) -> (u64, u64) {
        // Garbage may take half of the space that live data leave; otherwise writes would be refused because of it. A
        // snapshot counts like live data, unless it could not fit anyway.
        let unused_bytes = garbage_bytes.saturating_add(self.disk_free_bytes);
        let wanted_bytes = if self.wanted_bytes <= unused_bytes { self.wanted_bytes } else { 0 };
        let room = unused_bytes.saturating_sub(self.reserve_bytes.max(wanted_bytes)) / 2;
        let by_room = 100_u64.saturating_add(room / (live_bytes / 100).max(1)).max(FULL_PERCENT);
        let percent = self.space_percent.min(if self.is_full { FULL_PERCENT } else { by_room });
        let slack = if self.is_idle || self.is_tight() { 0 } else { self.slack_bytes().min(room) };
        (percent, (live_bytes / 100).saturating_mul(percent.saturating_sub(100)).max(slack))
    }

    /// Returns the bytes that may be written during a round, if the limit allows `garbage_max`.
    fn headroom_bytes(&self, garbage_max: u64) -> u64 {
        // Each round flushes each replica. With a part of the slack, that is about as often as the writes do.
        let least = (garbage_max / HEADROOM_PART_LEAST).max(self.slack_bytes() / HEADROOM_PART);
        match () {
            () if self.is_idle => 0,
            () if self.is_tight() => garbage_max / HEADROOM_PART,
            () => least.max(self.headroom_min_bytes).min(garbage_max / HEADROOM_PART),
        }
    }

    /// Returns how many emptied files may wait for each log to use them. Between two rounds, the writes take
    /// as many as fill the headroom. The limit suits the largest headroom, and a quarter more: a late round frees more
    /// files, and deleting them would make the next one later still.
    pub fn spares_max(&self, plan: &Plan) -> u64 {
        match self.is_idle || self.is_tight() {
            true => 0,
            false => (plan.headroom_max_bytes / 4 * 5 / self.segment_bytes).max(SPARES_MIN),
        }
    }
}

/// The plan for one round.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Plan {
    /// The files to empty.
    pub victims: BTreeSet<FileId>,
    /// Their survivors, at most.
    pub move_bytes: u64,
    /// The bytes that may be written until the round has ended.
    pub headroom_bytes: u64,
    pub headroom_max_bytes: u64,
    /// The bytes by which the files exceed the size at which a round begins.
    pub excess_bytes: u64,
    /// The bytes that rounds could free on a full disk, if all new pointers have replaced others.
    pub garbage_bytes: u64,
    /// The bytes that may be written between two counts, while the log holds more than the live data. Its history is
    /// limited by the size of the data, and without counts each overwrite would seem to add to that.
    pub recount_bytes: Option<u64>,
}

impl Plan {
    /// Chooses the sparsest files, until the limit is kept.
    pub fn of(files: &[FileUse], situation: &Situation) -> Plan {
        let mut own: Vec<&FileUse> = files.iter().filter(|file| !file.is_held).collect();
        // Pointers since the last count may have replaced others, so they do not raise the limit.
        let live_bytes: u64 = own.iter().map(|file| file.counted_bytes).sum();
        let bytes: u64 = own.iter().map(|file| file.bytes).sum();
        let (percent, garbage_max) = situation.limit(live_bytes, bytes.saturating_sub(live_bytes));
        let headroom_bytes = situation.headroom_bytes(garbage_max);
        // The limit allows garbage for the live data in held files too. That gives a small round its headroom.
        let counted_bytes: u64 = files.iter().map(|file| file.counted_bytes).sum();
        let for_held = ((counted_bytes - live_bytes) / 100).saturating_mul(percent.saturating_sub(100));
        let for_held = for_held.min(headroom_bytes).min(garbage_max / HEADROOM_PART - headroom_bytes);
        let begin_at =
            live_bytes.saturating_add(garbage_max) - (headroom_bytes - for_held) - headroom_bytes / 4;
        // A file that is as dense as the limit demands of all files is not the cause.
        let gain_min = GAIN_BYTES_MIN.min(situation.segment_bytes / 2);
        let is_sparse = |file: &FileUse, live_bytes: u64, percent: u64| {
            live_bytes.saturating_mul(percent) < file.bytes * 100 && file.bytes - live_bytes >= gain_min
        };
        let sparse = own.iter().filter(|file| is_sparse(file, file.counted_bytes, FULL_PERCENT));
        // Within the lowest limit, no round would free even the sparse files.
        let garbage_bytes = match live_bytes.saturating_mul(FULL_PERCENT) < bytes.saturating_mul(100) {
            true => sparse.map(|file| file.bytes - file.counted_bytes).sum(),
            false => 0,
        };
        let excess_bytes = bytes.saturating_sub(begin_at);
        let held_bytes: u64 = files.iter().filter(|file| file.is_held).map(|file| file.bytes).sum();
        let recount_bytes =
            (held_bytes > counted_bytes).then(|| headroom_bytes.max(counted_bytes / HEADROOM_PART));
        let mut plan = Plan { headroom_bytes, excess_bytes, garbage_bytes, recount_bytes, ..Plan::default() };
        plan.headroom_max_bytes = garbage_max / HEADROOM_PART;
        if plan.excess_bytes == 0 {
            return plan;
        }
        own.retain(|file| is_sparse(file, file.live_bytes(), percent));
        own.sort_by_key(|file| (file.live_bytes() * 1024 / file.bytes, file.id));
        let mut wanted = plan.excess_bytes + headroom_bytes;
        for file in own {
            // The other half is for writes, flushes and the log. Copies that use the reserve cause refusals until the round
            // ends, so only those of its first file may.
            let uses_reserve = situation.is_full || plan.victims.is_empty();
            let room = if uses_reserve { situation.disk_free_bytes } else { situation.room_bytes() };
            if wanted == 0 || plan.move_bytes + file.live_bytes() > room / 2 {
                break;
            }
            plan.victims.insert(file.id);
            plan.move_bytes += file.live_bytes();
            wanted = wanted.saturating_sub(file.bytes - file.live_bytes());
        }
        plan
    }

    /// True if the files exceed their limit, so that the round must not pause.
    pub fn is_late(&self) -> bool {
        self.headroom_bytes > 0 && self.excess_bytes > self.headroom_bytes
    }

    /// Returns the least headroom for the next round, if `written_bytes` were written during this one. Each pass waits for
    /// several syncs, however little it moves. So fast writes, or a slow disk, need larger rounds.
    pub fn next_headroom_bytes(&self, written_bytes: u64) -> u64 {
        (written_bytes / 8 * 9).max(self.headroom_bytes / 8 * 7)
    }

    /// True if a round that has run for `elapsed`, while `written_bytes` were stored, should pause after it has copied
    /// `copied_bytes`. It aims to end when three quarters of the headroom are used; a round that began late has less.
    pub fn is_ahead(&self, copied_bytes: u64, written_bytes: u64, elapsed: Duration) -> bool {
        let left_bytes =
            (self.headroom_bytes / 4 * 3).saturating_sub(self.excess_bytes).max(self.headroom_bytes / 8);
        let by_writes =
            u128::from(self.move_bytes) * u128::from(written_bytes) / u128::from(left_bytes.max(1));
        let by_time = u128::from(BYTES_PER_S_MIN) * elapsed.as_millis() / 1000;
        self.headroom_bytes > 0 && u128::from(copied_bytes) > by_writes + by_time
    }

    /// True if replicas that have changed should be counted, although there is nothing to move. The last round ended
    /// `since` ago, and worked for `took`; `written_bytes` were stored since it began.
    pub fn is_count_due(&self, is_idle: bool, written_bytes: u64, since: Duration, took: Duration) -> bool {
        let (least, factor) = if is_idle { IDLE_REST } else { BUSY_REST };
        let recount_bytes = self.recount_bytes.filter(|_| since >= took * IDLE_REST.1);
        let written_max = if self.excess_bytes > 0 { Some(self.headroom_bytes) } else { recount_bytes };
        (!is_idle && written_max.is_some_and(|most| written_bytes > most))
            || since >= least.max(took * factor)
    }
}

/// Returns the headroom that is worth a round, given the [`catalog_bytes`](super::ledger::Ledger::catalog_bytes) of each
/// replica that has value files.
pub fn headroom_min_bytes(catalogs: &[Option<u64>], segment_bytes: u64) -> u64 {
    let Some(bytes) = catalogs.iter().copied().sum::<Option<u64>>() else { return u64::MAX };
    let for_reads = CATALOG_FACTOR * bytes + UNCACHED_CATALOG.1 * bytes.saturating_sub(UNCACHED_CATALOG.0);
    for_reads.max(u64_of(catalogs.len()) * segment_bytes / REPLICA_HEADROOM_PART)
}

/// True if the young values should be stored, so that a count finds the values that they have replaced. Few or small ones
/// cause no flush for days. The node has had no write for `idle`, they were last stored for this reason `since` ago, and
/// the last round worked for `took`.
pub fn are_young_due(idle: Duration, since: Duration, took: Duration) -> bool {
    idle >= YOUNG_IDLE_MIN.max(took * IDLE_REST.1) || since >= BUSY_REST.0.max(took * BUSY_REST.1)
}

/// What the collector could do for a disk that fills up, as of its last survey.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Outlook {
    /// The bytes that it may be able to free, and those that writes could still take.
    pub garbage_bytes: u64,
    pub room_bytes: u64,
    /// With this much room, the collector has time to catch up by itself.
    pub ample_bytes: u64,
    pub segment_bytes: u64,
    /// The time that its last round worked.
    pub took: Duration,
}

impl Outlook {
    /// Returns the rate to which the node's writes must slow down, now that they may still take `room_bytes`. The rate
    /// falls with the room, until it matches that of the collector.
    ///
    /// Returns `None` while the collector keeps up: it leaves no more garbage than room. Also if it has nothing to free,
    /// because waiting would only delay the refusal.
    pub fn write_bytes_per_s(&self, room_bytes: u64) -> Option<u64> {
        // The writes since the survey may all be overwrites.
        let garbage_bytes = self.garbage_bytes.saturating_add(self.room_bytes.saturating_sub(room_bytes));
        let is_behind = room_bytes < self.ample_bytes.min(garbage_bytes / 3 * 2);
        let margin_bytes = (MARGIN_SEGMENTS * self.segment_bytes).min(garbage_bytes / 4);
        is_behind.then(|| room_bytes.saturating_sub(margin_bytes) / (ROOM_TIME + 2 * self.took).as_secs())
    }
}

/// True if a file of this size should be merged with others.
pub(super) fn is_small(bytes: u64, segment_bytes: u64) -> bool {
    bytes < (segment_bytes / SMALL_PART).min(SMALL_BYTES_MAX)
}

/// Returns the files that one replica should merge, given the sizes of its files. Each flush may write a small file,
/// and one without garbage is never emptied otherwise.
pub fn small_files(files: impl Iterator<Item = (FileId, u64)>, segment_bytes: u64) -> Vec<FileId> {
    let small: Vec<_> =
        files.filter(|(_, bytes)| is_small(*bytes, segment_bytes)).map(|(id, _)| id).collect();
    if small.len() >= SMALL_FILES_MAX { small } else { Vec::new() }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;
    const BUSY: Situation = Situation {
        space_percent: 200,
        segment_bytes: MIB,
        is_idle: false,
        is_full: false,
        disk_free_bytes: 1 << 40,
        disk_bytes: 1 << 40,
        reserve_bytes: 0,
        wanted_bytes: 0,
        headroom_min_bytes: u64::MAX,
    };
    const IDLE: Situation = Situation { is_idle: true, ..BUSY };

    /// Returns files of 100 MiB with these amounts of live data. Their ids count from 1.
    fn files(live_mib: &[u64]) -> Vec<FileUse> {
        let file = |(id, mib): (u64, &u64)| FileUse {
            id: FileId::from_random(id),
            bytes: 100 * MIB,
            counted_bytes: mib * MIB,
            added_bytes: 0,
            is_held: false,
        };
        (1..).zip(live_mib).map(file).collect()
    }

    fn victims(files: &[FileUse], situation: Situation) -> Vec<u64> {
        Plan::of(files, &situation).victims.iter().map(|file| file.segment()).collect()
    }

    #[test]
    fn the_sparsest_files_are_emptied_until_the_limit_is_kept() {
        assert_eq!(victims(&files(&[100, 1, 100, 100]), BUSY), [0; 0], "within the limit");
        assert_eq!(victims(&files(&[100, 30, 5, 40, 10]), IDLE), [3, 5]);
        assert_eq!(victims(&files(&[100, 30, 5, 40, 10]), BUSY), [2, 3, 5], "writes need headroom");
    }

    #[test]
    fn rounds_grow_until_they_keep_up_with_the_writes() {
        let all = files(&[[80_u64; 60], [60; 60], [20; 60]].concat());
        let plan = |headroom_min_bytes| Plan::of(&all, &Situation { headroom_min_bytes, ..BUSY });
        // Writes go on while the syncs of a round take their time. Beyond that, the round paces itself.
        let settle = |first: u64, during_syncs: u64| {
            (0..30).fold(plan(first), |last, _| {
                plan(last.next_headroom_bytes(during_syncs.max(last.headroom_bytes / 4 * 3)))
            })
        };
        let (slow, fast) = (settle(0, 800 * MIB), settle(u64::MAX, MIB));
        assert_eq!([slow.headroom_bytes / MIB, (fast.headroom_bytes + MIB / 2) / MIB], [900, 300]);
        assert_eq!(BUSY.spares_max(&fast), BUSY.spares_max(&plan(u64::MAX)));
        let late = Plan::of(&files(&[30; 320]), &BUSY);
        assert!(late.is_late() && !slow.is_late());
    }

    #[test]
    fn rounds_with_catalogs_are_small_and_end_below_the_limit() {
        // 9,600 MiB are live, in files of 18,000 MiB.
        let mut all = files(&[[80_u64; 60], [60; 60], [20; 60]].concat());
        let plan = |all: &[FileUse], catalogs: &[Option<u64>]| {
            let headroom_min_bytes = headroom_min_bytes(catalogs, MIB);
            let plan = Plan::of(all, &Situation { headroom_min_bytes, ..BUSY });
            ((plan.headroom_bytes + MIB / 2) / MIB, plan.victims.len())
        };
        let catalogs = [Some(50 * MIB); 2];
        assert_eq!((plan(&all, &[None, Some(0)]), plan(&all, &catalogs)), ((1600, 30), (400, 0)));
        assert_eq!([0, 300].map(|mib| plan(&all, &[Some(mib * MIB)]).0), [300, 1552]);
        all.extend(files(&[0; 190]).split_off(180));
        assert_eq!(plan(&all, &catalogs), (400, 7), "19,000 MiB leave less than the headroom");
        all.extend([FileUse { is_held: true, ..files(&[100])[0] }; 50]);
        assert_eq!(plan(&all, &catalogs), (400, 0), "held data give the headroom");
        all.extend(files(&[0; 192]).split_off(190));
        assert_eq!(plan(&all, &catalogs), (400, 5), "and no more");
    }

    #[test]
    fn dense_and_held_files_stay() {
        let mut all = files(&[0, 0, 5, 5]);
        (all[0].added_bytes, all[1].added_bytes, all[2].is_held) = (95 * MIB, 95 * MIB, true);
        assert_eq!(victims(&all, BUSY), [4]);
        let padded = FileUse { bytes: 4096, counted_bytes: 1024, ..all[3] };
        assert_eq!(victims(&[padded], IDLE), [0; 0], "its copy would be as large");
    }

    #[test]
    fn little_data_may_have_more_garbage_under_load() {
        let large = Situation { segment_bytes: 64 * MIB, ..BUSY };
        assert_eq!(victims(&files(&[10, 10, 10]), large), [0; 0]);
        assert_eq!(victims(&files(&[10, 10, 10]), Situation { is_idle: true, ..large }), [1, 2, 3]);
    }

    #[test]
    fn a_full_disk_allows_less_garbage_and_limits_a_round() {
        let all = files(&[70, 75, 80]);
        let full = |free_mib| Situation { is_full: true, disk_free_bytes: free_mib * MIB, ..IDLE };
        assert_eq!((victims(&all, IDLE), victims(&all, full(1000))), (vec![], vec![1, 2, 3]));
        assert_eq!(victims(&files(&[100, 96, 97, 100]), full(1000)), [2], "a few deletes suffice");
        assert_eq!((victims(&all, full(200)), victims(&all, full(100))), (vec![1], vec![]));
    }

    #[test]
    fn a_round_begins_before_garbage_reaches_the_reserve() {
        let all = files(&[70, 75, 80, 95]);
        let tight =
            |reserve_mib| Situation { disk_free_bytes: 400 * MIB, reserve_bytes: reserve_mib * MIB, ..BUSY };
        assert_eq!((victims(&all, tight(0)), victims(&all, tight(390))), (vec![], vec![1]));
        let sparse = files(&[5, 10, 20, 20]);
        assert_eq!(victims(&sparse, tight(340)), [1, 2], "the copies leave room for writes");
    }

    #[test]
    fn garbage_stays_away_while_a_snapshot_waits_for_room() {
        let count = |wanted_mib: u64| {
            let (disk_free_bytes, wanted_bytes) = (500 * MIB, wanted_mib * MIB);
            victims(&files(&[70; 10]), Situation { disk_free_bytes, wanted_bytes, ..BUSY }).len()
        };
        assert_eq!(count(0), 0);
        assert_eq!(count(600), 3, "the copies take up to half of the free space");
        assert_eq!(count(801), 0, "it would not fit anyway");
    }

    #[test]
    fn writes_slow_down_only_for_garbage_that_takes_the_last_room() {
        let rate = |garbage_mib: u64, surveyed_mib: u64, room_mib: u64| {
            let (garbage_bytes, room_bytes) = (garbage_mib * MIB, surveyed_mib * MIB);
            let (ample_bytes, took) = (1000 * MIB, Duration::from_secs(3));
            let outlook = Outlook { garbage_bytes, room_bytes, ample_bytes, segment_bytes: 5 * MIB, took };
            outlook.write_bytes_per_s(room_mib * MIB).map(|bytes| bytes / MIB)
        };
        assert_eq!(rate(500, 500, 400), None, "the collector keeps up");
        assert_eq!(rate(100_000, 1000, 1000), None, "a mass deletion on an ample disk");
        assert_eq!(rate(0, 1, 1), None, "nothing can be freed");
        assert_eq!(
            [rate(500, 200, 200), rate(500, 200, 20), rate(0, 500, 100)],
            [Some(18), Some(0), Some(8)]
        );
        assert_eq!(Plan::of(&files(&[100, 100, 90]), &BUSY).garbage_bytes, 10 * MIB);
        let kept = Plan::of(&files(&[100, 100, 100, 97]), &Situation { is_full: true, ..IDLE });
        assert_eq!((kept.victims.len(), kept.garbage_bytes), (0, 0), "no round frees it");
    }

    #[test]
    fn a_round_keeps_step_with_the_writes() {
        let plan = Plan { move_bytes: 100 * MIB, headroom_bytes: 400 * MIB, ..Plan::default() };
        assert!(plan.is_ahead(51 * MIB, 150 * MIB, Duration::ZERO));
        assert!(!plan.is_ahead(49 * MIB, 150 * MIB, Duration::ZERO));
        assert!(!plan.is_ahead(39 * MIB, 0, Duration::from_secs(10)), "it ends without writes too");
        let late = |excess_bytes| Plan { excess_bytes, ..plan.clone() };
        assert!(!late(150 * MIB).is_ahead(99 * MIB, 150 * MIB, Duration::ZERO));
        assert!(!late(900 * MIB).is_ahead(99 * MIB, 50 * MIB, Duration::ZERO));
        assert!(
            late(900 * MIB).is_ahead(99 * MIB, MIB, Duration::ZERO),
            "a mass deletion does not end the pauses"
        );
    }

    #[test]
    fn young_values_are_stored_also_under_a_trickle_of_writes() {
        let is_due = |idle, since, took| {
            let [idle, since, took] = [idle, since, took].map(Duration::from_secs);
            are_young_due(idle, since, took)
        };
        assert!(is_due(5, 0, 0) && is_due(0, 20, 0) && is_due(0, 300, 3));
        assert!(!is_due(4, 19, 0) && !is_due(29, 299, 3), "counts take a small part of the time");
    }

    #[test]
    fn data_are_counted_while_the_log_holds_more_than_their_size() {
        let is_due = |held: usize, written_mib: u64, since_s: u64| {
            let mut files = files(&[100; 6]);
            files.extend(vec![FileUse { counted_bytes: 0, is_held: true, ..files[0] }; held]);
            Plan::of(&files, &BUSY).is_count_due(
                false,
                written_mib * MIB,
                Duration::from_secs(since_s),
                Duration::from_secs(1),
            )
        };
        assert_eq!([is_due(6, 1_000, 10), is_due(7, 100, 10), is_due(7, 101, 10)], [false, false, true]);
        assert!(!is_due(7, 1_000, 9), "counts take a small part of the time");
    }

    #[test]
    fn spares_last_until_the_next_round() {
        let plan = Plan { headroom_max_bytes: 40 * MIB, ..Plan::default() };
        assert_eq!((BUSY.spares_max(&plan), IDLE.spares_max(&plan)), (50, 0));
    }

    #[test]
    fn many_small_files_are_merged() {
        let small = |count: u64| (1..=count).map(|id| (FileId::from_random(id), 4096));
        assert_eq!(small_files(small(31), 64 * MIB).len(), 0);
        assert_eq!(small_files(small(40).chain([(FileId::from_random(99), MIB)]), 64 * MIB).len(), 40);
    }
}
