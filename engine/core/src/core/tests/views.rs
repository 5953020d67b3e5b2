//! Views: their pages show one state, and they are bounded in number and time.

use super::*;
use crate::core::requests::views::{Position, opening};

fn open(cluster: &mut Cluster) -> Result<Position, Refusal> {
    match cluster.do_at_leader("k", scan(opening(slot_of(b"k")), None, 0, false))? {
        Answer::Scan { next: Some(next), .. } => Ok(Position::of_wire(&next).expect("a position")),
        other => panic!("{other:?}"),
    }
}

/// Returns the values of a page and the next position. Like a client, it names no shard in the request.
fn page(cluster: &mut Cluster, at: &Position, limit: u32) -> Result<(Vec<Bytes>, Option<Position>), Refusal> {
    let id = cluster.ask_shard(at.node, scan(at.wire(), None, limit, false), 0);
    cluster.settle();
    let Answer::Scan { items, next, .. } = cluster.answer(at.node, id).expect("answered")? else { panic!() };
    Ok((
        items.into_iter().map(|item| item.value.data).collect(),
        next.and_then(|next| Position::of_wire(&next)),
    ))
}

#[test]
fn pages_show_the_state_in_which_the_view_was_opened() {
    let mut cluster = Cluster::new().settled();
    for key in ["{k}a", "{k}c"] {
        cluster.do_at_leader("k", put(key, "old")).unwrap();
    }
    let first = open(&mut cluster).unwrap();
    let (values, next) = page(&mut cluster, &first, 1).unwrap();
    assert_eq!(values, ["old"]);
    cluster.do_at_leader("k", put("{k}b", "new")).unwrap();
    cluster.do_at_leader("k", write(vec![Mutation::Delete { key: bytes("{k}c") }])).unwrap();
    assert_eq!(page(&mut cluster, &next.unwrap(), 10).unwrap(), (vec![bytes("old")], None));
    page(&mut cluster, &first, 0).unwrap();
    assert!(matches!(page(&mut cluster, &first, 1), Err(Refusal::Conflict { .. })), "it is closed");
}

#[test]
fn a_scan_without_values_cannot_use_views() {
    let mut cluster = Cluster::new().settled();
    let at = open(&mut cluster).unwrap();
    for start in [opening(slot_of(b"k")), at.wire()] {
        assert!(matches!(
            cluster.do_at_leader("k", scan(start, None, 1, true)),
            Err(Refusal::Invalid { .. })
        ));
    }
}

#[test]
fn idle_views_make_room_and_end() {
    let mut cluster = Cluster::new().settled();
    let views: Vec<Position> = std::iter::from_fn(|| open(&mut cluster).ok()).take(100).collect();
    assert_eq!(views.len(), 8);
    cluster.pass(6_000);
    page(&mut cluster, &views[0], 1).unwrap();
    open(&mut cluster).unwrap();
    assert!(page(&mut cluster, &views[0], 1).is_ok() && page(&mut cluster, &views[1], 1).is_err());
    cluster.pass(301_000);
    assert!(page(&mut cluster, &views[0], 1).is_err());
}
