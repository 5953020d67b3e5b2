//! Strings that Redis commands have stored in pages, as all other readers see them.

use bytes::Bytes;
use net::protocol::{
    Answer, Expected, Mutation, MutationOutcome, Op, ReadConsistency, Refusal, WriteConsistency,
};
use net::resp::Value;

use crate::harness::{Cluster, Operator, Process, Redis, Said, Settings};

const LONG_BYTES: usize = 12_500_001;

/// Starts a node with the strings `huge`, `long` and `text`. Only the last one is within the limit on values; returns its value.
fn start() -> (Cluster, Redis, String) {
    let cluster =
        Cluster::start(Settings { nodes: 1, shards: 1, request_timeout_ms: 15_000, ..Settings::steady() });
    let mut client = Redis::connect(cluster.node(1).resp);
    assert_eq!(client.ask("SETBIT huge 4294967295 1"), Value::Integer(0));
    let text = "0123456789".repeat(10_000);
    client.ask_all(&[
        "SETBIT long 100000001 1",
        "EXPIRE long 5000",
        &format!("SET text {text}"),
        "APPEND text end",
    ]);
    (cluster, client, text + "end")
}

#[track_caller]
fn check(client: &mut Redis, text: &str) {
    let replies =
        client.ask_all(&["BITPOS huge 1", "BITCOUNT huge", "STRLEN huge", "STRLEN long", "EXPIRE long 9 NX"]);
    assert_eq!(replies, [4_294_967_295, 1, 512 << 20, LONG_BYTES as i64, 0].map(Value::Integer));
    let Value::Bulk(long) = client.ask("GET long") else { panic!("no string") };
    assert!(
        long.len() == LONG_BYTES
            && long.ends_with(b"\0@")
            && client.ask("GET text") == Value::bulk(text.to_owned())
    );
}

#[test]
fn gets_scans_watches_and_comparisons_see_a_whole_string() {
    let (cluster, mut client, text) = start();
    check(&mut client, &text);
    let Value::Array(page) = client.ask("SCAN 0 COUNT 20000 TYPE string") else { panic!("no page") };
    assert!(matches!(&page[1], Value::Array(keys) if keys.len() == 3), "{page:?}");

    let mut wire = cluster.node(1).wire();
    let consistency = ReadConsistency::Linearizable;
    let mut get = |key: &'static str| wire.call(1, Op::Get { key: key.into(), consistency });
    assert!(matches!(get("text"), Ok(Answer::Value { value: Some(value), .. }) if value.data == text));
    assert!(matches!(get("long"), Err(Refusal::Conflict { why }) if why.contains("GETRANGE")));

    let operator = Operator::of(&cluster);
    let listed = Said::of(operator.command("scan --values"), 0);
    assert!(listed.out.contains(&format!("text\t{text}")) && listed.out.lines().count() == 3);
    let mut watch = Process::start(operator.command("watch text --values --initial --limit 2"));
    watch.wait_to_say("synced");
    client.ask_all(&["APPEND text !", "DEL huge long"]);
    assert!(watch.wait_exit() == Some(0) && watch.log().contains(&format!("{text}!")));
    let scanned =
        wire.call(1, Op::Scan { start: Bytes::new(), end: None, limit: 9, consistency, keys_only: false });
    assert!(matches!(scanned, Ok(Answer::Scan { items, .. }) if items[0].value.data == format!("{text}!")));

    let swapped = [text.clone(), format!("{text}!")].map(|old| {
        let swap = Mutation::CompareAndSwap {
            key: "text".into(),
            expected: Expected::Value(old.into()),
            new: Some("new".into()),
        };
        match wire.call(
            1,
            Op::Write { session: None, consistency: WriteConsistency::Strong, mutations: vec![swap] },
        ) {
            Ok(Answer::Written { outcomes, .. }) => matches!(outcomes[0], MutationOutcome::Swapped { .. }),
            other => panic!("{other:?}"),
        }
    });
    assert_eq!((swapped, client.ask("GET text")), ([false, true], Value::bulk("new")));
}

#[test]
fn paged_strings_survive_a_dump_and_a_backup() {
    let (cluster, mut client, text) = start();
    let operator = Operator::of(&cluster);
    let _backup = operator.start_backup("");
    operator.run(0, "dump dump --all");
    assert!(std::fs::metadata(operator.path("dump")).expect("a dump").len() < 200_000);
    assert_eq!(client.ask_all(&["DEL huge", "SETBIT long 7 1", "APPEND text more"]).len(), 3);
    operator.wait_for_present();
    operator.run(0, "load dump");
    check(&mut client, &text);
    assert_eq!(client.ask("BITCOUNT long"), Value::Integer(1));
    operator.wait_for_present();
    check(&mut Redis::connect(operator.restore_beside(&cluster, "").0.node(1).resp), &text);
}
