//! The retention of a backup, and its pruning.
//!
//! Invariant: only a stored retention deletes anything, and it becomes shorter only with the operator's consent.

use std::time::Duration;

use anyhow::Result;
use clap::Args;
use engine_backup::catalog::Catalog;
use engine_backup::names::{Keep, Pruning};
use net::notation;

use super::location::Location;
use super::time;
use crate::cli::Usage;
use crate::cli::recover::confirmed;

#[derive(Debug, Args)]
pub struct Retention {
    /// How far before the newest instant all others stay restorable, such as 14d or 12h. Marked instants always stay. The
    /// backup stores this. Default: the stored time; without one, nothing is deleted.
    #[arg(long, value_name = "TIME", value_parser = keep)]
    pub(super) keep: Option<u64>,
    /// Shorten the restorable time without a question.
    #[arg(long, requires = "keep")]
    yes: bool,
}

impl Retention {
    /// Stores the given retention, also in the catalog. Returns false if the operator has not agreed to it.
    pub(super) async fn store(&self, location: &Location, catalog: &mut Catalog) -> Result<bool> {
        let stored = catalog.keeps.last().copied();
        let Some(ms) = self.keep.filter(|ms| stored.is_none_or(|it| it.ms != *ms)) else { return Ok(true) };
        let intervals = catalog.intervals();
        let span_ms =
            intervals.first().zip(intervals.last()).map_or(0, |(first, last)| last.end() - first.start());
        let (is_shorter, before) = match stored {
            Some(stored) => (ms < stored.ms, format!("keeps {}", length(stored.ms))),
            None => (ms < span_ms, format!("has {}", length(span_ms))),
        };
        let question =
            format!("{location} {before} of instants, and --keep shortens that to {}.", length(ms));
        if is_shorter && !self.yes && !confirmed(&question)? {
            return Ok(false);
        }
        let keep = Keep { number: stored.map_or(1, |it| it.number.saturating_add(1)), ms };
        location.put(&keep.to_string(), Vec::new()).await?;
        // A shorter one must not count again if this one is lost.
        let former = std::mem::replace(&mut catalog.keeps, vec![keep]);
        location.delete(former.iter().map(Keep::to_string).collect()).await.map(|()| true)
    }
}

/// Deletes what neither a mark nor an instant of the last `keep_ms` needs. Returns the number of objects.
pub(super) async fn prune(
    location: &Location,
    catalog: &Catalog,
    keep_ms: u64,
    dry_run: bool,
) -> Result<usize> {
    // If the nodes' clocks have jumped ahead, the newest instant would leave all others behind.
    let ahead_ms = catalog.newest().map_or(0, |log| log.last_ms).saturating_sub(time::now_ms());
    let keep_ms = keep_ms.saturating_add(ahead_ms);
    let groups = catalog.prunable(keep_ms);
    let count: usize = groups.iter().map(Vec::len).sum();
    if dry_run || count == 0 {
        return Ok(count);
    }
    let pruning = Pruning(catalog.needed(keep_ms).max(catalog.pruned_before()));
    let name = pruning.to_string();
    // A full disk may take even an empty object only after the deletions.
    let is_stored = catalog.prunings.contains(&pruning) || location.put(&name, Vec::new()).await.is_ok();
    for names in groups {
        location.delete(names).await?;
    }
    if !is_stored {
        location.put(&name, Vec::new()).await?;
    }
    let former = catalog.prunings.iter().filter(|it| **it != pruning).map(Pruning::to_string);
    location.delete(former.collect()).await.map(|()| count)
}

/// Says what a backup keeps.
pub(super) fn describe(catalog: &Catalog) -> String {
    match catalog.keeps.last() {
        Some(keep) => {
            let marked = if catalog.marks.is_empty() { "" } else { ", and the marked ones" };
            format!("keeps the instants of the last {}{marked}", length(keep.ms))
        }
        None => "keeps all instants, because no --keep was given".to_owned(),
    }
}

fn length(ms: u64) -> String {
    let units = [(86_400_000, "day"), (3_600_000, "hour"), (60_000, "minute")];
    let fits =
        |(unit_ms, _): &(u64, &str)| ms >= *unit_ms && (ms.is_multiple_of(*unit_ms) || ms >= 10 * unit_ms);
    let (unit_ms, unit) = units.into_iter().find(fits).unwrap_or((1000, "second"));
    format!("{} {unit}{}", ms / unit_ms, if ms / unit_ms == 1 { "" } else { "s" })
}

fn keep(text: &str) -> Result<u64, Usage> {
    // A forgotten unit would delete nearly all.
    if text.trim_end().ends_with(|last: char| last.is_ascii_digit()) {
        return Err(Usage(format!("`{text}` needs a unit, as in 14d or 12h")));
    }
    let time = notation::duration(text, Duration::from_secs(1)).map_err(Usage)?;
    Ok(u64::try_from(time.as_millis()).unwrap_or(u64::MAX))
}
