//! A write carries a log position from before its first attempt, by which a server distinguishes a new write from a
//! forgotten one.

use super::*;

fn connected_without_positions() -> (Script, ConnectionId) {
    let (mut script, one, _) = Script::connected(config());
    script.core.positions.forget(1);
    (script, one)
}

#[test]
fn a_first_write_asks_where_the_log_is_and_a_lost_question_leaves_no_doubt() {
    let (mut script, one) = connected_without_positions();
    script.submit(put("bar"), 1);
    let (_, question) = script.take_sent();
    assert!(stamp(&question).is_question());
    script.down(one);
    script.pass(Duration::from_secs(20));
    let (_, result) = script.take_completed();
    assert!(matches!(result, Err(ClientError::TimedOut { .. })), "no server executes a question: {result:?}");
}

#[test]
fn a_retry_repeats_the_position_of_the_first_attempt() {
    let (mut script, one) = connected_without_positions();
    script.submit(put("bar"), 1);
    let (_, question) = script.take_sent();
    script.reply(one, &question, Err(Refusal::PositionRequired { position: 5 }));
    let (_, first) = script.take_sent();
    assert_eq!((stamp(&first).since, stamp(&first).retry), (Some(5), false));
    script.submit(put("bar"), 2);
    let (_, other) = script.take_sent();
    script.reply(one, &other, written());
    assert!(script.take_completed().1.is_ok());
    script.reply(one, &first, Err(Refusal::Timeout));
    let (_, retry) = script.take_sent();
    assert_eq!((stamp(&retry).since, stamp(&retry).retry), (Some(5), true));
    script.submit(put("bar"), 3);
    assert_eq!(
        stamp(&script.take_sent().1).since,
        Some(7),
        "the position from the answer to the other write"
    );
}

#[test]
fn an_old_position_counts_as_none() {
    let (mut script, _, _) = Script::connected(config());
    script.pass(Duration::from_secs(11));
    script.submit(put("bar"), 1);
    assert!(stamp(&script.take_sent().1).is_question());
}

#[test]
fn a_position_proves_nothing_in_another_shard() {
    let (mut script, one, _) = Script::connected(config());
    script.submit(put("bar"), 1);
    let (_, first) = script.take_sent();
    assert_eq!(stamp(&first).since, Some(1));
    // The slot of the key goes to shard 2 while the outcome is in doubt.
    let mut map = test_map(2);
    map.shards[1].slots = Some(SlotRange { first: 0, last: 4095 });
    map.shards[2].slots = Some(SlotRange { first: 4096, last: 16383 });
    script.core.install_map(map, Some(1), script.now);
    script.reply(one, &first, Err(Refusal::Timeout));
    let (_, retry) = script.take_sent();
    assert_eq!((retry.shard, stamp(&retry).since, stamp(&retry).retry), (2, Some(0), true));
}
