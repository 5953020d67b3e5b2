//! Prints the CPU time of each command on a whole collection, at 100,000 and at 1,000,000 short elements.
//!
//! `cargo bench -p ringkv-engine --bench collections [-- FILTER]` takes a few minutes. Each command is a log entry with the
//! default limits, applied to RocksDB. The time is that of the applying thread, and includes encoding the reply. The exit
//! code is 1 if a command fails, or if its time grows more than [`GROWTH_MAX`] times.
//!
//! The allocator has the options of a node. With its defaults, it returns every buffer of 8 MiB to the kernel at once, and
//! only the large size pays for page faults.

#[path = "../src/allocator.rs"]
mod allocator;

use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use engine_node::cluster::level;
use engine_node::machine::command::{NewCommand, encode_program};
use engine_node::machine::{Machine, MachineEntry, Outcome};
use engine_node::store::{RocksConfig, RocksEngine, RocksShared};
use raft::{ConfState, EntryKind};

const SMALL: u64 = 100_000;
const LARGE: u64 = 1_000_000;
const GROWTH_MAX: f64 = 15.0;
/// The growth of shorter times is mostly noise.
const JUDGED_MIN: Duration = Duration::from_millis(20);
/// The median growth of this many rounds counts. Each has both sizes, because the speed of a shared machine changes within
/// seconds.
const ROUNDS: usize = 3;
/// A round takes the median of this many short runs. A single one is noisy.
const SMALL_RUNS: usize = 3;

/// `N` is the number of elements, and `HALF` half of it. A key with `~` stands for a fresh copy.
const COMMANDS: &[&str] = &[
    "LRANGE list 0 -1",
    "LPOS list same COUNT 0",
    "LINSERT ~list BEFORE none x",
    "LREM ~list 0 same",
    "LTRIM ~list -9 -1",
    "LPOP ~list N",
    "SORT list ALPHA",
    "SORT numbers STORE to",
    "HGETALL hash",
    "HKEYS hash",
    "HVALS hash",
    "HRANDFIELD hash N WITHVALUES",
    "SMEMBERS set",
    "SRANDMEMBER set HALF",
    "SRANDMEMBER set -N",
    "SPOP ~set HALF",
    "SPOP ~set N",
    "SINTER set other",
    "SUNION set other",
    "SDIFF set other",
    "SINTERCARD 2 set other",
    "SINTERSTORE to set set",
    "SUNIONSTORE to set other",
    "SDIFFSTORE to set other",
    "SORT set ALPHA",
    "ZRANGE zset 0 -1 WITHSCORES",
    "ZREVRANGEBYSCORE zset +inf -inf",
    "ZRANDMEMBER zset -N WITHSCORES",
    "ZRANGESTORE to zset 0 -1",
    "ZPOPMIN ~zset HALF",
    "ZPOPMAX ~zset N",
    "ZREMRANGEBYRANK ~zset 9 -1",
    "ZINTER 2 zset geo WITHSCORES",
    "ZUNION 2 zset other WITHSCORES",
    "ZDIFF 2 zset other",
    "ZINTERCARD 2 zset geo",
    "ZINTERSTORE to 2 zset geo",
    "ZUNIONSTORE to 2 zset geo",
    "ZDIFFSTORE to 2 zset other",
    "GEOSEARCH geo FROMLONLAT 10 50 BYRADIUS 900 km ASC WITHCOORD WITHDIST",
    "GEOSEARCHSTORE to geo FROMLONLAT 10 50 BYRADIUS 900 km",
    "XRANGE stream - +",
    "XINFO STREAM idle FULL COUNT 0",
    "XPENDING stream group - + N",
    "XAUTOCLAIM ~stream group other 0 0 COUNT N JUSTID",
    "XGROUP DELCONSUMER ~stream group worker",
    "XGROUP DESTROY ~stream group",
    "XTRIM ~stream MAXLEN 9",
    "COPY list to",
    "COPY hash to",
    "COPY zset to",
    "COPY stream to",
    "DUMP list",
    "DUMP hash",
    "DUMP zset",
    "DUMP stream",
];

struct Shard {
    machine: Machine,
    count: u64,
    _folder: tempfile::TempDir,
}

impl Shard {
    fn filled(count: u64) -> Shard {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let shared = RocksShared::new(RocksConfig::default()).expect("the shared parts");
        let engine = RocksEngine::open(&folder.path().join("store"), &shared).expect("an engine");
        let machine = Machine::open(Arc::new(engine), ConfState::default()).expect("a machine");
        let mut shard = Shard { machine, count, _folder: folder };
        let mixed = |number: u64| number.wrapping_mul(0x9E37_79B9_7F4A_7C15) >> 40;
        let member = |number: u64| format!("member:{number:08}");
        shard.fill(
            "RPUSH list",
            |number| if number % 4 == 0 { "same".to_owned() } else { member(mixed(number)) },
        );
        shard.fill("RPUSH numbers", |number| mixed(number).to_string());
        shard.fill("HSET hash", |number| format!("{} {number:020}", member(number)));
        shard.fill("SADD set", member);
        shard.fill("SADD other", |number| member(number + count / 2));
        shard.fill("ZADD zset", |number| format!("{} {}", mixed(number), member(number)));
        shard.fill("GEOADD geo", |number| {
            format!("10.{:08} 50.{number:07} {}", mixed(number), member(number))
        });
        shard.fill("RINGKV.XRESTORE idle ENTRIES", |number| {
            format!("{} 1 field {number:020}", (1 << 40) + number)
        });
        shard.must("COPY idle stream");
        shard.must("XGROUP CREATE stream group 0");
        while shard.must("XREADGROUP GROUP group worker STREAMS stream >") != "_\r\n" {}
        shard.machine.engine().flush().expect("a flush");
        shard
    }

    fn fill(&mut self, start: &str, element: impl Fn(u64) -> String) {
        const AT_ONCE: u64 = 20_000;
        for first in (0..self.count / AT_ONCE).map(|part| part * AT_ONCE) {
            self.must(
                &(first..first + AT_ONCE)
                    .fold(start.to_owned(), |line, number| line + " " + &element(number)),
            );
        }
    }

    fn must(&mut self, line: &str) -> Bytes {
        self.apply(line).unwrap_or_else(|error| panic!("{line:.40}: {error}")).1
    }

    /// Returns the time and the reply of a command, or its error.
    fn apply(&mut self, line: &str) -> Result<(Duration, Bytes), String> {
        let args: Vec<_> = line.split(' ').map(|word| Bytes::copy_from_slice(word.as_bytes())).collect();
        let (index, commands) =
            (self.machine.applied().index + 1, [NewCommand { namespace: 0, args: &args }]);
        let payload =
            encode_program(1, index, level::NEWEST, 8 << 20, std::iter::empty(), commands.into_iter());
        let entry = MachineEntry { index, term: 1, kind: EntryKind::Normal, payload, want_outcome: true };
        let start = thread_time();
        let outcome = self.machine.apply(&[entry]).expect("an applied entry").outcomes.remove(0).1;
        match outcome {
            Outcome::Executed(Some(reply)) if !reply.starts_with(b"-") => Ok((thread_time() - start, reply)),
            other => Err(format!("{other:?}")),
        }
    }

    /// Returns the time of a command, and the size of its reply.
    fn run(&mut self, command: &str) -> Result<(Duration, usize), String> {
        self.must("DEL to copy");
        let mut words = Vec::new();
        for word in command.split(' ') {
            words.push(match (word, word.strip_prefix('~')) {
                (_, Some(key)) => self.apply(&format!("COPY {key} copy")).map(|_| "copy".to_owned())?,
                ("N" | "-N", _) => word.replace('N', &self.count.to_string()),
                ("HALF", _) => (self.count / 2).to_string(),
                _ => word.to_owned(),
            });
        }
        self.machine.engine().flush().expect("a flush");
        self.apply(&words.join(" ")).map(|(time, reply)| (time, reply.len()))
    }
}

/// Returns the median round: the growth, both times, and the size of the large reply.
fn measure(
    small: &mut Shard,
    large: &mut Shard,
    command: &str,
) -> Result<(f64, [Duration; 2], usize), String> {
    // The first run reads from the disk. At the small size, the median leaves it out.
    large.run(command)?;
    let mut rounds = Vec::new();
    for _ in 0..ROUNDS {
        let mut runs = (0..SMALL_RUNS).map(|_| small.run(command)).collect::<Result<Vec<_>, _>>()?;
        runs.sort_unstable();
        let ((short, _), (long, bytes)) = (runs[SMALL_RUNS / 2], large.run(command)?);
        rounds.push((long.div_duration_f64(short), [short, long], bytes));
    }
    rounds.sort_unstable_by(|one, other| one.0.total_cmp(&other.0));
    Ok(rounds[ROUNDS / 2])
}

fn thread_time() -> Duration {
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: the call writes only to `time`.
    assert_eq!(unsafe { libc::clock_gettime(libc::CLOCK_THREAD_CPUTIME_ID, &raw mut time) }, 0);
    Duration::new(time.tv_sec.cast_unsigned(), u32::try_from(time.tv_nsec).expect("below a second"))
}

fn main() -> ExitCode {
    let filters: Vec<_> = std::env::args().skip(1).filter(|arg| !arg.starts_with("--")).collect();
    let is_wanted = |command: &&&str| filters.is_empty() || filters.iter().any(|it| command.contains(it));
    let (mut small, mut large, mut code) = (Shard::filled(SMALL), Shard::filled(LARGE), ExitCode::SUCCESS);
    println!("| command | {SMALL}, ms | {LARGE}, ms | growth | reply, MB |\n|---|---|---|---|---|");
    for command in COMMANDS.iter().filter(is_wanted) {
        let row = measure(&mut small, &mut large, command).and_then(|(growth, [short, long], bytes)| {
            let [short_ms, long_ms] = [short, long].map(|time| time.as_secs_f64() * 1000.0);
            let row = format!("{short_ms:.1} | {long_ms:.0} | {growth:.1} | {}", bytes / 1_000_000);
            if growth > GROWTH_MAX && long >= JUDGED_MIN { Err(row) } else { Ok(row) }
        });
        code = if row.is_ok() { code } else { ExitCode::FAILURE };
        println!("| `{}` | {} |", command.replace('~', ""), row.unwrap_or_else(|row| row + " FAILED"));
    }
    code
}
