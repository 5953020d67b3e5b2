//! Decides which shard gets a base next, and when.

use engine_base::width::usize_of;

use super::bases::Job;
use super::{Settings, Shipper};
use crate::header::{Base, Chain, Shard};
use crate::names::BaseName;

/// The number of bases that are read at once while shards have none, at least.
const BASES_MIN: usize = 2;
/// So many nodes add one base that is read or renewed at a time, up to a limit. Each takes about 50 MiB.
const NODES_PER_BASE: usize = 3;
const BASES_MAX: usize = 10;
/// Limits on the pause after a failed base. It doubles if parts were stored, because each attempt stores them again.
const FAILED_BASE_PAUSE_MS: (u64, u64) = (2000, 3_600_000);
/// Bases are renewed when the entries since then exceed all bases by this factor. That bounds the work of a restore.
const RENEWAL_FACTOR: u64 = 4;
/// The default rate of a base that only replaces another one.
const RENEWAL_BYTES_PER_S: u64 = 32 << 20;

impl Shipper {
    /// Begins a base of a shard that has none, or else renews the oldest one.
    pub(super) fn begin_base(&mut self, now: u64) {
        let Settings { renewal_ms: (age_ms_min, age_ms_max), renewal_bytes_min, base_bytes_per_s, .. } =
            self.settings;
        let (wall_ms, log_bytes) = (self.cutter.wall_ms, self.header.log_bytes);
        let renewals_max = (self.map.nodes.len() / NODES_PER_BASE).clamp(1, BASES_MAX);
        let jobs_max = if base_bytes_per_s.is_some() { 1 } else { renewals_max.max(BASES_MIN) };
        if self.jobs.len() >= jobs_max || self.abandoned_puts > 0 || wall_ms == 0 || now < self.base_due_at {
            return;
        }
        let base_of = |shard: &Shard| shard.chain.as_ref().map(|chain| chain.base);
        let bases_bytes: u64 = self.header.shards.iter().filter_map(base_of).map(|base| base.bytes).sum();
        let is_outdated = |Chain { base, parents }: &Chain| {
            let is_far = log_bytes - base.log_bytes > (RENEWAL_FACTOR * bases_bytes).max(renewal_bytes_min);
            let age_ms = wall_ms.saturating_sub(base.wall_ms);
            // A restore loads the whole base of an ancestor for each child.
            let is_costly = is_far || !parents.is_empty();
            self.jobs.len() < renewals_max && (age_ms >= age_ms_max || (is_costly && age_ms >= age_ms_min))
        };
        let due =
            (1..).zip(self.header.shards.iter().zip(&self.tails)).filter_map(|(number, (shard, tail))| {
                let is_free = now >= tail.base_due_at
                    && shard.newer.is_none()
                    && self.jobs.iter().all(|job| job.shard != number);
                let index = shard.last.filter(|_| is_free && shard.chain.as_ref().is_none_or(is_outdated))?;
                Some((
                    base_of(shard).map(|base| base.name),
                    number,
                    index,
                    self.map.shard(number)?.slots?.first,
                ))
            });
        let Some((replaced, shard, index, first_slot)) = due.min() else { return };
        self.bases_begun += 1;
        let name = BaseName { sequence: self.sequence, owner: self.owner, number: self.bases_begun };
        let base = Base { name, index, parts: 0, bytes: 0, wall_ms, log_bytes };
        let (job, call) =
            Job::begin(shard, first_slot, base, base_bytes_per_s.or(replaced.map(|_| RENEWAL_BYTES_PER_S)));
        self.jobs.push(job);
        self.effects.push(call);
    }

    /// Gives up the base that is being read of a shard. Pruning deletes its parts.
    pub(super) fn end_base(&mut self, shard: u32, now: u64) {
        for mut job in self.jobs.extract_if(.., |job| job.shard == shard) {
            let tail = &mut self.tails[usize_of(shard - 1)];
            let pause_ms = tail.base_pause_ms * if job.base.parts > 0 { 2 } else { 1 };
            tail.base_pause_ms = pause_ms.clamp(FAILED_BASE_PAUSE_MS.0, FAILED_BASE_PAUSE_MS.1);
            tail.base_due_at = now + tail.base_pause_ms;
            self.abandoned_puts += job.puts;
            self.effects.extend(job.close());
        }
    }
}
