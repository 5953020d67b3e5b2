//! `ringkv backup verify`: names the bad objects, and the times that they affect.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context, Result, anyhow};
use engine_backup::audit::Stop;
use engine_backup::names::DESCRIPTOR;
use engine_backup::rebuild::RebuildError;
use futures_lite::future;
use serde_json::json;

use super::get::{build, temporary_dir};
use super::location::KeyFile;
use super::reader::{Opened, needs_lost_value};
use super::survey::{Journal, Survey};
use super::{Place, time};
use crate::cli::executor;

/// Surveys a backup, and rebuilds the shards whose bases lack values in `work_dir`, as a restore would.
async fn survey(backup: &Opened, journal: &Journal, work_dir: Option<&Path>) -> Result<Survey> {
    let mut tried = BTreeSet::new();
    loop {
        let (mut survey, stops) = (Survey::of(backup, journal, None).await?, backup.stops.borrow().len());
        for ((shard, base), (source, chain)) in std::mem::take(&mut survey.trials) {
            if !tried.insert((shard, base, source.cut.wall_ms)) {
                continue;
            }
            let dir = temporary_dir(work_dir)?;
            match build(backup, &source, &[shard], &[(shard, chain)].into(), &dir.path().join("shards")).await
            {
                Err(error) if !needs_lost_value(&error) => {
                    return Err(error.context(format!("cannot check shard {shard}, whose copy lacks values")));
                }
                _ => {}
            }
        }
        if backup.stops.borrow().len() == stops {
            return Ok(survey);
        }
    }
}

fn describe(Stop { base, shard, index }: Stop) -> String {
    RebuildError::NeedsLostValue { shard, index, base }.to_string()
}

pub(super) async fn run(
    place: &Place,
    key: &KeyFile,
    journal: Option<PathBuf>,
    work_dir: Option<PathBuf>,
) -> Result<ExitCode> {
    let backup = Opened::open(place.open()?, key.read()?).await?;
    let open = |path: PathBuf| {
        Journal::open(path.clone(), backup.seal.id)
            .with_context(|| format!("cannot use the journal {}", path.display()))
    };
    let journal = journal.map(open).transpose()?.unwrap_or_default();
    let interrupted = async { executor::interrupted().await.and(Err(anyhow!("interrupted"))) };
    let Survey { objects, problems, intact, affected, .. } =
        future::or(interrupted, survey(&backup, &journal, work_dir.as_deref())).await?;
    journal.remove()?;
    let mut problems = Vec::from_iter(problems.into_iter().map(|(_, text)| text));
    problems
        .extend(backup.lacks_descriptor.then(|| format!("the object {DESCRIPTOR} is missing or damaged")));
    problems.extend(backup.stops.take().into_iter().filter(|_| !affected.is_empty()).map(describe));
    // An upload that has not ended affects only the times after it.
    let complete_ms = backup.catalog.find(None).map(|log| log.name.last_ms);
    if problems.is_empty() && affected.iter().any(|(times, _)| Some(*times.start()) <= complete_ms) {
        problems.push("entries are missing between the objects".to_owned());
    } else if problems.is_empty() && intact.is_empty() {
        problems.push(time::unrestorable(&backup.catalog, None));
    }
    let span = |times: &RangeInclusive<u64>| json!({ "from_ms": times.start(), "until_ms": times.end() });
    let lacking = |(times, shards): &(_, Vec<u32>)| {
        let mut document = span(times);
        document["shards"] = if shards.is_empty() { json!(null) } else { json!(shards) };
        document
    };
    let document = json!({
        "objects": objects, "problems": problems,
        "intervals": Vec::from_iter(intact.iter().map(span)), "affected": Vec::from_iter(affected.iter().map(lacking)),
    });
    place.output.show(&document, || {
        let mut lines = problems.clone();
        lines.extend(affected.iter().map(|(times, shards)| {
            match Vec::from_iter(shards.iter().map(u32::to_string)) {
                shards if shards.is_empty() => format!("lost: {}", time::interval(times)),
                shards => format!(
                    "restorable only with --partial, without shard {}: {}",
                    shards.join(", "),
                    time::interval(times)
                ),
            }
        }));
        match problems.is_empty() {
            true => lines
                .push(format!("all {objects} objects are intact; restorable: {}", time::intervals(&intact))),
            false => {
                lines.extend(intact.iter().map(|times| format!("restorable: {}", time::interval(times))))
            }
        }
        lines.join("\n")
    });
    if !problems.is_empty() {
        eprintln!(
            "ringkv: start `backup run` or `create` once with --full, so that later instants need no damaged object; `verify` \
             reports those until they are pruned"
        );
    }
    Ok(ExitCode::from(u8::from(!problems.is_empty())))
}
