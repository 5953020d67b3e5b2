//! The users of a running node, and the identity of each connection.
//!
//! A connection keeps its user. A request costs one atomic load to see whether the users have changed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use net::credentials::Subject;
use net::map::{ClusterMap, UserInfo};
use net::protocol::{ClusterOp, Op};

use super::audit::{self, Audit, Source};
use super::permission::{Checked, Denial, check_internal};
use super::rules::{Presented, User, password_rule};
use super::users::{self, DEFAULT};
use crate::cluster::removed;
use crate::config::Protection;

/// The users of a node, for all its cores. There are none before the first call of [`Guard::follow`].
#[derive(Default)]
pub struct Guard {
    protection: Protection,
    table: Mutex<Table>,
    /// The epoch of the map that the users come from.
    epoch: AtomicU64,
    /// Time since the start of the process, in milliseconds, until which the users count as current; 0 if they do not.
    current_until_ms: AtomicU64,
    /// Rises when the node finds that it has used outdated users, and again when the requests that it checked against
    /// them are over. So it is odd in between.
    outdated: AtomicU64,
    /// True once this process knows that its users are no older than those of the cluster at its start.
    is_confirmed: AtomicBool,
    /// The node's audit log.
    pub audit: Audit,
}

#[derive(Default)]
struct Table {
    stored: Option<Arc<BTreeMap<String, UserInfo>>>,
    accounts: BTreeMap<String, Arc<Account>>,
    /// The nodes whose certificates are revoked.
    revoked: BTreeSet<u64>,
}

struct Account {
    name: String,
    /// See [`UserInfo::created`]; `None` for a node.
    created: Option<u64>,
    /// The id of a node that has logged in with its certificate.
    node: Option<u64>,
    user: User,
}

/// The client of one connection.
#[derive(Clone)]
pub struct Caller {
    guard: Arc<Guard>,
    port: &'static str,
    address: String,
    account: Option<Arc<Account>>,
    /// The password on which the login depends; `None` if it depends on none, as with a certificate.
    password: Option<Presented>,
    /// A password that the client has given to its own user. It replaces `password` if that is removed.
    new_password: Option<Presented>,
    /// The epoch of the users when `account` was last refreshed.
    epoch: u64,
}

impl Guard {
    /// Creates the guard of a node.
    pub fn new(protection: Protection) -> Guard {
        Guard { protection, ..Guard::default() }
    }

    /// Loads the users of a map. They apply to the next request of every connection.
    pub fn follow(&self, map: &ClusterMap) {
        let revoked = removed::revoked(map, self.protection);
        self.table().revoked = revoked;
        if self.table().stored.as_ref() != Some(&map.users) {
            let account = |(name, info): (String, UserInfo)| {
                let user = User::parse(&info.rules).unwrap_or_default();
                (name.clone(), Arc::new(Account { name, created: Some(info.created), node: None, user }))
            };
            let accounts = users::all(map, self.protection).into_iter().map(account).collect();
            let mut table = self.table();
            (table.stored, table.accounts) = (Some(map.users.clone()), accounts);
        }
        self.epoch.store(map.epoch, Ordering::Release);
    }

    /// True if the node accepts logins. The users of its saved map may include some that were removed since.
    pub fn is_confirmed(&self) -> bool {
        self.is_confirmed.load(Ordering::Acquire)
    }

    /// Lets the node accept logins, for the rest of its run.
    pub fn confirm(&self) {
        self.is_confirmed.store(true, Ordering::Release);
    }

    /// Returns the epoch of the map that the users come from; 0 while the node knows no users.
    pub fn epoch(&self) -> u64 {
        self.epoch.load(Ordering::Acquire)
    }

    /// True if no change of the users can have passed this node unnoticed. `now_ms` returns the time since the start of
    /// the process.
    pub fn is_current(&self, now_ms: impl FnOnce() -> u64) -> bool {
        let until_ms = self.current_until_ms.load(Ordering::Acquire);
        until_ms == u64::MAX || now_ms() < until_ms
    }

    /// Lets the users count as current until a time since the start of the process; `u64::MAX`: until the next call.
    pub(crate) fn set_current_until(&self, until_ms: u64) {
        self.current_until_ms.store(until_ms, Ordering::Release);
    }

    /// Begins or ends the time in which requests may be left that were checked against outdated users.
    pub(crate) fn toggle_outdated(&self) {
        self.outdated.fetch_add(1, Ordering::AcqRel);
    }

    /// Returns a number that stays the same as long as the node finds no outdated users; `None` while requests may be
    /// left that were checked against such users.
    pub fn validity(&self) -> Option<u64> {
        Some(self.outdated.load(Ordering::Acquire)).filter(|count| count.is_multiple_of(2))
    }

    /// Returns all users, ordered by name.
    pub fn users(&self) -> Vec<(String, User)> {
        self.table().accounts.values().map(|account| (account.name.clone(), account.user.clone())).collect()
    }

    /// Returns a user.
    pub fn user(&self, name: &[u8]) -> Option<User> {
        self.account(name).map(|account| account.user.clone())
    }

    /// True if clients must log in.
    pub fn requires_login(&self) -> bool {
        self.anonymous().is_none()
    }

    /// Returns the account of clients that do not log in, if they are accepted.
    fn anonymous(&self) -> Option<Arc<Account>> {
        self.account(DEFAULT.as_bytes()).filter(|account| account.user.is_enabled && account.user.no_password)
    }

    fn account(&self, name: &[u8]) -> Option<Arc<Account>> {
        self.table().accounts.get(std::str::from_utf8(name).ok()?).cloned()
    }

    /// Returns the account of a node's certificate. That of a removed node has no permissions, but stays logged in: the node
    /// may still wait for the replies to requests that it has forwarded as a member.
    fn node_account(&self, node: u64) -> Arc<Account> {
        let is_revoked = self.table().revoked.contains(&node);
        let (prefix, rules) = if is_revoked { ("removed ", "on -@all") } else { ("", "on ~* +@all") };
        let (name, user) =
            (format!("{prefix}{}", Subject::Node(node)), User::parse(rules).expect("valid rules"));
        Arc::new(Account { name, created: None, node: Some(node), user })
    }

    fn table(&self) -> MutexGuard<'_, Table> {
        self.table.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Caller {
    /// Creates a client that has not logged in. `port` names the protocol, and `address` is that of the client.
    pub fn new(guard: &Arc<Guard>, port: &'static str, address: String) -> Caller {
        Caller {
            guard: guard.clone(),
            port,
            address,
            account: None,
            password: None,
            new_password: None,
            epoch: 0,
        }
    }

    /// Logs in without a password: as the owner of a verified certificate if that is a node or a user that admits it, or else
    /// as `default` if that user needs no password.
    pub fn identify(&mut self, subject: Option<&Subject>) {
        self.epoch = self.guard.epoch();
        let certified = match subject {
            Some(Subject::Node(node)) => Some(self.guard.node_account(*node)),
            Some(Subject::User(name)) => {
                self.guard.account(name.as_bytes()).filter(|it| it.user.admits_certificates())
            }
            None => None,
        };
        (self.password, self.new_password) = (certified.is_none().then(Presented::default), None);
        self.account = certified.or_else(|| self.guard.anonymous());
    }

    /// Logs in with all permissions. `name` must contain a space, so that it cannot be a user name.
    pub fn identify_as_node(&mut self, name: String) {
        let user = User::parse("on ~* +@all").expect("valid rules");
        self.account = Some(Arc::new(Account { name, created: None, node: None, user }));
    }

    /// Logs in with a password. After a failure, the client keeps its identity. `instead_of_none` is the password of
    /// `default` at this port, if that user has none.
    pub fn log_in(&mut self, name: &[u8], password: &[u8], instead_of_none: Option<&str>) -> bool {
        let epoch = self.guard.epoch();
        let account = self.guard.account(name);
        // The password is hashed for an unknown user too, so that timing does not reveal which users exist.
        let mut user = account.as_ref().map(|account| account.user.clone()).unwrap_or_default();
        if let Some(required) = instead_of_none.filter(|_| name == DEFAULT.as_bytes() && user.no_password) {
            user.apply(&password_rule(required.as_bytes())).expect("a valid rule");
        }
        let password = Presented::of(password);
        if !user.admits(&password) {
            // An unknown name may be a password in the wrong place.
            self.note_failed_login(account.as_ref().map_or(audit::UNKNOWN, |account| &account.name));
            return false;
        }
        (self.account, self.password, self.epoch) = (account, Some(password), epoch);
        self.new_password = None;
        true
    }

    /// Notes a password that the client asks to give to its own user. If the password of its login is removed, the client
    /// stays logged in as long as the user accepts this one. That grants nothing, because the client could log in with it.
    pub fn note_new_password(&mut self, password: &[u8]) {
        self.new_password = Some(Presented::of(password));
    }

    /// Writes a failed login to the audit log.
    pub fn note_failed_login(&self, user: &str) {
        self.guard.audit.failed_login(Source { user, ..self.source() });
    }

    /// Writes a failed login to the audit log if the client relies on a certificate whose user is unknown or disabled.
    pub fn note_refused_certificate(&self, subject: Option<&Subject>) {
        if let (Some(subject), None) = (subject, &self.account) {
            self.note_failed_login(&subject.to_string());
        }
    }

    /// Returns the name of the user; `None` if the client has not logged in.
    pub fn name(&self) -> Option<&str> {
        self.account.as_ref().map(|account| account.name.as_str())
    }

    /// True if the client has logged in with the credentials of a node that was not removed.
    pub fn is_node(&self) -> bool {
        self.account.as_ref().is_some_and(|it| it.created.is_none() && it.user.is_unrestricted())
    }

    /// Returns the id of the node if the client has logged in with the certificate of a removed one.
    pub fn removed_node(&self) -> Option<u64> {
        self.account.as_ref()?.node.filter(|_| !self.is_node())
    }

    /// True for a node, and for the users that cannot be removed. Only they may ask for the state of a node whose users
    /// are not confirmed.
    pub fn is_built_in(&self) -> bool {
        self.account.as_ref().is_some_and(|account| account.created.is_none_or(|epoch| epoch == 0))
    }

    /// True if no change of the users can restrict the client. Without credentials for nodes, that includes `default`.
    pub fn is_beyond_changes(&self) -> bool {
        self.is_node() || (self.guard.protection == Protection::None && self.is_built_in())
    }

    /// Returns the users of the node.
    pub fn guard(&self) -> &Guard {
        &self.guard
    }

    /// Returns the current rules of the user. The client is logged out if the user was removed or disabled, or no longer has
    /// the password of the login.
    pub fn user(&mut self) -> Option<&User> {
        let epoch = self.guard.epoch();
        if self.epoch != epoch {
            self.epoch = epoch;
            if let Some(node) = self.account.as_ref().and_then(|account| account.node) {
                self.account = Some(self.guard.node_account(node));
            } else if let Some(former) = self.account.take_if(|account| account.created.is_some()) {
                let current = self.guard.account(former.name.as_bytes());
                if let (Some(account), Some(password)) = (&current, &mut self.password)
                    && !account.user.admits(password)
                {
                    *password = self.new_password.take().unwrap_or(*password);
                }
                let admits = |user: &User| {
                    self.password.as_ref().map_or(user.admits_certificates(), |it| user.admits(it))
                };
                self.account = current.filter(|it| it.created == former.created && admits(&it.user));
            }
        }
        self.account.as_ref().map(|account| &account.user)
    }

    /// Returns the user if reports about the node may show it the names of the keys that it [may know](User::may_know).
    pub fn scanning_user(&mut self) -> Option<&User> {
        let is_confirmed = self.guard.is_confirmed();
        self.user().filter(|user| is_confirmed && user.check("scan").is_ok())
    }

    /// Checks a request, and records a denial for `ACL LOG`.
    pub fn check(&mut self, check: impl FnOnce(&User) -> Checked) -> Checked {
        let user = self.user().ok_or(Denial::Login)?;
        if user.is_unrestricted() {
            return Ok(());
        }
        check(user).inspect_err(|denial| self.guard.audit.denied(self.source(), denial))
    }

    /// Checks a request of the binary protocol, and writes it to the audit log if it is administrative.
    pub fn check_op(&mut self, op: &Op, shard: u32, database: u8) -> Checked {
        let mut checked = self.check(|user| user.check_op(op, database));
        if let (Ok(()), Op::Execute { program, .. }) = (&checked, op) {
            checked = check_internal(program, self.is_node());
        }
        let joins = matches!(op, Op::Cluster(ClusterOp::Join { .. }));
        // If no login is required, any client could give itself `manage`. So a join needs a node's credentials.
        if joins
            && self.guard.protection != Protection::None
            && !self.guard.requires_login()
            && !self.is_node()
        {
            checked = Err(Denial::Join);
        }
        if let Some(action) = audit::action_of_op(op, shard) {
            self.audit(&action, &checked);
        }
        checked
    }

    /// Writes an administrative action to the audit log, before it is executed.
    pub fn audit(&self, action: &str, checked: &Checked) {
        self.guard.audit.action(self.source(), action, checked.is_ok());
    }

    fn source(&self) -> Source<'_> {
        Source { user: self.name().unwrap_or(audit::UNKNOWN), port: self.port, address: &self.address }
    }
}

impl std::fmt::Debug for Caller {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.source().fmt(f)
    }
}
