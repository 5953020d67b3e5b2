use std::sync::Arc;

use bytes::Bytes;
use net::credentials::Subject;
use net::map::ClusterMap;
use net::protocol::Refusal;

use super::{Caller, Denial, Guard, User, audit, permission, rules, users};
use crate::cluster::level;
use crate::cluster::topology::{Change, ChangeKind, Recent, digest};
use crate::config::Protection;
use crate::frontends::http::login;
use crate::machine::redis::table;

#[path = "../../../net/fuzz/credentials_target.rs"]
mod credentials_target;

const TLS: Protection = Protection::Tls { open: false };

fn args(line: &str) -> Vec<Bytes> {
    line.split(' ').map(|word| Bytes::copy_from_slice(word.as_bytes())).collect()
}

/// The users of a cluster, and a node that follows them.
struct Cluster {
    map: ClusterMap,
    protection: Protection,
    guard: Arc<Guard>,
}

impl Cluster {
    fn new(protection: Protection) -> Cluster {
        let map = ClusterMap { level: level::USERS, ..ClusterMap::default() };
        let guard = Arc::new(Guard::new(protection));
        guard.follow(&map);
        Cluster { map, protection, guard }
    }

    fn set(&mut self, name: &str, rules: &str) -> Result<(), Refusal> {
        let rules: Vec<String> = rules.split(' ').map(str::to_owned).collect();
        users::set(&self.map, self.protection, name, &rules, None).map(|what| self.apply(what))
    }

    fn apply(&mut self, what: ChangeKind) {
        let change = Change::decode(&Change { epoch: self.map.epoch + 1, what }.encode()).unwrap();
        assert!(!format!("{change:?}").contains('#'), "the log shows changes");
        let mut recent = Recent::of(&self.map);
        recent.apply(&mut self.map, &change).unwrap();
        assert_eq!(recent.digest(), digest(&self.map));
        self.guard.follow(&self.map);
    }

    fn caller(&self) -> Caller {
        Caller::new(&self.guard, "test", String::new())
    }
}

#[test]
fn commands_need_their_keys_and_databases() {
    let key = |key: &'static str| Err(Denial::Key(key.into()));
    for (rules, command, expected) in [
        ("~* +@read -get", "GET a", Err(Denial::Command("get"))),
        ("~* -get +@read", "GET a", Ok(())),
        ("+config -config|set", "CONFIG GET a", Ok(())),
        ("+config -config|set", "CONFIG SET a b", Err(Denial::Command("config|set"))),
        ("+@all ~a*", "MSET a1 b b1 a", key("b1")),
        ("+@all %W~a", "SET a 1", Ok(())),
        ("+@all %W~a", "SET a 1 GET", key("a")),
        ("+@all %W~a", "EXISTS a", Ok(())),
        ("+@all %R~a %W~b", "COPY a b", Ok(())),
        ("+@all %R~a %W~b", "RENAME a b", key("a")),
        ("+@all ~* db=0,2", "COPY a b DB 2 DB 1", Err(Denial::Database(1))),
        ("+@all ~* db=1", "SELECT 1", Ok(())),
        ("+@all ~* db=1", "SCAN 0", Err(Denial::Database(0))),
        ("+@all ~* db=0", "FLUSHALL", Err(Denial::Database(1))),
        ("+@all ~a*", "FLUSHDB", Err(Denial::AllKeys)),
    ] {
        let args = args(command);
        let checked = User::parse(rules).unwrap().check_command(table::resolve(&args).unwrap(), &args, 0);
        assert_eq!(checked, expected, "{rules}: {command}");
    }
}

#[test]
fn a_scan_returns_values_only_if_all_may_be_read() {
    let user = User::parse("+@read ~app:* ~x?* %W~log:*").unwrap();
    let allowed = ["app:", "app:1", "app", "", "x?", "log:"]
        .map(|prefix| user.check_scan(0, prefix.as_bytes(), true).is_ok());
    assert_eq!(allowed, [true, true, false, false, false, false]);
}

#[test]
fn a_connection_follows_its_user_but_not_a_new_one_of_the_same_name() {
    let mut cluster = Cluster::new(TLS);
    cluster.set("app", "on >one >two").unwrap();
    let mut caller = cluster.caller();
    assert!(!caller.log_in(b"app", b"three", None) && caller.name().is_none());
    assert!(caller.log_in(b"app", b"one", None) && caller.log_in(b"app", b"two", None));
    assert!(caller.check(|user| user.check("ping")).is_err());
    cluster.set("app", "+ping").unwrap();
    assert_eq!(caller.check(|user| user.check("ping")), Ok(()));
    cluster.apply(users::remove(&cluster.map, TLS, "app").unwrap());
    cluster.set("app", "on >other +ping").unwrap();
    assert_eq!(caller.check(|user| user.check("ping")), Err(Denial::Login));
}

#[test]
fn built_in_users_depend_on_the_protection() {
    assert!(Guard::new(Protection::None).requires_login(), "no users are known yet");
    assert!(Cluster::new(Protection::None).set("default", ">password").is_err());
    let mut secret = Cluster::new(Protection::Secret);
    secret.set("default", "-flushall").unwrap();
    assert!(!secret.guard.requires_login());

    let mut tls = Cluster::new(TLS);
    assert!(tls.set("default", "on nopass").is_err() && users::remove(&tls.map, TLS, "admin").is_err());
    tls.guard.follow(&secret.map);
    assert!(tls.guard.requires_login(), "rules from before TLS open nothing");
    let (mut caller, admin) = (tls.caller(), Subject::User("admin".to_owned()));
    assert!(!caller.log_in(b"admin", b"", None));
    caller.identify(Some(&admin));
    assert_eq!(caller.name(), Some("admin"));
    tls.set("admin", "off").unwrap();
    caller.identify(Some(&admin));
    assert_eq!(caller.name(), None);
}

#[test]
fn invalid_changes_are_refused() {
    let mut cluster = Cluster::new(TLS);
    let long = format!("~{}", "k".repeat(users::USER_BYTES_MAX));
    for (name, rules) in [("node 1", "on"), ("a:b", "on"), ("a", "on +nothing"), ("a", "db=16"), ("a", &long)]
    {
        assert!(matches!(cluster.set(name, rules), Err(Refusal::Invalid { .. })), "{name} {rules}");
    }
    cluster.map.level = level::DIGESTS;
    assert!(cluster.set("a", "on").is_err(), "older nodes cannot apply the change");
}

#[test]
fn the_audit_log_shows_no_passwords() {
    let action = audit::action_of_command("acl|setuser", &args("ACL SETUSER a on >one <two three +get"), 0);
    assert_eq!(action.unwrap(), "set user a on (add password) (remove password) (invalid) +get");
}

#[test]
fn the_fuzzing_corpus_passes() {
    let folder = concat!(env!("CARGO_MANIFEST_DIR"), "/../net/fuzz/corpus/credentials");
    for entry in std::fs::read_dir(folder).unwrap() {
        credentials_target::credentials(&std::fs::read(entry.unwrap().path()).unwrap());
    }
}

#[test]
fn a_byte_order_mark_is_not_part_of_a_password() {
    for stored in ["secret", "\u{feff}secret"] {
        let user = User::parse(&format!("on >{stored}")).unwrap();
        assert!(user.accepts(b"secret") && user.accepts("\u{feff}secret".as_bytes()), "{stored:?}");
        assert!(!user.accepts("\u{feff}".as_bytes()) && !user.accepts("secret\u{feff}".as_bytes()));
    }
}

#[test]
fn rules_may_name_the_commands_of_modules() {
    assert!(permission::exists("json.set") && permission::exists("ft.search"));
    assert!(!permission::exists("jsn.set"));
}
