//! Random commands and crashes on a simulated disk, compared with a model after every step.

use std::collections::BTreeSet;

use crate::model::{Command, Streams, payload};
use crate::node::{Node, tiny};
use checksum::Checksum;
use proptest::prelude::*;
use proptest::sample::Index;
use wal::{BLOCK_BYTES, Entry, RecoveryMode, SegmentId, StreamId, StreamState, Wal, WalConfig};

#[derive(Debug, Clone)]
enum Step {
    Append { stream: u64, count: u64, len: usize, new_term: bool, back: u64 },
    Truncate { stream: u64, back: u64 },
    State { stream: u64, vote: u64 },
    Compact { stream: u64, keep: u64 },
    Snapshot { stream: u64, ahead: u64 },
    Reset { stream: u64, back: u64, ahead: u64 },
    Remove { stream: u64 },
    Successor { stream: u64 },
    Seal,
    Start,
    Complete { count: usize },
    Crash,
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    prop::collection::vec(step(), 1..160)
}

/// Returns a short history with many crashes and empty batches.
fn rough_steps() -> impl Strategy<Value = Vec<Step>> {
    prop::collection::vec(prop_oneof![8 => step(), 1 => Just(Step::Crash), 1 => Just(Step::Seal)], 1..40)
}

fn step() -> impl Strategy<Value = Step> {
    let stream = || 1..5_u64;
    prop_oneof![
        12 => (stream(), 1..4_u64, 0..6000_usize, any::<bool>(), prop_oneof![4 => Just(0_u64), 1 => 1..4_u64])
            .prop_map(|(stream, count, len, new_term, back)| Step::Append { stream, count, len, new_term, back }),
        1 => (stream(), 0..5_u64).prop_map(|(stream, back)| Step::Truncate { stream, back }),
        3 => (stream(), 1..4_u64).prop_map(|(stream, vote)| Step::State { stream, vote }),
        6 => (stream(), 0..4_u64).prop_map(|(stream, keep)| Step::Compact { stream, keep }),
        1 => (stream(), 1..9_u64).prop_map(|(stream, ahead)| Step::Snapshot { stream, ahead }),
        2 => (stream(), 0..9_u64, 0..9_u64)
            .prop_map(|(stream, back, ahead)| Step::Reset { stream, back, ahead }),
        1 => stream().prop_map(|stream| Step::Remove { stream }),
        1 => stream().prop_map(|stream| Step::Successor { stream }),
        1 => Just(Step::Seal),
        8 => Just(Step::Start),
        8 => (1..6_usize).prop_map(|count| Step::Complete { count }),
        1 => Just(Step::Crash),
    ]
}

fn stream_of(step: &mut Step) -> Option<&mut u64> {
    match step {
        Step::Append { stream, .. }
        | Step::Truncate { stream, .. }
        | Step::State { stream, .. }
        | Step::Compact { stream, .. }
        | Step::Snapshot { stream, .. }
        | Step::Reset { stream, .. }
        | Step::Remove { stream }
        | Step::Successor { stream } => Some(stream),
        Step::Seal | Step::Start | Step::Complete { .. } | Step::Crash => None,
    }
}

fn run(node: &mut Node, step: &Step) {
    let empty = crate::model::ModelStream::default();
    let of = |node: &Node, stream: u64| node.model.now.get(&StreamId(stream)).unwrap_or(&empty).clone();
    match *step {
        Step::Append { stream, count, len, new_term, back } => {
            let log = of(node, stream);
            let first = (log.last_index() + 1).saturating_sub(back).max(log.base.0 + 1);
            let term = log.last_term().max(1) + u64::from(new_term || back > 0);
            for index in first..first + count {
                let payload = payload(StreamId(stream), index, term, len);
                let checksum = Checksum::of(&payload);
                node.give(stream, Command::Append(Entry { index, term, kind: 1, payload, checksum }));
            }
        }
        Step::Truncate { stream, back } => {
            let from = (of(node, stream).last_index() + 1).saturating_sub(back);
            node.give(stream, Command::Truncate(from));
        }
        Step::State { stream, vote } => {
            let log = of(node, stream);
            let state = StreamState { term: log.last_term() + 1, vote, commit: log.base.0, lost: None };
            node.give(stream, Command::State(state));
        }
        Step::Compact { stream, keep } => {
            let log = of(node, stream);
            let index = log.last_index().saturating_sub(keep);
            if index > log.base.0 {
                let term = log.entries[usize::try_from(index - log.base.0 - 1).unwrap()].term;
                node.give(stream, Command::Compact { index, term });
            }
        }
        Step::Snapshot { stream, ahead } => {
            let log = of(node, stream);
            node.give(
                stream,
                Command::Compact { index: log.last_index() + ahead, term: log.last_term() + 1 },
            );
        }
        Step::Reset { stream, back, ahead } => {
            let log = of(node, stream);
            let index = log.last_index().saturating_sub(back) + ahead;
            let term = if index == 0 { 0 } else { log.last_term() + ahead % 2 };
            node.give(stream, Command::Reset { index, term });
        }
        Step::Remove { stream } => {
            node.give(stream, Command::Remove);
        }
        // Replace a stream as a node replaces a replica: the generation is in the upper bits.
        Step::Successor { stream } => {
            let log = of(node, stream);
            node.give(1 << 40 | stream, Command::Reset { index: log.last_index(), term: log.last_term() });
            node.give(stream, Command::Remove);
        }
        Step::Seal => node.wal.seal(),
        Step::Start => node.start(),
        Step::Complete { count } => {
            for _ in 0..count {
                node.complete_one();
            }
        }
        Step::Crash => {
            node.disk.crash();
            node.restart();
        }
    }
}

/// Returns bits to flip: the file, the place in it, and the bit.
fn flips() -> impl Strategy<Value = Vec<(Index, Index, u8)>> {
    prop::collection::vec((any::<Index>(), any::<Index>(), 0..8_u8), 1..4)
}

/// Runs the steps, and records on the disk that all is flushed.
fn write(node: &mut Node, steps: Vec<Step>, removed: &mut BTreeSet<u64>) {
    for mut step in steps {
        // Ids are never reused: after damage, records of the old stream could be mistaken for those of
        // the new one.
        if stream_of(&mut step).is_some_and(|stream| removed.contains(stream)) {
            continue;
        }
        run(node, &step);
        if let Step::Remove { stream } | Step::Successor { stream } = step {
            removed.insert(stream);
        }
    }
    node.settle();
    node.wal.seal();
    node.settle();
}

/// Returns the flipped bits. `offset` chooses a byte, given the length of the file.
fn flip(
    node: &mut Node,
    flips: Vec<(Index, Index, u8)>,
    offset: fn(&Index, usize) -> usize,
) -> BTreeSet<(SegmentId, usize, u8)> {
    let mut flipped = BTreeSet::new();
    for (file, at, bit) in flips {
        let files: Vec<_> = node.disk.files().map(|(segment, bytes)| (segment, bytes.len())).collect();
        let (segment, len) = files[file.index(files.len())];
        node.disk.flip_bit(segment, u64::try_from(offset(&at, len)).unwrap(), bit);
        flipped.insert((segment, offset(&at, len), bit));
    }
    flipped
}

/// Opens a damaged log, gives up the lost streams, and crashes a few times. The bits of `progress` say how far each process gets.
/// If earlier damage `has_healed`, streams that it had hidden may return. Their user removes them, as a node does.
fn resolve(node: &mut Node, progress: u64, has_healed: bool) {
    let lenient = WalConfig { recovery_mode: RecoveryMode::Quarantine, ..node.config.clone() };
    let recovered = node.disk.recover(&lenient).expect("quarantine opens a damaged log");
    let damage = recovered.damage.clone();
    assert_eq!(damage.is_empty(), node.disk.clone().recover(&node.config).is_ok());
    node.model.cut(recovered.end_lsn());
    node.wal = Wal::new(lenient, recovered);
    let named: BTreeSet<StreamId> = damage.iter().flat_map(|damage| damage.streams.clone()).collect();
    let hides = damage.iter().any(|damage| damage.may_hide_streams);
    let (served, gone): (Streams, Streams) =
        node.model.now.clone().into_iter().partition(|(stream, _)| node.wal.contains(*stream));
    assert!(gone.keys().all(|stream| hides || named.contains(stream)), "{damage:?}");
    assert!(node.wal.lost().eq(named.iter().copied()));
    for stream in Vec::from_iter(node.wal.streams().filter(|it| has_healed && !served.contains_key(it))) {
        node.give(stream.0, Command::Remove);
    }
    node.assert_holds(&served);
    for stream in named.iter().chain(gone.keys()) {
        node.give(stream.0, Command::Remove);
    }
    let resolved = node.wal.resolve_damage();
    while node.wal.flushed_lsn() < resolved {
        node.start();
        assert!(node.complete_one());
    }
    // Each process recycles files, which the next one must not need.
    for completions in progress.to_le_bytes().into_iter().take(4) {
        for _ in 0..completions % 8 {
            node.start();
            node.complete_one();
        }
        node.start();
        node.disk.crash();
        node.restart();
    }
    node.settle();
    node.restart();
}

proptest! {
    #![proptest_config(ProptestConfig { max_shrink_iters: 100_000, ..ProptestConfig::default() })]

    #[test]
    fn the_log_equals_its_model_through_commands_and_crashes(
        steps in steps(),
        seed in any::<u64>(),
        segment_blocks in 5..12_u64,
    ) {
        let mut node = Node::new(tiny(segment_blocks * wal::BLOCK), seed);
        for step in &steps {
            run(&mut node, step);
            node.assert_holds_model();
        }
        node.settle();
        node.assert_holds_model();
        node.restart();
    }

    #[test]
    fn rewrites_change_no_stream_through_commands_and_crashes(
        steps in steps(),
        rewritten in prop::collection::vec(1..24_u64, 160),
        seed in any::<u64>(),
        segment_blocks in 5..12_u64,
    ) {
        let mut node = Node::new(tiny(segment_blocks * wal::BLOCK), seed);
        for (step, stream) in steps.iter().zip(rewritten.into_iter().map(StreamId)) {
            run(&mut node, step);
            if let Some(log) = node.model.now.get(&stream) {
                let is_free = node.wal.rewriting().is_none();
                prop_assert_eq!(node.wal.rewrite(stream, &log.entries), is_free);
            }
            node.assert_holds_model();
        }
        node.settle();
        node.restart();
    }

    #[test]
    fn after_flipped_bits_served_streams_are_complete_and_others_are_reported_once(
        steps in steps(),
        seed in any::<u64>(),
        segment_blocks in 5..12_u64,
        flips in flips(),
    ) {
        let mut node = Node::new(tiny(segment_blocks * wal::BLOCK), seed);
        write(&mut node, steps, &mut BTreeSet::new());
        flip(&mut node, flips, Index::index);
        resolve(&mut node, seed, false);
    }

    #[test]
    fn damaged_headers_are_survived_again_and_again_between_crashes(
        rounds in prop::collection::vec((rough_steps(), flips(), any::<u64>()), 1..4),
        seed in any::<u64>(),
        segment_blocks in 5..12_u64,
    ) {
        let (mut node, mut removed) = (Node::new(tiny(segment_blocks * wal::BLOCK), seed), BTreeSet::new());
        let mut earlier = BTreeSet::new();
        for (round, (mut steps, flips, progress)) in (1..).zip(rounds) {
            let unused = |stream: &&mut u64| !node.wal.contains(StreamId(**stream));
            steps.iter_mut().filter_map(stream_of).filter(unused).for_each(|stream| *stream += 10 * (round - 1));
            write(&mut node, steps, &mut removed);
            let flipped = flip(&mut node, flips, |at, len| at.index(len) / BLOCK_BYTES * BLOCK_BYTES + at.index(len) % 200);
            resolve(&mut node, progress, !flipped.is_disjoint(&earlier));
            earlier.extend(flipped);
        }
    }
}
