//! Replies: status, headers and body. Errors are JSON, and say what to do.

use bytes::Bytes;
use net::protocol::{Oversize, Refusal};
use serde_json::{Value, json};

/// A reply to a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reply {
    /// The status code.
    pub status: u16,
    /// The content type of the body.
    pub content_type: &'static str,
    /// Additional headers.
    pub headers: Vec<(&'static str, String)>,
    /// The body.
    pub body: Bytes,
}

/// Content type of a value's bytes.
pub(crate) const BINARY: &str = "application/octet-stream";
/// Content type of JSON.
pub const JSON: &str = "application/json";

impl Reply {
    /// Creates a reply with a body.
    pub fn new(status: u16, content_type: &'static str, body: impl Into<Bytes>) -> Reply {
        Reply { status, content_type, headers: Vec::new(), body: body.into() }
    }

    /// Creates a reply with a JSON body.
    pub fn json(status: u16, value: &Value) -> Reply {
        let mut body = value.to_string();
        body.push('\n');
        Reply::new(status, JSON, body)
    }

    /// Creates a reply without a body.
    pub fn empty(status: u16) -> Reply {
        Reply::new(status, JSON, Bytes::new())
    }

    /// Adds a header.
    #[must_use]
    pub fn with(mut self, name: &'static str, value: impl Into<String>) -> Reply {
        self.headers.push((name, value.into()));
        self
    }
}

/// An error reply.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Problem {
    status: u16,
    code: &'static str,
    message: String,
    headers: Vec<(&'static str, String)>,
}

impl Problem {
    /// Creates an error with a code for programs and a message for people.
    pub fn new(status: u16, code: &'static str, message: impl Into<String>) -> Problem {
        Problem { status, code, message: message.into(), headers: Vec::new() }
    }

    /// The request is invalid.
    pub fn invalid(message: impl Into<String>) -> Problem {
        Problem::new(400, "invalid", message)
    }

    /// The key does not exist.
    pub fn no_key() -> Problem {
        Problem::new(404, "no_key", "the key does not exist")
    }

    /// The condition of the request does not hold; `current` is the key's version.
    pub fn mismatch(current: Option<u64>) -> Problem {
        match current {
            Some(version) => {
                let message = "the condition does not match the current version of the key, nothing was changed; read the key \
                     again";
                Problem::new(412, "mismatch", message).with("etag", etag(version))
            }
            None => Problem::new(412, "mismatch", "the key does not exist, nothing was changed"),
        }
    }

    /// A shard refused the request because of its state.
    pub(super) fn conflict(why: &str) -> Problem {
        if !why.starts_with("WRONGTYPE") {
            return Problem::new(409, "conflict", why);
        }
        let message = match why.split_once(' ').filter(|_| why == crate::convert::LONG_STRING) {
            Some((_, message)) => message,
            None => "the key holds a Redis collection, not a string; read it with a Redis client",
        };
        Problem::new(409, "wrong_type", message)
    }

    /// The body is longer than the route allows.
    pub(crate) fn body_too_long(limit: u64) -> Problem {
        Problem::new(413, "too_large", format!("the request body is larger than {limit} bytes"))
    }

    /// The node has too many requests in progress.
    pub fn busy() -> Problem {
        Problem::new(503, "busy", "the node is busy; try again in a moment").with("retry-after", "1")
    }

    /// The connection exceeds the limit; nothing was read from it.
    pub(crate) fn too_many_connections() -> Problem {
        let message =
            "the node has reached limits.connections_max; close some connections, or raise the limit";
        Problem::new(503, "too_many_connections", message).with("retry-after", "1")
    }

    /// A shard refused the request; a write was not executed.
    pub fn refused(refusal: &Refusal) -> Problem {
        let not_now = |code, message: String| Problem::new(503, code, message).with("retry-after", "1");
        match refusal {
            Refusal::Busy { .. } => Problem::busy(),
            Refusal::NotLeader { .. } | Refusal::WrongShard { .. } => {
                not_now("unavailable", "the shard's leader is changing; try again in a moment".to_owned())
            }
            Refusal::Unavailable { why } => not_now("unavailable", format!("{why}; try again later")),
            Refusal::DiskFull { why } => Problem::new(507, "disk_full", why.as_str()),
            Refusal::Invalid { why } => Problem::invalid(why.as_str()),
            Refusal::Conflict { why } => Problem::conflict(why),
            Refusal::TooLarge { what, limit } => {
                let what = match what {
                    Oversize::Key => "the key",
                    Oversize::Value => "the value",
                    Oversize::Batch => "the number of changes",
                    Oversize::Request => "the request",
                };
                Problem::new(413, "too_large", format!("{what} is larger than the limit of {limit}"))
            }
            refusal => Problem::new(500, "internal", refusal.to_string()),
        }
    }

    /// It is unknown whether a write was executed.
    pub fn outcome_unknown(cause: &str) -> Problem {
        let message = format!("the outcome of the write is unknown ({cause}); it may still take effect");
        Problem::new(504, "outcome_unknown", message)
    }

    /// There was no response in time, and nothing was executed.
    pub fn timed_out(last: &str) -> Problem {
        let message = format!("no answer in time, nothing was changed ({last}); try again");
        Problem::new(504, "timeout", message).with("retry-after", "1")
    }

    /// Adds a header.
    #[must_use]
    pub fn with(mut self, name: &'static str, value: impl Into<String>) -> Problem {
        self.headers.push((name, value.into()));
        self
    }

    /// Returns the status, and the code for programs.
    pub fn kind(&self) -> (u16, &'static str) {
        (self.status, self.code)
    }

    /// Converts the error to a reply.
    pub fn into_reply(self) -> Reply {
        let reply = Reply::json(self.status, &json!({ "error": self.code, "message": self.message }));
        Reply { headers: self.headers, ..reply }
    }
}

/// Formats the version of a value as an entity tag.
pub fn etag(version: u64) -> String {
    format!("\"{version}\"")
}
