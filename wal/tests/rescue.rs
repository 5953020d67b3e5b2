//! A damaged stream is rescued only if its state and all entries after the applied one are known.

use crate::model::{Command, entry};
use crate::node::{Node, tiny};
use checksum::Checksum;
use wal::inspect::{Found, inspect};
use wal::{BLOCK, Entry, Recovered, RecoveryMode, SegmentHeader, StreamId, StreamState, Wal, WalConfig};

const STREAM: StreamId = StreamId(1);
/// Added to the number of a record, it stands for the header of its batch.
const HEADER: u32 = 100;

fn append(index: u64, term: u64) -> Command {
    Command::Append(entry(STREAM, index, term, 50))
}

fn vote(term: u64) -> Command {
    Command::State(StreamState { term, vote: term, ..StreamState::default() })
}

/// Returns seven commands in which term 2 replaces the third entry, and then `rest`.
fn after_truncation(rest: impl IntoIterator<Item = Command>) -> Vec<Command> {
    let first =
        [vote(1), append(1, 1), append(2, 1), append(3, 1), vote(2), Command::Truncate(3), append(3, 2)];
    first.into_iter().chain(rest).collect()
}

/// Writes a batch for each command, damages the records with these numbers, and recovers the log.
fn damaged(commands: &[Command], numbers: &[u32]) -> (Node, Recovered) {
    let mut node = Node::new(WalConfig { recovery_mode: RecoveryMode::Quarantine, ..tiny(32 * BLOCK) }, 1);
    for command in commands {
        node.give(STREAM.0, command.clone());
        node.settle();
    }
    node.wal.seal();
    node.settle();
    let (segment, bytes) = node.disk.files().next().map(|(id, bytes)| (id, bytes.to_vec())).unwrap();
    for found in inspect(&SegmentHeader::decode(&bytes).unwrap(), &bytes) {
        let Found::Batch { offset, records, .. } = found else { continue };
        if records.iter().any(|record| numbers.contains(&(HEADER + record.sequence))) {
            node.disk.flip_bit(segment, offset + 20, 0);
        }
        for record in records.iter().filter(|record| numbers.contains(&record.sequence)) {
            node.disk.flip_bit(segment, record.offset, 0);
        }
    }
    let recovered = node.recover().unwrap();
    assert!(recovered.refusal().is_some());
    (node, recovered)
}

#[test]
fn rescued_stream_equals_the_intact_one() {
    let commands =
        after_truncation([Command::Compact { index: 1, term: 1 }, append(4, 2), vote(3), append(5, 3)]);
    let mut rescues = 0;
    for (first, second) in (0..11).flat_map(|first| (first..11).map(move |second| (first, second))) {
        for (index, term) in [(1, 1), (2, 1), (3, 2), (4, 2), (5, 3)] {
            let (mut node, mut recovered) = damaged(&commands, &[first, second]);
            let is_rescued = recovered.rescue(STREAM, index, term);
            assert_eq!(recovered.refusal().is_none(), is_rescued);
            node.wal = Wal::new(node.config.clone(), recovered);
            node.wal.check_invariants();
            if is_rescued {
                rescues += 1;
                node.give(STREAM.0, Command::Compact { index, term });
                node.assert_holds_model();
            }
        }
    }
    assert!(rescues > 50, "{rescues}");
}

#[test]
fn stream_that_may_have_lost_a_promise_is_not_rescued() {
    let compact = Command::Compact { index: 1, term: 1 };
    let cases = [
        ("a vote", vec![vote(1), append(1, 1), vote(2), append(2, 1)], (2, 1)),
        ("the last entry", vec![vote(1), append(1, 1), append(2, 1), compact, vote(1)], (1, 1)),
        ("an unapplied entry", vec![vote(1), append(1, 1), append(2, 1), append(3, 1), vote(1)], (1, 1)),
        ("another history", vec![vote(1), append(1, 1), append(2, 1), append(3, 1), vote(1)], (3, 2)),
    ];
    for (lost, commands, (index, term)) in cases {
        assert!(!damaged(&commands, &[2]).1.rescue(STREAM, index, term), "{lost}");
    }
    let commands = [vote(1), append(1, 1), append(2, 1), append(3, 1), vote(1), vote(2)];
    assert!(damaged(&commands, &[2]).1.rescue(STREAM, 3, 1));
    assert!(
        !damaged(&commands, &[2, HEADER + 5]).1.rescue(STREAM, 3, 1),
        "a vote in a batch without a header"
    );
}

#[test]
fn rescued_stream_survives_restarts_before_and_after_its_segment_is_freed() {
    let commands = [vote(1), append(1, 1), append(2, 1), vote(1), append(3, 1), append(4, 1)];
    let (mut node, mut recovered) = damaged(&commands, &[1]);
    for is_first in [true, false] {
        recovered.rescue_compacted();
        assert_eq!(recovered.refusal().is_some(), is_first, "the log records a rescue");
        assert!(!is_first || recovered.rescue(STREAM, 3, 1));
        assert_eq!(recovered.extent(STREAM), (2, 4), "intact entries stay");
        node.wal = Wal::new(node.config.clone(), recovered);
        node.wal.resolve_damage();
        node.settle();
        recovered = node.recover_clone();
    }
    node.wal.append(
        STREAM,
        &[Entry { index: 5, term: 1, kind: 0, payload: "5".into(), checksum: Checksum::UNKNOWN }],
    );
    node.wal.compact_to(STREAM, 4, 1);
    for _ in 0..10 {
        node.wal.leave_damaged_segment();
        node.settle();
    }
    assert_eq!(node.wal.damaged_segment(), None);
    let recovered = node.recover_clone();
    assert_eq!((recovered.damage.len(), recovered.extent(STREAM)), (0, (4, 5)));
}

#[test]
fn remains_are_refilled_to_the_intact_stream_or_record_its_end() {
    let commands = after_truncation([append(4, 2), append(5, 2), append(6, 2)]);
    let entry = |index| entry(STREAM, index, if index < 3 { 1 } else { 2 }, 50);
    let mut refilled = 0;
    for (first, second) in (0..10).flat_map(|first| (first..10).map(move |second| (first, second))) {
        for is_supplied in [true, false] {
            let (mut node, recovered) = damaged(&commands, &[first, second]);
            let remains = recovered.remains(STREAM, (0, 0), |plan| plan.decode(&node.disk.read(plan)).ok());
            let Some(mut remains) = remains else { continue };
            assert!(![first, second].iter().any(|lost| [4, 9].contains(lost)), "the vote or the end is lost");
            while let Some((index, next_term)) = remains.missing().filter(|_| is_supplied) {
                assert!(remains.fill(entry(index), next_term));
            }
            node.wal = Wal::new(node.config.clone(), recovered);
            assert!(node.wal.restore(STREAM, &remains));
            node.wal.resolve_damage();
            node.settle();
            node.wal = Wal::new(node.config.clone(), node.recover_clone());
            assert!(!node.wal.is_damaged());
            if remains.missing().is_none() {
                refilled += 1;
                node.assert_holds_model();
            } else {
                assert_eq!(node.wal.state(STREAM).map(|it| (it.vote, it.lost)), Some((2, Some((2, 6)))));
            }
        }
    }
    assert!(refilled > 20, "{refilled}");
}
