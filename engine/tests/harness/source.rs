//! Real servers of Redis and Valkey on loopback, random commands for them, and `ringkv load` with such a source.

use std::env;
use std::net::{SocketAddr, TcpStream};
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use net::resp::Value;
use rand_xoshiro::Xoshiro256PlusPlus;
use rand_xoshiro::rand_core::{Rng, SeedableRng};
use tempfile::TempDir;

use super::{Process, Redis, ports, until};

/// The commands, separated by `|`; `;` separates those that are sent together. `@` stands for a hash tag, `#` for a small number,
/// and `~` for a time to live that soon ends. Each letter after a tag has its type.
const COMMANDS: &str = "SET @s #|SET @s v# PX ~|APPEND @s #|INCR @n|INCRBYFLOAT @f #.5|SETRANGE @s # x|SETBIT @b ## 1|GETSET @s #|\
    MSET @s # @t #|SETEX @t 1000 #|GETDEL @t|DEL @s @l|UNLINK @h|PEXPIRE @l ~|PEXPIRE @n ~|PEXPIRE @h ~|EXPIRE @n 1000|PERSIST @l|\
    PERSIST @h|RPUSH @l # #|LPUSH @l #|LPOP @l|LTRIM @l 0 20|LMOVE @l @m LEFT RIGHT|LINSERT @l BEFORE # #|LREM @l 1 #|\
    SORT @l STORE @m|HSET @h # #|HINCRBY @h # #|HINCRBYFLOAT @h f #.25|HDEL @h #|SADD @e # #|SPOP @e|SMOVE @e @g #|\
    SUNIONSTORE @g @e @g|ZADD @z # #|ZINCRBY @z #.1 #|ZPOPMIN @z|ZUNIONSTORE @y 2 @z @e|ZRANGESTORE @y @z 0 3|\
    GEOADD @o #.3 #.7 #|PFADD @p # ##|PFCOUNT @p|PFMERGE @q @p|BITOP OR @c @b @s|BITFIELD @b INCRBY u8 # #|RENAME @s @t|\
    COPY @z @y REPLACE|XADD @x MAXLEN 30 * # #|XGROUP CREATE @x g 0 MKSTREAM|XREADGROUP GROUP g c# COUNT 2 STREAMS @x >|\
    XAUTOCLAIM @x g c# 0 0 COUNT 1|XTRIM @x MINID 5|PUBLISH news #|MULTI;INCR @n;RPUSH @l #;PEXPIRE @l 100000;EXEC|\
    EVAL redis.call('incr',KEYS[1]);return(redis.call('spop',KEYS[2])) 2 @n @e";
/// These need a server that is no cluster, and the next ones a version with expiring fields.
const OF_DATABASES: &str = "SELECT 0|SELECT 1|SELECT 0|MOVE @l 1|MOVE @z 0|COPY @h @h DB 1 REPLACE|RENAME @e {other}e|\
    MULTI;INCR @n;SELECT 1;INCR @n;EXEC|MSET a# # b# #|DEL a# b#";
const OF_FIELDS: &str = "HPEXPIRE @h ~ FIELDS 1 #|HEXPIRE @h 1000 FIELDS 2 # #|HPERSIST @h FIELDS 1 #|HSETEX @h PX ~ FIELDS 1 # #";

/// A running server.
pub struct Source {
    /// Its address.
    pub address: SocketAddr,
    process: Process,
    _dir: TempDir,
}

impl Source {
    /// The server of the system.
    pub const SYSTEM: &str = "redis-server";

    /// Returns the server that `tools/setup` has installed under a name; `None`, with a message, if it has not.
    pub fn installed(name: &str) -> Option<String> {
        let cache = env::var_os("XDG_CACHE_HOME").filter(|dir| !dir.is_empty()).map(PathBuf::from);
        let program = cache
            .or_else(|| Some(env::home_dir()?.join(".cache")))?
            .join(format!("ringkv/{name}/bin/redis-server"));
        if !program.is_file() {
            eprintln!("SKIPPED: {name} is missing; run tools/setup");
        }
        program.is_file().then(|| program.display().to_string())
    }

    /// Starts a server. In the options, `#` stands for a free port.
    pub fn start(program: &str, options: &str) -> Source {
        let (dir, free) = (super::scratch(), ports::free(2));
        let (mut command, address) = (Command::new(program), free[0]);
        command.args([
            "--bind",
            &address.ip().to_string(),
            "--port",
            &address.port().to_string(),
            "--save",
            "",
        ]);
        command.args([
            "--protected-mode",
            "no",
            "--repl-diskless-sync-delay",
            "0",
            "--repl-backlog-size",
            "64mb",
        ]);
        command
            .args(options.replace('#', &free[1].port().to_string()).split_whitespace())
            .current_dir(dir.path());
        let process = Process::start(command);
        until("the server to listen", Duration::from_secs(30), || {
            TcpStream::connect(address).map_err(|_| process.log())
        });
        Source { address, process, _dir: dir }
    }

    /// Connects to it.
    pub fn client(&self) -> Redis {
        Redis::connect(self.address)
    }

    /// Returns its URL.
    pub fn url(&self) -> String {
        format!("redis://{}", self.address)
    }
}

impl Drop for Source {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("---- {} ----\n{}", self.address, self.process.log());
        }
    }
}

/// Returns `ringkv load` with these arguments.
pub fn load_command(endpoints: &[String], arguments: &str) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_ringkv"));
    command.arg("load").args(arguments.split(' ')).env("RINGKV_ENDPOINTS", endpoints.join(","));
    command
}

/// Writes at random to the masters of a cluster, or to one server.
pub struct RandomWriter {
    clients: Vec<Redis>,
    commands: Vec<&'static str>,
    rng: Xoshiro256PlusPlus,
}

impl RandomWriter {
    /// Uses several databases if `has_databases`.
    pub fn new(sources: &[Source], has_databases: bool, seed: u64) -> RandomWriter {
        let has_fields = matches!(sources[0].client().ask("COMMAND INFO hsetex"), Value::Array(all) if matches!(all[0], Value::Array(_)));
        let lists = [(COMMANDS, true), (OF_DATABASES, has_databases), (OF_FIELDS, has_fields)];
        let commands = lists.into_iter().filter(|it| it.1).flat_map(|it| it.0.split('|')).collect();
        RandomWriter {
            clients: sources.iter().map(Source::client).collect(),
            commands,
            rng: Xoshiro256PlusPlus::seed_from_u64(seed),
        }
    }

    /// Sends so many commands to each server. In a cluster, one of them takes each.
    pub fn write(&mut self, count: usize) {
        let mut lines = Vec::new();
        for _ in 0..count {
            let mut below = |limit: usize| self.rng.next_u32() as usize % limit;
            let (template, tag) = (self.commands[below(self.commands.len())], below(12));
            let line = String::from_iter(template.chars().map(|letter| match letter {
                '@' => format!("{{{tag}}}"),
                '#' => (1 + below(9)).to_string(),
                '~' => (1 + below(700)).to_string(),
                letter => letter.to_string(),
            }));
            lines.extend(line.split(if line.starts_with("EVAL") { '|' } else { ';' }).map(str::to_owned));
        }
        self.clients
            .iter_mut()
            .for_each(|client| drop(client.ask_all(&Vec::from_iter(lines.iter().map(String::as_str)))));
    }
}
