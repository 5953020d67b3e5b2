//! The process ends at any file operation of taking, receiving or installing a snapshot. The reopened replica
//! has the old state or the new one, and continues.

use super::*;
use crate::host::files::stop;

/// Calls `run` with 0, 1, 2, … allowed operations until it completes. `run` returns whether it was stopped.
fn at_every_operation(mut run: impl FnMut(u64) -> bool) -> u64 {
    (0..).find(|operations| !run(*operations)).expect("it ends")
}

#[test]
fn a_crash_while_one_is_taken_leaves_those_before_or_all() {
    for open in ENGINES {
        let steps = at_every_operation(|operations| {
            let mut replica = Replica::new(open);
            replica.apply_to(12);
            drop(replica.take());
            replica.apply_to(33);
            let (taken, stopped) = stop::after(operations, || {
                let taken = replica.try_take(TakenTo::Keep).map(drop);
                taken.and_then(|()| replica.snapshot_store.prune(1))
            });
            assert!(stopped || taken.is_ok(), "{taken:?}");
            replica.reopen();
            let indexes = replica.indexes();
            assert!([&[12][..], &[12, 33], &[33]].contains(&indexes.as_slice()), "{indexes:?}");
            if !stopped {
                assert_eq!(indexes, [33]);
            }
            // No other files are left, the replica continues from its durable state, and the next snapshot
            // succeeds.
            assert_eq!(
                files::names(&replica.folder.path().join("snapshots")).expect("names").len(),
                indexes.len()
            );
            assert!(replica.machine().applied().index >= 12);
            replica.apply_to(40);
            drop(replica.take());
            assert_eq!(replica.indexes().last(), Some(&40));
            stopped
        });
        assert!(steps > 10, "{steps}");
    }
}

#[test]
fn a_crash_while_one_is_received_is_resumed() {
    for open in ENGINES {
        let (mut leader, first) = Replica::with_snapshot(open, 40);
        leader.apply_to(60);
        let snapshot = leader.take();
        let everything = leader.everything();
        let steps = at_every_operation(|operations| {
            // The test has thousands of syncs. Only the process crashes, so none of them matters.
            let mut follower = Replica::in_memory(open);
            // Another snapshot is partly received already.
            let mut old = follower.receive(&first);
            send(&first, &mut old, 2).expect("send");
            let (received, stopped) =
                stop::after(operations, || receive_all(&snapshot, &follower.snapshot_store));
            assert!(stopped || received.is_ok(), "{received:?}");
            follower.reopen();
            let place = receive_all(&snapshot, &follower.snapshot_store).expect("resumed");
            follower.install(&place).expect("installed");
            assert_eq!(follower.everything(), everything);
            stopped
        });
        assert!(steps > 20, "{steps}");
    }
}

#[test]
fn a_crash_while_one_is_installed_leaves_the_old_state_or_the_new_one() {
    for open in ENGINES {
        let (mut leader, snapshot) = Replica::with_snapshot(open, 60);
        let new = leader.everything();
        let (mut seen_old, mut seen_new) = (false, false);
        at_every_operation(|operations| {
            let mut follower = Replica::new(open);
            follower.apply_to(25);
            follower.engine().flush().expect("flush");
            let old = follower.everything();
            let place = receive_all(&snapshot, &follower.snapshot_store).expect("received");
            let engine = follower.engine();
            let (installed, stopped) =
                stop::after(operations, || follower.snapshot_store.install(engine.as_ref(), &place));
            assert!(stopped || installed.is_ok(), "{installed:?}");
            drop(engine);
            follower.reopen();
            let now = follower.everything();
            match follower.machine().applied().index {
                25 => {
                    assert_eq!(now, old);
                    assert!(installed.is_err());
                    seen_old = true;
                    // The received data is still there, so nothing is sent twice.
                    let incoming = follower.receive(&snapshot);
                    assert_eq!(incoming.held().iter().sum::<u64>(), snapshot.manifest().bytes());
                    let place = incoming.finish().expect("complete");
                    follower.install(&place).expect("installed");
                }
                60 => seen_new |= stopped,
                other => panic!("a state at {other}"),
            }
            assert_eq!(follower.everything(), new);
            leader.apply_to(60);
            follower.apply_to(75);
            stopped
        });
        assert!(seen_old && seen_new);
    }
}
