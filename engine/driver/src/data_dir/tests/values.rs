//! Snapshots of replicas with value files.

use std::fs;
use std::time::Duration;

use super::*;
use crate::host::files::stop;
use crate::store::EngineRepair;
use crate::store::conformance::contents;
use crate::store::rocks::logging::Logging;

fn take(replica: &Logging, snapshot_store: &SnapshotStore) -> Result<PinnedSnapshot, TakeError> {
    snapshot_store.take(&replica.engine, &founders(), TakenTo::Send, &|_| ())
}

fn open_store(replica: &Logging) -> SnapshotStore {
    SnapshotStore::open(replica.folder.path(), SHARD).expect("a store")
}

/// Returns the lists in a snapshot's directory of parts.
fn lists(snapshot: &PinnedSnapshot) -> Vec<PathBuf> {
    let parts = snapshot.path(0).parent().expect("its data").with_file_name(PARTS);
    let names = files::names(&parts).expect("names").into_iter();
    names.filter(|name| name.ends_with(".list")).map(|name| parts.join(name)).collect()
}

#[test]
fn a_transfer_has_only_live_values_and_resumes_after_a_restart_of_the_sender() {
    let leader = Logging::new();
    leader.put_unlogged(100..103, 1);
    leader.put(0..20, 2);
    leader.put(10..30, 3);
    let expected = contents(&leader.engine);
    let manifest = take(&leader, &open_store(&leader)).expect("a snapshot").manifest().clone();
    let values = manifest.files.iter().filter(|file| file.name.ends_with(".val"));
    assert_eq!(values.map(|file| file.bytes).sum::<u64>(), 30 * 3000);
    leader.engine.destroy().expect("the snapshot has its own names");

    let follower = Replica::new(open_rocks);
    let place = loop {
        let snapshot = open_store(&leader).pin(Index(3)).expect("it is complete");
        assert_eq!(*snapshot.manifest(), manifest);
        let mut incoming = follower.snapshot_store.receive(manifest.clone(), 0).expect("receive");
        send(&snapshot, &mut incoming, 17).expect("send");
        match incoming.finish() {
            Err(ReceiveError::Incomplete { .. }) => {}
            place => break place.expect("received"),
        }
    };
    let engine = follower.engine();
    follower.snapshot_store.install(engine.as_ref(), &place).expect("installed");
    assert_eq!(contents(engine.as_ref()), expected);
    // What was received can be sent on.
    let (next, snapshot) = (Replica::new(open_rocks), follower.take());
    let place = receive_all(&snapshot, &next.snapshot_store).expect("received");
    next.snapshot_store.install(next.engine().as_ref(), &place).expect("installed");
    assert_eq!(contents(next.engine().as_ref()), expected);
}

#[test]
fn a_damaged_value_is_found_before_and_after_a_snapshot_is_taken() {
    let leader = Logging::new();
    let (places, snapshot_store) = (leader.put(0..20, 2), open_store(&leader));
    let snapshot = take(&leader, &snapshot_store).expect("a snapshot");
    assert_eq!(snapshot.find_damage(), None);
    leader.damage(places[7]);
    let error =
        receive_all(&snapshot, &Replica::new(open_rocks).snapshot_store).expect_err("a changed value");
    assert!(matches!(error, ReceiveError::Checksum { .. }), "{error}");
    assert!(snapshot.find_damage().is_some_and(|why| why.contains(".val")));
    snapshot_store.discard(&snapshot).expect("discard");
    let error = take(&leader, &snapshot_store).map(drop).expect_err("the engine has the same file");
    assert!(matches!(error, TakeError::Store(StoreError::Corrupt { .. })), "{error}");
    assert!(leader.engine.is_damaged());
}

#[test]
fn a_detached_snapshot_has_only_its_own_values_and_survives_a_crash() {
    let leader = Logging::new();
    leader.put(0..4, 2);
    leader.put(2..6, 3);
    let is_complete = |operations: &u64| {
        let snapshot = take(&leader, &open_store(&leader)).expect("a snapshot");
        let parts = lists(&snapshot)[0].parent().expect("a directory").to_owned();
        snapshot.detach(100, &|_| ()).expect("no room is no error");
        assert!(parts.exists());
        let (detached, stopped) = stop::after(*operations, || snapshot.detach(0, &|_| ()));
        assert!(stopped || (detached.is_ok() && !parts.exists()), "{detached:?}");
        let snapshot_store = open_store(&leader);
        let snapshot = snapshot_store.pin(Index(1)).expect("it is complete");
        assert_eq!(snapshot.find_damage(), None);
        snapshot_store.discard(&snapshot).expect("discard");
        assert!(files::names(&leader.folder.path().join("snapshots")).expect("names").is_empty());
        !stopped
    };
    assert!((0..).find(is_complete) > Some(4));
}

#[test]
fn a_snapshot_that_is_being_sent_or_is_damaged_is_not_detached() {
    let leader = Logging::new();
    let (places, snapshot_store) = (leader.put(0..4, 2), open_store(&leader));
    let (snapshot, sent) =
        (take(&leader, &snapshot_store).expect("a snapshot"), snapshot_store.pin(Index(1)));
    snapshot.detach(0, &|_| ()).expect("no error");
    drop(sent);
    leader.damage(places[1]);
    snapshot.detach(0, &|_| ()).expect_err("a damaged value");
    assert!(lists(&snapshot).len() == 1 && !snapshot.path(snapshot.manifest().files.len() - 1).exists());
}

#[test]
fn a_snapshot_without_a_complete_list_is_removed() {
    let leader = Logging::new();
    leader.put(0..3, 2);
    let damages: [fn(&Path); 2] =
        [|list| fs::remove_file(list).expect("remove"), |list| fs::write(list, [0; 21]).expect("write")];
    for damage in damages {
        damage(&lists(&take(&leader, &open_store(&leader)).expect("a snapshot"))[0]);
        assert_eq!(open_store(&leader).list(), []);
    }
}

#[test]
fn a_crash_while_values_are_packed_leaves_no_snapshot_or_all_of_it() {
    let leader = Logging::new();
    leader.put(0..4, 2);
    leader.put(2..6, 3);
    let expected = contents(&leader.engine);
    let is_complete = |operations: &u64| {
        let snapshot_store = open_store(&leader);
        let (taken, stopped) = stop::after(*operations, || take(&leader, &snapshot_store).map(drop));
        assert!(stopped || taken.is_ok(), "{taken:?}");
        let snapshot_store = open_store(&leader);
        if let Some(snapshot) = snapshot_store.pin(Index(1)) {
            assert_eq!((snapshot.find_damage(), lists(&snapshot).len()), (None, 1));
            snapshot_store.discard(&snapshot).expect("discard");
        }
        assert!(files::names(&leader.folder.path().join("snapshots")).expect("names").is_empty());
        !stopped
    };
    assert!((0..).find(is_complete) > Some(15));
    assert!(contents(&leader.engine) == expected && !leader.engine.is_damaged());
}

#[test]
fn a_delivered_snapshot_is_removed_unless_another_transfer_may_resume() {
    let leader = Logging::new();
    leader.put(0..3, 2);
    let snapshot_store = open_store(&leader);
    let count_after = |stays, change: &dyn Fn(&PinnedSnapshot)| {
        change(&take(&leader, &snapshot_store).expect("a snapshot"));
        snapshot_store.drop_delivered(stays).expect("drop");
        snapshot_store.list().len()
    };
    assert_eq!(count_after(Duration::ZERO, &|_| ()), 1, "it was not sent yet");
    let one_of_two = |snapshot: &PinnedSnapshot| {
        [1, 2].into_iter().for_each(|to| snapshot.note_offered(to));
        snapshot.note_delivered(1);
    };
    assert_eq!(count_after(Duration::ZERO, &one_of_two), 1);
    assert_eq!(count_after(Duration::from_secs(3600), &|snapshot| snapshot.note_delivered(2)), 1);
    assert_eq!(count_after(Duration::ZERO, &|_| ()), 0);
    let to_keep = |snapshot: &PinnedSnapshot| {
        snapshot.note_delivered(1);
        snapshot_store.take(&leader.engine, &founders(), TakenTo::Keep, &|_| ()).expect("the same");
    };
    assert_eq!(count_after(Duration::ZERO, &to_keep), 1);
}
