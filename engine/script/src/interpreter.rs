//! Runs scripts and functions, and caches their compiled form.

use std::collections::{HashMap, VecDeque};
use std::ffi::c_int;
use std::time::Duration;

use bytes::Bytes;
use resp::Value;

use crate::functions::{self, Loading};
use crate::header::{self, Flags};
use crate::sandbox::{self, CALLING, HANDLER, LIBRARY_GLOBALS, LOADING, PHASE, SCRIPT_GLOBALS};
use crate::snapshot::Snapshot;
use crate::vm::{Item, Lua, REGISTRY, Vm};
use crate::{Call, Host, Library, Limits, Sha, Stop, compile, convert};

/// The time limit of FUNCTION LOAD, as in Redis.
const LOAD_TIME: Duration = Duration::from_millis(500);

/// Garbage beyond this is collected after a run, so that an idle interpreter stays small.
const GARBAGE_BYTES_MAX: usize = 8 << 20;

/// What a cached chunk costs besides its bytecode.
const CHUNK_BYTES: usize = 512;

const WRITES_IN_READ_ONLY: &str = "ERR Can not execute a script with write flag using *_ro command.";

/// Runs scripts for any number of users, one at a time. Its thread needs a stack of [`crate::STACK_BYTES`].
pub struct Interpreter {
    vm: Vm,
    limits: Limits,
    cache: Cache,
    /// The memory in use after the last full collection.
    live_bytes: usize,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Kind {
    Script,
    Library,
}

/// Compiled chunks by the digest of their source, so an entry is never out of date.
struct Cache {
    chunks: HashMap<(Kind, Sha), Chunk>,
    oldest_first: VecDeque<(Kind, Sha)>,
    bytes: usize,
    bytes_max: usize,
    /// Limit on the memory of the compiler.
    compiler_bytes_max: usize,
}

struct Chunk {
    pin: c_int,
    flags: Option<Flags>,
    bytes: usize,
}

impl Interpreter {
    /// Returns an interpreter with an empty cache.
    #[must_use]
    pub fn new(limits: Limits) -> Interpreter {
        let cache = Cache {
            chunks: HashMap::new(),
            oldest_first: VecDeque::new(),
            bytes: 0,
            bytes_max: limits.cache_bytes,
            compiler_bytes_max: limits.memory_bytes,
        };
        Interpreter { vm: sandbox::new(), limits, cache, live_bytes: 0 }
    }

    /// Returns the memory of the Lua state.
    #[must_use]
    pub fn memory_bytes(&self) -> usize {
        self.vm.used_bytes()
    }

    /// Compiles a script without running it. Returns its digest, or an error reply.
    pub fn check(&mut self, source: &[u8]) -> Result<Sha, String> {
        let sha = Sha::of(source);
        let compiled = self.cache.push(self.vm.lua(), Kind::Script, sha, source);
        self.clean_up();
        compiled.map(|_| sha)
    }

    /// Runs a script, and returns the reply in the shape for the client's protocol version.
    ///
    /// `sha` must be the digest of `source`. An error in the script is a reply too; its earlier writes count.
    pub fn eval(
        &mut self,
        sha: Sha,
        source: &[u8],
        call: &Call<'_>,
        host: &mut dyn Host,
    ) -> Result<Value, Stop> {
        let limits = (self.limits.time, self.limits.memory_bytes);
        let reply = self.vm.run(limits, Some(call.kill), Some(host), |lua| {
            let flags = match self.cache.push(lua, Kind::Script, sha, source) {
                Ok(flags) => flags,
                Err(error) => return Ok(Value::Error(error)),
            };
            push_array(lua, call.keys)?;
            push_array(lua, call.args)?;
            set_arguments(lua);
            invoke(lua, 0, flags, call, &sha)
        });
        self.clean_up();
        reply
    }

    /// Runs a function of the library `source`, whose digest is `sha`. Otherwise like [`Interpreter::eval`].
    pub fn fcall(
        &mut self,
        sha: Sha,
        source: &[u8],
        function: &[u8],
        call: &Call<'_>,
        host: &mut dyn Host,
    ) -> Result<Value, Stop> {
        let limits = (self.limits.time, self.limits.memory_bytes);
        let reply = self.vm.run(limits, Some(call.kill), Some(host), |lua| {
            let pushed = self.cache.push(lua, Kind::Library, sha, source);
            let found = match pushed.and_then(|_| run_library(lua, function)) {
                Ok(loaded) => loaded.functions.into_iter().find(|known| known.is_named(function)),
                Err(error) => return Ok(Value::Error(error)),
            };
            let Some(found) = found else { return Ok(Value::error("ERR Function not found")) };
            lua.push_field(REGISTRY, functions::WANTED);
            let snapshot = Snapshot::take(lua)?;
            lua.push_field(REGISTRY, functions::WANTED);
            push_array(lua, call.keys)?;
            push_array(lua, call.args)?;
            let reply = invoke(lua, 2, Some(found.flags), call, &found.name)?;
            snapshot.check(lua).map(|()| reply)
        });
        self.clean_up();
        reply
    }

    /// Runs the body of a library. Returns its functions, or an error reply.
    pub fn load_library(&mut self, source: &[u8]) -> Result<Library, String> {
        let name = header::library_name(source)?;
        self.cache.push(self.vm.lua(), Kind::Library, Sha::of(source), source)?;
        let limits = (LOAD_TIME.min(self.limits.time), self.limits.memory_bytes);
        let loaded = self.vm.run(limits, None, None, |lua| Ok(run_library(lua, b"")));
        self.clean_up();
        let functions = match loaded {
            Ok(loaded) => loaded?.functions,
            Err(Stop::Time) => {
                return Err("ERR Error registering functions: ERR FUNCTION LOAD timeout".to_owned());
            }
            Err(_) => {
                return Err("ERR Error registering functions: ERR FUNCTION LOAD out of memory".to_owned());
            }
        };
        if functions.is_empty() {
            return Err("ERR No functions registered".to_owned());
        }
        Ok(Library { name, functions })
    }

    /// Drops all references to the values of a run.
    fn clean_up(&mut self) {
        let lua = self.vm.lua();
        lua.set_top(sandbox::TOP);
        lua.push_boolean(false);
        lua.set_field(REGISTRY, functions::WANTED);
        lua.push_boolean(false);
        lua.push_boolean(false);
        set_arguments(lua);
        if self.vm.used_bytes() > self.live_bytes + GARBAGE_BYTES_MAX {
            lua.collect_garbage();
            self.live_bytes = self.vm.used_bytes();
        }
    }
}

impl Cache {
    /// Pushes the function of a chunk, and returns the flags of a script.
    fn push(&mut self, lua: Lua<'_>, kind: Kind, sha: Sha, source: &[u8]) -> Result<Option<Flags>, String> {
        if let Some(chunk) = self.chunks.get(&(kind, sha)) {
            lua.push_element(REGISTRY, chunk.pin);
            return Ok(chunk.flags);
        }
        let (flags, name, globals, what) = match kind {
            Kind::Script => {
                (header::script_flags(source)?, c"@user_script", SCRIPT_GLOBALS, "script (new function)")
            }
            Kind::Library => (None, c"@user_function", LIBRARY_GLOBALS, "function"),
        };
        let fail = |error: String| format!("ERR Error compiling {what}: {error}");
        if compile::memory_bytes(source) > self.compiler_bytes_max {
            return Err(fail(
                "the source has too many operators for the memory limit of a script".to_owned(),
            ));
        }
        let (bytecode, before) = (compile::compile(header::body(source)).map_err(fail)?, lua.used_bytes());
        lua.load(name, &bytecode, globals).map_err(fail)?;
        // A loaded function can be several times as large as its bytecode.
        let bytes = bytecode.len().max(lua.used_bytes().saturating_sub(before)) + CHUNK_BYTES;
        self.bytes += bytes;
        while self.bytes > self.bytes_max
            && let Some(oldest) = self.oldest_first.pop_front()
        {
            let chunk = self.chunks.remove(&oldest).expect("both hold the same keys");
            lua.unpin(chunk.pin);
            self.bytes -= chunk.bytes;
        }
        self.chunks.insert((kind, sha), Chunk { pin: lua.pin(), flags, bytes });
        self.oldest_first.push_back((kind, sha));
        Ok(flags)
    }
}

fn push_array(lua: Lua<'_>, strings: &[Bytes]) -> Result<(), Stop> {
    lua.push_table(strings.len());
    for (position, string) in (1..).zip(strings) {
        lua.push_string(string)?;
        lua.set_element(-2, position);
    }
    Ok(())
}

/// Pops `ARGV` and `KEYS`.
fn set_arguments(lua: Lua<'_>) {
    lua.set_read_only(SCRIPT_GLOBALS, false);
    lua.set_field(SCRIPT_GLOBALS, c"ARGV");
    lua.set_field(SCRIPT_GLOBALS, c"KEYS");
    lua.set_read_only(SCRIPT_GLOBALS, true);
}

/// Runs the body of the library on top of the stack.
fn run_library(lua: Lua<'_>, wanted: &[u8]) -> Result<Loading, String> {
    lua.run().loading = Some(Loading::new(wanted));
    lua.push_copy(LOADING);
    lua.set_field(PHASE, c"__index");
    let is_loaded = lua.call(0, 0, 0);
    lua.push_copy(CALLING);
    lua.set_field(PHASE, c"__index");
    let loaded = lua.run().loading.take().expect("it was set above");
    if is_loaded { Ok(loaded) } else { Err(format!("ERR Error registering functions: {}", error_text(lua))) }
}

/// Calls a script or function, which is on the stack below its arguments.
fn invoke(
    lua: Lua<'_>,
    arguments: c_int,
    flags: Option<Flags>,
    call: &Call<'_>,
    name: &dyn std::fmt::Display,
) -> Result<Value, Stop> {
    let may_write = flags.map(|flags| !flags.contains(Flags::NO_WRITES));
    if call.read_only && may_write == Some(true) {
        return Ok(Value::error(WRITES_IN_READ_ONLY));
    }
    lua.run().is_read_only = call.read_only || may_write == Some(false);
    if lua.call(arguments, 1, HANDLER) {
        return convert::pop_reply(lua, call.version);
    }
    let text = error_text(lua);
    Ok(Value::Error(match lua.run().error_position.take() {
        Some(position) => format!("{text} script: {name}, on {position}."),
        None => text,
    }))
}

/// Returns the error on top of the stack as the text of a reply.
fn error_text(lua: Lua<'_>) -> String {
    let text = match lua.get(-1) {
        Item::Table => {
            lua.push_field(-1, c"err");
            return lua.string(-1).map_or_else(|| "ERR unknown error".to_owned(), convert::line);
        }
        Item::Boolean(value) => value.to_string(),
        _ => lua.string(-1).map_or_else(|| lua.type_name(-1).to_owned(), convert::line),
    };
    format!(
        "ERR {}",
        text.replace("attempt to modify a readonly table", "Attempt to modify a readonly table")
    )
}
