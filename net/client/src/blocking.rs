//! Commands that wait for an element, such as `BLPOP`. A shard answers them at once, as Redis does in a transaction. So the
//! client waits at the leader until one of the keys changes, and then sends the command again.

use std::time::{Duration, Instant};

use bytes::Bytes;

use crate::{Client, Command, Error, FromReply, Reply, Result, Transaction};

/// Length of one wait. A longer one would look like a node that has stopped responding.
const WAIT_MAX: Duration = Duration::from_millis(400);

/// What a command waits for.
#[derive(Debug, PartialEq)]
struct Wait {
    /// The positions of its keys among the arguments.
    keys: std::ops::Range<usize>,
    /// Zero for no limit.
    limit: Duration,
}

impl Wait {
    fn of(command: &Command) -> Option<Wait> {
        let args = &command.args;
        let number = |at: usize| str::from_utf8(args.get(at)?).ok()?.parse::<f64>().ok();
        let last = args.len() - 1;
        let (keys, seconds) = match () {
            () if command.is_one_of("blpop brpop bzpopmin bzpopmax") => (1..last, number(last)?),
            () if command.is_one_of("blmove brpoplpush") => (1..2, number(last)?),
            () if command.is_one_of("blmpop bzmpop") => {
                (3..str::from_utf8(args.get(2)?).ok()?.parse::<usize>().ok()?.checked_add(3)?, number(1)?)
            }
            () if command.is_one_of("xread xreadgroup") => {
                // The group and the consumer may have any name.
                let options = if command.is_one_of("xread") { 1 } else { 4 };
                let find =
                    |word: &[u8], end| (options..end).find(|at: &usize| args[*at].eq_ignore_ascii_case(word));
                let first = find(b"streams", args.len())? + 1;
                (first..first.midpoint(args.len()), number(find(b"block", first)? + 1)? / 1000.0)
            }
            () => return None,
        };
        args.get(keys.clone())?;
        Some(Wait { keys, limit: Duration::try_from_secs_f64(seconds).ok()? })
    }
}

/// Runs a command. If it is one that waits, this repeats it until it has a result, or its timeout has passed.
/// After the first reply it also outwaits the cluster, unless it may have taken an element.
pub(crate) async fn execute(client: &Client, mut command: Command) -> Result<Reply> {
    let begun = Instant::now();
    let reply = once(client, command.clone()).await?;
    let Some(Wait { keys, limit }) = Wait::of(&command).filter(|_| is_null(&reply)) else { return Ok(reply) };
    if command.is_one_of("xread") {
        for at in keys.clone() {
            // `$` means the last entry at the beginning of the wait.
            if command.args[at + keys.len()] == "$" {
                let last =
                    Command::new("XREVRANGE").arg(command.args[at].clone()).args(["+", "-", "COUNT", "1"]);
                let last = Vec::<(Bytes, Reply)>::from_reply(once(client, last).await?)?;
                command.args[at + keys.len()] = last.into_iter().next().map_or("0".into(), |(id, _)| id);
            }
        }
    }
    let keys = &command.args[keys];
    let versions = keys.iter().map(|key| Command::new("RINGKV.VERSION").arg(key.clone()));
    let attempt = versions.fold(Transaction::new().command(command.clone()), Transaction::command);
    let left = || if limit.is_zero() { WAIT_MAX } else { limit.saturating_sub(begun.elapsed()) };
    loop {
        let replies: Option<Vec<Reply>> = match client.in_one_shard(attempt.clone()).await {
            Err(Error::TimedOut(_)) if !left().is_zero() => continue,
            replies => replies?,
        };
        let mut replies = replies.into_iter().flatten();
        let reply = replies.next().ok_or(net::ClientError::UnexpectedAnswer)?;
        if !is_null(&reply) {
            return Ok(reply);
        }
        let mut unchanged = Transaction::new();
        for (key, version) in keys.iter().zip(replies) {
            unchanged = unchanged.watch(key.clone(), Some(u64::from_reply(version)?));
        }
        loop {
            if left().is_zero() {
                return Ok(reply);
            }
            let max_ms = left().min(WAIT_MAX).as_millis().max(1).to_string();
            let wait = Command::new("RINGKV.WAIT").args(["0", &max_ms, "all"]);
            let sent = Instant::now();
            match client.in_one_shard::<()>(unchanged.clone().command(wait)).await {
                Ok(Some(())) => {}
                Ok(None) => break,
                // The client's time limit is shorter than a wait. If the shard is down, the next attempt fails too.
                Err(Error::TimedOut(_)) if sent.elapsed() < 2 * WAIT_MAX => break,
                Err(Error::TimedOut(_)) if !left().is_zero() => {}
                Err(error) => return Err(error),
            }
        }
    }
}

async fn once(client: &Client, command: Command) -> Result<Reply> {
    let replies: Option<(Reply,)> = client.in_one_shard(Transaction::new().command(command)).await?;
    Ok(replies.ok_or(net::ClientError::UnexpectedAnswer)?.0)
}

fn is_null(reply: &Reply) -> bool {
    matches!(reply, Reply::Null | Reply::NullArray)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commands_name_their_keys_and_their_timeout() {
        for (line, expected) in [
            ("blpop a b 0.5", Some((1..3, 500))),
            ("BLMOVE a b LEFT LEFT 0", Some((1..2, 0))),
            ("BZMPOP 2 2 a b MIN", Some((3..5, 2000))),
            ("XREADGROUP GROUP block streams BLOCK 20 STREAMS a b > >", Some((7..9, 20))),
            ("XREAD STREAMS block 0", None),
            ("BLMPOP 1 9 a LEFT", None),
            ("BLPOP", None),
            ("LPOP a 1", None),
        ] {
            let mut words = line.split(' ');
            let command = Command::new(words.next().unwrap()).args(words);
            let expected = expected.map(|(keys, ms)| Wait { keys, limit: Duration::from_millis(ms) });
            assert_eq!(Wait::of(&command), expected, "{line}");
        }
    }
}
