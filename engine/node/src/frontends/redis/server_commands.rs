//! Commands about the connection and the server, which the session answers itself.

use std::collections::BTreeSet;

use bytes::Bytes;
use net::resp::{Value, Version};

use super::session::{NOT_AN_INTEGER, Node, Replies, SYNTAX, Session, integer};
use super::values::{help, number};
use super::{acl, cluster, config, diagnostics, info};
use crate::machine::redis::NAMESPACES;
use crate::machine::redis::table::{self, CommandSpec};

const WRONG_PASSWORD: &str = "WRONGPASS invalid username-password pair or user is disabled.";
const NO_PASSWORD_WANTED: &str = "ERR AUTH <password> called without any password configured for the default user. Are \
                                  you sure your configuration is correct?";
const HELLO_NEEDS_AUTH: &str = "NOAUTH HELLO must be called with the client already authenticated, otherwise the HELLO \
                                <proto> AUTH <user> <pass> option can be used to authenticate the client and select the \
                                RESP protocol version at the same time";
const NO_SWAPDB: &str =
    "ERR SWAPDB is not supported, because the keys of two databases are in different shards";
const BAD_NAME: &str = "ERR Client names cannot contain spaces, newlines or special characters.";

/// The version of Redis with which the commands are compatible.
pub(crate) const REDIS_VERSION: &str = "7.0.15";

impl Session {
    /// Answers a command without keys. The number of arguments was checked.
    pub(super) fn local(&mut self, spec: &CommandSpec, args: &[Bytes], node: &dyn Node) -> Value {
        let (name, subcommand) = spec.name.split_once('|').unwrap_or((&spec.name, ""));
        match name {
            "ping" => ping(args, node),
            "echo" => Value::Bulk(args[1].clone()),
            "time" => time(node),
            // Each write is on disk before its reply.
            "lastsave" => number(node.wall_us() / 1_000_000),
            "select" => self.select(&args[1]),
            "auth" => self.auth_command(args, node),
            "hello" => self.hello(args, node),
            "reset" => {
                self.reset(node);
                Value::Simple("RESET".into())
            }
            "readonly" | "readwrite" => {
                self.follower = name == "readonly";
                Value::OK
            }
            "acl" => acl::answer(subcommand, args, &self.caller),
            "client" => self.client(subcommand, args, node),
            "command" => table::command(args),
            "object" => crate::machine::redis::object_help(),
            "config" => config::config(args, self.port(), node),
            "info" => info::info(args, self.port(), node),
            "cluster" => cluster::cluster(subcommand, args, self.cluster, node),
            "slowlog" => node.registry().slow_log.answer(subcommand, args, self.caller.user()),
            "pubsub" => {
                match crate::driver::messages::inquiry::answer(subcommand, args, node.registry().messages()) {
                    Value::Array(names) if subcommand == "channels" => {
                        acl::visible_channels(names, self.caller.user())
                    }
                    reply => reply,
                }
            }
            "xgroup" | "xinfo" => crate::machine::redis::stream_help(name),
            "sentinel" => self.sentinel(subcommand, args, node),
            "monitor" => {
                self.is_monitor = true;
                Value::OK
            }
            "latency" => diagnostics::latency(subcommand, args),
            "memory" => diagnostics::memory(subcommand, node),
            "module" => diagnostics::module(subcommand),
            "role" => diagnostics::role(node),
            "lolwut" => diagnostics::lolwut(),
            "swapdb" => Value::error(NO_SWAPDB),
            "debug" => debug(args),
            "unwatch" | "asking" => Value::OK,
            _ => Value::error(format!("ERR '{name}' is not supported on this connection")),
        }
    }

    fn select(&mut self, index: &[u8]) -> Value {
        let Some(index) = integer(index) else { return Value::error(NOT_AN_INTEGER) };
        match u8::try_from(index) {
            Ok(namespace) if namespace < NAMESPACES => {
                self.namespace = namespace;
                Value::OK
            }
            _ if i32::try_from(index).is_ok() => Value::error("ERR DB index is out of range"),
            _ => Value::error("ERR value is out of range, value must between -2147483648 and 2147483647"),
        }
    }

    fn auth_command(&mut self, args: &[Bytes], node: &dyn Node) -> Value {
        let (user, password) = match args {
            [_, password] => {
                if node.password().is_none() && !node.guard().requires_login() {
                    return Value::error(NO_PASSWORD_WANTED);
                }
                (&b"default"[..], password)
            }
            [_, user, password] => (&user[..], password),
            _ => return Value::error(SYNTAX),
        };
        match self.authenticate(user, password, node) {
            true => Value::OK,
            false => Value::error(WRONG_PASSWORD),
        }
    }

    fn authenticate(&mut self, user: &[u8], password: &[u8], node: &dyn Node) -> bool {
        let is_accepted = self.caller.log_in(user, password, node.password());
        self.publish_user();
        is_accepted
    }

    fn hello(&mut self, args: &[Bytes], node: &dyn Node) -> Value {
        let mut version = self.version;
        if let Some(wanted) = args.get(1) {
            version = match integer(wanted) {
                None => return Value::error("ERR Protocol version is not an integer or out of range"),
                Some(2) => Version::Resp2,
                Some(3) => Version::Resp3,
                Some(_) => return Value::error("NOPROTO unsupported protocol version"),
            };
        }
        let mut name = None;
        let mut options = args.get(2..).unwrap_or_default();
        while let [option, rest @ ..] = options {
            options = match rest {
                [user, password, rest @ ..] if option.eq_ignore_ascii_case(b"auth") => {
                    if !self.authenticate(user, password, node) {
                        return Value::error(WRONG_PASSWORD);
                    }
                    rest
                }
                [wanted, rest @ ..] if option.eq_ignore_ascii_case(b"setname") => {
                    let Some(wanted) = plain(wanted) else { return Value::error(BAD_NAME) };
                    name = Some(wanted);
                    rest
                }
                _ => {
                    let option = String::from_utf8_lossy(option);
                    return Value::error(format!("ERR Syntax error in HELLO option '{option}'"));
                }
            };
        }
        if !self.is_authenticated() {
            return Value::error(HELLO_NEEDS_AUTH);
        }
        if let Some(name) = name {
            self.name = name;
        }
        self.version = version;
        let text = |text: &'static str| Value::Bulk(Bytes::from_static(text.as_bytes()));
        Value::Map(vec![
            (text("server"), text("redis")),
            // redis-py uses its cache only from this version on.
            (text("version"), text("7.4.0")),
            (text("proto"), Value::Integer(if version == Version::Resp3 { 3 } else { 2 })),
            (text("id"), number(self.row.id)),
            (text("mode"), text(if self.cluster { "cluster" } else { "standalone" })),
            (text("role"), text("master")),
            (text("modules"), Value::Array(Vec::new())),
        ])
    }

    fn client(&mut self, subcommand: &str, args: &[Bytes], node: &dyn Node) -> Value {
        let now_ms = node.wall_us() / 1000;
        match subcommand {
            "id" => number(self.row.id),
            "getname" if self.name.is_empty() => Value::Null,
            "getname" => Value::bulk(self.name.clone()),
            "setname" => match plain(&args[2]) {
                Some(name) => {
                    self.name = name;
                    Value::OK
                }
                None => Value::error(BAD_NAME),
            },
            "setinfo" => self.set_info(&args[2], &args[3]),
            "info" => {
                self.publish(now_ms, 0, 0);
                text(format!("{}\n", self.row.line(now_ms)))
            }
            "list" => {
                self.publish(now_ms, 0, 0);
                client_list(&args[2..], node)
            }
            "kill" => self.kill(&args[2..], node),
            "unblock" => self.unblock(&args[2..], node),
            "tracking" | "caching" | "getredir" | "trackinginfo" => {
                self.tracking_command(subcommand, args, node)
            }
            // RingKV keeps no times of access.
            "no-touch" => switch(&args[2]).map_or_else(|| Value::error(SYNTAX), |_| Value::OK),
            "no-evict" => match switch(&args[2]) {
                Some(on) => {
                    self.no_evict = on;
                    Value::OK
                }
                None => Value::error(SYNTAX),
            },
            "reply" => self.client_reply(&args[2]),
            _ => help("CLIENT", CLIENT_HELP),
        }
    }

    fn set_info(&mut self, option: &[u8], value: &[u8]) -> Value {
        let field = match option.to_ascii_lowercase().as_slice() {
            b"lib-name" => &mut self.library.0,
            b"lib-ver" => &mut self.library.1,
            _ => {
                let option = String::from_utf8_lossy(option);
                return Value::error(format!("ERR Unrecognized option '{option}'"));
            }
        };
        let Some(value) = plain(value) else {
            let option = String::from_utf8_lossy(option);
            let why = format!("ERR {option} cannot contain spaces, newlines or special characters.");
            return Value::error(why);
        };
        *field = value;
        Value::OK
    }

    fn client_reply(&mut self, how: &[u8]) -> Value {
        self.replies = match how.to_ascii_lowercase().as_slice() {
            b"on" => Replies::All,
            b"off" => Replies::Off,
            // Suppresses the replies to this command and the next one, unless all replies are already off.
            b"skip" if self.replies == Replies::Off => Replies::Off,
            b"skip" => Replies::SkipThisAndNext,
            _ => return Value::error(SYNTAX),
        };
        Value::OK
    }
}

const CLIENT_HELP: &[&str] = &[
    "GETNAME",
    "    Return the name of the current connection.",
    "ID",
    "    Return the ID of the current connection.",
    "INFO",
    "    Return information about the current client connection.",
    "KILL <ip:port>",
    "    Kill connection made from <ip:port>.",
    "KILL <option> <value> [<option> <value> [...]]",
    "    Kill connections. Options are:",
    "    * ID <client-id>",
    "      Kill the connection with the specified ID.",
    "    * ADDR <ip:port>",
    "      Kill connections made from the specified address",
    "    * LADDR <ip:port>",
    "      Kill connections made to specified local address",
    "    * TYPE (NORMAL|MASTER|REPLICA|PUBSUB)",
    "      Kill connections by type.",
    "    * USER <username>",
    "      Kill connections authenticated by <username>.",
    "    * SKIPME (YES|NO)",
    "      Skip killing current connection (default: yes).",
    "LIST [options ...]",
    "    Return information about client connections. Options:",
    "    * TYPE (NORMAL|MASTER|REPLICA|PUBSUB)",
    "      Return clients of specified type.",
    "REPLY (ON|OFF|SKIP)",
    "    Control the replies sent to the current connection.",
    "SETNAME <name>",
    "    Assign the name <name> to the current connection.",
    "SETINFO <option> <value>",
    "    Say which library the client is, with LIB-NAME and LIB-VER.",
    "UNBLOCK <clientid> [TIMEOUT|ERROR]",
    "    Unblock the specified blocked client.",
    "NO-EVICT (ON|OFF)",
    "    Protect current client connection from eviction.",
    "NO-TOUCH (ON|OFF)",
    "    Has no effect.",
    "TRACKING (ON|OFF) [REDIRECT <id>] [BCAST] [PREFIX <prefix> ...] [OPTIN] [OPTOUT] [NOLOOP]",
    "    Send an invalidation when a key changes that this connection has read.",
    "CACHING (YES|NO)",
    "    With OPTIN or OPTOUT: say whether the keys of the next command are tracked.",
    "GETREDIR | TRACKINGINFO",
    "    Return the options of tracking.",
];

/// Returns a text for human readers.
pub(super) fn text(text: String) -> Value {
    Value::Verbatim { format: *b"txt", text: text.into() }
}

/// Returns a name, unless it contains spaces or control characters.
fn plain(bytes: &[u8]) -> Option<String> {
    let fits = bytes.len() <= 1024 && bytes.iter().all(|byte| (b'!'..=b'~').contains(byte));
    fits.then(|| String::from_utf8_lossy(bytes).into_owned())
}

fn switch(word: &[u8]) -> Option<bool> {
    match word.to_ascii_lowercase().as_slice() {
        b"on" => Some(true),
        b"off" => Some(false),
        _ => None,
    }
}

fn client_list(options: &[Bytes], node: &dyn Node) -> Value {
    let now_ms = node.wall_us() / 1000;
    match options {
        [] => text(node.registry().list(now_ms, |_| true)),
        [option, kind] if option.eq_ignore_ascii_case(b"type") => {
            match kind.to_ascii_lowercase().as_slice() {
                b"normal" => text(node.registry().list(now_ms, |row| !row.is_subscriber())),
                b"pubsub" => text(node.registry().list(now_ms, |row| row.is_subscriber())),
                b"master" | b"replica" | b"slave" => text(String::new()),
                _ => Value::error(format!("ERR Unknown client type '{}'", String::from_utf8_lossy(kind))),
            }
        }
        [option, ids @ ..] if option.eq_ignore_ascii_case(b"id") && !ids.is_empty() => {
            let ids: Option<BTreeSet<u64>> =
                ids.iter().map(|id| integer(id).and_then(|id| u64::try_from(id).ok())).collect();
            match ids {
                Some(ids) => text(node.registry().list(now_ms, |row| ids.contains(&row.id))),
                None => Value::error("ERR Invalid client ID"),
            }
        }
        _ => Value::error(SYNTAX),
    }
}

fn ping(args: &[Bytes], node: &dyn Node) -> Value {
    match (args, node.registry().vitals.down()) {
        ([_, _, _, ..], _) => Value::error("ERR wrong number of arguments for 'ping' command"),
        (_, Some(why)) => Value::error(format!("CLUSTERDOWN {why}")),
        ([_, text], None) => Value::Bulk(text.clone()),
        (_, None) => Value::Simple("PONG".into()),
    }
}

fn time(node: &dyn Node) -> Value {
    let us = node.wall_us();
    let part = |part: u64| Value::bulk(part.to_string());
    Value::Array(vec![part(us / 1_000_000), part(us % 1_000_000)])
}

/// Implements `DEBUG`, except `SLEEP`, which is a [`super::action::Task`].
fn debug(args: &[Bytes]) -> Value {
    match args.get(1).map(|name| name.to_ascii_lowercase()).as_deref() {
        // They tune what RingKV does not have.
        Some(b"set-active-expire" | b"quicklist-packed-threshold") if args.len() == 3 => Value::OK,
        _ => Value::error("ERR unknown subcommand or wrong number of arguments for 'debug' command"),
    }
}
