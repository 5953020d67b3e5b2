//! Recognizes the errors of commands, transactions and scripts that exceed one of RingKV's own limits, and logs them.
//!
//! An application that meets a limit usually meets it again at every attempt, so the operator must learn of it. The error
//! may come from another node, of another version, so its text decides.

use std::cell::Cell;

use crate::machine::Replies;

/// The beginnings of the errors.
const LIMITS: [&str; 21] = [
    Replies::DISCARDED,
    "ERR a command or transaction may ",
    "ERR the replies are longer than ",
    "ERR string exceeds maximum allowed size",
    "ERR Insufficient memory, transient memory for LCS",
    "ERR cannot restore the key: a string or an element exceeds",
    "ERR cannot restore the key: the value exceeds the fixed limit",
    // Requests.
    "ERR a key may have at most ",
    "ERR a value may have at most ",
    "ERR the keys and values of a command or transaction may ",
    "ERR the transaction is too large",
    "ERR a blocking ",
    "TRYAGAIN the blocking commands ",
    // Scripts.
    "ERR Script exceeded its ",
    "ERR the script had no effect: ",
    "OOM the loaded texts may ",
    // Below feature level 7.
    "ERR one command may read at most ",
    "ERR the commands of a transaction may ",
    "ERR the values exceed the maximum length of a reply",
    "OOM a command or transaction may ",
    "OOM a transaction may ",
];
/// Minimum time between two log lines of a core.
const LOG_PAUSE_US: u64 = 10_000_000;
/// A script may return any error.
const LOGGED_BYTES_MAX: usize = 400;

/// True if an error with this text is a refusal by a limit.
pub(super) fn is_limit(error: &[u8]) -> bool {
    LIMITS.into_iter().any(|start| error.starts_with(start.as_bytes()))
}

/// The refusals of one core.
#[derive(Default)]
pub(super) struct RefusalLog {
    quiet_until_us: Cell<u64>,
    unlogged: Cell<u64>,
}

impl RefusalLog {
    /// Notes a refusal, and logs it unless another one was logged a short time ago.
    #[cold]
    pub fn note(&self, now_us: u64, client: &str, command: &str, error: &[u8]) {
        if let Some(refusals) = self.count(now_us) {
            let error = String::from_utf8_lossy(error[..error.len().min(LOGGED_BYTES_MAX)].trim_ascii_end());
            let error = &error[..];
            tracing::warn!(client, command, error, refusals, "refused a Redis command that exceeds a limit");
        }
    }

    /// Counts a refusal. If it is to be logged, returns the number of those since the last line.
    fn count(&self, now_us: u64) -> Option<u64> {
        self.unlogged.update(|count| count + 1);
        (now_us >= self.quiet_until_us.get()).then(|| {
            self.quiet_until_us.set(now_us + LOG_PAUSE_US);
            self.unlogged.take()
        })
    }
}

#[cfg(test)]
mod tests {
    use net::resp::Value;
    use script::Stop;

    use super::*;

    #[test]
    fn limits_of_scripts_are_recognized_and_mistakes_are_not() {
        let is_limit = |reply: Value| matches!(reply, Value::Error(text) if is_limit(text.as_bytes()));
        let limits = [Stop::Time.reply(), Stop::Memory.reply()];
        assert!(limits.into_iter().chain([Replies::discarded("get", "why")]).all(is_limit));
        let others =
            ["EXECABORT Transaction discarded because of previous errors.", "OOM command not allowed: full"];
        assert!(!others.map(Value::error).into_iter().chain([Stop::Killed.reply()]).any(is_limit));
    }

    #[test]
    fn a_line_stands_for_the_refusals_since_the_last_one() {
        let log = RefusalLog::default();
        let counts = [5, 6, LOG_PAUSE_US, LOG_PAUSE_US + 5].map(|now_us| log.count(now_us));
        assert_eq!(counts, [Some(1), None, None, Some(3)]);
    }
}
