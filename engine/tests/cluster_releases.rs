//! Commands, configurations, programs and data of earlier releases keep working.
//!
//! `tools/release/record-release` writes a directory under `releases/` with the binaries of a release. The tests of `interface`
//! and `stored` go through all of them.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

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

use crate::harness::Cluster;

const RINGKV: &str = env!("CARGO_BIN_EXE_ringkv");

fn repository() -> PathBuf {
    let package = std::env::var_os("CARGO_MANIFEST_DIR").expect("cargo sets it for every test");
    Path::new(&package).join("..")
}

/// Returns the directories of the recorded releases.
fn releases() -> Vec<PathBuf> {
    let entries = fs::read_dir(repository().join("engine/tests/releases")).expect("a directory");
    let mut releases: Vec<PathBuf> = entries.map(|entry| entry.expect("an entry").path()).collect();
    releases.retain(|path| path.join("interface.txt").exists());
    releases.sort();
    assert!(releases.len() >= 4, "recorded releases are missing: {releases:?}");
    releases
}

/// Exit code and output of a command.
#[derive(Debug)]
struct Ran {
    code: Option<i32>,
    out: String,
    error: String,
}

fn run(command: &mut Command) -> Ran {
    let output = command.output().expect("the program starts");
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    Ran { code: output.status.code(), out: text(&output.stdout), error: text(&output.stderr) }
}

/// Runs `ringkv` against a cluster, in the directory of its first node.
fn ringkv(cluster: &Cluster, arguments: &str) -> Ran {
    let mut command = Command::new(RINGKV);
    command.args(arguments.split(' ')).args(["--endpoints", &cluster.endpoints().join(",")]);
    run(command.current_dir(cluster.node(1).config_path().with_file_name("")))
}

/// Like [`ringkv`], for a command that must succeed.
#[track_caller]
fn done(cluster: &Cluster, arguments: &str) -> Ran {
    let ran = ringkv(cluster, arguments);
    assert_eq!(ran.code, Some(0), "{arguments}: {ran:?}");
    ran
}
