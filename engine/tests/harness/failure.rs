//! What a client knows about an operation that has no answer.

use std::io;
use std::net::TcpStream;

/// Reasons why an operation has no answer.
#[derive(Debug)]
pub enum Failure {
    /// The operation did not take effect and never will.
    Refused(String),
    /// The operation may have taken effect, or may still do so.
    Unknown(String),
    /// The answer is invalid: no correct server sends it.
    Absurd(String),
}

/// Result of an operation.
pub type Outcome<T> = Result<T, Failure>;

/// Classifies an error of the Redis ports.
pub fn redis_failure(error: String) -> Failure {
    let in_doubt = ["INDETERMINATE", "ERR timed out", "ERR internal"];
    match in_doubt.iter().any(|begin| error.starts_with(begin)) {
        true => Failure::Unknown(error),
        false => Failure::Refused(error),
    }
}

/// True if the node has closed an idle connection.
pub fn is_closed(stream: &TcpStream) -> bool {
    let peeked = stream.set_nonblocking(true).and_then(|()| stream.peek(&mut [0]));
    stream.set_nonblocking(false).is_err()
        || !peeked.is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock)
}
