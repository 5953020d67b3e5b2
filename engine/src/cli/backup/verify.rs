//! `ringkv backup verify`: reads and authenticates every object that a listed time needs.

use std::collections::BTreeMap;
use std::process::ExitCode;

use anyhow::Result;
use engine_backup::Damage;
use engine_backup::audit::Audit;
use engine_backup::catalog::Log;
use engine_backup::header::Header;
use engine_backup::seal::Seal;
use engine_backup::section::{self, MAIN};
use engine_node::width::u64_of;
use futures_util::{StreamExt, stream};
use serde_json::json;

use super::location::{BadObject, KeyFile, Location, damaged};
use super::{Place, time};
use crate::cli::progress::{self, Unit};

/// Number of objects that are read at once.
const READS: usize = 8;

/// The header of a log object, and the first and last index of each shard's entries.
type Summary = (Header, Vec<(u32, u64, u64)>);

pub(super) async fn run(place: &Place, key: &KeyFile) -> Result<ExitCode> {
    let location = &place.open()?;
    let seal = &location.existing().await?.seal(key.read()?)?;
    let catalog = location.catalog().await?;
    let bar = progress::bar("verifying", Some(catalog.bytes), Unit::Bytes);
    let (mut problems, mut audit, mut bases) = (Vec::new(), Audit::default(), BTreeMap::new());
    problems.extend(catalog.find(None).err().map(|why| time::unrestorable(&catalog, None, why)));
    // An interrupted pruning leaves holes among the objects that no listed time needs.
    let first = catalog.logs.iter().find(|log| log.lacks.is_none() && log.name.has_cuts());
    let pruned = catalog.logs.partition_point(|log| Some(log.name.sequence) < first.map(|it| it.name.needs));
    for pair in
        catalog.logs[pruned..].windows(2).filter(|pair| pair[1].name.sequence != pair[0].name.sequence + 1)
    {
        problems.push(format!("the log objects between {} and {} are missing", pair[0].name, pair[1].name));
    }
    let mut logs = stream::iter(&catalog.logs)
        .map(|log| async move { (log, summary(location, seal, log).await) })
        .buffered(READS);
    while let Some((log, read)) = logs.next().await {
        bar.inc(log.bytes);
        let Some((header, runs)) = unless_bad(read, &mut problems)? else { continue };
        runs.into_iter().for_each(|(shard, first, last)| audit.add(shard, first..=last));
        if log.lacks.is_none() && log.name.has_cuts() {
            // One bad object makes all later ones lack entries.
            let lacking = audit.lacking(&header).filter(|_| problems.is_empty());
            problems.extend(
                lacking.map(|shard| format!("entries of shard {shard} that {} needs are missing", log.name)),
            );
            bases.extend(
                header
                    .shards
                    .iter()
                    .flat_map(|it| &it.chain)
                    .map(|chain| (chain.base.name, chain.base.parts)),
            );
        }
    }
    let parts = bases.iter().flat_map(|(name, parts)| (0..*parts).map(move |part| name.part(part)));
    let read_part = |name: String| async move {
        let rows = location.main_section(seal, &name).await?;
        let bytes = u64_of(rows.len());
        section::rows(rows).map_err(damaged(&name))?;
        Ok(bytes)
    };
    let mut parts = stream::iter(parts).map(read_part).buffered(READS);
    while let Some(read) = parts.next().await {
        bar.inc(unless_bad(read, &mut problems)?.unwrap_or(0));
    }
    bar.finish_and_clear();
    let objects = u64_of(catalog.logs.len()) + bases.values().sum::<u64>();
    place.output.show(&json!({ "objects": objects, "problems": problems }), || match problems.is_empty() {
        true => format!("all {objects} objects are intact; restorable: {}", time::intervals(&catalog)),
        false => problems.join("\n"),
    });
    Ok(ExitCode::from(u8::from(!problems.is_empty())))
}

async fn summary(location: &Location, seal: &Seal, log: &Log) -> Result<Summary> {
    let mut sections = location.read(seal, &log.name.to_string(), |_| true).await?;
    let decode = || {
        let header = Header::decode(&sections.remove(&MAIN).ok_or(Damage::Changed)?)?;
        let runs = sections.into_iter().map(|(shard, bytes)| {
            let entries = section::entries(bytes)?;
            let (first, last) = entries.first().zip(entries.last()).ok_or(Damage::Malformed)?;
            Ok((shard, first.index.0, last.index.0))
        });
        Ok((header, runs.collect::<Result<_, Damage>>()?))
    };
    Ok(decode().map_err(damaged(&log.name))?)
}

/// A bad object is a finding. Any other error says nothing about the backup.
fn unless_bad<T>(read: Result<T>, problems: &mut Vec<String>) -> Result<Option<T>> {
    match read {
        Err(error) if error.is::<BadObject>() => {
            problems.push(error.to_string());
            Ok(None)
        }
        read => read.map(Some),
    }
}
