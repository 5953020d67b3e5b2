//! Copies of disks: a node returns to an old one, or clones of machines start beside their originals.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use tempfile::TempDir;

use super::journal::Journal;
use super::site::{Site, last_words};
use crate::harness::{Cluster, Signal, scratch};

/// Time within which a clone has been refused.
const REFUSAL_MAX: Duration = Duration::from_secs(30);
/// What a refused clone says.
const REFUSAL: &str = "is a copy";

/// The data of a node at one instant.
pub struct Image(TempDir);

impl Image {
    /// Copies the data of a node, which is paused meanwhile, as for the snapshot of a virtual machine.
    pub fn take(site: &Site, journal: &Journal, node: u64) -> Image {
        let image = scratch();
        copy_paused(site, journal, node, image.path());
        Image(image)
    }

    /// Replaces the data of a stopped node. It fails while the disk is full.
    pub fn put_back(&self, data_dir: &Path) -> Result<(), String> {
        for path in entries(data_dir) {
            let removed = if path.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) };
            removed.expect("the test folder is writable");
        }
        copy(self.0.path(), data_dir)
    }
}

/// Machines that were cloned for a test system: their configurations name only new addresses.
pub struct Clones {
    cluster: Cluster,
    nodes: Vec<u64>,
    since: Instant,
}

impl Clones {
    /// Clones these nodes, and starts the clones.
    pub fn start(site: &Site, journal: &Journal, mut nodes: Vec<u64>) -> Clones {
        nodes.retain(|id| !site.down.contains(id));
        let mut cluster = site.cluster.prepare_beside(site.configured.clone());
        for id in &nodes {
            let clone = cluster.node_mut(*id);
            clone.program.clone_from(&site.cluster.node(*id).program);
            fs::create_dir(clone.data_dir()).expect("the test folder is writable");
            copy_paused(site, journal, *id, &clone.data_dir());
        }
        nodes.iter().for_each(|id| cluster.node_mut(*id).start());
        Clones { cluster, nodes, since: Instant::now() }
    }

    /// True if all clones have ended, or should have.
    pub fn have_ended(&mut self) -> bool {
        self.since.elapsed() >= REFUSAL_MAX
            || !self.nodes.iter().any(|id| self.cluster.node_mut(*id).is_running())
    }

    /// Checks that each clone has said why it cannot run, and removes them.
    pub fn end(self, journal: &Journal) {
        for clone in self.nodes.iter().map(|id| self.cluster.node(*id)) {
            if clone.says(REFUSAL) == 0 {
                let what = format!("the clone of node {} was not refused as a copy", clone.id);
                journal.wrong((journal.now(), journal.now()), what, last_words(clone));
            }
        }
    }
}

/// Returns the contents of a data directory, without what belongs to its file system.
fn entries(data_dir: &Path) -> impl Iterator<Item = PathBuf> {
    let entries = fs::read_dir(data_dir).expect("a directory").map(|entry| entry.expect("an entry").path());
    entries.filter(|path| !path.ends_with("lost+found"))
}

fn copy_paused(site: &Site, journal: &Journal, node: u64, into: &Path) {
    let event = journal.begin("copy", format!("node {node} is paused and copied"), BTreeSet::from([node]));
    site.signal(node, Signal::Stop);
    copy(&site.cluster.node(node).data_dir(), into).expect("the test folder has room");
    site.signal(node, Signal::Continue);
    journal.end(event);
}

/// Copies a data directory with its hard links.
fn copy(from: &Path, into: &Path) -> Result<(), String> {
    let output = Command::new("cp").arg("-a").args(entries(from)).arg(into).output().expect("cp runs");
    if output.status.success() { Ok(()) } else { Err(String::from_utf8_lossy(&output.stderr).into_owned()) }
}
