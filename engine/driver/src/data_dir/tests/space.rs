//! The disk space of snapshots, and the cost of resuming a transfer.

use std::time::Duration;

use super::*;

const LONG: Duration = Duration::from_secs(3600);

fn to_send(replica: &Replica) -> PinnedSnapshot {
    replica.try_take(TakenTo::Send).expect("a snapshot")
}

#[test]
fn a_snapshot_that_does_not_fit_is_refused_with_advice() {
    let (_leader, snapshot) = Replica::with_snapshot(open_mem, 30);
    let follower = Replica::new(open_mem);
    let free = files::space(follower.folder.path()).expect("the space").free;
    let refused =
        follower.snapshot_store.receive(snapshot.manifest().clone(), free * 2).err().expect("no room");
    assert!(
        matches!(refused, ReceiveError::NoRoom { missing, .. } if missing == snapshot.manifest().bytes())
    );
    assert!(refused.to_string().contains("free some disk space"), "{refused}");
    // Only the bytes still to be received count.
    let mut large = snapshot.manifest().clone();
    large.files[0].bytes = free * 2;
    assert!(matches!(follower.snapshot_store.receive(large, 0), Err(ReceiveError::NoRoom { .. })));
    let place = receive_all(&snapshot, &follower.snapshot_store).expect("it fits");
    follower.snapshot_store.drop_received(&place);
}

#[test]
fn a_resumed_transfer_does_not_read_verified_files_again() {
    let (_leader, snapshot) = Replica::with_snapshot(open_rocks, 55);
    let follower = Replica::new(open_rocks);
    let mut incoming = follower.receive(&snapshot);
    send(&snapshot, &mut incoming, usize::MAX).expect("send");
    drop(incoming);
    // Replaces the content with other data of the same length, which is detected only by reading it.
    let (number, file) =
        (0..).zip(&snapshot.manifest().files).find(|(_, file)| file.bytes > 0).expect("a file");
    let folder = partly_received(&follower);
    let path = folder.join("data").join(&file.name);
    let whole = std::fs::read(&path).expect("the file");
    std::fs::write(&path, vec![0x55; whole.len()]).expect("write");
    let held = |follower: &Replica| follower.receive(&snapshot).held();
    let number: usize = number;
    assert_eq!(held(&follower)[number], file.bytes, "it was not read");
    // A verification record counts only if it is intact and the file has the expected length.
    let notes = std::fs::read(folder.join("VERIFIED")).expect("the notes");
    std::fs::write(folder.join("VERIFIED"), vec![0; notes.len()]).expect("write");
    assert_eq!(held(&follower)[number], 0, "it was read, and is not what was sent");
    std::fs::write(folder.join("VERIFIED"), &notes).expect("write");
    std::fs::write(&path, &whole[1..]).expect("write");
    assert_eq!(held(&follower)[number], file.bytes - 1, "a beginning, by its length");
    assert!(!folder.join("VERIFIED").exists(), "its replacement must not count as verified");
}

#[test]
fn snapshots_taken_to_be_sent_are_removed_when_unused() {
    let mut replica = Replica::new(open_mem);
    replica.apply_to(6);
    drop(replica.take());
    replica.apply_to(15);
    let lent = to_send(&replica);
    replica.snapshot_store.prune(1).expect("prune");
    assert_eq!(replica.indexes(), [6, 15], "one to keep, and one that is being sent");
    replica.snapshot_store.drop_unused(Duration::ZERO, LONG).expect("drop");
    assert_eq!(replica.indexes(), [6, 15]);
    drop(lent);
    replica.snapshot_store.prune(1).expect("prune");
    replica.snapshot_store.drop_unused(LONG, LONG).expect("drop");
    replica.reopen();
    replica.snapshot_store.drop_unused(LONG, LONG).expect("drop");
    assert_eq!(replica.indexes(), [6, 15], "it was used just now");
    replica.snapshot_store.drop_unused(Duration::ZERO, LONG).expect("drop");
    assert_eq!(replica.indexes(), [6], "what was taken to be kept is");
    // A snapshot taken to be sent, and then requested again to be kept, is kept, also after a restart.
    drop(to_send(&replica));
    drop(replica.take());
    replica.reopen();
    replica.snapshot_store.drop_unused(Duration::ZERO, LONG).expect("drop");
    assert_eq!(replica.indexes(), [6, 15]);
    // A newer snapshot replaces those that were taken to be sent.
    replica.apply_to(20);
    drop(to_send(&replica));
    replica.apply_to(25);
    drop(replica.take());
    replica.snapshot_store.prune(2).expect("prune");
    assert_eq!(replica.indexes(), [15, 25]);
}

#[test]
fn an_abandoned_partial_snapshot_is_removed() {
    let (_leader, snapshot) = Replica::with_snapshot(open_mem, 30);
    let mut follower = Replica::new(open_mem);
    let mut incoming = follower.receive(&snapshot);
    send(&snapshot, &mut incoming, 1).expect("send");
    let folder = partly_received(&follower);
    follower.snapshot_store.drop_unused(LONG, LONG).expect("drop");
    assert!(folder.exists());
    follower.snapshot_store.drop_unused(LONG, Duration::ZERO).expect("drop");
    assert!(!folder.exists());
    assert!(matches!(send(&snapshot, &mut incoming, 1), Err(ReceiveError::Superseded)));
    // A complete snapshot is kept until the replica installs it, however long that takes.
    let place = receive_all(&snapshot, &follower.snapshot_store).expect("received");
    follower.snapshot_store.drop_unused(LONG, Duration::ZERO).expect("drop");
    follower.install(&place).expect("installed");
}
