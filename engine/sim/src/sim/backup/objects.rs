//! The store of the backup. Its objects are not sealed.
//!
//! Property: each cut that the catalog lists can be restored, also during a pruning. Inspections at random times look for all
//! the parts and entries that these cuts need, and compare one of them with the reference.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use engine_backup::audit::Audit;
use engine_backup::catalog::{Catalog, Log};
use engine_backup::header::Header;
use engine_backup::names::LogName;
use engine_backup::rebuild::{Rebuild, RebuildError};
use engine_backup::section::{MAIN, Object, Row, Section};
use raft::Entry;

use crate::sim::oracle::{Commits, Verdict, violated};
use crate::sim::plan::SECOND;
use crate::sim::store::SimEngine;
use crate::sim::trace::note;
use crate::sim::world::World;

const RESTORES: &str = "a listed cut can be restored";
/// Loading so many bytes of a base takes about as long as applying an entry.
const BYTES_PER_ENTRY: u64 = 1024;

#[derive(Default)]
pub(super) struct Objects {
    /// By name, and then by number.
    sections: BTreeMap<String, BTreeMap<u32, Section>>,
    inspect_at: u64,
    /// The work of all restores, in entries.
    replayed: u64,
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

    pub fn catalog(&self) -> Catalog {
        Catalog::of(self.sections.keys().map(|name| (name.clone(), 0)))
    }

    fn section(&self, name: &str, number: u32) -> Option<&Section> {
        self.sections.get(name)?.get(&number)
    }

    pub fn header(&self, name: &str) -> &Header {
        let Some(Section::Header(header)) = self.section(name, MAIN) else {
            panic!("{name} is no log object")
        };
        header
    }

    fn entries(&self, name: &str, shard: u32) -> &[Entry] {
        if let Some(Section::Entries(entries)) = self.section(name, shard) { entries } else { &[] }
    }

    fn rows(&self, name: &str) -> &[Row] {
        if let Some(Section::Rows(rows)) = self.section(name, MAIN) { rows } else { &[] }
    }

    /// Checks that the cuts of these log objects have their entries and their bases.
    fn audit(&self, catalog: &Catalog, listed: &[LogName]) -> Verdict {
        let mut bases = BTreeSet::new();
        for last in listed {
            let (mut audit, header) = (Audit::default(), self.header(&last.to_string()));
            for log in catalog.up_to(*last).unwrap_or_default() {
                for (shard, section) in &self.sections[&log.name.to_string()] {
                    if let Section::Entries(entries) = section {
                        audit.add(*shard, entries[0].index.0..=entries[entries.len() - 1].index.0);
                    }
                }
            }
            if let Some(shard) = audit.lacking(header) {
                return violated(RESTORES, format!("{last} lacks entries of shard {shard}: {header:?}"));
            }
            let chains = header.shards.iter().filter_map(|shard| shard.chain.as_ref());
            bases.extend(chains.map(|chain| (chain.base.name, chain.base.parts)));
        }
        let mut parts =
            bases.into_iter().flat_map(|(base, parts)| (0..parts).map(move |part| base.part(part)));
        let missing = parts.find(|name| !self.sections.contains_key(name));
        missing.map_or(Ok(()), |name| violated(RESTORES, format!("{name} is missing")))
    }

    /// Does what `ringkv restore` does for one shard.
    fn rebuild(&self, mut rebuild: Rebuild, logs: &[Log]) -> Result<(), RebuildError> {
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
        let complete = catalog.logs.iter().filter(|log| log.lacks.is_none());
        let listed = Vec::from_iter(complete.map(|log| log.name).filter(|name| name.has_cuts()));
        objects.audit(&catalog, &listed)?;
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
        for (shard, index) in cut.indexes() {
            let chain = header.shard(shard).and_then(|it| it.chain.as_ref()).expect("the header is sound");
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
        }
        self.backup.objects.replayed += replayed;
        self.added_counts.cuts_restored += 1;
        self.added_counts.cuts_through_parent += u64::from(has_parent);
        Ok(())
    }
}
