//! Tells a node from a copy of its data directory.
//!
//! A copy has the store id of its original. So each process, a **run**, has a random id too, and a number that the directory
//! counts. Nodes tell each other the newest run that they have met:
//!
//! | finding | conclusion |
//! |---|---|
//! | two runs answer with one store id | the one at the new address is a copy |
//! | a log has a lower number than the record gave it | that log is an old copy |
//! | the [stamp] of a log is a copy | that log may be old, by any number of writes |
//! | another node has met a later run than this directory knows | this directory is an old copy |
//!
//! ```text
//!   RUNS, RUNS.twin   crc32c of the rest (u32, little-endian), and the record as JSON
//!   core-0/wal/RUN    likewise, the store id and the number
//! ```
//!
//! Invariant: a number is on disk before another node hears it. A directory without an intact record counts as the
//! oldest copy.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::Path;

use net::map::ClusterMap;
use net::peer::{Run, Seen};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::identity::DataDir;
use super::{log_owner, stamp};
use crate::cluster::moves::is_at;
use crate::config::Config;
use crate::host::files;

/// The two copies of the record. The first is written first, so it is never the older one.
const NAMES: [&str; 2] = ["RUNS.twin", "RUNS"];
const MARK: &str = "RUN";
const STAMP: &str = "STAMP";

/// Content of the file.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Record {
    /// Rises with each start, and at intervals while the node gets writes.
    pub number: u64,
    /// The newest run of each other node.
    pub seen: BTreeMap<u64, Seen>,
    /// By core: the store id and the number that its log was given last.
    pub marks: BTreeMap<u32, (u64, u64)>,
    /// True from the finding that the directory may be an old copy until the node has caught up.
    pub is_set_back: bool,
    /// The peer addresses in the configuration of the last start.
    pub listed: BTreeMap<u64, String>,
    /// The peer addresses of the saved map that the configuration has replaced.
    pub former: BTreeMap<u64, String>,
    /// True if those belong to the cluster from which this one was forked.
    pub is_forked: bool,
    /// The id of that cluster's backup.
    pub foreign_backup: Option<u64>,
}

impl Record {
    /// Reads the record of a data directory.
    pub fn read(dir: &Path) -> Record {
        NAMES.iter().find_map(|name| read_checked(&dir.join(name))).unwrap_or_default()
    }

    /// Replaces the record of a data directory durably. Blocks.
    pub fn write(&self, dir: &Path) -> io::Result<()> {
        NAMES.iter().try_for_each(|name| write_checked(&dir.join(name), self))
    }

    /// Returns a core whose log is older than this record.
    pub fn old_log(&self, data: &DataDir) -> Option<u32> {
        let is_old = |core: u32, (store, number): (u64, u64)| {
            let found: Option<(u64, u64)> = read_checked(&data.wal(core).join(MARK));
            found.is_some_and(|found| found.0 == store && found.1 < number)
        };
        self.marks.iter().find(|(core, mark)| is_old(**core, **mark)).map(|(core, _)| *core)
    }

    /// Notes the addresses of the map that the configuration replaces. Returns true if this node's own is one of them.
    ///
    /// An entry that has not changed since the last start replaces nothing: it is outdated if its node has moved alone. If
    /// all listed nodes have moved, the others may have moved with them, so their addresses are noted too.
    pub fn follow_config(&mut self, config: &Config, map: &ClusterMap) -> bool {
        let listed: BTreeMap<u64, String> =
            config.cluster.nodes.iter().map(|node| (node.id, node.peer.clone())).collect();
        let before = std::mem::replace(&mut self.listed, listed);
        let (own, listed, former) = (config.node.id, &self.listed, &mut self.former);
        former.retain(|node, address| is_at(map, *node, address) && listed.get(node) != Some(address));
        if is_at(map, own, &config.this_node().peer) {
            return false;
        }
        self.is_forked &= former.contains_key(&own);
        let (known, unlisted): (Vec<_>, Vec<_>) =
            map.nodes.iter().partition(|it| listed.contains_key(&it.id));
        // Without an earlier list, only a configuration in which every address is new shows a change.
        let is_all_new = self.is_forked || known.iter().all(|node| listed[&node.id] != node.peer_addr);
        let has_changed =
            |node: u64| if before.is_empty() { is_all_new } else { before.get(&node) != listed.get(&node) };
        for node in known.iter().filter(|node| listed[&node.id] != node.peer_addr) {
            if node.id == own || has_changed(node.id) {
                former.insert(node.id, node.peer_addr.clone());
            }
        }
        if (known.len() > 1 || self.is_forked) && known.iter().all(|node| former.contains_key(&node.id)) {
            former.extend(unlisted.iter().map(|node| (node.id, node.peer_addr.clone())));
        }
        true
    }
}

/// This run, and what it knows about the runs of other nodes.
#[derive(Debug, Default)]
pub struct Runs {
    own: Seen,
    address: String,
    /// What the file should contain.
    pub record: Record,
    /// What it contains; `None` until this run has written it.
    saved: Option<Record>,
    /// The run of each node that was admitted last.
    admitted: BTreeMap<u64, u64>,
    was_set_back: bool,
}

impl Runs {
    /// Begins the run `id` on the directory `store`, at this peer address.
    pub fn begin(mut record: Record, store: u64, id: u64, address: String) -> Runs {
        record.number += 1;
        let own = Seen { store, id, number: record.number };
        Runs { own, address, was_set_back: record.is_set_back, record, ..Runs::default() }
    }

    /// True if the directory may have been an old copy at any time of this run.
    pub fn was_set_back(&self) -> bool {
        self.was_set_back
    }

    /// Returns the description of this run for a node.
    pub fn introduce(&self, node: u64) -> Run {
        Run {
            id: self.own.id,
            number: self.saved.as_ref().map_or(0, |saved| saved.number),
            address: self.address.clone(),
            seen: self.record.seen.get(&node).copied().unwrap_or_default(),
            is_copy: false,
        }
    }

    /// True if a process with this directory and this run uses a copy of this node's directory, or its original.
    pub fn is_duplicate(&self, store: u64, run: Option<&Run>) -> bool {
        store == self.own.store && run.is_none_or(|run| run.id != self.own.id)
    }

    /// True if the node that has sent `run` has met a later run of this node than the directory knew at the start.
    pub fn is_outdated_by(&self, run: &Run) -> bool {
        is_older(self.own, run.seen)
    }

    /// True if this node has met a later run of `node`.
    pub fn knows_later(&self, node: u64, store: u64, run: &Run) -> bool {
        let theirs = Seen { store, id: run.id, number: run.number };
        run.number > 0 && self.record.seen.get(&node).is_some_and(|seen| is_older(theirs, *seen))
    }

    /// True if this run of a node was admitted last.
    pub fn has_admitted(&self, node: u64, run: &Run) -> bool {
        self.admitted.get(&node) == Some(&run.id)
    }

    /// Notes the run of a node that this one exchanges messages with. Returns true if this is the first to show that the
    /// directory is an old copy.
    pub fn admit(&mut self, node: u64, store: u64, run: &Run) -> bool {
        self.admitted.insert(node, run.id);
        // An old copy must hear of the later run on each of its connections.
        let seen = self.record.seen.entry(node).or_default();
        if seen.store != store || seen.number < run.number {
            *seen = Seen { store, id: run.id, number: run.number };
        }
        if !self.is_outdated_by(run) {
            return false;
        }
        self.record.number = self.record.number.max(run.seen.number.saturating_add(1));
        self.record.is_set_back |= !self.was_set_back;
        !std::mem::replace(&mut self.was_set_back, true)
    }

    /// Returns the record if it must be saved.
    pub fn unsaved(&self) -> Option<Record> {
        (self.saved.as_ref() != Some(&self.record)).then(|| self.record.clone())
    }

    pub fn on_saved(&mut self, record: Record) {
        self.saved = Some(record);
    }
}

/// Writes a number into the logs of a directory, which may have disks of their own. Returns the marks that are durable.
/// Blocks.
pub fn mark_logs(data: &DataDir, cores: u32, number: u64) -> BTreeMap<u32, (u64, u64)> {
    let store = data.dir_status().store;
    let mark = |core: &u32| {
        let wal = data.wal(*core);
        let is_own =
            log_owner::read(&wal).ok().flatten().is_some_and(|it| (it.store, it.core) == (store, *core));
        // A new stamp also exposes an older copy that is written over this directory.
        is_own
            && stamp::write(&wal.join(STAMP), &()).is_ok()
            && write_checked(&wal.join(MARK), &(store.0, number)).is_ok()
    };
    (0..cores).filter(mark).map(|core| (core, (store.0, number))).collect()
}

/// Gives a log its first stamp. Blocks.
pub fn stamp_log(wal: &Path) -> io::Result<()> {
    let path = wal.join(STAMP);
    if stamp::read::<()>(&path).is_some() { Ok(()) } else { stamp::write(&path, &()) }
}

/// True if the files of a log are a copy of those that the node has written.
pub fn is_copied(wal: &Path) -> bool {
    stamp::read::<()>(&wal.join(STAMP)).is_some_and(|((), is_original)| !is_original)
}

/// True if a log has a stamp, and is the original.
pub fn is_original(wal: &Path) -> bool {
    stamp::read::<()>(&wal.join(STAMP)).is_some_and(|((), is_original)| is_original)
}

/// Reads a file; `None` if it is missing or damaged.
pub(super) fn read_checked<T: DeserializeOwned>(path: &Path) -> Option<T> {
    let bytes = fs::read(path).ok()?;
    let (crc, text) = bytes.split_first_chunk::<4>()?;
    serde_json::from_slice(text).ok().filter(|_| u32::from_le_bytes(*crc) == crc32c::crc32c(text))
}

fn write_checked(path: &Path, value: &impl Serialize) -> io::Result<()> {
    files::replace(path, &checked(value)?)
}

/// Returns the contents of a file for [`read_checked`].
pub(super) fn checked(value: &impl Serialize) -> io::Result<Vec<u8>> {
    let text = serde_json::to_vec(value)?;
    Ok([&crc32c::crc32c(&text).to_le_bytes()[..], &text].concat())
}

/// True if `run` cannot be `seen` or its successor on the same directory.
fn is_older(run: Seen, seen: Seen) -> bool {
    run.store == seen.store && run.id != seen.id && run.number <= seen.number
}
