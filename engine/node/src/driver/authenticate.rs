//! The start of a connection to the binary or the peer port: TLS or the cluster secret, up to the hello.

use std::time::Duration;

use net::credentials::{Credentials, Login, Subject, tls};
use net::frame::{Frame, FrameKind};
use net::protocol::{ErrorCode, ErrorReport};
use net::transport::{Connection, ReadError};

use super::clients::report;
use crate::access::{Caller, audit};

/// Time limit for the handshakes and the hello of a new connection.
const HELLO_TIMEOUT: Duration = Duration::from_secs(5);

/// What the other end has proved before its hello.
pub(super) enum Proof {
    Nothing,
    Certificate(Subject),
    Secret,
}

/// Reads the hello of a connection. Returns `None` if the other end gave up or took too long, and an error if it must be
/// refused.
pub(super) async fn read_hello(
    connection: &mut Connection,
    own: &Credentials,
) -> Result<Option<(Frame, Proof)>, ErrorReport> {
    let hello = async { Ok(handshake(connection, own).await) };
    glommio::timer::timeout(HELLO_TIMEOUT, hello).await.unwrap_or(Ok(None))
}

async fn handshake(
    connection: &mut Connection,
    own: &Credentials,
) -> Result<Option<(Frame, Proof)>, ErrorReport> {
    let Some(first) = read(connection).await? else { return Ok(None) };
    if connection.socket().lacks_tls() {
        return Err(unauthenticated(
            "this port requires TLS; use a profile or configuration with the cluster's ca_file",
        ));
    }
    if first.kind != FrameKind::Challenge {
        return Ok(Some((first, connection.socket().subject().map_or(Proof::Nothing, Proof::Certificate))));
    }
    let Some(secret) = &own.secret else {
        return Err(unauthenticated(
            "only the connecting side has a cluster secret; set secret_file everywhere or nowhere",
        ));
    };
    let (handshake, response) =
        secret.respond(&first, &connection.socket().local_address()).map_err(unauthenticated)?;
    if connection.send(&response).await.is_err() {
        return Ok(None);
    }
    let Some(proof) = read(connection).await? else { return Ok(None) };
    handshake.finish(&proof).map_err(unauthenticated)?;
    Ok(read(connection).await?.map(|hello| (hello, Proof::Secret)))
}

async fn read(connection: &mut Connection) -> Result<Option<Frame>, ErrorReport> {
    match connection.read_frame().await {
        Ok(frame) => Ok(frame),
        Err(ReadError::Frame(error)) => Err(report(ErrorCode::BadFrame, error.to_string())),
        Err(ReadError::Io(error)) => {
            tls::describe_error(&error).map_or(Ok(None), |why| Err(unauthenticated(why)))
        }
        Err(ReadError::Truncated { .. }) => Ok(None),
    }
}

impl Proof {
    /// Checks that the other end is `node`, if nodes authenticate each other.
    pub fn check_node(&self, node: u64, own: &Credentials) -> Result<(), ErrorReport> {
        match self {
            Proof::Secret => Ok(()),
            Proof::Certificate(subject) if *subject == Subject::Node(node) => Ok(()),
            Proof::Certificate(subject) => Err(unauthenticated(format!(
                "expected the certificate of node {node}, got one for `{subject}`; check its common name, or \
                 security.node_names"
            ))),
            Proof::Nothing if own.tls.is_none() && own.secret.is_none() => Ok(()),
            Proof::Nothing => Err(unauthenticated(
                "a node needs its certificate or the cluster secret; `ringkv init --out` writes the files of a new node",
            )),
        }
    }

    /// True if the other end has proved all that nodes prove to each other.
    pub fn may_be_node(&self, own: &Credentials) -> bool {
        let node = if let Proof::Certificate(Subject::Node(node)) = self { *node } else { 0 };
        self.check_node(node, own).is_ok()
    }

    /// Logs a client in. A password takes precedence over the proof.
    pub fn log_in(self, login: Option<Login>, caller: &mut Caller) -> Result<(), ErrorReport> {
        if let Some(Login { user, password }) = login {
            let is_accepted = caller.log_in(user.as_bytes(), password.as_bytes(), None);
            let why = "wrong user name or password, or the user is disabled";
            return is_accepted.then_some(()).ok_or_else(|| unauthenticated(why));
        }
        match &self {
            Proof::Secret => caller.identify_as_node("cluster secret".to_owned()),
            Proof::Certificate(subject) => caller.identify(Some(subject)),
            Proof::Nothing => caller.identify(None),
        }
        if caller.name().is_some() {
            return Ok(());
        }
        let Proof::Certificate(subject) = self else {
            caller.note_failed_login(audit::UNKNOWN);
            return Err(unauthenticated(
                "this cluster requires a login; use a profile, or set RINGKV_USER and RINGKV_PASSWORD",
            ));
        };
        caller.note_failed_login(&subject.to_string());
        Err(unauthenticated(format!(
            "the certificate belongs to user {subject}, who does not exist or is disabled"
        )))
    }
}

pub(super) fn unauthenticated(why: impl ToString) -> ErrorReport {
    report(ErrorCode::Unauthenticated, why.to_string())
}
