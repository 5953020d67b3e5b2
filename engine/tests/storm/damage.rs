//! Damages the files of a node: flipped bits, lost ends and unreadable sectors.
//!
//! **Invariant: every key survives.** Between two clean scrubs, damage reaches only two nodes, so one of the three replicas of
//! each shard stays intact. Only the first of them loses parts of its log, so a majority of the logs stays intact too. Of
//! a file with a twin on the same disk, one of the two stays intact.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};

use super::journal::Journal;
use super::random::Random;
use super::site::Site;
use crate::harness::{Node, files_below};

/// Number of files that one fault damages, whatever their kind.
const FILES: usize = 6;
/// Further damage in value files. Much of their space is garbage, so a single bit rarely reaches a key.
const VALUES: usize = 20;
const SECTOR_BYTES: u64 = 4096;
/// The errors with which disks and file systems report lost data.
const READ_ERRORS: [i32; 4] = [libc::EIO, libc::ENODATA, libc::EILSEQ, libc::EUCLEAN];

/// What happens to a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Harm {
    /// A bit flips.
    Flip,
    /// The file loses its end.
    Truncate,
    /// Reads of a sector fail until it is written again; see `sectors.c`.
    Unreadable,
}

impl Harm {
    /// The damage that no read reports.
    pub const SILENT: &[Harm] = &[Harm::Flip, Harm::Flip, Harm::Truncate];
}

/// Damages files of a node. Each kind of file is equally likely, so that the small ones get their share.
pub fn inflict(site: &Site, journal: &Journal, node: u64, harms: &[Harm], seed: u64) {
    let (root, mut random) = (site.cluster.node(node).data_dir(), Random::new(seed));
    let kinds = files_by_kind(&root, node == site.exposed[0]);
    let all = Vec::from_iter(kinds.values());
    let mut done = Vec::new();
    let damage = |files: &[PathBuf], harm: Harm, random: &mut Random| {
        let path = random.pick(files);
        // The node may have deleted the file.
        let offset = damage_file(path, harm, site.scrubs, random).ok()?;
        Some(format!("{harm:?} at {offset} of {}", path.strip_prefix(&root).unwrap_or(path).display()))
    };
    for _ in 0..if all.is_empty() { 0 } else { FILES } {
        let (files, harm) = (*random.pick(&all), *random.pick(harms));
        done.extend(damage(files, harm, &mut random));
    }
    let values = kinds.get("val").into_iter().cycle().take(VALUES);
    let values = values.filter_map(|files| damage(files, harms[0], &mut random)).count();
    journal.note(&format!("node {node}: {}; {values} more in value files", done.join("; ")));
}

/// True if a node has stored enough for damage to reach its keys.
pub fn has_values(node: &Node) -> bool {
    files_by_kind(&node.data_dir(), true).get("val").is_some_and(|files| files.len() >= FILES)
}

/// Returns the files that may be damaged, by extension or name. The log includes the value files that are still segments.
fn files_by_kind(root: &Path, is_first: bool) -> BTreeMap<String, Vec<PathBuf>> {
    let is_in =
        |path: &Path, folder: &str| path.strip_prefix(root).is_ok_and(|it| it.iter().any(|it| it == folder));
    let mut files = files_below(root);
    files.retain(|(path, about)| about.len() > 0 && !is_in(path, "lost+found"));
    let is_spared = |path: &Path| match is_first {
        true => path.extension().is_some_and(|it| it == "twin"),
        false => is_in(path, "wal") || path.with_added_extension("twin").exists(),
    };
    let spared =
        BTreeSet::from_iter(files.iter().filter(|(path, _)| is_spared(path)).map(|(_, about)| about.ino()));
    let mut kinds = BTreeMap::<_, Vec<_>>::new();
    for (path, about) in files {
        if !spared.contains(&about.ino()) {
            let name = path.extension().or(path.file_name()).unwrap_or_default().to_string_lossy();
            let kind = name.replace(|letter: char| letter.is_ascii_digit(), "");
            kinds
                .entry(if is_in(&path, "snapshots") { "snapshot".to_owned() } else { kind })
                .or_default()
                .push(path);
        }
    }
    kinds
}

/// Damages a file, and returns the offset. Half of the damage is near its ends, which have the headers, indexes and footers.
fn damage_file(path: &Path, harm: Harm, scrubs: u32, random: &mut Random) -> io::Result<u64> {
    let file = File::options().read(true).write(true).open(path)?;
    let last = file.metadata()?.len().checked_sub(1).ok_or(io::ErrorKind::UnexpectedEof)?;
    let offset = match random.below(4) {
        0 => random.below(last.min(64) + 1),
        1 => last - random.below(last.min(512) + 1),
        _ => random.below(last + 1),
    };
    match harm {
        Harm::Flip => {
            let mut byte = [0];
            file.read_exact_at(&mut byte, offset)?;
            file.write_all_at(&[byte[0] ^ (1 << random.below(8))], offset)?;
        }
        Harm::Truncate => file.set_len(offset)?,
        Harm::Unreadable => {
            let start = offset - offset % SECTOR_BYTES;
            let mark = format!("\x7fbad sector {:04}{scrubs:04}\n", random.pick(&READ_ERRORS));
            let length = usize::try_from(SECTOR_BYTES.min(last + 1 - start)).expect("a sector");
            file.write_all_at(&Vec::from_iter(mark.bytes().cycle().take(length)), start)?;
        }
    }
    file.sync_data().map(|()| offset)
}
