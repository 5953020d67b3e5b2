//! The log entries of each feature level keep their meaning.
//!
//! `levels.tar.xz` has a directory for each level, with the log of one shard and the state that a node of that level computed
//! from it. `record.py` in the archive has the commands, which reach the decisions that differ between levels. It records a
//! new level too; this version cannot write the logs below the floor again.
//!
//! ```text
//! log = (index u64 | term u64 | kind u8 | length u32 | payload)*        little-endian
//! ```

use std::fs;
use std::sync::Arc;

use bytes::{Buf, Bytes};
use engine_node::cluster::level::NEWEST;
use engine_node::machine::{Bare, Machine, MachineEntry};
use engine_node::store::{MemEngine, StorageEngine};
use raft::{ConfState, EntryKind, NodeId};

use super::stored::unpack;
use crate::harness::repository;

fn entries(mut log: Bytes) -> Vec<MachineEntry> {
    let mut entries = Vec::new();
    while !log.is_empty() {
        let (index, term) = (log.get_u64_le(), log.get_u64_le());
        let kind = EntryKind::try_from(log.get_u8()).expect("a kind of entry");
        let length = log.get_u32_le().try_into().expect("a short entry");
        let payload = Some(log.split_to(length)).filter(|it| Bare::decode(it).is_none()).unwrap_or_default();
        entries.push(MachineEntry { index, term, kind, payload, want_outcome: false });
    }
    entries
}

fn records(engine: &dyn StorageEngine) -> Vec<(Bytes, Bytes)> {
    engine.scan(&[], &[0xff], usize::MAX, usize::MAX).expect("a scan").items
}

#[test]
fn recorded_logs_lead_to_their_recorded_states() {
    let dir = tempfile::tempdir().expect("a directory");
    unpack(&repository().join("engine/tests/releases/levels.tar.xz"), dir.path());
    for level in 0..=NEWEST.0 {
        let dir = dir.path().join(level.to_string());
        let log = entries(fs::read(dir.join("log")).expect("each level has a log").into());
        fs::remove_file(dir.join("log")).expect("the engine accepts only its own files");
        let recorded = records(&MemEngine::open(&dir).expect("a recorded state"));
        for batch_entries in [1, log.len()] {
            let founders = ConfState { voters: vec![NodeId(1)], ..ConfState::default() };
            let mut machine = Machine::open(Arc::new(MemEngine::new()), founders).expect("a machine");
            for batch in log.chunks(batch_entries) {
                machine.apply(batch).expect("the entries are applied");
            }
            let replayed = records(machine.engine().as_ref());
            let difference = replayed.iter().zip(&recorded).find(|(one, other)| one != other);
            assert_eq!((difference, replayed.len()), (None, recorded.len()), "level {level}");
        }
    }
}
