//! Counts the instructions per request of the hot paths with callgrind, and compares them with `instructions.txt`. Unlike
//! a time, the count does not depend on the load of the machine.
//!
//! After an intended change, record the counts again: `RINGKV_REWRITE=1 tools/test hot_paths`.

use std::hint::black_box;
use std::process::Command;
use std::{env, fs};

use bytes::BytesMut;
use net::frame::FrameDecoder;
use net::protocol::{Encoder, Request, decode_request};
use net::types::Limits;
use rand_xoshiro::SplitMix64;
use rand_xoshiro::rand_core::{Rng, SeedableRng};
// Links the `malloc` of a node, whose instructions count too.
use tikv_jemallocator as _;

use super::*;
use crate::cluster::level;
use crate::machine::command::compress::{self, compressed};
use crate::store::young::Young;
use crate::store::{Applied, Write, WriteSet};

/// Allowed growth. It also covers other versions of the compiler and the C library.
const MARGIN_PERCENT: u64 = 10;
const REQUESTS: u64 = 1024;
/// Set for the process that runs under callgrind.
const COUNTING: &str = "RINGKV_TEST_COUNTING";

const PATHS: [(&str, fn()); 8] = [
    ("write-16B-32-per-turn", || requests(32, |key| put_bytes(key, noise(key, 16)))),
    ("write-4KiB-alone", || requests(1, |key| put_bytes(key, noise(key, 4096)))),
    ("write-4KiB-32-per-turn", || requests(32, |key| put_bytes(key, noise(key, 4096)))),
    ("write-4KiB-json-32-per-turn", || requests(32, |key| put_bytes(key, json(key, 4096)))),
    ("incr-32-per-turn", || requests(32, |key| programs::execute(key, programs::WRITE, &[&["INCR", key]]))),
    ("read-32-per-turn", || requests(32, |key| get(key, ReadConsistency::Linearizable))),
    ("encode-and-decode-4KiB", frames),
    ("young-put-and-get", young_values),
];

fn put_bytes(key: &str, value: Vec<u8>) -> Op {
    write(vec![Mutation::Put { key: bytes(key), value: value.into(), ttl_ms: None }])
}

fn seed_of(key: &str) -> u64 {
    u64::from(crc32c::crc32c(key.as_bytes()))
}

/// Returns bytes that do not compress.
fn noise(key: &str, length: usize) -> Vec<u8> {
    let mut noise = vec![0; length];
    SplitMix64::seed_from_u64(seed_of(key)).fill_bytes(&mut noise);
    assert!(compressed(&noise).is_none());
    noise
}

/// Returns text that compresses to about half.
fn json(key: &str, length: usize) -> Vec<u8> {
    let text = compress::samples::json(seed_of(key), length).into_bytes();
    assert!(compressed(&text).is_some());
    text
}

/// Callgrind counts each call of this function separately.
#[unsafe(no_mangle)]
#[inline(never)]
fn counted_by_callgrind(work: &mut dyn FnMut()) {
    black_box(work)();
    // Prevents a tail call.
    black_box(());
}

/// Executes requests on three cores, with Raft, the index of the log, and the state machines.
fn requests(per_turn: usize, op: fn(&str) -> Op) {
    let mut cluster = Cluster::new();
    cluster.raise_level(level::NEWEST);
    let leader = cluster.leader_of("k");
    let ops: Vec<Op> = (0..REQUESTS).map(|number| op(&format!("{{k}}{number}"))).collect();
    // The table of commands is built at its first use.
    black_box(crate::machine::redis::table::all());
    counted_by_callgrind(&mut || {
        for turn in ops.chunks(per_turn) {
            turn.iter().for_each(|op| _ = cluster.ask(leader, op.clone(), "k"));
            cluster.settle();
        }
    });
    assert_eq!(cluster.node(leader).replies.iter().filter(|reply| reply.result.is_ok()).count(), ops.len());
}

fn frames() {
    let request = Request {
        id: RequestId(1),
        shard: 1,
        epoch: 1,
        namespace: 0,
        op: put_bytes("key", noise("key", 4096)),
    };
    let (mut encoder, mut decoder, mut sent) =
        (Encoder::new(1 << 20), FrameDecoder::new(0, 1 << 20), BytesMut::new());
    counted_by_callgrind(&mut || {
        for _ in 0..REQUESTS {
            sent.clear();
            encoder.request(&request, &mut sent).unwrap();
            decoder.feed(&sent);
            black_box(decode_request(&decoder.next_frame().unwrap().unwrap(), &Limits::DEFAULT).unwrap());
        }
    });
}

fn young_values() {
    let (mut young, shared) = (Young::default(), [Bytes::from(vec![7; 4096])]);
    counted_by_callgrind(&mut || {
        for index in 1..=REQUESTS {
            let key = index.to_le_bytes();
            let writes = [Write::Put { key: &key, value: &shared[0] }];
            young.apply(
                &WriteSet { applied: Applied { index, term: 1 }, writes: &writes, shared: &shared },
                &[],
            );
            black_box(young.get(&key).unwrap());
        }
    });
}

#[test]
fn hot_paths_take_no_more_instructions_than_recorded() {
    if env::var_os(COUNTING).is_some() {
        return PATHS.iter().for_each(|(_, run)| run());
    }
    let folder = tempfile::tempdir().expect("a temporary folder");
    let output = Command::new("valgrind")
        .args(["--tool=callgrind", "--callgrind-out-file=counts"])
        .args(["--toggle-collect=counted_by_callgrind", "--dump-after=counted_by_callgrind"])
        .arg(env::current_exe().expect("the test binary"))
        .arg("hot_paths_take")
        .env(COUNTING, "1")
        // jemalloc trims its thread cache and returns memory at intervals of real time. That work would be counted, and it
        // decides which later allocations are slow, or must be copied to grow.
        .env(
            "MALLOC_CONF",
            "experimental_tcache_gc:false,dirty_decay_ms:-1,muzzy_decay_ms:-1,abort_conf:true",
        )
        // From a length that depends on the CPU, glibc uses `rep`, which counts as one instruction per byte.
        .env(
            "GLIBC_TUNABLES",
            "glibc.cpu.x86_rep_movsb_threshold=0x7fffffff:glibc.cpu.x86_rep_stosb_threshold=0x7fffffff",
        )
        .current_dir(folder.path())
        .output()
        .expect("valgrind is installed; tools/setup does that");
    assert!(output.status.success(), "{output:?}");
    let number_after = |text: &str, name: &str| -> u64 {
        text.lines().find_map(|line| line.strip_prefix(name)?.trim().parse().ok()).expect(name)
    };
    let mut counted = String::new();
    for (part, (name, _)) in (1..).zip(PATHS) {
        let counts =
            fs::read_to_string(folder.path().join(format!("counts.{part}"))).expect("a file per path");
        counted += &format!("{name} {}\n", number_after(&counts, "totals:") / REQUESTS);
    }
    let path = "src/core/tests/instructions.txt";
    if env::var_os("RINGKV_REWRITE").is_some() {
        fs::write(path, &counted).expect("the file is writable");
    }
    let recorded = fs::read_to_string(path).expect("the recorded counts");
    for (name, _) in PATHS {
        let before = number_after(&recorded, name);
        // Far fewer instructions mean that the record is out of date, or that nothing was counted.
        let allowed = before / 2..=before + before * MARGIN_PERCENT / 100;
        assert!(
            allowed.contains(&number_after(&counted, name)),
            "{name}\nnow:\n{counted}recorded:\n{recorded}"
        );
    }
}
