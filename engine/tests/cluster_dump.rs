//! A dump is of one instant, and versions keep rising after its load.

use std::collections::BTreeMap;
use std::fs;
use std::io::Read;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Child, Output, Stdio};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Buf;
use net::resp::Value;
use net::slot::slot_of;
use serde_json::json;

use crate::harness::{
    Cluster, MIB, Redis, Said, Settings, TransactionLoad, cut_at, patient_client, scratch, send_signal, until,
};

const LIMIT: Duration = Duration::from_secs(60);

/// The value and the expiry time of each key, by namespace and key.
type Dumped = BTreeMap<(u8, String), (Vec<u8>, u64)>;

fn start(cluster: &Cluster, arguments: &[&str]) -> Child {
    cluster
        .command(arguments)
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("the binary starts")
}

fn run(cluster: &Cluster, arguments: &[&str]) -> Output {
    start(cluster, arguments).wait_with_output().expect("it ends")
}

#[track_caller]
pub fn succeeded(output: Output) -> Vec<u8> {
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    output.stdout
}

/// Reads a dump without the product's reader.
pub fn parse(dump: &[u8]) -> Dumped {
    let (mut rest, mut dumped) = (&dump[24..], Dumped::new());
    loop {
        let (kind, length, _crc) = (rest.get_u8(), rest.get_u32_le(), rest.get_u32_le());
        let mut block = rest.copy_to_bytes(length as usize);
        if kind == 2 {
            assert_eq!(block.get_u64_le(), dumped.len() as u64, "the end of the dump");
            let (kind, length, _crc) = (rest.get_u8(), rest.get_u32_le(), rest.get_u32_le());
            assert_eq!((kind, length as usize), (4, rest.len()), "only the origin follows");
            return dumped;
        }
        while !block.is_empty() {
            let (namespace, expiry_ms) = (block.get_u8(), block.get_u64_le());
            let (key, value) = (block.get_u32_le() as usize, block.get_u32_le() as usize);
            let key = String::from_utf8(block.split_to(key).to_vec()).expect("a text");
            let twice = dumped.insert((namespace, key), (block.split_to(value).to_vec(), expiry_ms));
            assert!(twice.is_none(), "a key is dumped twice");
        }
    }
}

/// Returns the sum of the accounts of transfers in a dump with keys of any kind.
pub fn sum_in_dump(dump: &[u8]) -> i64 {
    let (mut rest, mut sum) = (&dump[24..], 0);
    loop {
        let (kind, length, _crc) = (rest.get_u8(), rest.get_u32_le(), rest.get_u32_le());
        if kind == 2 {
            return sum;
        }
        let mut block = rest.copy_to_bytes(length as usize);
        while !block.is_empty() {
            // A piece begins with its space, kind and ends. The namespace and the expiry time follow.
            block.advance(if kind == 3 { 12 } else { 9 });
            let (key, value) = (block.get_u32_le() as usize, block.get_u32_le() as usize);
            let (key, value) = (block.split_to(key), block.split_to(value));
            if key.starts_with(b"account-") {
                sum += String::from_utf8_lossy(&value).parse::<i64>().expect("a balance");
            }
        }
    }
}

/// Writes the progress of a load that was interrupted before its first block. `--resume` does not check the file again, so
/// a damaged block interrupts it at a known place.
pub fn begin_load(path: &Path) {
    let dump = fs::read(path).expect("a dump");
    let created_ms = (&dump[12..]).get_u64_le();
    let progress = json!({ "created_ms": created_ms, "file_bytes": dump.len(), "offset": 24, "records": 0 });
    fs::write(format!("{}.progress", path.display()), progress.to_string()).expect("a folder");
}

/// Returns the permission bits of a file.
pub fn mode_of(path: impl AsRef<Path>) -> u32 {
    fs::metadata(path).expect("a file").permissions().mode() & 0o777
}

/// Returns the standard error of a command that succeeds.
#[track_caller]
fn remarks(cluster: &Cluster, arguments: &[&str]) -> String {
    Said::of(cluster.command(arguments), 0).error
}

/// Stores `count` keys with values of `bytes` bytes.
fn fill(cluster: &Cluster, key: impl Fn(usize) -> String, count: usize, bytes: usize) {
    let (mut redis, value) = (Redis::connect(cluster.node(1).resp), "v".repeat(bytes));
    let commands: Vec<String> = (0..count).map(|number| format!("SET {} {value}", key(number))).collect();
    for some in commands.chunks(100) {
        let replies = redis.ask_each(some.iter());
        assert!(replies.iter().all(|reply| matches!(reply, Value::Simple(_))), "{replies:?}");
    }
}

/// Changes keys at both ends of one slot, and in two namespaces, together.
fn change(redis: &mut Redis, round: u64) {
    let (from, to) = if round.is_multiple_of(2) { ("a", "z") } else { ("z", "a") };
    let lease = if round.is_multiple_of(2) { "permanent" } else { "temporary EX 600" };
    let set = |key: &str| format!("SET {{t}}{key} {round}");
    let (rename, lease) =
        (format!("RENAME {{t}}{from}-moving {{t}}{to}-moving"), format!("SET {{t}}lease {lease}"));
    let (first, last) = (set("a"), set("z"));
    let replies =
        redis.ask_all(&["MULTI", &first, &last, &rename, &lease, "SELECT 3", &first, "SELECT 0", "EXEC"]);
    assert!(matches!(replies.last(), Some(Value::Array(_))), "{replies:?}");
}

/// Takes ten dumps while a client runs [`change`].
fn dumps_under_writes() -> Vec<Dumped> {
    let cluster = Cluster::start(Settings { shards: 2, cores: 2, ..Settings::default() });
    // Several pages lie between the keys that change.
    fill(&cluster, |number| format!("{{t}}m{number}"), 3_000, 10);
    let mut redis = Redis::connect(cluster.node(1).resp);
    redis.ask("SET {t}a-moving here");
    change(&mut redis, 0);
    let (is_done, rounds) = (AtomicBool::new(false), AtomicU64::new(1));
    let dumps: Vec<Output> = std::thread::scope(|scope| {
        scope.spawn(|| {
            while !is_done.load(Ordering::Relaxed) {
                change(&mut redis, rounds.fetch_add(1, Ordering::Relaxed));
            }
        });
        let levels = ["linearizable", "follower"].iter().cycle().take(10);
        let dumps = levels.map(|level| run(&cluster, &["dump", "--all", "--consistency", level])).collect();
        is_done.store(true, Ordering::Relaxed);
        dumps
    });
    assert!(rounds.into_inner() > 10, "the keys changed during the dumps");
    dumps.into_iter().map(|dump| parse(&succeeded(dump))).collect()
}

#[test]
fn a_dump_under_writes_has_one_state_of_each_shard() {
    let (mut torn, mut lost_or_doubled, mut wrong_expiry) = (0, 0, 0);
    let dumps = dumps_under_writes();
    for dumped in &dumps {
        let of = |namespace: u8, key: &str| dumped.get(&(namespace, format!("{{t}}{key}")));
        torn += u32::from(of(0, "a") != of(0, "z") || of(0, "a") != of(3, "a"));
        lost_or_doubled += u32::from(of(0, "a-moving").is_some() == of(0, "z-moving").is_some());
        let (lease, expiry_ms) = of(0, "lease").expect("it always exists");
        wrong_expiry += u32::from((lease == b"permanent") != (*expiry_ms == 0));
    }
    assert!(
        (torn, lost_or_doubled, wrong_expiry) == (0, 0, 0),
        "{torn} dumps tore a transaction, {lost_or_doubled} lost or doubled the renamed key, \
         {wrong_expiry} gave a value the expiry time of another"
    );
    for dumped in dumps {
        assert_eq!(dumped.len(), 3_005);
    }
}

#[test]
fn dumps_during_transfers_have_the_sum() {
    // The core has more shards than room for single views.
    let cluster = Cluster::start(Settings { nodes: 1, shards: 10, cores: 1, ..Settings::steady() });
    let load = TransactionLoad::start(&[cluster.node(1).resp], 4);
    for _ in 0..10 {
        load.wait_for_transfers(5);
        let dumped = succeeded(run(&cluster, &["dump"]));
        assert_eq!(sum_in_dump(&dumped), 0);
    }
    load.finish(&cluster);
}

#[test]
fn reader_dumps_several_shards() {
    let cluster = Cluster::start(Settings::single(2));
    fill(&cluster, |number| format!("key{number}"), 10, 1);
    assert_eq!(Redis::connect(cluster.node(1).resp).ask("ACL SETUSER app on >secret ~* +@read"), Value::OK);
    let mut as_app = cluster.command(["dump"]);
    as_app.envs([("RINGKV_USER", "app"), ("RINGKV_PASSWORD", "secret")]);
    assert_eq!(parse(&succeeded(as_app.output().expect("it ends"))).len(), 10);
}

/// Starts a command that prints more than a pipe holds, and returns when it is under way, with its first byte.
pub fn blocked(cluster: &Cluster, arguments: &[&str]) -> (Child, u8) {
    let (mut child, mut first) = (start(cluster, arguments), [0]);
    child.stdout.as_mut().expect("it is piped").read_exact(&mut first).expect("it prints");
    (child, first[0])
}

#[test]
fn dump_and_scan_continue_after_a_split() {
    let cluster = Cluster::start(Settings { shards: 1, ..Settings::default() });
    // All positions are in the half that the shard gives away.
    let keys: Vec<String> = (0..)
        .map(|number| format!("key{number}"))
        .filter(|key| slot_of(key.as_bytes()) > 9_000)
        .take(3_000)
        .collect();
    fill(&cluster, |number| keys[number].clone(), keys.len(), 2_000);
    let (dump, scan) = (blocked(&cluster, &["dump"]), blocked(&cluster, &["scan", "--values"]));
    cut_at(&cluster, 16_000);
    let all = |(child, first): (Child, u8)| {
        [vec![first], succeeded(child.wait_with_output().expect("it ends"))].concat()
    };
    assert_eq!(parse(&all(dump)).len(), keys.len());
    assert_eq!(String::from_utf8(all(scan)).expect("a text").lines().count(), keys.len());
    assert_eq!(parse(&succeeded(run(&cluster, &["dump"]))).len(), keys.len());
}

#[test]
fn a_restart_repeats_a_dump_to_a_file_and_fails_a_pipe() {
    let mut cluster = Cluster::start(Settings::single(1));
    fill(&cluster, |number| format!("key{number}"), 8_000, 8_000);
    let folder = scratch();
    let path = folder.path().join("dump");
    let (piped, _) = blocked(&cluster, &["dump"]);
    let mut to_file = start(&cluster, &["dump", path.to_str().expect("UTF-8")]);
    while fs::metadata(path.with_extension("partial")).map_or(0, |about| about.len()) < MIB {
        assert!(to_file.try_wait().expect("a child").is_none(), "the dump has ended too early");
        std::thread::yield_now();
    }
    send_signal(to_file.id().cast_signed(), libc::SIGSTOP);
    cluster.kill_all();
    cluster.start_until_led();
    until("a write", LIMIT, || match Redis::connect(cluster.node(1).resp).ask("SET later value") {
        Value::Simple(_) => Ok(()),
        other => Err(format!("{other:?}")),
    });
    send_signal(to_file.id().cast_signed(), libc::SIGCONT);
    succeeded(to_file.wait_with_output().expect("it ends"));
    assert_eq!(parse(&fs::read(&path).expect("a dump")).len(), 8_001, "the state after the restart");
    let failed = piped.wait_with_output().expect("it ends");
    let error = String::from_utf8_lossy(&failed.stderr);
    assert!(failed.status.code() == Some(3) && error.contains("run the dump again"), "{error}");
}

#[test]
fn load_names_the_key_and_the_limit_that_it_exceeds() {
    let folder = scratch();
    let path = folder.path().join("dump");
    let path = Path::to_str(&path).expect("UTF-8");
    {
        let cluster = Cluster::start(Settings { nodes: 1, value_bytes_max: 2 * MIB, ..Settings::default() });
        fill(&cluster, |_| "large\x1b".to_owned(), 1, 1_500_000);
        succeeded(run(&cluster, &["dump", path]));
    }
    let failed = run(&Cluster::start(Settings { nodes: 1, ..Settings::default() }), &["load", path]);
    let error = String::from_utf8_lossy(&failed.stderr);
    let advice = "raise limits.value_bytes_max to at least 1500000";
    assert!(error.contains("the key \"large\\x1b\"") && error.contains(advice), "{error}");
}

#[test]
fn versions_rise_across_loads_into_other_clusters() {
    let folder = scratch();
    let path = folder.path().join("dump");
    let path = Path::to_str(&path).expect("UTF-8");
    let keys = Vec::from_iter((0..8).map(|number| format!("key{number}")));
    let put_all = |cluster: &Cluster| {
        let client = patient_client(cluster);
        Vec::from_iter(keys.iter().map(|key| client.put(key.clone(), "v").expect("a write")))
    };
    let old = Cluster::start(Settings::single(1));
    let mut new = old.prepare_beside(Settings { nodes: 3, shards: 2, ..Settings::default() });
    new.start_until_led();
    (0..5).for_each(|_| _ = put_all(&old));
    succeeded(run(&old, &["dump", path]));
    assert_eq!(remarks(&old, &["load", path]), "");
    let highest = put_all(&old).into_iter().max().expect("there are keys");
    assert!(highest < 1 << 20, "a cluster's own dump needs no raise");

    assert_eq!(remarks(&new, &["load", path]), "");
    let client = patient_client(&new);
    assert!(
        keys.iter().all(|key| client.get(key.clone()).expect("a read").expect("a value").version > highest)
    );
    let mut versions = put_all(&new);
    cut_at(&new, 6000);
    new.kill_all();
    new.start_until_led();
    let (client, mut redis) = (patient_client(&new), Redis::connect(new.node(1).resp));
    for ((key, before), version) in keys.iter().zip(&mut versions).zip(put_all(&new)) {
        let stored = || client.get(key.clone()).expect("a read").expect("a value").version;
        assert!(version > *before && version == stored());
        assert_eq!(redis.ask(&format!("APPEND {key} v")), Value::Integer(2));
        *before = stored();
        assert!(*before > version);
    }

    // The other way round, versions must exceed raised ones.
    succeeded(run(&new, &["dump", path, "--force"]));
    succeeded(run(&old, &["load", path, "--prefix", "key"]));
    assert!(put_all(&old).iter().min() > versions.iter().max());
}

#[test]
fn dump_is_private_and_says_that_it_has_no_users() {
    let folder = scratch();
    let path = folder.path().join("dump");
    let path = Path::to_str(&path).expect("UTF-8");
    let cluster = Cluster::start(Settings::single(1));
    let warns = || {
        let said = remarks(&cluster, &["dump", path, "--all", "--force"]);
        assert_eq!(mode_of(path), 0o600);
        said.contains("the dump has no users; `ringkv backup`")
    };
    assert!(!warns());
    fs::set_permissions(path, fs::Permissions::from_mode(0o644)).expect("it is ours");
    let mut redis = Redis::connect(cluster.node(1).resp);
    let mut change = |command: &str| {
        redis.insist(command);
    };
    change("ACL SETUSER app on >secret ~* +@all -acl|list");
    assert!(warns());
    let mut as_app = cluster.command(["dump", "--all", "--output", "json"]);
    as_app.envs([("RINGKV_USER", "app"), ("RINGKV_PASSWORD", "secret")]);
    let said = String::from_utf8(as_app.output().expect("it ends").stderr).expect("a text");
    assert!(said.contains("\"users_left_out\":true"), "the command cannot list the users: {said}");
    change("ACL DELUSER app");
    assert!(!warns());
}
