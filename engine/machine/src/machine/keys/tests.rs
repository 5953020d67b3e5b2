//! Every command on large collections, under an allocator that counts.

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};

use rand_xoshiro::SplitMix64;
use rand_xoshiro::rand_core::{Rng, SeedableRng};

use super::*;
use crate::cluster::level::NEWEST;
use crate::machine::Replies;
use crate::machine::redis::table::{self, CommandFlags};
use crate::store::KeyVisitor;

/// The number of elements of each collection.
const COUNT: u64 = 12_000;
/// What a command may use beyond its count: the step in which it reports, and one path of pages with their copies.
const UNCOUNTED_BYTES: usize = 192 << 10;
/// What a command may count besides its reply or its changes: its cache of pages.
const CACHE_BYTES: usize = 5 << 20;

thread_local! {
    static ALLOCATED: Cell<isize> = const { Cell::new(0) };
    static ALLOCATED_MAX: Cell<isize> = const { Cell::new(0) };
    static COUNTED_MAX: Cell<usize> = const { Cell::new(0) };
}

struct Counting;

#[global_allocator]
static ALLOCATOR: Counting = Counting;

fn note_allocated(bytes: isize) {
    ALLOCATED.set(ALLOCATED.get() + bytes);
    ALLOCATED_MAX.set(ALLOCATED_MAX.get().max(ALLOCATED.get()));
}

pub(super) fn note_counted(bytes: usize) {
    COUNTED_MAX.set(COUNTED_MAX.get().max(bytes));
}

// SAFETY: every call goes to the system's allocator unchanged. The counters allocate nothing, and have no destructor.
unsafe impl GlobalAlloc for Counting {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        note_allocated(layout.size().cast_signed());
        // SAFETY: the caller has made the same promises.
        unsafe { System.alloc(layout) }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        note_allocated(layout.size().cast_signed());
        // SAFETY: as above.
        unsafe { System.alloc_zeroed(layout) }
    }

    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        note_allocated(-layout.size().cast_signed());
        // SAFETY: as above.
        unsafe { System.dealloc(pointer, layout) }
    }

    unsafe fn realloc(&self, pointer: *mut u8, layout: Layout, bytes: usize) -> *mut u8 {
        note_allocated(bytes.cast_signed() - layout.size().cast_signed());
        // SAFETY: as above.
        unsafe { System.realloc(pointer, layout, bytes) }
    }
}

/// Records that are copied for each read, as from a disk. A slice that keeps its page in memory therefore shows.
#[derive(Default)]
struct Disk {
    records: BTreeMap<Vec<u8>, Bytes>,
    entries: u64,
    reads: Cell<usize>,
}

impl Source for &Disk {
    type Error = ReadError;

    fn get(&mut self, key: &[u8]) -> Result<Option<Bytes>, ReadError> {
        self.reads.update(|reads| reads + 1);
        Ok(self.records.get(key).map(|record| Bytes::copy_from_slice(record)))
    }

    fn visit(&mut self, start: &[u8], end: &[u8], visit: &mut KeyVisitor<'_>) -> Result<(), ReadError> {
        let mut records = self.records.range(start.to_vec()..end.to_vec());
        let _ = records.try_for_each(|(key, record)| visit(key, Some(record)));
        Ok(())
    }
}

/// What a command has done.
struct Ran {
    reply: Bytes,
    changes: Changes,
    allocated_bytes: usize,
    counted_bytes: usize,
}

impl Disk {
    fn keys(&self, level: Level) -> Keys<&Disk> {
        let (space, index, value_bytes_max) = (Space::OneShard, self.entries + 1, 8 << 20);
        Keys::new(
            self,
            Terms { space, slots: None, index, now_ms: 1000, ahead_ms: 0, level, value_bytes_max },
        )
    }

    fn run(&self, level: Level, args: &[Bytes]) -> Ran {
        let (mut keys, mut replies) = (self.keys(level), Replies::default());
        let before = ALLOCATED.get();
        ALLOCATED_MAX.set(before);
        COUNTED_MAX.set(0);
        replies.run(&mut keys, 0, args).unwrap_or_else(|halt| panic!("{:?}: {halt:?}", args[0]));
        let (allocated_bytes, counted_bytes) =
            ((ALLOCATED_MAX.get() - before).cast_unsigned(), COUNTED_MAX.get());
        let ran = Ran { reply: replies.finish(), changes: keys.finish().1, allocated_bytes, counted_bytes };
        assert!(!ran.reply.starts_with(b"-"), "{:?}: {:?}", args[0], ran.reply);
        ran
    }

    fn store(&mut self, changes: Changes) {
        self.entries += 1;
        for (key, record) in changes.records() {
            match record {
                Some(record) => self.records.insert(key.to_vec(), record),
                None => self.records.remove(&key[..]),
            };
        }
    }

    fn write(&mut self, line: &str) {
        let changes = self.run(NEWEST, &words(line)).changes;
        self.store(changes);
    }

    /// Returns collections of each type. The last changes of each wait in patches, which readers apply to copies of leaves.
    fn filled(random: &mut SplitMix64) -> Disk {
        let mut disk = Disk::default();
        let mut fill = |start: &str, count: u64, element: &mut dyn FnMut(u64) -> String| {
            disk.write(&(0..count).fold(start.to_owned(), |line, number| line + " " + &element(number)));
        };
        let mut score = || random.next_u64() % 100_000;
        fill("RPUSH list", COUNT, &mut |number| format!("{:015}", number % 2 * score()));
        fill("RPUSH jobs", COUNT / 4, &mut |number| format!("{number:01100}"));
        fill("HSET hash", COUNT, &mut |number| format!("m{number:014} {:020}", score()));
        fill("HSET wide", COUNT / 4, &mut |number| format!("m{number:014} {number:0900}"));
        fill("SADD set", COUNT, &mut |number| format!("m{number:014}"));
        fill("SADD few", COUNT / 50, &mut |number| format!("m{:014}", number * 50));
        fill("ZADD zset", COUNT, &mut |number| format!("{} m{number:014}", score()));
        fill("ZADD flat", COUNT, &mut |number| format!("0 m{:014}", number * 2));
        fill("GEOADD geo", COUNT, &mut |number| format!("10.{:05} 50.{:05} m{number:014}", score(), score()));
        fill("MSET", COUNT / 4, &mut |number| format!("w{number:015} {number}"));
        fill("RINGKV.XRESTORE stream ENTRIES", COUNT, &mut |number| {
            format!("{} 1 f {number:020}", number + 1)
        });
        fill("XDEL stream", COUNT / 20, &mut |number| (number * 20 + 7).to_string());
        fill("RINGKV.XRESTORE stream GROUP new 0 0", 0, &mut |_| String::new());
        fill("XGROUP CREATE stream old 0", 0, &mut |_| String::new());
        fill("XREADGROUP GROUP old c STREAMS stream >", 0, &mut |_| String::new());
        fill("RINGKV.XRESTORE stream CONSUMERS old", COUNT / 4, &mut |number| format!("c{number:09} 1"));
        fill("PFADD hll", COUNT, &mut |number| number.to_string());
        disk.write("SETRANGE text 1000000 x");
        disk.write(&format!("MSET n 1 a {} b {}", "ab".repeat(300), "ba".repeat(300)));
        disk
    }
}

fn words(line: &str) -> Vec<Bytes> {
    line.split(' ').map(|word| Bytes::copy_from_slice(word.as_bytes())).collect()
}

/// Commands that need memory only for their reply. `N` becomes a count, `M` a member, `MS` many of them, and `IDS` many ids.
const PROPORTIONAL: &str = "SRANDMEMBER set N; SRANDMEMBER set -N; HRANDFIELD hash N; HRANDFIELD hash -N WITHVALUES; \
    ZRANDMEMBER zset N WITHSCORES; ZRANDMEMBER zset -N; XPENDING stream old - + N; XPENDING stream old - + N c; \
    XPENDING stream old; XINFO CONSUMERS stream old; XINFO GROUPS stream; XINFO STREAM stream; \
    XINFO STREAM stream FULL COUNT N; HMGET wide MS; HGETALL hash; HVALS wide; HKEYS hash; SMEMBERS set; SINTER set few; \
    SUNION set few; SDIFF set few; ZINTER 2 zset few WITHSCORES; ZUNION 2 zset flat WITHSCORES; ZDIFF 2 zset flat; \
    LRANGE list 0 N; LRANGE jobs 0 N; LPOS list 000000000000000 COUNT N; ZRANGE zset 0 N WITHSCORES; ZREVRANGE zset 0 N; \
    ZRANGEBYSCORE zset 0 N; ZREVRANGEBYSCORE zset N 0; ZRANGEBYLEX flat - +; ZREVRANGEBYLEX flat + - LIMIT 0 N; \
    XRANGE stream - + COUNT N; XREVRANGE stream + -; XREAD COUNT N STREAMS stream 0; HSCAN hash 0 COUNT N; \
    SSCAN set 0 COUNT N; ZSCAN zset 0 COUNT N; SMISMEMBER set MS; ZMSCORE zset MS; GEOPOS geo MS; GEOHASH geo MS; \
    GEOSEARCH geo FROMMEMBER M BYRADIUS 9 km; GEORADIUS geo 10 50 900 km WITHCOORD WITHDIST WITHHASH ASC; \
    GEORADIUS_RO geo 10 50 900 km WITHDIST; GEORADIUSBYMEMBER geo M 900 km; GEORADIUSBYMEMBER_RO geo M 30 km WITHCOORD; \
    RINGKV.EXPORT stream 0; RINGKV.EXPORT hash 0; RINGKV.EXPORT zset 0; RINGKV.EXPORT jobs 0; KEYS *; SCAN 0 COUNT N; \
    SPOP set N; LPOP list N; RPOP jobs N; LMPOP 1 list LEFT COUNT N; BLMPOP 0 1 jobs RIGHT COUNT N; ZPOPMIN zset N; \
    ZPOPMAX zset N; ZMPOP 1 zset MIN COUNT N; BZMPOP 0 1 zset MAX COUNT N; XREADGROUP GROUP new c COUNT N STREAMS stream >; \
    XREADGROUP GROUP old c COUNT N STREAMS stream 0; XAUTOCLAIM stream old d 0 0 COUNT N; XCLAIM stream old d 0 IDS; \
    XAUTOCLAIM stream old d 0 0 COUNT N JUSTID";

const OTHERS: &str = "HKEYS wide; HSCAN wide 0 COUNT N MATCH *7; SORT list LIMIT 0 N; SORT_RO set ALPHA DESC; \
    SORT list BY w* GET # GET w* STORE to; SORT jobs BY nosort; DUMP list; DUMP jobs; DUMP hash; DUMP zset; DUMP stream; \
    DUMP text; RESTORE to 0 PAYLOAD; RINGKV.COPYIN to 0 PAYLOAD; RINGKV.MOVEIN to 0 PAYLOAD; RINGKV.MOVEOUT zset; \
    COPY zset to; COPY stream to; COPY jobs to; RENAME zset to; RENAMENX zset to; \
    SUNIONSTORE to set few; SINTERSTORE to set set; SDIFFSTORE to set few; SINTERCARD 2 set set; ZUNIONSTORE to 2 zset set; \
    ZINTERSTORE to 2 zset flat; ZDIFFSTORE to 2 zset few; ZINTERCARD 2 zset flat; ZRANGESTORE to zset 0 N REV; \
    GEOSEARCHSTORE to geo FROMLONLAT 10 50 BYBOX 900 900 km STOREDIST; LTRIM list N -1; LTRIM jobs -9 -1; \
    LREM list 0 000000000000000; LREM jobs 0 none; LINSERT jobs BEFORE none x; ZREMRANGEBYRANK zset 1 N; \
    ZREMRANGEBYSCORE zset 0 N; ZREMRANGEBYLEX flat - (M; XTRIM stream MAXLEN N; XADD stream MAXLEN N * f v; XDEL stream IDS; \
    XACK stream old IDS; XGROUP DELCONSUMER stream old c; XGROUP DESTROY stream old; XGROUP CREATE stream g 0; \
    XGROUP SETID stream old 0; XGROUP CREATECONSUMER stream old d; XSETID stream 99999999; XLEN stream; SADD to MS; \
    SREM set MS; HDEL hash MS; ZREM zset MS; HSET hash MS MS; HMSET to MS MS; RPUSH list MS; LPUSH list MS; RPUSHX list x; \
    LPUSHX list x; MSET MS MS; MSETNX MS MS; MGET text text MS; DEL zset MS; UNLINK set; EXISTS text MS; TOUCH MS; FLUSHDB; \
    DBSIZE; RANDOMKEY; PFADD hll MS; PFCOUNT hll hll; PFMERGE to hll; PFDEBUG GETREG hll; ZADD zset 1 M; ZINCRBY zset 1 M; \
    ZCARD zset; ZSCORE zset M; ZRANK zset M; ZREVRANK zset M; ZCOUNT zset 0 N; ZLEXCOUNT flat - +; BZPOPMIN zset 0; \
    BZPOPMAX zset 0; GEOADD geo 1 2 M; GEODIST geo M M; SCARD set; SISMEMBER set M; SMOVE set few M; HGET hash M; HLEN hash; \
    HEXISTS hash M; HSTRLEN wide M; HSETNX hash x y; HINCRBY hash x 1; HINCRBYFLOAT hash x 1.5; LLEN list; LINDEX list N; \
    LSET jobs 9 x; LMOVE jobs list LEFT RIGHT; BLMOVE jobs list LEFT RIGHT 0; RPOPLPUSH jobs list; BRPOPLPUSH jobs list 0; \
    BLPOP jobs 0; BRPOP list 0; GET text; GETDEL text; GETEX text PX 9; GETSET text x; GETRANGE text 0 N; SUBSTR text 0 -1; \
    STRLEN text; APPEND text x; SETRANGE text N x; SETBIT text N 1; GETBIT text N; BITCOUNT text; BITPOS text 1; \
    BITOP XOR to text text; BITFIELD text INCRBY u8 N 1; BITFIELD_RO text GET u8 N; LCS a b IDX; SET zset x; SETNX to x; \
    SETEX to 9 x; PSETEX to 9 x; INCR n; DECR n; INCRBY n N; DECRBY n N; INCRBYFLOAT n 1.5; EXPIRE zset 9; PEXPIRE text 9; \
    EXPIREAT set 9; PEXPIREAT hash 1; PERSIST zset; TTL zset; PTTL zset; EXPIRETIME zset; PEXPIRETIME zset; TYPE zset; \
    OBJECT ENCODING zset; OBJECT REFCOUNT zset; OBJECT IDLETIME zset; MEMORY USAGE stream SAMPLES 0; PUBLISH c x; \
    RINGKV.IF to VALUE != x; RINGKV.VERSION zset; RINGKV.WATCH to; RINGKV.LASTID stream; RINGKV.BATCH zset; RINGKV.MULTI 0; RINGKV.XRESTORE stream GROUP g 0 0; \
    RINGKV.GROUP stream old; DELIFEQ text x; MSETEX 1 to x PX 9; HEXPIRE hash 9 FIELDS 2000 MS; HPEXPIRE wide 9 FIELDS 2000 MS; \
    HEXPIREAT hash 1 FIELDS 2000 MS; HPEXPIREAT hash 1 FIELDS 1 M; HPERSIST hash FIELDS 2000 MS; HTTL hash FIELDS 2000 MS; \
    HPTTL hash FIELDS 1 M; HEXPIRETIME hash FIELDS 1 M; HPEXPIRETIME hash FIELDS 1 M; HGETDEL wide FIELDS 2000 MS; \
    HGETEX wide PX 9 FIELDS 2000 MS; HSETEX hash PX 9 FIELDS 2000 MS MS; RINGKV.HRESTORE hash M x 9; RINGKV.PURGE hash";

/// Commands on keys that have only an error here, or that no keyspace executes.
const ELSEWHERE: [&str; 10] = [
    "move",
    "object|freq",
    "flushall",
    "swapdb",
    "ringkv.changes",
    "ringkv.flush",
    "ringkv.list",
    "ringkv.keyspace",
    "ringkv.messages",
    "ringkv.wait",
];

fn arguments(template: &str, payload: &Bytes, random: &mut SplitMix64) -> Vec<Bytes> {
    let (mut args, count) = (Vec::new(), (COUNT - 1) >> (random.next_u64() % 6));
    let mut member = |form: fn(u64) -> String| Bytes::from(form(random.next_u64() % COUNT));
    for word in template.split(' ') {
        match word {
            "N" | "-N" => args.push(word.replace('N', &count.to_string()).into()),
            "M" => args.push(member(|number| format!("m{number:014}"))),
            "MS" => args.extend((0..2000).map(|_| member(|number| format!("m{number:014}")))),
            "IDS" => args.extend((0..2000).map(|_| member(|number| number.to_string()))),
            "PAYLOAD" => args.push(payload.clone()),
            "(M" => args.push(format!("(m{count:014}").into()),
            word => args.push(Bytes::copy_from_slice(word.as_bytes())),
        }
    }
    args
}

/// Runs the templates at both levels that have collections. Passes each run to `check`.
fn run_all(templates: &str, seed: u64, check: impl Fn(&Ran) -> bool) {
    let mut random = SplitMix64::seed_from_u64(seed);
    let (disk, mut failures) = (Disk::filled(&mut random), Vec::new());
    let dumped = net::resp::decode_value(&mut disk.run(NEWEST, &words("DUMP zset")).reply);
    let Ok(Some(Value::Bulk(payload))) = dumped else { panic!("{dumped:?}") };
    for template in templates.split("; ") {
        let args = arguments(template, &payload, &mut random);
        let lowest = table::lookup(&args[0]).expect("a command").level.max(Level(6));
        let [earlier, newest] = [lowest, NEWEST].map(|level| disk.run(level, &args));
        // From `ANY_RANDOM_KEY` on, RANDOMKEY looks beyond the first keys.
        let is_same = earlier.reply == newest.reply;
        assert_eq!(is_same, template != "RANDOMKEY", "{template}: whether the levels have the same reply");
        for ran in [earlier, newest] {
            let Ran { allocated_bytes, counted_bytes, .. } = ran;
            if allocated_bytes > counted_bytes + UNCOUNTED_BYTES || !check(&ran) {
                let reply_bytes = ran.reply.len();
                failures.push(format!(
                    "{template}: {allocated_bytes} used, {counted_bytes} counted, {reply_bytes} sent"
                ));
            }
        }
    }
    assert!(failures.is_empty(), "seed {seed}: {failures:#?}");
}

#[test]
fn memory_is_proportional_to_the_reply() {
    run_all(PROPORTIONAL, 1, |ran| {
        // The changes also count when the command has not stored them yet.
        ran.counted_bytes <= CACHE_BYTES + 16 * ran.reply.len() + 2 * ran.changes.memory_bytes()
    });
}

#[test]
fn all_memory_is_counted() {
    run_all(OTHERS, 2, |_| true);
}

#[test]
fn every_command_on_keys_has_a_template() {
    let templates = PROPORTIONAL.split("; ").chain(OTHERS.split("; "));
    let name = |args: Vec<Bytes>| match table::lookup(&args[0]).expect("a command") {
        spec if spec.subcommands.is_empty() => &spec.name[..],
        _ => &table::resolve(&args).expect("a subcommand").name[..],
    };
    let covered: BTreeSet<_> = templates.map(words).map(name).chain(ELSEWHERE).collect();
    let all = table::all().iter().flat_map(|spec| std::iter::once(spec).chain(&spec.subcommands));
    let on_keys = all.filter(|spec| {
        spec.flags.intersects(CommandFlags::READONLY | CommandFlags::WRITE) && spec.group != "scripting"
    });
    assert_eq!(
        on_keys.map(|spec| &spec.name[..]).filter(|name| !covered.contains(name)).collect::<Vec<_>>(),
        [""; 0]
    );
}

#[test]
fn collections_that_are_built_at_once_equal_those_of_level_6() {
    let mut disk = Disk::filled(&mut SplitMix64::seed_from_u64(3));
    disk.write(
        &(0..300)
            .fold("ZADD long".to_owned(), |line, number| format!("{line} {} {number:02000}", number % 7)),
    );
    disk.write("SADD small 3 1 2");
    let (set, zset) =
        ("SMEMBERS to; SSCAN to 0 COUNT 999; SADD to x", "ZRANGE to 0 -1 WITHSCORES; ZSCAN to 0 COUNT 999");
    let list = "LRANGE to 0 -1; LPOP to 2; RPOP to 2; RPUSH to x";
    for (store, reads) in [
        ("SUNIONSTORE to set few small", set),
        ("SINTERSTORE to small small", set),
        ("SDIFFSTORE to few small", set),
        ("ZUNIONSTORE to 3 zset set long", zset),
        ("ZINTERSTORE to 2 zset few", zset),
        ("ZRANGESTORE to zset 0 99 REV", zset),
        ("ZDIFFSTORE to 1 long", zset),
        ("SORT list DESC GET # GET w* STORE to", list),
        ("SORT long ALPHA STORE to", list),
        ("SORT small STORE to", list),
    ] {
        let replies = [Level(6), NEWEST].map(|level| {
            let changes = disk.run(level, &words(store)).changes;
            disk.store(changes);
            let members = (reads != list).then_some("ZINTERCARD 2 to to");
            let reads = reads.split("; ").chain(["OBJECT ENCODING to", "COPY to copy"]).chain(members);
            reads.map(|read| disk.run(NEWEST, &words(read)).reply).collect::<Vec<_>>()
        });
        assert!(replies[0] == replies[1], "{store}");
    }
}

#[test]
fn members_that_are_removed_in_batches_equal_those_of_level_6() {
    // The sorted set needs two sorts. Some members are too long for a patch, or have a row.
    let member = |it: usize| format!("{it:0width$}", width = [9, 9, 9, 9, 9, 9, 100, 1500][it % 8]);
    let [earlier, newest] = [Level(6), NEWEST].map(|level| {
        let (mut disk, mut replies) = (Disk::default(), Vec::new());
        disk.write(&(0..3000).fold("SADD s".to_owned(), |line, it| line + " " + &member(it)));
        disk.write(&(0..16_000).fold("ZADD z".to_owned(), |line, it| line + " 1 " + &member(it)));
        let lines = "SPOP s 1; SPOP s 2500; SPOP s 490; SPOP s 9; ZREMRANGEBYRANK z 9 -400; ZPOPMAX z 400";
        for line in lines.split("; ") {
            let Ran { reply, changes, .. } = disk.run(level, &words(line));
            disk.store(changes);
            let read = if line.starts_with('S') { "SMEMBERS s" } else { "ZSCAN z 0 COUNT 9999" };
            replies.push((reply, disk.run(NEWEST, &words(read)).reply));
        }
        replies
    });
    assert!(earlier == newest);
}

#[test]
fn pending_entries_that_change_in_batches_equal_those_of_level_6() {
    let long = "c".repeat(2000);
    let lines = format!(
        "XAUTOCLAIM s g a 0 0 COUNT 1; XAUTOCLAIM s g b 5000 700 COUNT 50; XAUTOCLAIM s g {long} 0 900 COUNT 90; \
         XAUTOCLAIM s g b 300 0 COUNT 1500 JUSTID; XGROUP DELCONSUMER s g a; XGROUP DELCONSUMER s g {long}; \
         XAUTOCLAIM s g d 0 0 COUNT 9999; XGROUP DELCONSUMER s g d"
    );
    let [earlier, newest] = [Level(6), NEWEST].map(|level| {
        let (mut disk, mut replies) = (Disk::default(), Vec::new());
        let all = |element: fn(usize) -> String| (1..=4000).map(element).collect::<String>();
        disk.write(&format!("RINGKV.XRESTORE s ENTRIES{}", all(|id| format!(" {id} 1 f v"))));
        disk.write("XGROUP CREATE s g $");
        let pending = all(|id| format!(" {id} {} {} 1", ["a", "b", "c"][id % 3], id % 1000));
        disk.write(&format!("RINGKV.XRESTORE s PENDING g{pending}"));
        disk.write(&format!("XDEL s{}", all(|id| format!(" {}", id * 7))));
        disk.write("XTRIM s MINID 500");
        for line in lines.split("; ") {
            let Ran { reply, changes, .. } = disk.run(level, &words(line));
            disk.store(changes);
            replies.extend([reply, disk.run(level, &words("XINFO STREAM s FULL COUNT 0")).reply]);
        }
        replies
    });
    assert_eq!(earlier.iter().zip(&newest).position(|(earlier, newest)| earlier != newest), None);
    assert_ne!(newest[newest.len() - 2], ":0\r\n", "the last consumer had entries");
}

#[test]
fn dump_keeps_no_elements() {
    let mut disk = Disk::default();
    disk.write(&format!("RPUSH list{}", " abc".repeat(100_000)));
    let Ran { reply, allocated_bytes, .. } = disk.run(NEWEST, &words("DUMP list"));
    assert!(allocated_bytes <= 8 * reply.len(), "{allocated_bytes} used, {} sent", reply.len());
}

#[test]
fn a_reply_far_beyond_the_limit_is_refused_early() {
    let mut disk = Disk::default();
    for (key, count, bytes) in [("many", 20_000, 1100), ("long", 1000, 40_000)] {
        disk.write(&format!("RPUSH {key}{}", format!(" {}", "x".repeat(bytes)).repeat(count)));
    }
    for (line, reads_max) in
        [("LRANGE many 0 -1", 1000), ("RPOP long 1000", 500), ("DUMP many", 1000), ("DUMP long", 500)]
    {
        let mut keys = disk.keys(NEWEST);
        keys.budget.limit_memory(64 << 20);
        disk.reads.set(0);
        let result = Replies::default().run(&mut keys, 0, &words(line));
        assert!(matches!(result, Err(Halt::RepliesTooMuch)), "{line}: {result:?}");
        assert!(disk.reads.get() <= reads_max, "{line}: {} reads", disk.reads.get());
    }
}
