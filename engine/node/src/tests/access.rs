//! Users and permissions, for the requests of all layers.

use std::sync::Arc;

use bytes::Bytes;
use net::credentials::Subject;
use net::map::{ClusterMap, NodeInfo};
use net::protocol::{
    Access, ClusterOp, Op, Program, ProgramCommand, ReadConsistency, Refusal, WriteConsistency,
};

use crate::access::{Caller, Denial, Guard, User, audit, permission, rules, users};
use crate::cluster::backup::Registration;
use crate::cluster::backup::wire::Ask;
use crate::cluster::level;
use crate::cluster::topology::{Change, ChangeKind, Recent, digest};
use crate::config::Protection;
use crate::core::views::{Export, Position, opening};
use crate::frontends::http::login;
use crate::machine::ScanPosition;
use crate::machine::redis::table;

#[path = "../../../../net/fuzz/credentials_target.rs"]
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
        let map = ClusterMap { level: level::STRICT_USERS, ..ClusterMap::default() };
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
        ("+@all ~a:*", "SCAN 0 COUNT 5 MATCH a:?x*", Ok(())),
        ("+@all ~a:*", "SCAN 0 MATCH a:* match *", Err(Denial::AllKeys)),
        ("+@all ~a:*", "SCAN 0", Err(Denial::AllKeys)),
        ("+@all ~[ab]*", "KEYS [ab]*", Ok(())),
        ("+@all %W~a*", "KEYS a*", Err(Denial::AllKeys)),
        ("+@all ~a*", "RANDOMKEY", Err(Denial::AllKeys)),
        ("+@all ~a*", "CLUSTER GETKEYSINSLOT 1 1", Err(Denial::AllKeys)),
    ] {
        let args = args(command);
        let checked = User::parse(rules).unwrap().check_command(table::resolve(&args).unwrap(), &args, 0);
        assert_eq!(checked, expected, "{rules}: {command}");
    }
}

#[test]
fn flush_of_a_shard_is_only_for_unrestricted_users() {
    let program = Program::single(0, 0, args("RINGKV.FLUSH"));
    let op = Op::Execute { program, consistency: Access::Write(WriteConsistency::Strong) };
    for rules in ["+@all ~a*", "+@all -flushdb ~*"] {
        assert_eq!(
            User::parse(rules).unwrap().check_op(&op, 0),
            Err(Denial::Command("ringkv.flush")),
            "{rules}"
        );
    }
}

#[test]
fn a_scan_returns_values_only_if_all_may_be_read() {
    let user = User::parse("+@read ~app:* ~x?* %W~log:*").unwrap();
    let allowed = ["app:", "app:1", "app", "", "x?", "log:"]
        .map(|prefix| user.check_scan(0, prefix.as_bytes(), true).is_ok());
    assert_eq!(allowed, [true, true, false, false, false, false]);
    let listed =
        ["app:", "app", "", "log:"].map(|prefix| user.check_scan(0, prefix.as_bytes(), false).is_ok());
    assert_eq!(listed, [true, false, false, false], "the same holds for the names");
}

#[test]
fn refusal_of_a_broadcast_names_no_database() {
    let args = args("CLIENT TRACKING ON BCAST PREFIX a:");
    let checked =
        User::parse("+@all ~* db=1").unwrap().check_command(table::resolve(&args).unwrap(), &args, 1);
    assert!(checked.unwrap_err().to_string().starts_with("BCAST needs access to all databases"));
}

#[test]
fn only_changes_that_take_something_away_narrow() {
    let narrowing = ["off", "-get", "-@string", "resetkeys", "resetchannels", "db=1", "<one", "reset on"];
    let widening = [">two", "+set", "+@all", "~b*", "allkeys", "&b", "alldbs", "nopass", "-set"];
    for rules in narrowing.into_iter().chain(widening) {
        let mut cluster = Cluster::new(TLS);
        cluster.set("app", "on >one ~a* &a db=0,1 +get").unwrap();
        let before = cluster.map.users.clone();
        cluster.set("app", rules).unwrap();
        assert_eq!(users::narrows(&before, &cluster.map.users, TLS), narrowing.contains(&rules), "{rules}");
    }
    let mut cluster = Cluster::new(Protection::Secret);
    let before = cluster.map.users.clone();
    cluster.set("default", ">password").unwrap();
    assert!(users::narrows(&before, &cluster.map.users, Protection::Secret));
}

#[test]
fn login_ends_with_its_password() {
    let mut cluster = Cluster::new(Protection::Secret);
    cluster.set("app", "on >old >new").unwrap();
    let mut callers = [(); 4].map(|()| cluster.caller());
    assert!(callers[0].log_in(b"app", b"old", None) && callers[1].log_in(b"app", b"new", None));
    callers[2..].iter_mut().for_each(|caller| caller.identify(None));
    // The change of the first client has failed.
    callers[0].note_new_password(b"never set");
    callers[3].note_new_password(b"password");
    cluster.set("app", "<old").unwrap();
    cluster.set("default", ">password").unwrap();
    assert_eq!(callers.each_mut().map(|caller| caller.user().is_some()), [false, true, false, true]);
    cluster.set("default", "resetpass >other").unwrap();
    assert!(callers[3].user().is_none(), "the login depends on the new password");
}

#[test]
fn an_export_of_stored_scripts_needs_its_own_permission() {
    let check = |rules: &str, space: u8| {
        let start = ScanPosition { slot: 0, key: Bytes::new() };
        let position = Position { node: 1, shard: 1, view: 1, last_slot: 0, namespace: 0, start };
        let start = Export::start(position).at_start_of(space, 0).wire();
        let consistency = ReadConsistency::Stale;
        let op = Op::Scan { start, end: None, limit: 1, consistency, keys_only: false };
        User::parse(rules).unwrap().check_op(&op, 0)
    };
    assert_eq!(check("+@read ~* db=0", 1), Ok(()));
    assert_eq!(check("+@read ~* db=0", 2), Err(Denial::Command("function|dump")));
    assert_eq!(check("+@read +function|dump ~* db=0", 2), Ok(()));
}

#[test]
fn a_backup_needs_all_keys_databases_functions_and_users() {
    const LEAST: &str = "+backup +acl|list +function|dump +scan +get %R~*";
    let consistency = ReadConsistency::Stale;
    let scan = |start: Bytes| Op::Scan { start, end: None, limit: 1, consistency, keys_only: false };
    let start = ScanPosition { slot: 0, key: Bytes::new() };
    let view = Position { node: 1, shard: 1, view: 1, last_slot: 0, namespace: 0, start };
    let ops = [
        Op::Cluster(Registration::op(None)),
        Ask::Hold { ms: 1 }.op(1),
        Ask::Log { after: 0, stored: None, owner: 1, restorable_ms: 0 }.op(1),
        scan(view.rows_from(Bytes::new())),
    ];
    for (rules, expected) in [
        (LEAST, Ok(())),
        ("+@all ~app:*", Err(Denial::AllKeys)),
        ("+@all ~* db=0", Err(Denial::Database(1))),
        ("+@all -acl ~*", Err(Denial::Command("acl|list"))),
        ("+@all -function ~*", Err(Denial::Command("function|dump"))),
        ("+@read +manage ~*", Err(Denial::Command("backup"))),
    ] {
        for op in &ops {
            assert_eq!(User::parse(rules).unwrap().check_op(op, 0), expected, "{rules}: {op:?}");
        }
    }
    assert_eq!(User::parse(LEAST).unwrap().check_op(&scan(opening(0)), 0), Ok(()));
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
fn certificate_of_a_removed_user_does_not_fit_a_later_one() {
    let mut cluster = Cluster::new(TLS);
    let certified = |cluster: &Cluster, name: &str| {
        let mut caller = cluster.caller();
        caller.identify(Some(&Subject::User(name.to_owned())));
        caller
    };
    let add_and_remove = |cluster: &mut Cluster, name: &str| {
        cluster.set(name, "on").unwrap();
        cluster.apply(users::remove(&cluster.map, TLS, name).unwrap());
    };
    add_and_remove(&mut cluster, "app");
    assert!(cluster.guard.user(b"app").is_none() && users::remove(&cluster.map, TLS, "app").is_err());
    cluster.set("app", "reset on >new").unwrap();
    assert!(certified(&cluster, "app").name().is_none() && cluster.caller().log_in(b"app", b"new", None));
    cluster.set("app", "allcerts").unwrap();
    let (mut connected, before) = (certified(&cluster, "app"), cluster.map.users.clone());
    assert!(connected.user().is_some());
    cluster.set("app", "nocerts").unwrap();
    assert!(connected.user().is_none() && users::narrows(&before, &cluster.map.users, TLS));

    // The names beyond the limit leave no entry, also after other names are used again.
    (0..users::REMOVED_MAX + 2).for_each(|number| add_and_remove(&mut cluster, &number.to_string()));
    assert_eq!(cluster.map.users.len(), users::REMOVED_MAX + 1);
    assert!(cluster.set(&(users::REMOVED_MAX - 1).to_string(), "on").is_err());
    for name in [0, users::REMOVED_MAX + 1].map(|number| number.to_string()) {
        cluster.set(&name, "on").unwrap();
        assert_eq!(certified(&cluster, &name).name(), None);
    }
}

#[test]
fn certificate_of_a_removed_node_permits_nothing() {
    let mut cluster = Cluster::new(TLS);
    let node = NodeInfo { id: 4, cores: 1, ..NodeInfo::default() };
    let certified = |cluster: &Cluster| {
        let mut caller = cluster.caller();
        caller.identify(Some(&Subject::Node(4)));
        caller
    };
    let join = Op::Cluster(ClusterOp::Join { node: node.clone() });
    let mut connected = certified(&cluster);
    assert_eq!(connected.check_op(&join, 0, 0), Ok(()), "a new node is in no map");
    cluster.apply(ChangeKind::PutNode(node.clone()));
    cluster.apply(ChangeKind::RemoveNode { node: 4 });
    for caller in [&mut connected, &mut certified(&cluster)] {
        assert!(caller.check_op(&join, 0, 0).is_err() && caller.check(|user| user.check("get")).is_err());
        assert_eq!((caller.is_node(), caller.removed_node()), (false, Some(4)));
    }
    cluster.apply(ChangeKind::PutNode(node));
    assert_eq!(connected.check_op(&join, 0, 0), Ok(()));
    assert_eq!((connected.is_node(), connected.removed_node()), (true, None));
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
}

#[test]
fn the_audit_log_shows_no_passwords() {
    let action = audit::action_of_command("acl|setuser", &args("ACL SETUSER a on >one <two three +get"), 0);
    assert_eq!(action.unwrap(), "set user a on (add password) (remove password) (invalid) +get");
}

#[test]
fn the_fuzzing_corpus_passes() {
    let folder = "../../net/fuzz/corpus/credentials";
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

#[test]
fn new_commands_need_their_keys_and_channels() {
    let key = |key: &'static str| Err(Denial::Key(key.into()));
    for (rules, command, expected) in [
        ("+@all ~a*", "ZUNIONSTORE a 2 a1 b1", key("b1")),
        ("+@all ~a*", "XREAD COUNT 1 STREAMS a b 0 0", key("b")),
        ("+@all ~a*", "EVAL script 1 a b", Ok(())),
        ("+@all %R~a", "BLMPOP 0 1 a LEFT", key("a")),
        ("+@all ~a %R~b", "SORT a STORE b", key("b")),
        ("+@all ~a", "SORT a BY nosort GET #", Ok(())),
        ("+@all ~a*", "SORT_RO a GET a*", Err(Denial::AllKeys)),
        ("+@all ~* db=0", "MOVE a 1", Err(Denial::Database(1))),
        ("~* +@all -@blocking", "BLPOP a 0", Err(Denial::Command("blpop"))),
        ("~* +@all", "PUBLISH a b", Ok(())),
        ("~* +@all -del", "PUBLISH a b", Err(Denial::Channel)),
        ("~* +@all resetchannels", "SUBSCRIBE a", Err(Denial::Channel)),
        ("+@pubsub resetdbs &a*", "SPUBLISH ab c", Ok(())),
        ("+@pubsub &a*", "SSUBSCRIBE ab b", Err(Denial::Channel)),
        ("+@pubsub &a*", "PSUBSCRIBE a*", Ok(())),
        ("+@pubsub &a*", "PSUBSCRIBE ab*", Err(Denial::Channel)),
        ("+@pubsub", "SUNSUBSCRIBE a", Ok(())),
    ] {
        let (args, user) = (args(command), User::parse(rules).unwrap());
        assert_eq!(
            user.check_command(table::resolve(&args).unwrap(), &args, 0),
            expected,
            "{rules}: {command}"
        );
        assert!(User::parse(&user.to_string()) == Ok(user), "{rules}");
    }
}

#[test]
fn only_built_in_users_have_channels_without_a_rule() {
    let mut cluster = Cluster::new(TLS);
    for (name, rules, channels) in [
        ("app", "on ~* +@all", ""),
        ("app", "resetkeys ~a*", ""),
        ("app", "&a &b", "&a &b"),
        ("admin", "-flushall", "&*"),
        ("admin", "reset on ~* +@all", ""),
    ] {
        cluster.set(name, rules).unwrap();
        assert_eq!(cluster.guard.user(name.as_bytes()).unwrap().channel_rules(), channels, "{rules}");
    }
    assert!(Cluster::new(Protection::None).set("default", "resetchannels").is_err());
}

#[test]
fn internal_commands_of_programs_need_a_node_or_all_permissions() {
    let mut cluster = Cluster::new(TLS);
    cluster.set("app", "on >password ~a* &* +@all").unwrap();
    let mut callers = [cluster.caller(), cluster.caller(), cluster.caller()];
    assert!(callers[0].log_in(b"app", b"password", None));
    callers[1].identify(Some(&Subject::User("admin".to_owned())));
    callers[2].identify_as_node("node 1".to_owned());
    let mut without_secret = Cluster::new(Protection::None).caller();
    without_secret.identify(None);
    for (lines, expected) in [
        ("RINGKV.SESSION x;RINGKV.ONESHARD;LPUSH a 1", [true, true, true]),
        ("RINGKV.ONESHARD;LPUSH b 1", [false, true, true]),
        ("EVAL script 1 a", [false, true, true]),
        ("RINGKV.LIBRARY;GET a", [false, true, true]),
        ("RINGKV.CALLER admin 2;GET a", [false, true, true]),
        ("ringkv.messages 0 0", [false, false, true]),
        ("RINGKV.EARLY;GET a", [false, false, true]),
        ("RINGKV.STEP x y;SET a 1", [false, false, true]),
        ("RINGKV.TRY;SET a 1", [false, false, true]),
        ("RINGKV.BATCH a;RINGKV.MULTI 1;SET a 1", [false, false, true]),
        ("RINGKV.SUBSCRIBERS 1 1 0", [false, false, true]),
        ("RINGKV.OVERVIEW 10", [false, false, true]),
        ("RINGKV.OVERVIEW 10;GET a", [false, false, true]),
        ("RINGKV.SCRIPTED 0 x;SET a 1", [false, false, false]),
    ] {
        let commands =
            lines.split(';').map(|line| ProgramCommand { namespace: 0, args: args(line) }).collect();
        let consistency = Access::Write(WriteConsistency::Strong);
        let op = Op::Execute { program: Program { commands, ..Program::default() }, consistency };
        assert_eq!(callers.each_mut().map(|caller| caller.check_op(&op, 1, 0).is_ok()), expected, "{lines}");
        assert_eq!(without_secret.check_op(&op, 1, 0).is_ok(), expected[1], "{lines}");
    }
}
