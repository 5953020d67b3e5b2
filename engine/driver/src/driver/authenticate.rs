//! The start of a connection to the binary or the peer port: TLS or the cluster secret, up to the hello.

use std::time::Duration;

use net::credentials::{Credentials, Login, Subject, tls};
use net::frame::{Frame, FrameKind};
use net::protocol::{ErrorCode, ErrorReport};
use net::transport::{Connection, ReadError};

use super::clients::report;
use super::executor::within;
use crate::access::users::DEFAULT;
use crate::access::watch::STARTING;
use crate::access::{Caller, audit};
use crate::cluster::level::{self, Level};
use crate::config::{Config, Protection};

/// Time limit for the handshakes and the hello of a new connection.
const HELLO_TIMEOUT: Duration = Duration::from_secs(5);

/// The start of the password in [`forwarding_credentials`].
const NODE_PASSWORD: &str = "data directory ";

/// Returns the credentials with which a node joins a cluster, or asks other nodes for their maps. The password of the other
/// nodes is in `RINGKV_PASSWORD`, unless that belongs to another user than `default`, or else is this node's own.
pub(super) fn credentials(config: &Config) -> Credentials {
    let variable = |name: &str| std::env::var(name).ok().filter(|value| !value.is_empty());
    let is_of_default = variable("RINGKV_USER").is_none_or(|user| user == DEFAULT);
    let given = variable("RINGKV_PASSWORD").filter(|_| is_of_default);
    with_password(config, given.or_else(|| config.resp.password.reveal().map(str::to_owned)))
}

/// Returns the credentials with which a node forwards requests. Without a certificate or secret, it logs in with the random
/// identity of its data directory, which clients do not learn before they log in. `resp.password` would not do, because each
/// node has its own.
pub(super) fn forwarding_credentials(config: &Config, store: u64) -> Credentials {
    with_password(config, Some(format!("{NODE_PASSWORD}{store}")))
}

/// A node without `resp.password` accepts any password for `default`, as do all nodes of earlier releases.
fn with_password(config: &Config, password: Option<String>) -> Credentials {
    let password = password.filter(|_| config.security.protection() == Protection::None);
    let login = password.map(|password| Login { user: DEFAULT.to_owned(), password });
    Credentials { login, ..config.security.credentials.clone() }
}

/// What the binary port needs to know to log a client in.
pub(super) struct Port<'a> {
    pub config: &'a Config,
    pub level: Level,
    /// True for the identity of the data directory of a node of this cluster.
    pub knows_store: &'a dyn Fn(u64) -> bool,
}

impl Port<'_> {
    /// Logs a client or a node in. `is_marked` is true if the hello says that it is from a node.
    pub fn log_in(
        &self,
        proof: Proof,
        login: Option<Login>,
        is_marked: bool,
        caller: &mut Caller,
    ) -> Result<(), ErrorReport> {
        let password = self.config.resp.password.reveal();
        if is_marked && self.config.security.protection() == Protection::None {
            let store =
                login.as_ref().and_then(|it| it.password.strip_prefix(NODE_PASSWORD)?.parse::<u64>().ok());
            // Without a password the port is open to all, and need not wait for a connection between the peer ports.
            if store.is_some_and(|store| password.is_some() && !(self.knows_store)(store)) {
                return Err(report(ErrorCode::ShuttingDown, "the nodes are not connected yet".to_owned()));
            }
            if store.is_some() || (login.is_none() && self.level < level::STRICT_USERS) {
                caller.identify_as_node("another node".to_owned());
                return Ok(());
            }
        }
        let is_confirmed = caller.guard().is_confirmed();
        let result = proof.log_in(login, password, caller);
        // A node that forwards would try to connect until its request times out. Each of its requests is denied at once instead.
        if let Some(node) = caller.removed_node().filter(|_| !is_marked) {
            caller.note_failed_login(&Subject::Node(node).to_string());
            return Err(unauthenticated(format!(
                "{}; use a new node.id, or, if nobody else can have the key of node {node}, add that node again with \
                 `ringkv admin join`",
                crate::cluster::removed::refusal(node)
            )));
        }
        match is_confirmed || caller.is_built_in() {
            true => result,
            false => Err(report(ErrorCode::ShuttingDown, STARTING.to_owned())),
        }
    }
}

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
    within(HELLO_TIMEOUT, handshake(connection, own)).await.unwrap_or(Ok(None))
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
    pub(crate) fn may_be_node(&self, own: &Credentials) -> bool {
        let node = if let Proof::Certificate(Subject::Node(node)) = self { *node } else { 0 };
        self.check_node(node, own).is_ok()
    }

    /// Logs a client in. A password takes precedence over the proof. `required` is `resp.password`.
    fn log_in(
        self,
        login: Option<Login>,
        required: Option<&str>,
        caller: &mut Caller,
    ) -> Result<(), ErrorReport> {
        if let Some(Login { user, password }) = login {
            let is_accepted = caller.log_in(user.as_bytes(), password.as_bytes(), required);
            let why = "wrong user name or password, or the user is disabled";
            return is_accepted.then_some(()).ok_or_else(|| unauthenticated(why));
        }
        match &self {
            Proof::Secret => caller.identify_as_node("cluster secret".to_owned()),
            Proof::Certificate(subject) => caller.identify(Some(subject)),
            Proof::Nothing if required.is_some() => {}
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
            "the certificate belongs to user {subject}, who does not exist or is disabled, or has the rule nocerts"
        )))
    }
}

pub(super) fn unauthenticated(why: impl ToString) -> ErrorReport {
    report(ErrorCode::Unauthenticated, why.to_string())
}
