//! The store of the backup. Its objects are not sealed.
//!
//! Properties:
//! - Each cut that the catalog lists can be restored, also during a pruning. Inspections at random times look for all the parts
//!   and entries that these cuts need, and compare one of them with the reference.
//! - In some runs, objects and sections decay. A shard of a cut then lacks only if its own way has decayed, and each other way
//!   that the audit finds gives the state of the reference.

use std::collections::BTreeMap;
use std::sync::Arc;

use engine_backup::audit::Audit;
use engine_backup::catalog::{Catalog, Log};
use engine_backup::header::{Base, Chain, Header};
use engine_backup::names::{BaseName, LogName};
use engine_backup::plan::Source;
use engine_backup::rebuild::{Rebuild, RebuildError};
use engine_backup::section::{MAIN, Object, Row, Section};
use raft::Entry;

use crate::sim::oracle::{Commits, Verdict, violated};
use crate::sim::plan::SECOND;
use crate::sim::rng::Rng;
use crate::sim::store::SimEngine;
use crate::sim::trace::note;
use crate::sim::transactions::check_sum;
use crate::sim::world::World;

const RESTORES: &str = "a listed cut can be restored";
/// Loading so many bytes of a base takes about as long as applying an entry.
const BYTES_PER_ENTRY: u64 = 1024;

#[derive(Clone, Default)]
pub(super) struct Objects {
    /// By name, and then by number.
    sections: BTreeMap<String, BTreeMap<u32, Section>>,
    inspect_at: u64,
    /// The work of all restores, in entries.
    replayed: u64,
    /// The highest sequence among the objects that have decayed.
    pub decayed: Option<u64>,
}

impl Objects {
    /// Checks an object, and stores it.
    pub fn put(&mut self, object: Object, commits: &Commits) -> Verdict {
        for (shard, section) in &object.sections {
            match section {
                Section::Header(header) => {
                    header.cuts.iter().try_for_each(|cut| commits.check_cut(cut))?;
                    if let Err(damage) = Header::decode(&header.encode()) {
                        return violated(RESTORES, format!("{}: {damage}: {header:?}", object.name));
                    }
                }
                Section::Entries(entries) => commits.check_entries(*shard, entries)?,
                Section::Rows(_) => {}
            }
        }
        self.sections.insert(object.name, BTreeMap::from_iter(object.sections));
        Ok(())
    }

    /// Deletes an object. An inspection follows until `inspect_at`.
    pub fn delete(&mut self, name: &str, inspect_at: u64) {
        self.sections.remove(name);
        self.inspect_at = self.inspect_at.min(inspect_at);
    }

    /// Loses a random object, or one of its sections.
    pub(crate) fn decay(&mut self, rng: &mut Rng) {
        let names = Vec::from_iter(self.sections.keys().cloned());
        let Some(name) = names.get(rng.index(names.len().max(1))) else { return };
        let sequence =
            LogName::parse(name).map(|log| log.sequence).or(BaseName::of_part(name).map(|it| it.sequence));
        (self.decayed, self.inspect_at) = (self.decayed.max(sequence), 0);
        let sections = self.sections.get_mut(name).expect("it is listed");
        match sections.keys().nth(rng.index(sections.len() + 1)).copied() {
            Some(number) => drop(sections.remove(&number)),
            None => drop(self.sections.remove(name)),
        }
    }

    pub fn catalog(&self) -> Catalog {
        Catalog::of(self.sections.keys().map(|name| (name.clone(), 0)))
    }

    fn section(&self, name: &str, number: u32) -> Option<&Section> {
        self.sections.get(name)?.get(&number)
    }

    pub fn header(&self, name: &str) -> &Header {
        self.intact_header(name).unwrap_or_else(|| panic!("{name} has no header"))
    }

    pub(crate) fn intact_header(&self, name: &str) -> Option<&Header> {
        if let Some(Section::Header(header)) = self.section(name, MAIN) { Some(header) } else { None }
    }

    fn has(&self, base: &Base) -> bool {
        (0..base.parts).all(|part| self.section(&base.name.part(part), MAIN).is_some())
    }

    fn entries(&self, name: &str, shard: u32) -> &[Entry] {
        if let Some(Section::Entries(entries)) = self.section(name, shard) { entries } else { &[] }
    }

    fn rows(&self, name: &str) -> &[Row] {
        if let Some(Section::Rows(rows)) = self.section(name, MAIN) { rows } else { &[] }
    }

    /// Does what `ringkv backup verify` does for one history.
    fn audit(&self, logs: &[Log]) -> Audit {
        let mut audit = Audit::default();
        for (shard, section) in logs.iter().flat_map(|log| &self.sections[&log.name.to_string()]) {
            match section {
                Section::Entries(entries) => {
                    audit.add(*shard, entries[0].index.0..=entries[entries.len() - 1].index.0)
                }
                Section::Header(header) => {
                    let intact = audit.add_header(header).into_iter().filter(|(_, base)| self.has(base));
                    intact.for_each(|(shard, base)| audit.add_base(shard, base));
                }
                Section::Rows(_) => {}
            }
        }
        audit
    }

    /// Returns a cut of the newest log object from which all shards can be restored, with the way to each of them.
    pub fn restorable(&self, catalog: &Catalog, rng: &mut Rng) -> Option<(Source, Vec<Chain>)> {
        Vec::from_iter(catalog.histories()).into_iter().rev().find_map(|logs| {
            let audit = self.audit(logs);
            logs.iter().rev().filter(|log| log.name.has_cuts()).find_map(|log| {
                let cut = rng.pick(&self.intact_header(&log.name.to_string())?.cuts).clone();
                let chains =
                    cut.indexes().map(|(shard, index)| audit.chain(shard, index)).collect::<Option<_>>()?;
                Some((Source { backup: 1, log: log.name, cut, lost: Vec::new() }, chains))
            })
        })
    }

    /// True if a log object has cuts that need nothing that has decayed.
    pub fn is_whole(&self, log: &Log) -> bool {
        log.lacks.is_none() && log.name.has_cuts() && Some(log.name.needs) > self.decayed
    }

    /// Checks that these cuts have their entries and their own bases.
    fn check_listed(&self, catalog: &Catalog) -> Verdict {
        for logs in catalog.histories() {
            let audit = self.audit(logs);
            for Log { name, .. } in logs.iter().filter(|log| self.is_whole(log)) {
                let header = self.header(&name.to_string());
                let lacking = Vec::from_iter(header.cuts.iter().flat_map(|cut| audit.lacking(cut)));
                if !lacking.is_empty()
                    || !header.shards.iter().flat_map(|it| &it.chain).all(|it| self.has(&it.base))
                {
                    return violated(
                        RESTORES,
                        format!("{name} lacks a base, or entries of {lacking:?}: {header:?}"),
                    );
                }
            }
        }
        Ok(())
    }

    /// Does what `ringkv restore` does for one shard.
    pub fn rebuild(&self, mut rebuild: Rebuild, logs: &[Log]) -> Result<(), RebuildError> {
        let base = rebuild.chain.base.name;
        while let Some(parts) = rebuild.next_parts() {
            rebuild.load(&Vec::from_iter(parts.flat_map(|part| self.rows(&base.part(part))).cloned()))?;
        }
        for log in logs.iter().filter(|log| log.name.sequence >= base.sequence) {
            let name = log.name.to_string();
            rebuild.apply(|shard| self.entries(&name, shard))?;
        }
        rebuild.check_end()
    }
}

impl World {
    /// Inspects the store if that is due. All restores together apply about as many entries as the reference.
    pub(super) fn inspect_objects(&mut self) -> Verdict {
        let (objects, rng) = (&mut self.backup.objects, &mut self.backup.rng);
        if self.now < objects.inspect_at {
            return Ok(());
        }
        objects.inspect_at = self.now + rng.around(2 * SECOND);
        let catalog = objects.catalog();
        objects.check_listed(&catalog)?;
        let is_readable =
            |log: &&Log| log.name.has_cuts() && objects.intact_header(&log.name.to_string()).is_some();
        let listed = catalog.logs.iter().filter(|log| objects.is_whole(log) || objects.decayed.is_some());
        let listed = Vec::from_iter(listed.filter(is_readable).map(|log| log.name));
        if listed.is_empty() || objects.replayed > self.oracle.shared.commits.count() {
            return Ok(());
        }
        let log = if rng.coin() { listed[listed.len() - 1] } else { *rng.pick(&listed) };
        self.restore_cut(&catalog, log)
    }

    /// Restores one of the cuts of a listed log object, and compares its shards with the reference.
    pub(super) fn restore_cut(&mut self, catalog: &Catalog, log: LogName) -> Verdict {
        let (objects, limits) = (&self.backup.objects, self.setup.plan.sessions.limits);
        let (header, logs) = (objects.header(&log.to_string()), catalog.up_to(log).unwrap_or_default());
        let cut = self.backup.rng.pick(&header.cuts);
        note!(self.now, 0, 0, "backup is restored", sequence = log.sequence, ms = cut.wall_ms);
        let (mut replayed, mut has_parent) = (0, false);
        let history =
            catalog.histories().find(|logs| logs.iter().any(|it| it.name == log)).unwrap_or_default();
        let audit = logs.last().filter(|last| !objects.is_whole(last)).map(|_| objects.audit(history));
        let (mut detours, mut states) = (0, Vec::new());
        for (shard, index) in cut.indexes() {
            let own = header.shard(shard).and_then(|it| it.chain.as_ref()).expect("the header is sound");
            let Some(chain) = audit.as_ref().map_or(Some(own.clone()), |it| it.chain(shard, index)) else {
                continue;
            };
            detours += u64::from(chain != *own);
            let engine = Arc::new(SimEngine::plain());
            let rebuild = Rebuild::new(shard, chain.clone(), index, engine.clone(), limits);
            let why = match rebuild.and_then(|rebuild| objects.rebuild(rebuild, logs)) {
                Ok(()) if Some(engine.hash()) == self.oracle.hash_at(shard, index) => None,
                Ok(()) => Some("its state differs from the replayed log".to_owned()),
                Err(error) => Some(error.to_string()),
            };
            if let Some(why) = why {
                return violated(RESTORES, format!("shard {shard} at {index} of {log}, by {chain:?}: {why}"));
            }
            replayed += index - chain.base.index + chain.base.bytes / BYTES_PER_ENTRY;
            has_parent |= !chain.parents.is_empty();
            states.push(engine);
        }
        if states.len() == cut.shards.len() {
            check_sum(cut.shards.iter().zip(&states).map(|((_, slots), engine)| (*slots, &**engine)))?;
        }
        self.backup.objects.replayed += replayed;
        self.counts.cuts_restored += 1;
        self.counts.backup_detours += detours;
        self.counts.cuts_through_parent += u64::from(has_parent);
        Ok(())
    }
}
