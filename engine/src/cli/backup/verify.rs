//! `ringkv backup verify`: reads and authenticates every object that a listed time needs.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context, Result, ensure};
use engine_backup::Damage;
use engine_backup::audit::Audit;
use engine_backup::catalog::{Catalog, Log};
use engine_backup::header::Header;
use engine_backup::seal::Seal;
use engine_backup::section::{self, MAIN};
use engine_backup::shipper::Settings;
use engine_node::width::u64_of;
use futures_util::{StreamExt, stream};
use serde_json::json;

use super::location::{BadObject, KeyFile, Location, damaged};
use super::{Place, time};
use crate::cli::progress::{self, Unit};

/// Number of objects that are read at once.
const READS: usize = 8;

/// The first and last index of each shard's entries in an object.
type Runs = Vec<(u32, u64, u64)>;

/// The intact objects, in a file: a line that names the backup, then a line of JSON for each.
#[derive(Default)]
struct Journal {
    file: Option<(PathBuf, File)>,
    earlier: BTreeMap<String, Runs>,
}

impl Journal {
    fn open(path: PathBuf, backup: u64) -> Result<Journal> {
        let title = format!("ringkv backup verify {backup}");
        let mut file = File::options().read(true).append(true).create(true).open(&path)?;
        let text = io::read_to_string(&file)?;
        let mut lines = text.lines();
        ensure!(
            lines.next().is_none_or(|first| first == title),
            "it is not one of this backup; choose another file"
        );
        // The last line may be incomplete.
        writeln!(file, "{}", if text.is_empty() { &title } else { "" })?;
        Ok(Journal {
            file: Some((path, file)),
            earlier: lines.flat_map(serde_json::from_str::<(String, Runs)>).collect(),
        })
    }

    fn note(&self, name: &str, runs: &Runs) -> Result<()> {
        let Some((path, file)) = &self.file else { return Ok(()) };
        let line = format!("{}\n", json!((name, runs)));
        (&*file).write_all(line.as_bytes()).with_context(|| format!("cannot write {}", path.display()))
    }
}

pub(super) async fn run(place: &Place, key: &KeyFile, journal: Option<PathBuf>) -> Result<ExitCode> {
    let location = &place.open()?;
    let descriptor = location.existing().await?;
    let seal = &descriptor.seal(key.read()?)?;
    let open = |path: PathBuf| {
        Journal::open(path.clone(), descriptor.id)
            .with_context(|| format!("cannot use the journal {}", path.display()))
    };
    let journal = &journal.map(open).transpose()?.unwrap_or_default();
    let catalog = location.catalog().await?;
    let bar = progress::bar("verifying", Some(catalog.bytes), Unit::Bytes);
    let (mut problems, mut audit, mut bases) = (Vec::new(), Audit::default(), BTreeMap::new());
    problems.extend(catalog.find(None).err().map(|why| time::unrestorable(&catalog, None, why)));
    problems.extend(holes(&catalog));
    let mut logs = stream::iter(&catalog.logs)
        .map(|log| async move { (log, summary(location, seal, log, journal).await) })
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
    let part_bytes = Settings::STANDARD.part_bytes;
    let read_part = |name: String| async move {
        if journal.earlier.contains_key(&name) {
            return Ok(part_bytes);
        }
        let rows = location.main_section(seal, &name).await?;
        let bytes = u64_of(rows.len());
        section::rows(rows).map_err(damaged(&name))?;
        journal.note(&name, &Runs::new()).map(|()| bytes)
    };
    let mut parts = stream::iter(parts).map(read_part).buffered(READS);
    while let Some(read) = parts.next().await {
        bar.inc(unless_bad(read, &mut problems)?.unwrap_or(0));
    }
    bar.finish_and_clear();
    journal.file.iter().try_for_each(|(path, _)| fs::remove_file(path))?;
    let objects = u64_of(catalog.logs.len()) + bases.values().sum::<u64>();
    place.output.show(&json!({ "objects": objects, "problems": problems }), || match problems.is_empty() {
        true => format!("all {objects} objects are intact; restorable: {}", time::intervals(&catalog)),
        false => problems.join("\n"),
    });
    if !problems.is_empty() {
        eprintln!(
            "ringkv: start `backup run` or `create` once with --full, so that later instants need no damaged object; `verify` \
             reports those until they are pruned"
        );
    }
    Ok(ExitCode::from(u8::from(!problems.is_empty())))
}

/// Describes the log objects that are missing between others.
fn holes(catalog: &Catalog) -> impl Iterator<Item = String> {
    // An interrupted pruning leaves holes among the objects that no listed time needs.
    let first = catalog.logs.iter().find(|log| log.lacks.is_none() && log.name.has_cuts());
    let pruned = catalog.logs.partition_point(|log| Some(log.name.sequence) < first.map(|it| it.name.needs));
    let holes =
        catalog.logs[pruned..].windows(2).filter(|pair| pair[1].name.sequence != pair[0].name.sequence + 1);
    holes.map(|pair| format!("the log objects between {} and {} are missing", pair[0].name, pair[1].name))
}

async fn summary(location: &Location, seal: &Seal, log: &Log, journal: &Journal) -> Result<(Header, Runs)> {
    let name = log.name.to_string();
    if let Some(runs) = journal.earlier.get(&name) {
        return Ok((location.header(seal, log.name).await?, runs.clone()));
    }
    let mut sections = location.read(seal, &name, |_| true).await?;
    let decode = || {
        let header = Header::decode(&sections.remove(&MAIN).ok_or(Damage::Changed)?)?;
        let runs = sections.into_iter().map(|(shard, bytes)| {
            let entries = section::entries(bytes)?;
            let (first, last) = entries.first().zip(entries.last()).ok_or(Damage::Malformed)?;
            Ok((shard, first.index.0, last.index.0))
        });
        Ok((header, runs.collect::<Result<_, Damage>>()?))
    };
    let (header, runs) = decode().map_err(damaged(&name))?;
    journal.note(&name, &runs).map(|()| (header, runs))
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
