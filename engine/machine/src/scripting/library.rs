//! The stored scripts and functions, and the commands `SCRIPT` and `FUNCTION` on them.
//!
//! They are ordinary values in a space of their own, so they survive restarts and move with their shard. Each command
//! runs on the leader like a script: it is atomic, and an error undoes it.
//!
//! ```text
//!   scripts             hash      SHA-1 in hexadecimal -> text
//!   libraries           hash      name -> code
//!   descriptions        hash      name of a library -> its functions as in FUNCTION LIST, in RESP3
//!   functions           hash      name in lower case -> name of its library
//!   scripts:bytes, libraries:bytes     the sizes, for the limits
//!   scripts:flushed     the time of the last SCRIPT FLUSH in ms; nodes drop the texts that they got before
//!   libraries:changes   the number of replaced and removed libraries; nodes drop their functions when it changes
//! ```

use std::collections::BTreeSet;

use bytes::{Bytes, BytesMut};
use net::protocol::{Program, ProgramCommand};
use net::resp::{self, Value, Version};
use script::{Interpreter, Library};

use super::host::{Cut, Host};
use super::request;
use crate::machine::directive::{self, LIBRARY};
use crate::machine::redis::{self, glob};

pub const SCRIPTS: &[u8] = b"scripts";
pub const LIBRARIES: &[u8] = b"libraries";
pub const FUNCTIONS: &[u8] = b"functions";
pub const FLUSHED: &[u8] = b"scripts:flushed";
pub const CHANGES: &[u8] = b"libraries:changes";
const DESCRIPTIONS: &[u8] = b"descriptions";
const SCRIPT_BYTES: &[u8] = b"scripts:bytes";
const LIBRARY_BYTES: &[u8] = b"libraries:bytes";

pub const NO_LIBRARY: &str = "ERR Library not found";

const SCRIPT_BYTES_MAX: usize = 256 << 20;
/// All libraries must fit into one reply, and into one log entry.
const LIBRARY_BYTES_MAX: usize = 4 << 20;
/// Size that a text counts in addition to its own.
const OVERHEAD_BYTES: usize = 128;
/// Limit on the pattern of `FUNCTION LIST`. Matching takes up to the product of the lengths.
const PATTERN_BYTES_MAX: usize = 256;

/// Returns the program for a `SCRIPT` or `FUNCTION` command. Send it as a write to the shard of its slot.
#[must_use]
pub fn program(args: Vec<Bytes>) -> Program {
    let caller = request::caller(None, Version::Resp3, false);
    let commands = vec![directive::new(LIBRARY, []), caller, ProgramCommand { namespace: 0, args }];
    Program { slot: 0, watched: Vec::new(), commands }
}

/// True for a `SCRIPT LOAD` that full disks allow. Clients load a script when they first need it, which may be to release a lock.
pub(super) fn is_short_script(args: &[Bytes]) -> bool {
    matches!(args, [name, _, text] if name.eq_ignore_ascii_case(b"script") && text.len() <= 64 << 10)
}

/// Executes a `SCRIPT` or `FUNCTION` command.
pub(super) fn execute(
    interpreter: &mut Interpreter,
    host: &mut Host<'_>,
    args: &[Bytes],
) -> Result<Value, Cut> {
    let name = match args {
        [] => return Err(Cut::error("ERR a command needs a name")),
        _ => &redis::table::resolve(args).map_err(Cut::error)?.name[..],
    };
    let (mut store, rest) = (Store { interpreter, host }, args.get(2..).unwrap_or_default());
    match name {
        "script|load" => store.load_script(&rest[0]),
        "script|flush" => store.flush_scripts(rest),
        "function|load" => store.load(rest),
        "function|delete" if store.remove(&rest[0])? => Ok(Value::OK),
        "function|delete" => Err(Cut::error(NO_LIBRARY)),
        "function|flush" if rest.len() > 1 => Err(wrong_arguments(&args[1])),
        "function|flush" if !rest.iter().all(|mode| is_flush_mode(mode)) => {
            Err(Cut::error("ERR FUNCTION FLUSH only supports SYNC|ASYNC option"))
        }
        "function|flush" => store.flush().map(|()| Value::OK),
        "function|list" => store.list(rest),
        "function|stats" => store.stats(),
        "function|dump" => Ok(Value::Bulk(redis::encode_libraries(&store.all(&[b"HVALS", LIBRARIES])?))),
        "function|restore" if rest.len() > 2 => Err(wrong_arguments(&args[1])),
        "function|restore" => store.restore(&rest[0], rest.get(1)),
        _ => Err(Cut::error(format!("ERR '{name}' is not a command on the stored scripts"))),
    }
}

/// True if `dump` has all libraries in the first argument of `FUNCTION LOAD` or `FUNCTION RESTORE`, with the same code.
pub fn is_loaded(name: &str, argument: &Bytes, dump: &Bytes) -> bool {
    let stored = BTreeSet::from_iter(codes_of(dump).unwrap_or_default());
    match name {
        "function|load" => stored.contains(argument),
        _ => codes_of(argument).is_ok_and(|codes| codes.iter().all(|code| stored.contains(code))),
    }
}

fn codes_of(payload: &Bytes) -> Result<Vec<Bytes>, &'static str> {
    redis::decode_libraries(&redis::in_known_version(payload.clone()), LIBRARY_BYTES_MAX)
}

fn is_flush_mode(mode: &[u8]) -> bool {
    mode.eq_ignore_ascii_case(b"sync") || mode.eq_ignore_ascii_case(b"async")
}

fn wrong_arguments(subcommand: &[u8]) -> Cut {
    let name = shown(subcommand);
    Cut::error(format!(
        "ERR unknown subcommand or wrong number of arguments for '{name}'. Try FUNCTION HELP."
    ))
}

/// Returns bytes of a client for an error.
fn shown(bytes: &[u8]) -> String {
    String::from_utf8_lossy(&bytes[..bytes.len().min(128)]).replace(['\r', '\n'], " ")
}

fn map<const FIELDS: usize>(fields: [(&'static str, Value); FIELDS]) -> Vec<(Value, Value)> {
    fields.map(|(name, value)| (Value::bulk(name), value)).into()
}

struct Store<'s, 'h> {
    interpreter: &'s mut Interpreter,
    host: &'s mut Host<'h>,
}

impl Store<'_, '_> {
    fn call(&mut self, args: &[&[u8]]) -> Result<Value, Cut> {
        let args: Vec<Bytes> = args.iter().map(|arg| Bytes::copy_from_slice(arg)).collect();
        match self.host.run(&args)? {
            _ if !self.host.may_write && !self.host.writes.is_empty() => {
                Err(Cut::error("ERR the command writes, but the program is read-only"))
            }
            error @ Value::Error(_) => Err(Cut::Stopped(error)),
            reply => Ok(reply),
        }
    }

    fn one(&mut self, args: &[&[u8]]) -> Result<Option<Bytes>, Cut> {
        Ok(if let Value::Bulk(bytes) = self.call(args)? { Some(bytes) } else { None })
    }

    fn all(&mut self, args: &[&[u8]]) -> Result<Vec<Bytes>, Cut> {
        let Value::Array(values) = self.call(args)? else { return Ok(Vec::new()) };
        Ok(values
            .into_iter()
            .filter_map(|it| if let Value::Bulk(it) = it { Some(it) } else { None })
            .collect())
    }

    /// Adds a text to a size, and fails beyond `bytes_max`.
    fn count(&mut self, key: &[u8], bytes: usize, bytes_max: usize, remedy: &str) -> Result<(), Cut> {
        let total = self.call(&[b"INCRBY", key, (bytes + OVERHEAD_BYTES).to_string().as_bytes()])?;
        match total {
            Value::Integer(total) if usize::try_from(total).is_ok_and(|total| total <= bytes_max) => Ok(()),
            _ => Err(Cut::error(format!(
                "OOM the loaded texts may have at most {bytes_max} bytes in total; use {remedy}"
            ))),
        }
    }

    fn load_script(&mut self, text: &[u8]) -> Result<Value, Cut> {
        let sha = self.interpreter.check(text).map_err(Cut::error)?.to_string();
        if self.call(&[b"HSETNX", SCRIPTS, sha.as_bytes(), text])? == Value::Integer(1) {
            self.count(SCRIPT_BYTES, text.len(), SCRIPT_BYTES_MAX, "SCRIPT FLUSH")?;
        }
        Ok(Value::bulk(sha))
    }

    fn flush_scripts(&mut self, options: &[Bytes]) -> Result<Value, Cut> {
        if options.len() > 1 || !options.iter().all(|mode| is_flush_mode(mode)) {
            return Err(Cut::error("ERR SCRIPT FLUSH only support SYNC|ASYNC option"));
        }
        let conditions = self.host.conditions;
        let wall_ms = conditions.now_ms.saturating_add_signed(conditions.ahead_ms.saturating_neg());
        let before = self.one(&[b"GET", FLUSHED])?;
        // Nodes notice a flush by the change of this value.
        let is_same = before.is_some_and(|before| before == wall_ms.to_string());
        self.call(&[b"DEL", SCRIPTS, SCRIPT_BYTES])?;
        self.call(&[b"SET", FLUSHED, (wall_ms + u64::from(is_same)).to_string().as_bytes()])
    }

    fn load(&mut self, args: &[Bytes]) -> Result<Value, Cut> {
        let (code, options) = args.split_last().expect("the arity was checked");
        if let Some(unknown) = options.iter().find(|option| !option.eq_ignore_ascii_case(b"replace")) {
            return Err(Cut::error(format!("ERR Unknown option given: {}", shown(unknown))));
        }
        let name = script::library_name(code).map_err(Cut::error)?;
        match self.one(&[b"HGET", LIBRARIES, name.as_bytes()])? {
            Some(_) if options.is_empty() => {
                return Err(Cut::error(format!("ERR Library '{name}' already exists")));
            }
            // Many applications load their library at every start.
            Some(stored) if stored == code => {}
            _ => {
                let library = self.interpreter.load_library(code).map_err(Cut::error)?;
                self.remove(name.as_bytes())?;
                self.add(&library, code)?;
            }
        }
        Ok(Value::bulk(name))
    }

    fn add(&mut self, library: &Library, code: &[u8]) -> Result<(), Cut> {
        let name = library.name.as_bytes();
        if self.call(&[b"HSETNX", LIBRARIES, name, code])? != Value::Integer(1) {
            return Err(Cut::error(format!("ERR Library {} already exists", library.name)));
        }
        let mut functions = Vec::new();
        for function in &library.functions {
            let lower = function.name.to_ascii_lowercase();
            if self.call(&[b"HSETNX", FUNCTIONS, lower.as_bytes(), name])? != Value::Integer(1) {
                return Err(Cut::error(format!("ERR Function {} already exists", function.name)));
            }
            functions.push(Value::Map(map([
                ("name", Value::bulk(function.name.clone())),
                ("description", function.description.clone().map_or(Value::Null, Value::Bulk)),
                (
                    "flags",
                    Value::Set(function.flags.names().map(|flag| Value::Simple(flag.into())).collect()),
                ),
            ])));
        }
        let mut description = BytesMut::new();
        resp::encode(&Value::Array(functions), Version::Resp3, &mut description);
        self.call(&[b"HSET", DESCRIPTIONS, name, &description])?;
        self.count(LIBRARY_BYTES, code.len() + description.len(), LIBRARY_BYTES_MAX, "FUNCTION DELETE")
    }

    /// Returns the functions of a library as `FUNCTION LIST` shows them, and the size of that.
    fn functions_of(&mut self, library: &[u8]) -> Result<(Vec<Value>, usize), Cut> {
        let mut stored = self.one(&[b"HGET", DESCRIPTIONS, library])?.unwrap_or_default();
        let bytes = stored.len();
        match resp::decode_value(&mut stored) {
            Ok(Some(Value::Array(functions))) => Ok((functions, bytes)),
            _ => Err(Cut::error(
                "ERR the stored functions are damaged; use FUNCTION FLUSH, and load them again",
            )),
        }
    }

    /// Removes a library. Returns false if there is none.
    fn remove(&mut self, library: &[u8]) -> Result<bool, Cut> {
        let Some(code) = self.one(&[b"HGET", LIBRARIES, library])? else { return Ok(false) };
        let (functions, bytes) = self.functions_of(library)?;
        for function in functions {
            if let Value::Map(fields) = function
                && let Some((_, Value::Bulk(name))) = fields.first()
            {
                self.call(&[b"HDEL", FUNCTIONS, &name.to_ascii_lowercase()])?;
            }
        }
        self.call(&[b"HDEL", LIBRARIES, library])?;
        self.call(&[b"HDEL", DESCRIPTIONS, library])?;
        self.call(&[b"DECRBY", LIBRARY_BYTES, (code.len() + bytes + OVERHEAD_BYTES).to_string().as_bytes()])?;
        self.call(&[b"INCR", CHANGES]).map(|_| true)
    }

    fn flush(&mut self) -> Result<(), Cut> {
        if self.call(&[b"DEL", LIBRARIES, DESCRIPTIONS, FUNCTIONS, LIBRARY_BYTES])? != Value::Integer(0) {
            self.call(&[b"INCR", CHANGES])?;
        }
        Ok(())
    }

    fn restore(&mut self, payload: &Bytes, policy: Option<&Bytes>) -> Result<Value, Cut> {
        let is = |word: &[u8]| policy.is_some_and(|policy| policy.eq_ignore_ascii_case(word));
        if policy.is_some() && !(is(b"append") || is(b"replace") || is(b"flush")) {
            return Err(Cut::error(
                "ERR Wrong restore policy given, value should be either FLUSH, APPEND or REPLACE.",
            ));
        }
        let codes = codes_of(payload).map_err(Cut::error)?;
        let mut libraries = Vec::new();
        for code in &codes {
            self.host.check_time()?;
            libraries.push(self.interpreter.load_library(code).map_err(Cut::error)?);
        }
        if is(b"flush") {
            self.flush()?;
        }
        // A function may have moved from one of the replaced libraries to another.
        for library in libraries.iter().filter(|_| is(b"replace")) {
            self.remove(library.name.as_bytes())?;
        }
        libraries.iter().zip(&codes).try_for_each(|(library, code)| self.add(library, code))?;
        Ok(Value::OK)
    }

    fn list(&mut self, mut options: &[Bytes]) -> Result<Value, Cut> {
        let (mut with_code, mut pattern) = (false, None);
        while let Some(option) = options.split_off_first() {
            if !with_code && option.eq_ignore_ascii_case(b"withcode") {
                with_code = true;
            } else if pattern.is_none() && option.eq_ignore_ascii_case(b"libraryname") {
                let missing = || Cut::error("ERR library name argument was not given");
                pattern = Some(options.split_off_first().ok_or_else(missing)?);
            } else {
                return Err(Cut::error(format!("ERR Unknown argument {}", shown(option))));
            }
        }
        if pattern.is_some_and(|pattern| pattern.len() > PATTERN_BYTES_MAX) {
            return Err(Cut::error(format!("ERR a pattern may have at most {PATTERN_BYTES_MAX} bytes")));
        }
        let mut listed = Vec::new();
        for name in self.all(&[b"HKEYS", LIBRARIES])? {
            if pattern.is_some_and(|pattern| !glob::matches(pattern, &name, true)) {
                continue;
            }
            let mut fields = map([
                ("library_name", Value::Bulk(name.clone())),
                ("engine", Value::bulk("LUA")),
                ("functions", Value::Array(self.functions_of(&name)?.0)),
            ]);
            if with_code {
                fields.extend(map([("library_code", self.call(&[b"HGET", LIBRARIES, &name])?)]));
            }
            listed.push(Value::Map(fields));
        }
        Ok(Value::Array(listed))
    }

    fn stats(&mut self) -> Result<Value, Cut> {
        let counts = map([
            ("libraries_count", self.call(&[b"HLEN", LIBRARIES])?),
            ("functions_count", self.call(&[b"HLEN", FUNCTIONS])?),
        ]);
        let engines = Value::Map(map([("LUA", Value::Map(counts))]));
        Ok(Value::Map(map([("running_script", Value::Null), ("engines", engines)])))
    }
}
