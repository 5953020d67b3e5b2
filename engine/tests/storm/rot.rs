//! Flips bits in the tables, blob files and value files of a running node.

use std::collections::BTreeSet;
use std::fs::File;
use std::os::unix::fs::{FileExt, MetadataExt};

use super::site::Site;
use crate::harness::{files_below, noise};

/// Number of bits in each kind of file.
const BITS: [(&str, usize); 3] = [("val", 50), ("sst", 1), ("blob", 1)];

/// Damages a node. Segments of the log are left out: only a start would find their damage, so it would pile up on all nodes.
pub fn flip(site: &Site, node: u64, seed: u64) {
    let files = files_below(&site.cluster.node(node).data_dir());
    let is_in = |path: &std::path::Path, folder: &str| path.iter().any(|part| part == folder);
    let in_log = BTreeSet::from_iter(files.iter().filter(|it| is_in(&it.0, "wal")).map(|it| it.1.ino()));
    let dice = noise(seed, 4096);
    let mut dice = dice.as_chunks::<4>().0.iter().map(|die| u64::from(u32::from_le_bytes(*die)));
    let mut roll = |sides: u64| dice.next().expect("enough dice") % sides.max(1);
    for (extension, bits) in BITS {
        let of_kind = files.iter().filter(|(path, _)| path.extension().is_some_and(|it| it == extension));
        let targets =
            Vec::from_iter(of_kind.filter(|it| is_in(&it.0, "store") && !in_log.contains(&it.1.ino())));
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
}

/// Lets all replicas look for damage.
pub fn scrub(site: &Site) {
    for shard in site.operator().cluster_map().shards {
        // Another fault may be in the way. Then the next scrub finds the damage.
        let _ = site.operator().transfer_leader(shard.id, Some(net::peer::repair::SCRUB_NODE));
    }
}
