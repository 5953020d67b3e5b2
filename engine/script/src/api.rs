//! The table `redis`.

use std::ffi::c_int;

use bytes::Bytes;
use redis::table::{self, CommandFlags, CommandSpec};
use resp::{Value, Version};

use crate::vm::{Error, Item, Lua};
use crate::{Sha, Stop, cjson, convert, functions, number};

/// Longer messages of `redis.log` are cut.
const LOG_BYTES_MAX: usize = 4 << 10;

/// The settings and state of one run.
#[derive(Default)]
pub(crate) struct Run {
    pub(crate) is_read_only: bool,
    /// The version that `redis.setresp` selected.
    pub(crate) version: Version,
    /// Set while the body of a library runs.
    pub(crate) loading: Option<functions::Loading>,
    /// The source and line of the error that ended the script.
    pub(crate) error_position: Option<String>,
    /// The state of `math.random`, once it is used.
    pub(crate) random: Option<u64>,
    pub(crate) json: cjson::Settings,
}

pub(crate) fn register(lua: Lua<'_>) {
    lua.register(
        c"redis",
        &[
            (c"call", |lua| if call(lua)? { Ok(1) } else { Err(Error::Top) }),
            (c"pcall", |lua| call(lua).map(|_| 1)),
            (c"acl_check_cmd", acl_check_cmd),
            (c"error_reply", error_reply),
            (c"status_reply", status_reply),
            (c"sha1hex", sha1hex),
            (c"log", log),
            (c"setresp", setresp),
            (c"set_repl", set_repl),
        ],
    );
}

/// Returns an error that reaches the script as an error reply with the code `ERR`.
pub(crate) fn failure(lua: Lua<'_>, message: &str) -> Error {
    lua.set_top(0);
    convert::push_wrapped(lua, c"err", format!("ERR {message}").as_bytes())
        .map_or_else(Error::from, |()| Error::Top)
}

/// Runs a command and pushes its reply. Returns false if that is an error.
fn call(lua: Lua<'_>) -> Result<bool, Error> {
    let args = match arguments(lua) {
        Err(Error::Top) => return Ok(false),
        args => args?,
    };
    let (is_read_only, version) = {
        let run = lua.run();
        (run.is_read_only, run.version)
    };
    let reply = match refusal(&args, is_read_only) {
        Some(error) => Value::Error(error),
        None => lua.with_host(|host| host.call(&args)).and_then(Result::ok).ok_or(Stop::Aborted)?,
    };
    let reply = if version == Version::Resp2 { redis::resp2::reshape(&args, reply) } else { reply };
    convert::push_reply(lua, &reply, version)?;
    Ok(!matches!(reply, Value::Error(_)))
}

/// Takes the command from the stack.
fn arguments(lua: Lua<'_>) -> Result<Vec<Bytes>, Error> {
    if lua.top() == 0 {
        return Err(failure(lua, "Please specify at least one argument for this redis lib call"));
    }
    let mut args = Vec::with_capacity(lua.top() as usize);
    let (mut digits, mut total_bytes) = (number::Digits::default(), 0);
    for index in 1..=lua.top() {
        let bytes = match lua.get(index) {
            Item::String(bytes) => bytes,
            Item::Number(number) => number::format_argument(number, &mut digits),
            _ => return Err(failure(lua, "Lua redis lib command arguments must be strings or integers")),
        };
        total_bytes += bytes.len() + size_of::<Bytes>();
        lua.check(total_bytes)?;
        args.push(Bytes::copy_from_slice(bytes));
    }
    lua.set_top(0);
    Ok(args)
}

fn lookup(args: &[Bytes]) -> Option<&'static CommandSpec> {
    table::lookup(&args[0]).filter(|spec| !spec.flags.contains(CommandFlags::INTERNAL))?.leaf(args).ok()
}

/// Returns the error for a command that the script must not run.
fn refusal(args: &[Bytes], is_read_only: bool) -> Option<String> {
    let Some(spec) = lookup(args) else {
        return Some("ERR Unknown Redis command called from script".to_owned());
    };
    let name = spec.name.as_str();
    let writes =
        spec.flags.contains(CommandFlags::WRITE) || matches!(name, "publish" | "spublish" | "pfcount");
    let error = if !spec.check_arity(args.len()) {
        "Wrong number of args calling Redis command from script"
    } else if spec.flags.contains(CommandFlags::NOSCRIPT) && !spec.flags.contains(CommandFlags::BLOCKING) {
        // The table has the flags of Redis 7.0. Later versions run blocking commands without waiting.
        "This Redis command is not allowed from script"
    } else if is_read_only && writes {
        "Write commands are not allowed from read-only scripts."
    } else {
        return None;
    };
    Some(format!("ERR {error}"))
}

fn acl_check_cmd(lua: Lua<'_>) -> Result<c_int, Error> {
    let args = arguments(lua)?;
    if lookup(&args).is_none() {
        return Err(failure(lua, "Invalid command passed to redis.acl_check_cmd()"));
    }
    lua.push_boolean(lua.with_host(|host| host.permits(&args)) == Some(true));
    Ok(1)
}

fn error_reply(lua: Lua<'_>) -> Result<c_int, Error> {
    reply_with(lua, |text| convert::push_error(lua, text.strip_prefix(b"-").unwrap_or(text)))
}

fn status_reply(lua: Lua<'_>) -> Result<c_int, Error> {
    reply_with(lua, |text| convert::push_wrapped(lua, c"ok", text))
}

fn reply_with(lua: Lua<'_>, push: impl FnOnce(&[u8]) -> Result<(), Stop>) -> Result<c_int, Error> {
    match lua.get(1) {
        Item::String(text) if lua.top() == 1 => push(text)?,
        _ => convert::push_error(lua, b"ERR wrong number or type of arguments")?,
    }
    Ok(1)
}

fn sha1hex(lua: Lua<'_>) -> Result<c_int, Error> {
    if lua.top() != 1 {
        return Err(failure(lua, "wrong number of arguments"));
    }
    lua.push_string(Sha::of(lua.string(1).unwrap_or_default()).to_string().as_bytes())?;
    Ok(1)
}

fn log(lua: Lua<'_>) -> Result<c_int, Error> {
    if lua.top() < 2 {
        return Err(failure(lua, "redis.log() requires two arguments or more."));
    }
    let level = match lua.number(1).map(number::truncate) {
        Some(level @ 0..=3) => level as u8,
        Some(_) => return Err(failure(lua, "Invalid debug level.")),
        None => return Err(failure(lua, "First argument must be a number (log level).")),
    };
    // The body of a library runs before each call, so its messages would repeat.
    if lua.run().loading.is_none() {
        let words = (2..=lua.top()).filter_map(|index| lua.string(index));
        let message: Vec<u8> =
            words.flat_map(|word| b" ".iter().chain(word)).skip(1).take(LOG_BYTES_MAX).copied().collect();
        lua.with_host(|host| host.log(level, &message));
    }
    Ok(0)
}

fn setresp(lua: Lua<'_>) -> Result<c_int, Error> {
    if lua.top() != 1 {
        return Err(failure(lua, "redis.setresp() requires one argument."));
    }
    lua.run().version = match lua.number(1).map(number::truncate) {
        Some(2) => Version::Resp2,
        Some(3) => Version::Resp3,
        _ => return Err(failure(lua, "RESP version must be 2 or 3.")),
    };
    Ok(0)
}

/// Only checks its argument: every write is replicated.
fn set_repl(lua: Lua<'_>) -> Result<c_int, Error> {
    if lua.top() != 1 {
        return Err(failure(lua, "redis.set_repl() requires two arguments."));
    }
    if !(0..=3).contains(&lua.number(1).map_or(0, number::truncate)) {
        return Err(failure(
            lua,
            "Invalid replication flags. Use REPL_AOF, REPL_REPLICA, REPL_ALL or REPL_NONE.",
        ));
    }
    Ok(0)
}
