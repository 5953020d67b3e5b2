//! Makes the shards of a node's new contents, and the supplements for the damaged shards of any node.

use std::io::{BufWriter, Write};
use std::path::{Path, PathBuf};

use raft::{ConfState, NodeId};
use wal::StreamId;

use super::logs::CoreLog;
use super::remains::{Remains, State};
use super::replay::{apply, replay};
use super::salvage::{LostKey, ORIGINAL, WorkingCopy};
use super::skips::Skips;
use super::supplements::{self, Awaited};
use super::{Findings, Recovery, join, parts};
use crate::cluster::level;
use crate::cluster::placement::{self, core_of};
use crate::cluster::recovery::{Plan, RecoveredShard, ReplicaReport};
use crate::cluster::replica_id::{self, FOUNDING};
use crate::data_dir::contents::DRAFT;
use crate::driver::supplements::Name;
use crate::host::files;
use crate::machine::repair::supplement;
use crate::machine::split;
use crate::store::Applied;
use crate::width::usize_of;

fn stream_of(replica: &ReplicaReport) -> StreamId {
    StreamId(replica_id::stream_id(replica.shard, replica.generation))
}

impl Recovery {
    fn remains_of(&self, plan: &Plan, replica: &ReplicaReport) -> &Remains {
        let mut of_shard = self.remains.iter().filter(|it| it.report.shard == replica.shard);
        of_shard
            .find(|it| join::continued(&it.report, &plan.pieces) == *replica)
            .expect("the plan is of this report")
    }

    fn log_of(&self, remains: &Remains) -> Option<&CoreLog> {
        self.logs.get(usize_of(remains.core)).and_then(Option::as_ref)
    }

    fn core_of(&self, shard: u32) -> PathBuf {
        self.data.core(core_of(shard, self.config.cores()))
    }

    /// Copies a replica to the first replica of `shard` in the draft, and applies its continued log up to the entry `last`.
    fn replayed(
        &self,
        plan: &Plan,
        remains: &Remains,
        shard: u32,
        last: u64,
    ) -> Result<(WorkingCopy, Skips), String> {
        let Remains { store, state, report, .. } = remains;
        let (core, members) = (self.core_of(shard), placement::founders(&self.report.map, report.shard));
        let held = (shard, FOUNDING);
        let mut copy =
            WorkingCopy::open((store.as_deref(), *state), &core, self.shared.as_ref(), held, &members)?;
        let (supported, mut skips) = (level::supported(&self.config), Skips::of(report.shard, &self.skips));
        if !self.skips.is_empty() {
            tracing::warn!(shard = report.shard, "applying the log");
        }
        replay(
            &mut copy,
            self.log_of(remains),
            stream_of(report),
            last.min(report.last.1),
            supported,
            &mut skips,
        )?;
        for entry in join::entries_after(report, &plan.pieces).take_while(|entry| entry.index.0 <= last) {
            apply(&mut copy, vec![entry], &mut skips)?;
        }
        Ok((copy, skips))
    }

    /// Writes a supplement for each donor of a shard on this node. Durable.
    pub(super) fn supply(&self, plan: &Plan, recovered: &RecoveredShard) -> Result<(), String> {
        let RecoveredShard { shard, node: receiver, source: Some(source), donors, .. } = recovered else {
            return Ok(());
        };
        let draft = self.core_of(*shard).join(DRAFT);
        for (node, donor) in donors.iter().filter(|(node, _)| *node == self.report.node) {
            let remains = self.remains_of(plan, donor);
            // A later leader may have replaced the entries at the end of this log.
            let term_of = |index| self.log_of(remains)?.term(stream_of(donor), index);
            let is_common =
                |index: &u64| term_of(*index).is_some_and(|term| source.agrees_with((term, *index)));
            let joined = join::entries_after(&remains.report, &plan.pieces).map(|it| (it.term.0, it.index.0));
            let joined = joined.filter(|entry| source.agrees_with(*entry)).last().map(|(_, index)| index);
            let own = || (remains.stored + 1..=remains.report.last.1).rev().find(is_common);
            let last = joined.or_else(own).unwrap_or(remains.stored);
            let (mut copy, _) = self.replayed(plan, remains, *shard, last)?;
            copy.end_log()?;
            let position = if last >= source.last_write.1 { source.last.1 } else { last };
            let name =
                Name { shard: *shard, donor: *node, generation: donor.generation, receiver: *receiver };
            let write = || {
                let mut out = BufWriter::new(files::create(&draft.join(name.to_string()))?);
                let state = (copy.machine.engine().as_ref(), copy.salvage.as_ref());
                supplement::supply(state, position, &source.wanted, &mut out)?;
                out.flush().and_then(|()| files::sync_file(out.get_ref()))
            };
            let written = write();
            drop(copy);
            let cleaned =
                written.and_then(|()| files::remove(&draft.join(replica_id::folder(*shard, FOUNDING))));
            cleaned.and_then(|()| finish_draft(&draft)).map_err(|error| error.to_string())?;
        }
        Ok(())
    }

    /// Makes the first replica of a recovered shard. Durable.
    pub(super) fn make_shard(&self, plan: &Plan, recovered: &RecoveredShard) -> Result<Findings, String> {
        let RecoveredShard { shard, node, source, donors, .. } = recovered;
        let (core, held) = (self.core_of(*shard), (*shard, FOUNDING));
        let empty = || {
            WorkingCopy::open((None, State::Intact), &core, self.shared.as_ref(), held, &ConfState::default())
        };
        let (mut copy, skips) = match source {
            Some(source) => self.replayed(plan, self.remains_of(plan, source), *shard, source.last.1)?,
            None => (empty()?, Skips::default()),
        };
        let open_parts = parts::settle(&mut copy, *shard, plan)?;
        copy.end_log()?;
        let voters = vec![NodeId(replica_id::raft_id(*node, FOUNDING))];
        let founders = ConfState { voters, ..ConfState::default() };
        let slots = plan.map.shard(*shard).and_then(|info| info.slots);
        let (term, index) = plan.start;
        let WorkingCopy { machine, salvage } = copy;
        let refounded = split::refound(machine.engine().as_ref(), &founders, slots, Applied { index, term });
        refounded.map_err(|error| error.to_string())?;
        // This closes the machine in any case.
        let gaps = salvage.map(move |salvage| salvage.finish(machine)).transpose();
        let gaps = gaps.map_err(|error| error.to_string())?;
        let lost = gaps.as_ref().map(|gaps| LostKey::all(gaps, *shard, slots)).unwrap_or_default();
        let name = |(donor, replica): &(u64, ReplicaReport)| Name {
            shard: *shard,
            donor: *donor,
            generation: replica.generation,
            receiver: *node,
        };
        let names = donors.iter().map(name).collect();
        let awaited = gaps.filter(|_| !donors.is_empty()).map(|gaps| Awaited { names, slots, gaps });
        let draft = core.join(DRAFT);
        let finish = || {
            awaited.iter().try_for_each(|awaited| supplements::expect(&draft, *shard, awaited))?;
            files::sync_all(&draft.join(replica_id::folder(*shard, FOUNDING)))?;
            finish_draft(&draft)
        };
        finish().map_err(|error| error.to_string())?;
        Ok(Findings { lost, open_parts, unskipped: skips.missed() })
    }
}

/// Removes the damaged database of the last copy from a core's draft, and makes the draft's names durable.
fn finish_draft(draft: &Path) -> std::io::Result<()> {
    files::remove(&draft.join(ORIGINAL)).and_then(|()| files::sync(draft))
}
