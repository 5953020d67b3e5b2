//! Overload ends a request as not executed, never with an unknown outcome.

use super::*;

const HOLD: Duration = Duration::from_millis(1_500);
const BUSY: Refusal = Refusal::Busy { retry_after_ms: 100 };

#[test]
fn write_that_is_held_and_refused_ends_as_busy() {
    for refusal in [BUSY, Refusal::PositionRequired { position: 5 }] {
        let config = ClientConfig { request_timeout: Duration::from_secs(5), ..config() };
        let (mut script, one, _) = Script::connected(config);
        script.submit(put("bar"), 1);
        let mut attempts = 0;
        while let Some(at) = script.sent.iter().position(|(_, request)| request.op.is_write()) {
            let (_, request) = script.sent.remove(at);
            attempts += 1;
            script.pass(HOLD);
            script.reply(one, &request, Err(refusal.clone()));
            script.pass(Duration::from_millis(100));
        }
        let (_, result) = script.take_completed();
        assert!(result.as_ref().is_err_and(ClientError::is_busy), "{result:?}");
        assert_eq!(attempts, 2);
    }
}

#[test]
fn reads_and_writes_in_doubt_are_repeated_until_the_deadline() {
    for op in [get("bar"), put("bar")] {
        let (mut script, _, _) = Script::connected(config());
        script.submit(op, 1);
        for refusal in [Refusal::Timeout, Refusal::Busy { retry_after_ms: 9_500 }] {
            let (to, request) = script.take_sent();
            script.reply(to, &request, Err(refusal));
        }
        script.pass(Duration::from_millis(9_500));
        assert!(script.completed.is_empty() && script.sent.len() == 1, "{:?}", script.completed);
    }
}

#[test]
fn request_that_waits_too_long_for_the_window_is_not_sent() {
    let (silence_timeout, inflight_bytes_max) = (Duration::from_secs(60), 1);
    let (mut script, one, _) =
        Script::connected(ClientConfig { silence_timeout, inflight_bytes_max, ..config() });
    script.submit(put("bar"), 1);
    script.submit(put("bar"), 2);
    script.pass(Duration::from_secs(8));
    script.submit(get("bar"), 3);
    let (token, result) = script.take_completed();
    assert!(token == 2 && result.as_ref().is_err_and(ClientError::is_busy), "{result:?}");
    let (_, first) = script.take_sent();
    script.reply(one, &first, written());
    assert_eq!(script.take_sent().1.op, get("bar"));
}

#[test]
fn window_has_no_more_requests_than_a_node_reads() {
    let (mut script, one, _) = Script::connected(config());
    (0..=WINDOW_REQUESTS).for_each(|_| _ = script.submit(get("bar"), 1));
    assert_eq!(script.sent.len(), WINDOW_REQUESTS);
    let (_, first) = script.sent.drain(..).next().unwrap();
    script.reply(one, &first, none());
    assert_eq!(script.sent.len(), 1);
}
