//! Commands, configurations, programs and data of earlier releases keep working.
//!
//! `tools/release/record-release` writes a directory under `releases/` with the binaries of a release. The tests of `interface`
//! and `stored` go through all of them.

use std::fs;
use std::path::PathBuf;

#[path = "releases/commands.rs"]
mod commands;
#[path = "releases/interface.rs"]
mod interface;
#[path = "releases/levels.rs"]
mod levels;
#[path = "releases/programs.rs"]
mod programs;
#[path = "releases/stored.rs"]
mod stored;

use crate::harness::{Cluster, Said, repository};

/// Returns the directories of the recorded releases.
fn releases() -> Vec<PathBuf> {
    let entries = fs::read_dir(repository().join("engine/tests/releases")).expect("a directory");
    let mut releases: Vec<PathBuf> = entries.map(|entry| entry.expect("an entry").path()).collect();
    releases.retain(|path| path.join("interface.txt").exists());
    releases.sort();
    assert!(releases.len() >= 4, "recorded releases are missing: {releases:?}");
    releases
}

/// Runs `ringkv` against a cluster, in the directory of its first node.
fn ringkv(cluster: &Cluster, arguments: &str) -> Said {
    Said::run(
        cluster.command(arguments.split(' ')).current_dir(cluster.node(1).config_path().with_file_name("")),
    )
}

/// Like [`ringkv`], for a command that must succeed.
#[track_caller]
fn done(cluster: &Cluster, arguments: &str) -> Said {
    ringkv(cluster, arguments).exits(0)
}
