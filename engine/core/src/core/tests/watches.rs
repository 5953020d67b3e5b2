//! Tests of the answers to polls for changes.

use net::keys::Database;
use net::keys::changes::{Changes, Event, Filter, Mark, Poll};

use super::*;

/// The shard of all keys with the tag `{k}`, and its first slot.
fn place(cluster: &Cluster) -> (u32, u16) {
    let shard = cluster.nodes[0].shard_with(slot_of(b"k"));
    (shard.id, shard.slots.expect("it has keys").first)
}

fn cluster(settings: Settings) -> Cluster {
    Cluster::with(Settings { nodes: 1, ..settings }).with_level(level::NEWEST).settled()
}

/// Puts values in one entry.
fn put_all(cluster: &mut Cluster, pairs: impl IntoIterator<Item = (String, &'static str)>) {
    let put =
        |(key, value): (String, &str)| Mutation::Put { key: key.into(), value: bytes(value), ttl_ms: None };
    let mutations = pairs.into_iter().map(put).collect();
    let op = Op::Write { session: None, consistency: WriteConsistency::Strong, mutations };
    cluster.do_at_shard(place(cluster).0, op).unwrap();
}

/// Returns the events of a prefix as text, and the next mark; `None` for a gap.
fn poll(cluster: &mut Cluster, prefix: &str, after: Option<Mark>) -> Option<(Vec<String>, Mark)> {
    let filter = Filter { key: bytes(prefix), is_prefix: true, has_values: true, has_notifications: false };
    let (shard, slot) = place(cluster);
    let op = Poll { filter, after, hold_ms: 0, bytes: u32::MAX }.op(Database::default(), slot);
    let answer = Changes::decode(cluster.do_at_shard(shard, op).unwrap()).unwrap();
    let Changes::Found { events, next, .. } = answer else { return None };
    let show = |event: &Event| {
        let item = event.item().unwrap();
        let value = item.value.clone().unwrap_or_default();
        format!("{} {} {}", event.name(), item.key.escape_ascii(), value.escape_ascii()).trim_end().to_owned()
    };
    Some((events.iter().map(show).collect(), next))
}

#[test]
fn value_that_its_own_entry_replaces_is_superseded() {
    let mut cluster = cluster(Settings::default());
    let (_, start) = poll(&mut cluster, "{k}", None).unwrap();
    let writes = [("{k}job", "queued"), ("{k}other", "1"), ("{k}job", "running"), ("{k}job", "done")];
    put_all(&mut cluster, writes.map(|(key, value)| (key.to_owned(), value)));
    let (events, next) = poll(&mut cluster, "{k}", Some(start)).unwrap();
    assert_eq!(events, ["superseded {k}job", "put {k}other 1", "superseded {k}job", "put {k}job done"]);

    // The first answer ends before the second write of the key.
    let filler = (0..4000).map(|number| (format!("{{k}}{number}"), ""));
    let job = |value| [("{k}job".to_owned(), value)];
    put_all(&mut cluster, job("first").into_iter().chain(filler).chain(job("last")));
    let (first, next) = poll(&mut cluster, "{k}", Some(next)).unwrap();
    let (second, _) = poll(&mut cluster, "{k}", Some(next)).unwrap();
    assert_eq!((first.len() + second.len(), &first[0][..]), (4002, "superseded {k}job"));
    assert_eq!(second.last().unwrap(), "put {k}job last");
}

/// Writes more changes than a core with [`SMALL`] limits keeps.
fn flood(cluster: &mut Cluster, prefix: &str) {
    for _ in 0..60 {
        put_all(cluster, (0..50).map(|number| (format!("{prefix}{number}"), "")));
    }
}

const SMALL: u64 = 128 << 10;

#[test]
fn writes_of_other_keys_cause_no_gap() {
    let mut cluster = cluster(Settings { inflight_bytes_max: SMALL, ..Settings::default() });
    let (_, start) = poll(&mut cluster, "{k}cfg/", None).unwrap();
    flood(&mut cluster, "{k}other");
    let (events, next) = poll(&mut cluster, "{k}cfg/", Some(start)).unwrap();
    assert_eq!(events, [""; 0]);
    for key in ["{k}cfg/a", "{k}cfg/b"] {
        put_all(&mut cluster, [(key.to_owned(), "1")]);
        flood(&mut cluster, "{k}other");
    }
    put_all(&mut cluster, [("{k}cfg/a".to_owned(), "2")]);
    let (events, _) = poll(&mut cluster, "{k}cfg/", Some(next)).unwrap();
    assert_eq!(events, ["superseded {k}cfg/a", "put {k}cfg/b 1", "put {k}cfg/a 2"]);
    // The shard has not known of this prefix.
    assert_eq!(poll(&mut cluster, "{k}cfg/a", Some(next)), None);
}

#[test]
fn spared_changes_are_limited_in_size_and_time() {
    let mut cluster = cluster(Settings { inflight_bytes_max: SMALL, hibernate: true, ..Settings::default() });
    let [busy, idle] = ["{k}busy", "{k}idle"].map(|prefix| poll(&mut cluster, prefix, None).unwrap().1);
    (0..2).for_each(|_| flood(&mut cluster, "{k}busy"));
    assert_eq!(poll(&mut cluster, "{k}busy", Some(busy)), None);
    assert!(poll(&mut cluster, "{k}idle", Some(idle)).is_some());
    cluster.pass(3_601_000);
    flood(&mut cluster, "{k}busy");
    assert_eq!(poll(&mut cluster, "{k}idle", Some(idle)), None);
}
