//! Reads and authenticates every object of a backup, and finds out which instants the intact ones restore.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, Write};
use std::ops::RangeInclusive;
use std::path::PathBuf;

use anyhow::{Context, Result, ensure};
use engine_backup::Damage;
use engine_backup::audit::Audit;
use engine_backup::catalog::{Kept, Log, PAUSE_MS_MAX};
use engine_backup::header::{Base, Chain, Cut, Header};
use engine_backup::names::{BaseName, KEEPS, LOGS, LogName, MARKS};
use engine_backup::plan::Source;
use engine_backup::section::{self, MAIN};
use engine_node::store::values::stand_in;
use futures_util::{StreamExt, stream};
use indicatif::ProgressBar;
use serde_json::json;

use super::location::{BadObject, damaged, unless_bad};
use super::reader::{Detours, Opened};
use crate::cli::progress::{self, Unit};

/// Number of objects that are read at once.
const READS: usize = 8;

#[derive(Default)]
pub(in crate::cli) struct Survey {
    pub objects: u64,
    /// The bad objects, each with its sequence.
    pub problems: Vec<(u64, String)>,
    /// The times that restore whole.
    pub intact: Vec<RangeInclusive<u64>>,
    /// The others, each with the shards that it lacks; none if its cuts themselves are lost.
    pub affected: Vec<(RangeInclusive<u64>, Vec<u32>)>,
    /// The ways to the cut that was asked for.
    pub chains: Detours,
    /// The bases that have stand-ins. Only a rebuild shows whether a later entry needs one of their values.
    with_stand_ins: BTreeSet<BaseName>,
    /// For each shard that is restored from such a base: the last cut for which it is, and the way there.
    pub trials: BTreeMap<(u32, BaseName), (Source, Chain)>,
    /// True if a process that prunes without a stored retention may have written the first intact header.
    begins_old: Option<bool>,
}

/// What a log object has left to decide at the end of its history, when all bases are known.
enum Verdict {
    Intact,
    Unreadable,
    Open(Vec<Cut>),
}

/// The intact parts of a log object, and the fault of the others.
struct Summary {
    header: Option<Header>,
    runs: Runs,
    bad: Option<BadObject>,
}

/// The first and last index of each shard's entries in an object.
type Runs = Vec<(u32, u64, u64)>;

/// The intact objects, in a file: a line that names the backup, then a line of JSON for each.
#[derive(Default)]
pub(in crate::cli) struct Journal {
    file: Option<(PathBuf, File)>,
    earlier: BTreeMap<String, Runs>,
}

impl Journal {
    pub fn open(path: PathBuf, backup: u64) -> Result<Journal> {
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

    pub fn remove(self) -> io::Result<()> {
        self.file.iter().try_for_each(|(path, _)| fs::remove_file(path))
    }

    fn note(&self, name: &str, runs: &Runs) -> Result<()> {
        let Some((path, file)) = &self.file else { return Ok(()) };
        let line = format!("{}\n", json!((name, runs)));
        (&*file).write_all(line.as_bytes()).with_context(|| format!("cannot write {}", path.display()))
    }
}

impl Survey {
    pub async fn of(backup: &Opened, journal: &Journal, wanted: Option<&Source>) -> Result<Survey> {
        let (catalog, mut survey, mut verdicts) = (&backup.catalog, Survey::default(), Vec::new());
        let bar = progress::bar("verifying", Some(catalog.bytes), Unit::Bytes);
        for logs in catalog.histories() {
            let (audit, found) = survey.read(backup, logs, journal, &bar).await?;
            if let Some(source) = wanted.filter(|source| logs.iter().any(|log| log.name == source.log)) {
                let chain = |(shard, index)| Some((shard, audit.chain(shard, index)?));
                survey.chains = source.cut.indexes().filter_map(chain).collect();
            }
            verdicts.push((audit, found));
        }
        bar.finish_and_clear();
        let complete = catalog.without_overtakers();
        let firsts = complete.first().map(|log| log.name.needs).into_iter();
        for (expected, log) in firsts.chain(complete.iter().map(|log| log.name.sequence + 1)).zip(complete) {
            if log.name.sequence > expected {
                let text = format!(
                    "the log objects from {LOGS}/{expected:012}-… to before {} are missing",
                    log.name
                );
                survey.problems.push((log.name.sequence - 1, text));
            }
        }
        // A pruning may be in progress, or may have run meanwhile.
        let mut kept = Kept::default();
        if !survey.problems.is_empty() {
            let now = backup.location.list(&[KEEPS, LOGS, MARKS], 0).await?;
            if !now.keeps.is_empty() || survey.begins_old != Some(false) {
                kept = now.unpruned();
            }
            survey.problems.retain(|(sequence, _)| kept.has(*sequence));
        }
        let lost = |name: &str| format!("the log object with the instant of the mark {name} is missing");
        survey.problems.extend(catalog.lost_marks().map(|mark| (0, lost(&mark.name))));
        survey.judge(verdicts, &kept);
        Ok(survey)
    }

    /// Reads the objects of one history.
    async fn read(
        &mut self,
        backup: &Opened,
        logs: &[Log],
        journal: &Journal,
        bar: &ProgressBar,
    ) -> Result<(Audit, Vec<(LogName, Verdict)>)> {
        let (mut audit, mut verdicts) = (Audit::avoiding(backup.stops.borrow().clone()), Vec::new());
        let read = |log| async move { (log, summary(backup, log, journal).await) };
        let mut summaries = stream::iter(logs).map(read).buffered(READS);
        while let Some((log, summary)) = summaries.next().await {
            let Summary { header, runs, bad } = summary?;
            bar.inc(log.bytes);
            self.objects += 1;
            self.begins_old = self.begins_old.or(header.as_ref().map(Header::may_be_old));
            self.problems.extend(bad.map(|bad| (log.name.sequence, bad.to_string())));
            runs.into_iter().for_each(|(shard, first, last)| audit.add(shard, first..=last));
            for (shard, base) in header.iter().flat_map(|header| audit.add_header(header)).collect::<Vec<_>>()
            {
                if self.read_base(backup, base, journal).await? {
                    audit.add_base(shard, base);
                }
                bar.inc(base.bytes);
            }
            for cut in header.iter().flat_map(|header| &header.cuts) {
                self.plan_trials(&audit, (backup.seal.id, log.name), cut);
            }
            let verdict = match header {
                None => Verdict::Unreadable,
                Some(header) if header.cuts.iter().all(|cut| audit.lacking(cut).is_empty()) => {
                    Verdict::Intact
                }
                Some(header) => Verdict::Open(header.cuts),
            };
            verdicts.push((log.name, verdict));
        }
        Ok((audit, verdicts))
    }

    fn plan_trials(&mut self, audit: &Audit, (backup, log): (u64, LogName), cut: &Cut) {
        for (shard, index) in cut.indexes().filter(|_| !self.with_stand_ins.is_empty()) {
            if let Some(chain) =
                audit.chain(shard, index).filter(|it| self.with_stand_ins.contains(&it.base.name))
            {
                let source = Source { backup, log, cut: cut.clone(), lost: Vec::new() };
                self.trials.insert((shard, chain.base.name), (source, chain));
            }
        }
    }

    /// Returns true if all parts are intact.
    async fn read_base(&mut self, backup: &Opened, base: Base, journal: &Journal) -> Result<bool> {
        let has_stand_ins = &Cell::new(false);
        let read = |name: String| async move {
            if !journal.earlier.contains_key(&name) {
                let rows = section::rows(backup.location.main_section(&backup.seal, &name).await?)
                    .map_err(damaged(&name))?;
                if rows.iter().any(|(_, record)| stand_in::parse(record).is_some()) {
                    // A continued survey must find it again.
                    has_stand_ins.set(true);
                } else {
                    journal.note(&name, &Runs::new())?;
                }
            }
            anyhow::Ok(())
        };
        let known = self.problems.len();
        let mut parts = stream::iter(0..base.parts).map(|part| read(base.name.part(part))).buffered(READS);
        while let Some(part) = parts.next().await {
            self.problems.extend(unless_bad(part)?.err().map(|bad| (base.name.sequence, bad.to_string())));
        }
        self.objects += base.parts;
        self.with_stand_ins.extend(has_stand_ins.get().then_some(base.name));
        Ok(self.problems.len() == known)
    }

    /// Joins the cuts to intervals. Those that need pruned objects are not missed.
    fn judge(&mut self, histories: Vec<(Audit, Vec<(LogName, Verdict)>)>, kept: &Kept) {
        // The shards that the last cut lacks, and the next sequence. A missing object may have had other cuts.
        let (mut before, mut next) = (None, 0);
        for (audit, (log, verdict)) in
            histories.iter().flat_map(|(audit, logs)| logs.iter().map(move |it| (audit, it)))
        {
            before = before.filter(|_| next == log.sequence);
            next = log.sequence + 1;
            let times = log.first_ms..=log.last_ms;
            let spans: Vec<(_, Option<Vec<u32>>)> = match verdict {
                _ if !log.has_cuts() => Vec::new(),
                Verdict::Intact => vec![(times, None)],
                Verdict::Unreadable => vec![(times, Some(Vec::new()))],
                Verdict::Open(cuts) => {
                    let lacking = |cut| Some(audit.lacking(cut)).filter(|shards| !shards.is_empty());
                    cuts.iter().map(|cut| (cut.wall_ms..=cut.wall_ms, lacking(cut))).collect()
                }
            };
            for (times, lacking) in spans {
                let continues = before.replace(lacking.clone()).as_ref() == Some(&lacking);
                let joins = |last: &RangeInclusive<u64>| {
                    continues && times.start().saturating_sub(*last.end()) <= PAUSE_MS_MAX
                };
                let from = |last: Option<RangeInclusive<u64>>| {
                    *last.as_ref().unwrap_or(&times).start()..=*times.end()
                };
                match lacking {
                    None => {
                        let joined = from(self.intact.pop_if(|last| joins(last)));
                        self.intact.push(joined);
                    }
                    Some(_) if !kept.has_instants(*log) => {}
                    Some(shards) => {
                        let joined =
                            from(self.affected.pop_if(|(last, _)| joins(last)).map(|(last, _)| last));
                        self.affected.push((joined, shards));
                    }
                }
            }
        }
    }
}

async fn summary(backup: &Opened, log: &Log, journal: &Journal) -> Result<Summary> {
    let name = log.name.to_string();
    let known = journal.earlier.get(&name);
    let mut summary = Summary { header: None, runs: known.cloned().unwrap_or_default(), bad: None };
    let read = backup.location.read(&backup.seal, &name, |number| number == MAIN || known.is_none()).await;
    let sections = match unless_bad(read)? {
        Ok(sections) => sections,
        Err(bad) => return Ok(Summary { header: None, runs: Runs::new(), bad: Some(bad) }),
    };
    for (number, bytes) in sections {
        let decoded = bytes.and_then(|bytes| {
            if number == MAIN {
                return Header::decode(&bytes).map(|header| summary.header = Some(header));
            }
            let entries = section::entries(bytes)?;
            let (first, last) = entries.first().zip(entries.last()).ok_or(Damage::Malformed)?;
            summary.runs.push((number, first.index.0, last.index.0));
            Ok(())
        });
        summary.bad = summary.bad.or(decoded.err().map(damaged(&name)));
    }
    if summary.bad.is_none() && known.is_none() {
        journal.note(&name, &summary.runs)?;
    }
    Ok(summary)
}
