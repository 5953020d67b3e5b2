//! Flips bits in the files of a running node.

use std::collections::BTreeSet;
use std::fs::{File, Metadata};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::process::Command;

use super::journal::Journal;
use super::site::Site;
use crate::harness::{files_below, noise};

/// Number of bits in each kind of file.
const BITS: [(&str, usize); 3] = [("val", 50), ("sst", 1), ("blob", 1)];
const LOG_BITS: usize = 10;
const SMALL_FILES: [&str; 3] = ["IDENTITY", "OWNER", "cluster.map"];
/// How the names begin of the files in which RocksDB lists its tables.
const TABLE_LISTS: [&str; 2] = ["CURRENT", "MANIFEST-"];

type Listed = (PathBuf, Metadata);

/// Damages the tables and values of a node, except for those in segments of the log.
pub fn flip(site: &Site, node: u64, seed: u64) {
    let files = files_below(&site.cluster.node(node).data_dir());
    let in_log = BTreeSet::from_iter(files.iter().filter(|it| is_in(&it.0, "wal")).map(|it| it.1.ino()));
    for (seed, (extension, bits)) in (seed..).zip(BITS) {
        flip_among(&files, bits, seed, |(path, about)| {
            has_extension(path, extension) && is_in(path, "store") && !in_log.contains(&about.ino())
        });
    }
}

/// Damages the log of a node with its history, its snapshots and its small files. A start does not survive all of that, so
/// [`heal`] must come before the next one.
pub fn flip_log(site: &Site, node: u64, seed: u64) {
    let files = files_below(&site.cluster.node(node).data_dir());
    flip_among(&files, LOG_BITS, seed, |(path, _)| has_extension(path, "wal"));
    flip_among(&files, 1, seed + 1, |(path, _)| is_in(path, "snapshots"));
    for (seed, name) in (seed + 2..).zip(SMALL_FILES) {
        flip_among(&files, 1, seed, |(path, _)| path.ends_with(name));
    }
    for (seed, start) in (seed + 5..).zip(TABLE_LISTS) {
        flip_among(&files, 1, seed, |(path, _)| {
            is_in(path, "store")
                && path.file_name().is_some_and(|name| name.to_string_lossy().starts_with(start))
        });
    }
}

fn is_in(path: &Path, folder: &str) -> bool {
    path.iter().any(|part| part == folder)
}

fn has_extension(path: &Path, extension: &str) -> bool {
    path.extension().is_some_and(|it| it == extension)
}

fn flip_among(files: &[Listed], bits: usize, seed: u64, is_target: impl Fn(&Listed) -> bool) {
    let targets = Vec::from_iter(files.iter().filter(|file| is_target(file)));
    let dice = noise(seed, 4096);
    let mut dice = dice.as_chunks::<4>().0.iter().map(|die| u64::from(u32::from_le_bytes(*die)));
    let mut roll = |sides: u64| dice.next().expect("enough dice") % sides.max(1);
    for _ in 0..bits {
        let Some((path, about)) = targets.get(roll(targets.len() as u64) as usize) else { break };
        let (offset, mut byte) = (roll(about.len()), [0]);
        // The node may have deleted the file.
        let _ = File::options().read(true).write(true).open(path).and_then(|file| {
            file.read_exact_at(&mut byte, offset)?;
            file.write_all_at(&[byte[0] ^ (1 << roll(8))], offset).and_then(|()| file.sync_data())
        });
    }
}

/// Lets all replicas look for damage.
pub fn scrub(site: &Site) {
    for shard in site.operator().cluster_map().shards {
        // Another fault may be in the way. Then the next scrub finds the damage.
        let _ = site.operator().scrub(shard.id);
    }
}

/// Scrubs all nodes, and waits until no damage is left.
pub fn heal(site: &Site, journal: &Journal) {
    let (from, mut command) = (journal.now(), Command::new(env!("CARGO_BIN_EXE_ringkv")));
    command.args(["admin", "scrub", "--wait", "--endpoints", &site.cluster.endpoints().join(",")]);
    let output = command.output().expect("it runs");
    if !output.status.success() {
        let said = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        journal.wrong(
            (from, journal.now()),
            format!("the scrub has not healed all damage: {said}"),
            Vec::new(),
        );
    }
}
