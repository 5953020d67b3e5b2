use std::time::Duration;

use super::*;

fn named(topic: Topic, name: &'static str) -> (Topic, Bytes) {
    (topic, Bytes::from(name))
}

fn message(channel: &'static str, payload: Bytes, is_sharded: bool) -> Message {
    Message { channel: channel.into(), payload, is_sharded }
}

fn subscriber(hub: &Hub, id: u64, names: &[(Topic, Bytes)]) -> Arc<Mailbox> {
    let mailbox = Arc::new(Mailbox::new(id));
    hub.change(&mailbox, names, true);
    mailbox
}

/// Sends the next report of node 1 to node 2, and returns true if it was accepted.
fn report(from: &Hub, to: &Hub) -> bool {
    let (args, version) = from.report(1, 2).unwrap();
    let is_accepted = to.on_report(&args, Instant::now()).is_some();
    from.on_answer(2, Some(is_accepted), version);
    is_accepted
}

fn sender() -> Hub {
    let hub = Hub::default();
    hub.write().peers.insert(2, Peer::default());
    hub
}

#[test]
fn message_reaches_each_matching_subscription_once() {
    let hub = Hub::default();
    let both = [named(Topic::Pattern, "a*"), named(Topic::Channel, "ab"), named(Topic::Channel, "ab")];
    let (plain, sharded) =
        (subscriber(&hub, 1, &both), subscriber(&hub, 2, &[named(Topic::ShardChannel, "ab")]));
    for (channel, is_sharded) in [("ab", false), ("b", false), ("ab", true)] {
        hub.deliver(&message(channel, Bytes::new(), is_sharded));
    }
    let taken = |mailbox: &Mailbox| -> Vec<_> {
        std::iter::from_fn(|| mailbox.take()).map(|it| (it.pattern, it.message.is_sharded)).collect()
    };
    assert_eq!(taken(&plain), [(None, false), (Some("a*".into()), false)]);
    assert_eq!(taken(&sharded), [(None, true)]);
    assert_eq!([hub.receivers(b"ab", false), hub.receivers(b"ab", true)], [2, 1]);
    hub.change(&plain, &both, false);
    assert_eq!(hub.local_counts(), (1, [0, 0, 1]));
}

#[test]
fn full_mailbox_is_closed_and_emptied() {
    let hub = Hub::default();
    let mailbox = subscriber(&hub, 1, &[named(Topic::Channel, "a")]);
    let message = message("a", vec![0; mailbox::UNREAD_BYTES_MAX / 2].into(), false);
    for is_closed in [false, false, true, true] {
        hub.deliver(&message);
        assert_eq!((mailbox.is_closed(), mailbox.bytes() == 0), (is_closed, is_closed));
    }
}

#[test]
fn counts_follow_the_reports_of_a_node() {
    let (from, to) = (sender(), Hub::default());
    let first = subscriber(&from, 1, &[named(Topic::Channel, "ab"), named(Topic::Pattern, "a*")]);
    subscriber(&from, 2, &[named(Topic::Channel, "ab")]);
    subscriber(&to, 1, &[named(Topic::Channel, "ab")]);
    assert!(report(&from, &to));
    assert_eq!((to.receivers(b"ab", false), to.subscribers(Topic::Channel, b"ab")), (4, 3));
    let version = from.change(&first, &[named(Topic::Pattern, "a*")], false);
    assert!(from.read().peers[&2].awaits(version));
    assert!(report(&from, &to));
    assert!(!from.read().peers[&2].awaits(version) && to.names(Topic::Pattern).is_empty());
    assert!(to.read().remote[&1].current(Instant::now() + Duration::from_secs(5)).is_none());
}

#[test]
fn reports_show_which_notifications_a_node_follows() {
    let (from, to) = (sender(), Hub::default());
    subscriber(&from, 1, &[named(Topic::Pattern, "__key*")]);
    for (epoch, lags) in [(6, true), (7, false)] {
        from.write().notified_epoch = epoch;
        assert!(report(&from, &to));
        assert_eq!(to.read().remote[&1].lags(7), lags);
    }
}

#[test]
fn lost_report_or_restart_begins_a_new_stream() {
    let (from, to) = (sender(), Hub::default());
    subscriber(&from, 1, &[named(Topic::Channel, "a")]);
    assert!(report(&from, &to));
    subscriber(&from, 2, &[named(Topic::Channel, "b")]);
    from.report(1, 2).unwrap();
    for to in [to, Hub::default()] {
        assert!(!report(&from, &to) && report(&from, &to));
        assert_eq!(to.names(Topic::Channel).len(), 2);
    }
}

#[test]
fn many_names_take_several_reports() {
    let (from, to) = (sender(), Hub::default());
    let names: Vec<_> = (0..10_000).map(|number| (Topic::Channel, Bytes::from(number.to_string()))).collect();
    subscriber(&from, 1, &names);
    for is_complete in [false, true] {
        assert!(report(&from, &to));
        assert_eq!(to.names(Topic::Channel).len() == names.len(), is_complete);
        assert_eq!(from.read().peers[&2].awaits(1), !is_complete);
    }
}

#[test]
fn a_pattern_that_takes_too_long_costs_only_its_own_subscriber() {
    let hub = Hub::default();
    let slow = subscriber(&hub, 1, &[(Topic::Pattern, format!("*{}b", "a".repeat(500)).into())]);
    let other = subscriber(&hub, 2, &[named(Topic::Pattern, "*aaa")]);
    hub.deliver(&Message { channel: "a".repeat(5000).into(), payload: Bytes::new(), is_sharded: false });
    assert!(slow.is_closed() && !other.is_closed() && other.take().is_some());
}

#[test]
fn lost_messages_close_only_the_subscribers_of_their_channel() {
    let hub = Hub::default();
    let names =
        [(Topic::Channel, "ab"), (Topic::Pattern, "a*"), (Topic::ShardChannel, "ab"), (Topic::Channel, "b")];
    let all: Vec<_> =
        (1..).zip(names).map(|(id, (topic, name))| subscriber(&hub, id, &[named(topic, name)])).collect();
    assert_eq!([hub.close_subscribers(b"ab"), hub.close_subscribers(b"ab")], [3, 0]);
    assert!(all.iter().map(|mailbox| mailbox.is_closed()).eq([true, true, true, false]));
}
