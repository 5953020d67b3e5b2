//! Lua scripts and functions of Redis, in a sandbox.
//!
//! An [`Interpreter`] runs one script at a time and sends its commands to a [`Host`]. The interpreter is Luau,
//! set up to behave as the Lua 5.1 of Redis 7.0.
//!
//! ```text
//!   interpreter   EVAL, FCALL and FUNCTION LOAD; the cache of compiled scripts
//!     header      the `#!` line
//!     sandbox     the globals that scripts see (sandbox.lua)
//!       api  functions  base  bit  cjson  cmsgpack  structs      the libraries
//!     snapshot    the variables of a library, before and after a call
//!     convert     replies to Lua values, and back
//!   vm            all access to Luau; the limits
//!     compile  dialect  number
//! ```
//!
//! Invariants:
//!
//! - Nothing survives a run. All shared tables are read-only, settings are reset, and the body of a library runs
//!   again before each call of one of its functions. A call that changes what the body has made ends with [`Stop::State`].
//! - A script cannot catch a [`Stop`]: every later call, return and loop iteration raises it again.

mod api;
mod base;
mod bit;
mod cjson;
mod cmsgpack;
mod compile;
mod convert;
mod dialect;
mod functions;
mod header;
mod interpreter;
mod number;
mod sandbox;
mod snapshot;
mod structs;
mod vm;

use std::fmt;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use bytes::Bytes;
use resp::{Value, Version};

pub use functions::{Function, Library};
pub use header::{Flags, library_name, script_flags};
pub use interpreter::Interpreter;

/// The stack size of a thread that uses an [`Interpreter`].
pub const STACK_BYTES: usize = 16 << 20;

/// The longest script or library. The compiler cannot be interrupted, so this bounds its time and memory.
pub const SOURCE_BYTES_MAX: usize = 1 << 20;

/// The server, as a script sees it.
pub trait Host {
    /// Runs a command and returns its reply in RESP3.
    ///
    /// The command exists, has a valid number of arguments, is allowed in scripts, and does not write if the
    /// script is read-only. The host checks the user's permissions, and bounds the memory of the writes.
    fn call(&mut self, args: &[Bytes]) -> Result<Value, Abort>;

    /// Returns whether the user may run a command. The command exists, but may have too few arguments.
    fn permits(&mut self, args: &[Bytes]) -> bool;

    /// Takes a message of `redis.log`, with a level from 0 (debug) to 3 (warning).
    fn log(&mut self, _level: u8, _message: &[u8]) {}

    /// Counts a string of the script's reply. After `false`, it counts towards [`Limits::memory_bytes`] instead.
    fn hold_reply(&mut self, _bytes: usize) -> Result<bool, Abort> {
        Ok(false)
    }
}

/// A host's request to end the script with [`Stop::Aborted`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Abort;

/// The limits of an [`Interpreter`].
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// The longest run, including the time of its commands.
    pub time: Duration,
    /// The memory of one run: its values, the buffers of libraries, and the reply. Garbage is collected before it takes
    /// a quarter of the rest.
    pub memory_bytes: usize,
    /// The size of all cached bytecode. Beyond it, the oldest scripts are dropped.
    pub cache_bytes: usize,
}

impl Default for Limits {
    fn default() -> Limits {
        Limits { time: Duration::from_secs(5), memory_bytes: 256 << 20, cache_bytes: 16 << 20 }
    }
}

/// The arguments of one run.
#[derive(Clone, Copy, Debug)]
pub struct Call<'a> {
    /// `KEYS`.
    pub keys: &'a [Bytes],
    /// `ARGV`.
    pub args: &'a [Bytes],
    /// True for `EVAL_RO`, `EVALSHA_RO` and `FCALL_RO`.
    pub read_only: bool,
    /// The protocol version of the client.
    pub version: Version,
    /// Ends the run with [`Stop::Killed`] when another thread sets it.
    pub kill: &'a AtomicBool,
}

/// Why a script was stopped. The caller must discard its writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stop {
    /// It reached [`Limits::time`].
    Time,
    /// It reached [`Limits::memory_bytes`].
    Memory,
    /// [`Call::kill`] was set.
    Killed,
    /// The host returned [`Abort`].
    Aborted,
    /// A function has changed a variable or table of its library. Redis would keep the change for the next call, but
    /// that call may run on another thread or node.
    State,
}

impl Stop {
    /// Returns the error for the client.
    #[must_use]
    pub fn reply(self) -> Value {
        Value::error(match self {
            Stop::Time => "ERR Script exceeded its time limit and had no effect",
            Stop::Memory => "ERR Script exceeded its memory limit and had no effect",
            Stop::Killed => "ERR Script killed by user with SCRIPT KILL...",
            Stop::Aborted => "ERR Script was aborted and had no effect",
            Stop::State => {
                "ERR Function changed a local variable or table of its library and had no effect. Keep state in a key, \
                 or declare the variable inside the function"
            }
        })
    }
}

/// The SHA-1 digest that names a script. It is displayed in lower-case hexadecimal.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Sha(pub [u8; 20]);

impl Sha {
    /// Returns the digest of a text.
    #[must_use]
    pub fn of(source: &[u8]) -> Sha {
        Sha(sha1_smol::Sha1::from(source).digest().bytes())
    }

    /// Parses 40 hexadecimal digits of either case.
    #[must_use]
    pub fn parse(digits: &[u8]) -> Option<Sha> {
        let mut sha = [0; 20];
        hex::decode_to_slice(digits, &mut sha).ok().map(|()| Sha(sha))
    }
}

impl fmt::Display for Sha {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&hex::encode(self.0))
    }
}

#[cfg(test)]
mod tests;
