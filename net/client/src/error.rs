//! The one error type of the client.

use net::credentials::{FileError, ProfileError};
use net::protocol::Refusal;
use net::{ClientError, ConnectError};

/// The result of a call.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// Reasons why a call failed. Each variant has the details as text, for people.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// An address, a profile or a certificate file is wrong: correct it.
    #[error("{0}")]
    Config(String),
    /// No node answered [`Client::connect`](crate::Client::connect) in time.
    #[error("{0}")]
    Unreachable(String),
    /// All nodes refused the credentials, or the client did not accept their certificates.
    #[error("{0}")]
    Unauthenticated(String),
    /// The write **may or may not** have taken effect, now or later. Read the key to find out.
    #[error("{0}")]
    Indeterminate(String),
    /// There was no answer in time. The request had no effect, and may be sent again.
    #[error("{0}")]
    TimedOut(String),
    /// The client has too many unfinished requests: wait for some of them.
    #[error("{0}")]
    Overloaded(String),
    /// The user lacks a permission.
    #[error("{0}")]
    Denied(String),
    /// The disks of the shard are nearly full. Reads and deletes still work.
    #[error("{0}")]
    DiskFull(String),
    /// A key, a value or the whole request exceeds a limit of the cluster.
    #[error("{0}")]
    TooLarge(String),
    /// The keys of a batch or a command are in several shards.
    #[error("{0}; give them the same {{hash tag}}")]
    SpansShards(String),
    /// The request was refused for another reason, such as an unknown command or a key of another type. It had no effect.
    #[error("{0}")]
    Refused(String),
    /// A Redis command replied with this error. The other commands of its transaction may have been executed.
    #[error("{0}")]
    Command(String),
    /// The request was answered, but the reply does not have the requested type.
    #[error("{0}")]
    UnexpectedReply(String),
    /// The runtime of the client has ended.
    #[error("{0}")]
    Closed(String),
}

impl Error {
    /// True if the failed request may have changed data. After all other errors, it is safe to send it again.
    #[must_use]
    pub fn may_have_executed(&self) -> bool {
        matches!(self, Error::Indeterminate(_) | Error::Command(_) | Error::UnexpectedReply(_))
    }
}

impl From<ClientError> for Error {
    fn from(error: ClientError) -> Error {
        let why = error.to_string();
        match error {
            ClientError::Indeterminate { .. } => Error::Indeterminate(why),
            ClientError::TimedOut { .. } => Error::TimedOut(why),
            ClientError::Refused(refusal) => of_refusal(refusal),
            ClientError::TooLarge { .. } => Error::TooLarge(why),
            ClientError::BatchSpansShards => Error::SpansShards(why),
            ClientError::EmptyBatch | ClientError::NoSuchShard => Error::Refused(why),
            ClientError::Overloaded { .. } => Error::Overloaded(why),
            ClientError::UnexpectedAnswer => Error::UnexpectedReply(why),
            ClientError::Closed => Error::Closed(why),
        }
    }
}

fn of_refusal(refusal: Refusal) -> Error {
    match refusal {
        Refusal::Denied { .. } => Error::Denied(refusal.to_string()),
        Refusal::DiskFull { .. } => Error::DiskFull(refusal.to_string()),
        Refusal::TooLarge { .. } => Error::TooLarge(refusal.to_string()),
        Refusal::Conflict { why } if why.starts_with(net::keys::SEVERAL_SHARDS) => Error::SpansShards(why),
        Refusal::Conflict { why } => Error::Refused(why),
        _ => Error::Refused(refusal.to_string()),
    }
}

impl From<ConnectError> for Error {
    fn from(error: ConnectError) -> Error {
        let why = error.to_string();
        match error {
            ConnectError::NoEndpoints => Error::Config(why),
            ConnectError::Rejected { .. } => Error::Unauthenticated(why),
            ConnectError::NoThread { .. } | ConnectError::Unreachable { .. } => Error::Unreachable(why),
        }
    }
}

impl From<ProfileError> for Error {
    fn from(error: ProfileError) -> Error {
        Error::Config(error.to_string())
    }
}

impl From<FileError> for Error {
    fn from(error: FileError) -> Error {
        Error::Config(error.to_string())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lost_value_is_no_matter_of_hash_tags() {
        let why = "the value of the key is lost".to_owned();
        assert_eq!(of_refusal(Refusal::Conflict { why: why.clone() }), Error::Refused(why));
    }

    #[test]
    fn only_an_unknown_outcome_may_have_executed() {
        let why = || "why".to_owned();
        assert!(Error::from(ClientError::Indeterminate { cause: why() }).may_have_executed());
        assert!(!Error::from(ClientError::TimedOut { last: why() }).may_have_executed());
        let full = Error::from(ClientError::Refused(Refusal::DiskFull { why: why() }));
        assert_eq!(full, Error::DiskFull("disk full: why".to_owned()));
        assert!(!full.may_have_executed());
    }
}
