//! How the two ends of a connection prove who they are.
//!
//! - [`tls`]: certificates and keys, which can be replaced while they are in use.
//! - [`secret`]: a secret that the nodes of a cluster share, for clusters without TLS.
//! - [`Login`]: the name and password of a user.
//! - [`Profile`]: a directory with the addresses of a cluster and the credentials for it.
//! - [`read_text`], [`meant_path`]: files and paths as people save and type them.

mod pem;
mod profile;
pub mod secret;
mod text;
pub mod tls;

use std::fmt;
use std::path::{Path, PathBuf};

pub use pem::read_pem;
pub use profile::{Profile, ProfileError};
pub use secret::Secret;
pub use text::{decode_text, existing_path, line_at, meant_path, read_text};
pub use tls::{Certificate, Subject, Tls, TlsFiles};

/// The credentials of a client or a node. The default is none, and no encryption.
#[derive(Clone, Debug, Default)]
pub struct Credentials {
    /// Encrypts connections, and verifies the other end.
    pub tls: Option<Tls>,
    /// The cluster secret. It gives all permissions.
    pub secret: Option<Secret>,
    /// The user to log in as. It takes precedence over the user of a certificate, and over the secret.
    pub login: Option<Login>,
}

/// The name and password of a user.
#[derive(Clone, PartialEq, Eq)]
pub struct Login {
    /// The name.
    pub user: String,
    /// The password.
    pub password: String,
}

impl Login {
    /// Returns a likely mistake in a password. Passwords may contain any character, so none is removed.
    #[must_use]
    pub fn remark(password: &str) -> Option<&'static str> {
        if password.trim() != password {
            return Some("the password begins or ends with a blank, which counts as a part of it");
        }
        if crate::notation::variable(password).is_some() {
            return Some("the password looks like a variable, which is not expanded");
        }
        password
            .contains(['\r', '\n'])
            .then_some("the password has several lines, which all count as a part of it")
    }
}

impl fmt::Debug for Login {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Login").field("user", &self.user).finish_non_exhaustive()
    }
}

/// A file with credentials cannot be used.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("cannot use {path}: {why}")]
pub struct FileError {
    /// The file.
    pub path: PathBuf,
    /// The reason, as text. It never contains a secret.
    pub why: String,
}

impl FileError {
    fn new(path: &Path, why: impl fmt::Display) -> FileError {
        FileError { path: path.to_owned(), why: why.to_string() }
    }
}

/// Reads a file with a password or another secret. A byte order mark, and a line break at the end, are not part of the secret.
///
/// # Errors
/// [`FileError`] if the file cannot be read, is empty, or has CRLF between its lines.
pub fn read_secret(path: &Path) -> Result<String, FileError> {
    let text = read_text(path).map_err(|error| FileError::new(path, error))?;
    match text.trim_end_matches(['\r', '\n']) {
        "" => Err(FileError::new(path, "the file is empty")),
        secret => {
            let remedy = "save the file with LF or as one line. That changes the password, so if it is in use, set it again \
                          wherever it is checked, as with `ringkv user passwd`";
            check_line_ends(path, &text, secret, remedy).map(|()| secret.to_owned())
        }
    }
}

/// Refuses a `secret` in the `text` of a file if it would be another one with LF. Its line ends cannot be converted: stored
/// hashes and nodes of earlier releases have them as they were.
fn check_line_ends(path: &Path, text: &str, secret: &str, remedy: &str) -> Result<(), FileError> {
    let Some((start, at)) = text.find(secret).zip(secret.find("\r\n")) else { return Ok(()) };
    let line = line_at(text.as_bytes(), start + at);
    let cause = "ends with CRLF and is not the last one, so the same text with LF would be another secret";
    Err(FileError::new(path, format!("line {line} {cause}; {remedy}")))
}

/// Returns unpredictable bytes from the operating system.
///
/// # Panics
/// If the kernel has no getrandom(2).
#[must_use]
pub fn random_bytes<const N: usize>() -> [u8; N] {
    aws_lc_rs::rand::generate(&aws_lc_rs::rand::SystemRandom::new())
        .expect("the kernel has random numbers")
        .expose()
}
