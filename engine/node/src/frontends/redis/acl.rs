//! `ACL`: reads the users of this node, and changes those of the cluster.

use bytes::Bytes;
use net::credentials::random_bytes;
use net::protocol::ClusterOp;
use net::resp::Value;

use super::action::{Action, Task};
use super::session::{NOT_AN_INTEGER, SYNTAX, integer};
use super::values::{bulk, help, number};
use crate::access::audit::Incident;
use crate::access::permission::{CATEGORIES, in_category};
use crate::access::rules::hide_password;
use crate::access::{Caller, Denial, Guard, User};
use crate::machine::redis::table;

/// Limit on the length of a generated password, as in Redis.
const PASSWORD_BITS_MAX: usize = 4096;

const HELP: &[&str] = &[
    "CAT [<category>]",
    "    List the categories, or the commands of one.",
    "DELUSER <username> [<username> ...]",
    "    Remove users from the cluster.",
    "DRYRUN <username> <command> [<arg> ...]",
    "    Check whether the user may run the command.",
    "GENPASS [<bits>]",
    "    Generate a password; 256 bits by default.",
    "GETUSER <username>",
    "    Show a user.",
    "LIST",
    "    Show the rules of all users.",
    "LOG [<count> | RESET]",
    "    Show the recent denials and failed logins of this node.",
    "SAVE",
    "    Do nothing: every change is saved at once.",
    "SETUSER <username> [<rule> ...]",
    "    Create or change a user of the cluster.",
    "USERS",
    "    List the names of all users.",
    "WHOAMI",
    "    Show the user of this connection.",
];

/// Returns the action for `ACL SETUSER` or `ACL DELUSER`. Passwords leave this node only as hashes.
pub(super) fn change(command: &str, args: &[Bytes], caller: &mut Caller) -> Action {
    if command == "acl|setuser"
        && caller.name().is_some_and(|own| args[2] == own.as_bytes())
        && let Some(password) = args[3..].iter().rev().find_map(|rule| rule.strip_prefix(b">"))
    {
        caller.note_new_password(password);
    }
    let ops = if command == "acl|deluser" {
        args[2..].iter().map(|name| ClusterOp::RemoveUser { name: text(name) }).collect()
    } else {
        let Ok(rules) = args[3..].iter().map(|rule| hide_password(rule)).collect() else {
            return Action::Reply(Value::error("ERR ACL rules must be valid UTF-8"));
        };
        vec![ClusterOp::SetUser { name: text(&args[2]), rules, exists: None }]
    };
    Action::Task(Task::Users(ops))
}

/// Answers the other subcommands. The number of arguments was checked.
pub(super) fn answer(subcommand: &str, args: &[Bytes], caller: &Caller) -> Value {
    let guard = caller.guard();
    match (subcommand, &args[2..]) {
        ("whoami", _) => caller.name().map_or(Value::Null, bulk),
        ("users", _) => list(guard.users().into_iter().map(|(name, _)| name)),
        ("list", _) => list(guard.users().iter().map(|(name, user)| format!("user {name} {user}"))),
        ("getuser", [name]) => guard.user(name).as_ref().map_or(Value::Null, describe),
        ("cat", []) => list(CATEGORIES),
        ("cat", [name]) => match text(name).to_ascii_lowercase() {
            category if CATEGORIES.contains(&category.as_str()) => list(in_category(&format!("@{category}"))),
            _ => Value::error(format!("ERR Unknown category '{}'", text(name))),
        },
        ("genpass", []) => password(256),
        ("genpass", [bits]) => integer(bits).map_or_else(|| Value::error(NOT_AN_INTEGER), password),
        ("log", []) => log(caller, 10),
        ("log", [word]) if word.eq_ignore_ascii_case(b"reset") => {
            guard.audit.clear_recent();
            Value::OK
        }
        ("log", [count]) => {
            integer(count).map_or_else(|| Value::error(NOT_AN_INTEGER), |count| log(caller, count))
        }
        ("dryrun", [name, command @ ..]) => dry_run(guard, name, command),
        ("save", _) => Value::OK,
        ("help", _) => help("ACL", HELP),
        _ => Value::error(SYNTAX),
    }
}

/// Leaves out the channels of keyspace notifications whose names contain a key that the user may not read.
pub(super) fn visible_channels(mut names: Vec<Value>, user: Option<&User>) -> Value {
    names.retain(|name| {
        let Value::Bulk(name) = name else { return true };
        let Some(rest) = name.strip_prefix(b"__keyspace@") else { return true };
        let mut parts = rest.splitn(2, |byte| *byte == b':');
        let database = parts.next().and_then(|it| str::from_utf8(it.strip_suffix(b"__")?).ok()?.parse().ok());
        parts.next().is_none_or(|key| user.is_some_and(|user| user.may_know(database, key)))
    });
    Value::Array(names)
}

fn describe(user: &User) -> Value {
    let flags = [Some(if user.is_enabled { "on" } else { "off" }), user.no_password.then_some("nopass")];
    let mut fields = vec![
        ("flags", Value::Set(flags.into_iter().flatten().map(bulk).collect())),
        ("passwords", list(user.password_hashes())),
        ("commands", bulk(user.command_rules())),
        ("keys", bulk(user.key_rules())),
        ("channels", bulk(user.channel_rules())),
        ("selectors", Value::Array(Vec::new())),
    ];
    fields.extend(user.database_rule().map(|rule| ("databases", bulk(rule))));
    map(fields)
}

fn password(bits: i64) -> Value {
    match usize::try_from(bits) {
        Ok(bits @ 1..=PASSWORD_BITS_MAX) => {
            bulk(&hex::encode(random_bytes::<{ PASSWORD_BITS_MAX / 8 }>())[..bits.div_ceil(4)])
        }
        _ => Value::error(format!(
            "ERR ACL GENPASS argument must be the number of bits for the output password, a positive number up to \
             {PASSWORD_BITS_MAX}"
        )),
    }
}

fn log(caller: &Caller, count: i64) -> Value {
    let (audit, reader) = (&caller.guard().audit, caller.clone().user().cloned().unwrap_or_default());
    let entry = |Incident { count, reason, object, user, address, at }| {
        // An incident does not say in which database its key is.
        let is_secret =
            reason == "key" && caller.name() != Some(user.as_str()) && !reader.may_know(None, &object);
        let object = if is_secret { b"(redacted)".to_vec() } else { object };
        map(vec![
            ("count", number(count)),
            ("reason", bulk(reason)),
            ("context", bulk("toplevel")),
            ("object", bulk(object)),
            ("username", bulk(user)),
            ("age-seconds", Value::Double(at.elapsed().as_secs_f64())),
            // Client libraries require these fields of CLIENT INFO, although the client may have used another protocol.
            (
                "client-info",
                bulk(format!(
                    "id=0 addr={address} age=0 idle=0 db=0 sub=0 psub=0 multi=-1 qbuf=0 qbuf-free=0 argv-mem=0 obl=0 oll=0 \
                 omem=0 tot-mem=0"
                )),
            ),
        ])
    };
    Value::Array(audit.recent().into_iter().take(usize::try_from(count).unwrap_or(0)).map(entry).collect())
}

fn dry_run(guard: &Guard, name: &[u8], args: &[Bytes]) -> Value {
    let Some(user) = guard.user(name) else {
        return Value::error(format!("ERR User '{}' not found", text(name)));
    };
    if table::lookup(&args[0]).is_none() {
        return Value::error(format!("ERR Command '{}' not found", text(&args[0])));
    }
    match table::resolve(args).map(|spec| user.check_command(spec, args, 0)) {
        Ok(Ok(())) => Value::OK,
        Ok(Err(Denial::Key(key))) => {
            bulk(format!("This user has no permissions to access the '{}' key", text(&key)))
        }
        Ok(Err(Denial::Channel)) => {
            let channel = user.denied_channel(table::resolve(args).map_or("", |spec| &spec.name), args);
            bulk(format!(
                "This user has no permissions to access the '{}' channel",
                text(channel.map_or(&[], |it| it))
            ))
        }
        Ok(Err(denial)) => bulk(denial.to_string().replacen("this", "This", 1)),
        Err(error) => Value::Error(error),
    }
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

fn list(items: impl IntoIterator<Item = impl AsRef<[u8]>>) -> Value {
    Value::Array(items.into_iter().map(bulk).collect())
}

fn map(fields: Vec<(&str, Value)>) -> Value {
    Value::Map(fields.into_iter().map(|(name, value)| (bulk(name), value)).collect())
}
