//! Transactions and `MOVE` over two Redis databases. Their counters have the sum 0, and a key that moves is in exactly one.

use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use net::resp::Value;

use super::access::{Failure, Outcome, Redis, redis_failure};
use super::load::spawn;
use super::shared::Shared;
use crate::harness::{Cluster, encode_command};

/// The kind of operation, as the results name it.
pub const DATABASES: &str = "transaction: two databases";
const PACE: Duration = Duration::from_millis(100);

/// Starts two clients, which work against each other.
pub fn start(cluster: &Cluster, shared: &Arc<Shared>) -> Vec<JoinHandle<()>> {
    let start = |(number, databases): (usize, [u8; 2])| {
        let mut redis = Redis::new(cluster.nodes().iter().map(|it| it.resp_one_shard).collect(), number);
        let (shared, mut is_first) = (Arc::clone(shared), number == 0);
        spawn(&format!("databases {number}"), move || {
            let mut has_key = false;
            while shared.is_running() {
                let from = shared.journal.now();
                match round(&mut redis, databases, &mut is_first, &mut has_key) {
                    Ok(()) if has_key => shared.succeeded(DATABASES),
                    Ok(()) => {}
                    Err(failure @ Failure::Absurd(_)) => return shared.failed(DATABASES, from, &failure),
                    Err(failure) => shared.failed(DATABASES, from, &failure),
                }
                shared.pause(PACE);
            }
        })
    };
    [[3, 12], [12, 3]].into_iter().enumerate().map(start).collect()
}

/// The key is created at most once, if `is_first`. `has_key` becomes true when this client has seen it.
fn round(redis: &mut Redis, [here, there]: [u8; 2], is_first: &mut bool, has_key: &mut bool) -> Outcome<()> {
    let create = if std::mem::take(is_first) { "SET moving 1" } else { "TYPE moving" };
    let lines = format!(
        "SELECT {here}; {create}; MOVE moving {there}; MULTI; INCR count; SELECT {there}; DECR count; EXEC; \
         MULTI; MGET count moving; SELECT {here}; MGET count moving; EXEC"
    );
    let commands =
        lines.split("; ").map(|line| encode_command(&Vec::from_iter(line.split(' ').map(str::as_bytes))));
    let commands = Vec::from_iter(commands);
    let replies = redis.pipeline("", &commands.concat(), commands.len())?;
    let is_refused = |reply: &Value| matches!(reply, Value::Error(text) if matches!(redis_failure(text.clone()), Failure::Refused(_)));
    *is_first = create.starts_with("SET") && is_refused(&replies[1]);
    if let Some(Value::Error(text)) = replies.iter().find(|reply| matches!(reply, Value::Error(_))) {
        return Err(redis_failure(text.clone()));
    }
    let number = |value: &Value| match value {
        Value::Bulk(text) => String::from_utf8_lossy(text).parse().unwrap_or(i64::from(i32::MAX)),
        _ => 0,
    };
    if let Some(Value::Array(read)) = replies.last()
        && let [Value::Array(one), _, Value::Array(other)] = &read[..]
        && let [0, keys @ 0..=1] = [0, 1].map(|at| number(&one[at]) + number(&other[at]))
        && (keys == 1 || !*has_key)
    {
        *has_key = keys == 1;
        return Ok(());
    }
    Err(Failure::Absurd(format!(
        "the counters and the moving keys of two databases are {:?}",
        replies.last()
    )))
}
