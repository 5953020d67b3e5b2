//! A client loses its connection while thousands of others write: its write is not executed twice, and is not
//! reported as failed.

use std::thread;
use std::time::Duration;

use bytes::Bytes;
use net::protocol::{Answer, Expected, Mutation, Op, Refusal, SessionStamp, WriteConsistency};
use net::{ClientConfig, ClientError, Swap, blocking};

use crate::harness::{Cluster, Relay, Settings, Wire, get_op, until};

const SHARD: u32 = 1;
/// More sessions than a shard remembers.
const MANY: u64 = 14_000;

fn put(key: &'static str, value: &'static str, session: Option<SessionStamp>) -> Op {
    let mutation = Mutation::Put { key: key.into(), value: value.into(), ttl_ms: None };
    Op::Write { session, consistency: WriteConsistency::Strong, mutations: vec![mutation] }
}

fn value(wire: &mut Wire, key: &'static str) -> Option<Bytes> {
    match wire.call(SHARD, get_op(key)) {
        Ok(Answer::Value { value, .. }) => value.map(|value| value.data),
        other => panic!("the leader reads: {other:?}"),
    }
}

fn position(answer: Result<Answer, Refusal>) -> u64 {
    match answer {
        Ok(Answer::Written { index, .. }) => index,
        other => panic!("it should have been written: {other:?}"),
    }
}

/// Lets `clients` clients write once each, over one connection.
fn write_from_many(wire: &mut Wire, clients: u64) {
    let mut since = position(wire.call(SHARD, put("crowd", "first", None)));
    for first in (0..clients).step_by(500) {
        let sent: Vec<_> = (first..(first + 500).min(clients))
            .map(|client| {
                let client = 0xC0_0000 + client;
                let stamp =
                    SessionStamp { client, sequence: 1, acked_below: 1, retry: false, since: Some(since) };
                wire.send(SHARD, put("crowd", "v", Some(stamp))).expect("the node takes requests")
            })
            .collect();
        for id in sent {
            since = position(wire.reply_to(id, Duration::from_secs(20)).expect("the node answers"));
        }
    }
}

/// Returns the results of a put and of a lock if their answers are lost and `others` clients write before the
/// retries.
fn cut_off_while_others_write(others: u64) -> (Result<u64, ClientError>, Result<Swap, ClientError>) {
    // The relay leads to one node, so the leadership must not move.
    let cluster = Cluster::start(Settings { shards: SHARD, ..Settings::steady() });
    let leader = cluster.wait_for_preferred_leaders()[&SHARD];
    let address = cluster.node(leader).binary;
    let (mut wire, _) = Wire::connect(address, None).expect("the leader runs");
    let relay = Relay::before(address);
    let config = ClientConfig {
        request_timeout: Duration::from_secs(60),
        silence_timeout: Duration::from_secs(50),
        ..ClientConfig::new(vec![relay.address.to_string()])
    };
    let client = blocking::Client::connect(config).expect("the relay answers");
    client.put("warm", "up").expect("the leader writes");
    relay.mute();
    let (writer, locker) = (client.clone(), client);
    let writer = thread::spawn(move || writer.put("k", "old"));
    let locker =
        thread::spawn(move || locker.compare_and_swap("lock", Expected::Absent, Some("mine".into())));
    until("both writes to be executed", Duration::from_secs(10), || {
        let found = (value(&mut wire, "k"), value(&mut wire, "lock"));
        if matches!(found, (Some(_), Some(_))) { Ok(()) } else { Err(format!("{found:?}")) }
    });
    position(wire.call(SHARD, put("k", "new", None)));
    write_from_many(&mut wire, others);
    // The next attempts go directly to the leader.
    relay.cut();
    relay.restore();
    let reported = (writer.join().expect("no panic"), locker.join().expect("no panic"));
    assert_eq!(
        value(&mut wire, "k"),
        Some("new".into()),
        "an acknowledged write was undone; reported: {reported:?}"
    );
    assert_eq!(value(&mut wire, "lock"), Some("mine".into()));
    reported
}

#[test]
fn a_retry_after_its_session_was_forgotten_has_an_unknown_outcome() {
    let (put, lock) = cut_off_while_others_write(MANY);
    assert!(matches!(put, Err(ClientError::Indeterminate { .. })), "{put:?}");
    assert!(matches!(lock, Err(ClientError::Indeterminate { .. })), "it holds the lock, but got {lock:?}");
}

#[test]
fn a_remembered_retry_returns_the_first_outcome() {
    let (put, lock) = cut_off_while_others_write(3_000);
    assert!(put.is_ok(), "{put:?}");
    assert!(matches!(lock, Ok(Swap::Done { .. })), "{lock:?}");
}
