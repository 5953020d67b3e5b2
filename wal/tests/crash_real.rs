//! The crashes of `crash.rs` on real files: what a power failure leaves on the simulated disk is copied to a
//! folder, and opened through io_uring and direct I/O, and through the page cache.

use std::collections::BTreeSet;
use std::fs;

use crate::model::{Command, append, state};
use crate::node::{Node, tiny};
use crate::rig::{Rig, executor, folder};
use wal::disk::Io;
use wal::disk::sim::Landing;
use wal::{BLOCK, BatchId, Lsn};

const SECTOR: usize = 512;

/// Returns a log with some flushed records and three batches in flight, the last one in another segment.
fn three_under_way() -> Node {
    let mut node = Node::new(tiny(6 * BLOCK), 9);
    let give = |node: &mut Node, index, len| {
        node.give(1, append(1, index, len));
        node.give(2, state(index));
    };
    give(&mut node, 1, 100);
    node.settle();
    for index in 2..5 {
        give(&mut node, index, 5000);
    }
    node.give(1, Command::Reset { index: 40, term: 6 });
    node.give(9 << 20 | 2, Command::Reset { index: 7, term: 2 });
    node.give(2, Command::Remove);
    node.start();
    assert_eq!(node.wal.inflight(), 3);
    node
}

/// Restarts on real files after a crash. Returns the end of the recovered log.
async fn restarted(node: &Node, io: Io, landing: impl FnMut(BatchId, usize) -> Landing) -> Lsn {
    let mut disk = node.disk.clone();
    disk.crash_with(landing);
    let dir = folder();
    for (segment, bytes) in disk.files() {
        fs::write(dir.path().join(wal::file_name(segment)), bytes).expect("a file");
    }
    let mut rig = Rig::open(dir.path(), &node.config, io).await.expect("a crash is not damage");
    let end = rig.wal.borrow().end_lsn();
    assert!(end >= node.wal.flushed_lsn(), "acknowledged records are gone");
    rig.assert_holds(&node.model.at(end)).await;
    end
}

over_both! {
    a_crash_around_every_sector_of_every_write_leaves_a_prefix_with_all_that_was_acknowledged
}

fn a_crash_around_every_sector_of_every_write_leaves_a_prefix_with_all_that_was_acknowledged(io: Io) {
    let node = three_under_way();
    let mut lens = Vec::new();
    node.disk.clone().crash_with(|id, len| {
        lens.push((id, len));
        Landing::Lost
    });
    assert_eq!(lens.len(), 3);
    // Cutting at every byte of every write would take minutes on files; the tests on the simulated disk do that.
    let bytes_step = if std::env::var_os("RINGKV_SOAK").is_some() { 24 } else { 600 };
    let ends = executor().run(async {
        let mut ends = BTreeSet::new();
        for (torn, torn_len) in &lens {
            let boundaries = (0..=torn_len / SECTOR).map(|sector| sector * SECTOR);
            let cuts = boundaries.flat_map(|at| [at.saturating_sub(1), at, (at + 1).min(*torn_len)]);
            let between = (0..*torn_len).step_by(bytes_step);
            for cut in cuts.chain(between).collect::<BTreeSet<usize>>() {
                for others in [0_u32, 0b011, 0b101, 0b110, 0b111] {
                    let end = restarted(&node, io, |id, _| {
                        let landed = others >> (id.0 % 3) & 1 == 1;
                        match (id == *torn, landed) {
                            (true, _) => Landing::Prefix(cut),
                            (false, true) => Landing::Whole,
                            (false, false) => Landing::Lost,
                        }
                    });
                    ends.insert(end.await);
                }
            }
        }
        ends
    });
    assert_eq!(ends.len(), 4, "nothing, one, two or all three of the batches: {ends:?}");
}
