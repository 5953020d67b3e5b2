//! What a backup brings back, the runbook for an accident, bad input, and a backup process that stays away.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;
use std::{fs, thread};

use net::ClientConfig;
use net::blocking::Client;
use net::resp::Value;

use crate::harness::{
    Cluster, MIB, Node, Operator, Process, Redis, SOON, Said, Settings, bytes_below, files_below, key_in,
    noise, now_ms, patient_client, until, until_option,
};

/// The harness separates arguments by spaces, so this has tabs.
const LIBRARY: &str = "#!lua\tname=shop\nredis.register_function('answer',function()\treturn\t42\tend)";
/// The expiry times are in 2096.
const SMALL_WRITES: &str = "SET text hello PXAT 4000000000000; HSET hash b 1 a 2; PEXPIREAT hash 4000000000001; \
    SADD set 3 1 2; ZADD zset 0.1 a -inf b 7 c; PFADD visitors a b c; XADD stream 1-1 a b; XADD stream 2-1 c d; \
    XGROUP CREATE stream workers 0; XREADGROUP GROUP workers ada COUNT 1 STREAMS stream >";
const READS: &str = "GET text; PEXPIRETIME text; HMGET hash a b c; PEXPIRETIME hash; SMISMEMBER set 1 2 3 4; \
    ZRANGE zset 0 -1 WITHSCORES; PFCOUNT visitors; XRANGE stream - +; XPENDING stream workers; LRANGE list 0 -1; \
    GET compressed; GET large; DBSIZE";
/// `backup list` joins two instants into an interval unless they are further apart than this.
const PAUSE_MS_MAX: u64 = 30_000;

/// Sends commands that are separated by `; ` on a new connection. Fails if a reply is an error.
fn try_ask(address: SocketAddr, commands: &str) -> Result<Vec<Value>, String> {
    TcpStream::connect(address).map_err(|error| error.to_string())?;
    let commands: Vec<&str> = commands.split("; ").collect();
    let replies = Redis::connect(address).ask_all(&commands);
    if let Some(error) = replies.iter().find(|reply| matches!(reply, Value::Error(_))) {
        return Err(format!("{error:?}"));
    }
    Ok(replies)
}

#[track_caller]
pub fn change(address: SocketAddr, commands: &str) {
    try_ask(address, commands).expect("the commands succeed");
}

/// Repeats commands without effects until the node serves them.
#[track_caller]
pub fn read(address: SocketAddr, commands: &str) -> Vec<Value> {
    until(commands, SOON, || try_ask(address, commands))
}

/// Returns the port and the number of two sharded databases, and of a one-shard database.
fn databases(node: &Node) -> [(SocketAddr, u8); 3] {
    [(node.resp, 0), (node.resp, 3), (node.resp_one_shard, 0)]
}

/// Writes all types. The list has many pages.
fn fill(node: &Node) {
    for (address, database) in databases(node) {
        let element = |number: usize| format!("{database}-{number:0100}");
        let push = |first: usize| Vec::from_iter((first..first + 100).map(element)).join(" ");
        let pushes =
            Vec::from_iter((0..2000).step_by(100).map(|first| format!("RPUSH list {}", push(first))));
        let (pushes, text) = (pushes.join("; "), "compressible".repeat(25_000));
        change(address, &format!("SELECT {database}; {SMALL_WRITES}; {pushes}; SET compressed {text}"));
    }
    change(node.resp_one_shard, &format!("FUNCTION LOAD {LIBRARY}"));
}

/// Returns all that clients can read of the data of [`fill`].
fn contents(node: &Node) -> Vec<Value> {
    let replies =
        databases(node).map(|(address, database)| read(address, &format!("SELECT {database}; {READS}")));
    [replies.concat(), read(node.resp_one_shard, "FCALL answer 0")].concat()
}

#[track_caller]
fn assert_contents(node: &Node, expected: &[Value]) {
    for (position, (found, expected)) in contents(node).iter().zip(expected).enumerate() {
        let shown = format!("{found:?}");
        assert!(found == expected, "reply {position} differs: {shown:.500}");
    }
}

/// Adds a user, and returns its password.
fn add_user(operator: &Operator, node: &Node, name: &str, options: &str) -> String {
    let password = operator.run(0, &format!("user add {name} {options}")).out.trim().to_owned();
    read(node.resp, &format!("AUTH {name} {password}"));
    password
}

/// Returns the version of a new write, which must lie above `earlier`.
#[track_caller]
fn version_above(cluster: &Cluster, earlier: u64) -> u64 {
    let version = patient_client(cluster).put("lock", "holder").expect("a write");
    assert!(version > earlier, "the version has fallen from {earlier} to {version}");
    version
}

#[track_caller]
fn assert_setting(operator: &Operator, cluster: &Cluster) {
    let settings = Said::of(operator.command_at(cluster, "admin settings --output json"), 0).json();
    assert_eq!(settings["split-bytes"], "32GiB");
}

/// Restores the newest instant of three shards into five nodes, and kills the first one when all are healthy.
fn restore_five_nodes(operator: &Operator, source: &Cluster) -> Cluster {
    let settings = Settings { nodes: 5, replicas: 3, shards: 4, cores: 1, ..source.settings.clone() };
    let surplus = source.prepare_beside(settings.clone());
    operator.restore(surplus.node(1), 3, "URL --key key --write-plan plan").has("set cluster.shards = 3");
    let mut five = source.prepare_beside(Settings { shards: 2, ..settings });
    operator.restore(five.node(1), 2, "URL --key key").has("need one plan");
    let planned = operator.restore(five.node(1), 0, "URL --key key --write-plan plan --output json").json();
    assert_eq!(planned["shards"], 3, "the shards are those of the backup");
    for node in five.nodes() {
        operator.restore(node, 0, "URL --key key --plan plan");
    }
    let replicas: usize = five.nodes().iter().map(|node| node.replica_folders(0).len()).sum();
    assert_eq!(replicas, 3 * 4, "each shard, and the meta shard, has all replicas before the start");
    five.start_all();
    Said::of(operator.command_at(&five, "status --wait 60"), 0);
    five.node_mut(1).kill();
    five
}

/// Replaces the data of a single node, which keeps its addresses.
fn restore_in_place(operator: &Operator, cluster: &mut Cluster, arguments: &str) {
    cluster.kill_all();
    cluster.node_mut(1).wipe();
    operator.restore(cluster.node(1), 0, arguments);
    cluster.start_until_led();
}

#[test]
fn restore_brings_back_all_data_users_and_settings_with_higher_versions() {
    let settings = Settings { cores: 2, one_shard: true, ..Settings::single(3) };
    let mut source =
        Cluster::start(Settings { compression: Some(true), request_timeout_ms: 15_000, ..settings });
    let operator = Operator::of(&source);
    fill(source.node(1));
    patient_client(&source).put("large", noise(1, 600 << 10)).expect("a write");
    let kept_version = version_above(&source, 0);
    operator.run(0, "admin set split-bytes 32GiB");
    let app = add_user(&operator, source.node(1), "app", "--can admin --keys app:*");
    let saver = add_user(&operator, source.node(1), "saver", "--can backup");
    let create = |user: &str, password: &str, code: i32| {
        let mut command = operator.command("backup create URL --key key --output json");
        command.envs([("RINGKV_USER", user), ("RINGKV_PASSWORD", password)]);
        Said::of(command, code)
    };
    create("app", &app, 3).has("--can backup");
    let first = contents(source.node(1));
    let first_ms = create("saver", &saver, 0).json()["restorable_ms"].as_u64().expect("a time");
    for (address, database) in databases(source.node(1)) {
        change(
            address,
            &format!("SELECT {database}; LSET list 1000 changed; RPUSH list last; HSET hash c 3"),
        );
    }
    let second = contents(source.node(1));
    let said = create("saver", &saver, 0).error;
    assert!(!said.contains("copied shard"), "the second backup needs only entries: {said}");
    let mut version = version_above(&source, kept_version);

    change(source.node(1).resp_one_shard, "DEL list; HSET hash c 4");
    operator.run(0, "backup get URL --key key --one-shard --all --yes");
    assert_contents(source.node(1), &second);

    let mut five = restore_five_nodes(&operator, &source);
    assert_contents(five.node(2), &second);
    assert_setting(&operator, &five);
    read(five.node(2).resp, &format!("AUTH app {app}"));
    let lock = patient_client(&five).get("lock").expect("a read");
    assert_eq!(lock.map(|value| value.version), Some(kept_version));
    version = version_above(&five, version);
    five.node_mut(1).wipe();
    operator.restore(five.node(1), 3, "URL --key key --plan plan").has("is already running");
    five.node_mut(1).start();
    five.wait_until_caught_up(1, SOON);
    assert_contents(five.node(1), &second);
    drop(five);

    let config =
        ClientConfig { request_timeout: Duration::from_secs(2), ..ClientConfig::new(source.endpoints()) };
    let former =
        until("a client", SOON, || Client::connect(config.clone()).map_err(|error| error.to_string()));
    restore_in_place(&operator, &mut source, &format!("URL --key key --no-users {}", until_option(first_ms)));
    assert!(former.put("lost", "value").is_err(), "a client of the original has written to the new cluster");
    assert_contents(source.node(1), &first);
    assert_setting(&operator, &source);
    assert!(try_ask(source.node(1).resp, &format!("AUTH app {app}")).is_err(), "the user is back");
    version = version_above(&source, version);

    restore_in_place(&operator, &mut source, "--empty");
    assert_eq!(read(source.node(1).resp, "DBSIZE"), [Value::Integer(0)]);
    version_above(&source, version);
}

#[test]
fn keys_return_after_flushall_while_the_cluster_serves() {
    let cluster = Cluster::start(Settings { request_timeout_ms: 15_000, ..Settings::steady() });
    let (operator, address) = (Operator::of(&cluster), cluster.node(1).resp);
    change(address, "SET user:1 old; SET other old");
    let mut replaced = operator.start_backup("");
    operator.run(1, "backup create URL --key key").has("the cluster has a continuous backup");
    operator.run(1, "backup run other --key key").has("a continuous backup to another location");
    assert_eq!(
        objects(&operator.path("other")),
        [""; 0].map(PathBuf::from),
        "it must stay free for any backup"
    );
    let mut backup = operator.start_backup("");
    assert_eq!(replaced.wait_exit(), Some(1));
    replaced.wait_to_say("another backup process has replaced this one");

    change(address, "SET user:2 old; RPUSH user:3 a b");
    operator.run(0, "backup mark URL before");
    operator.run(1, "backup mark URL before").has("choose another name");
    operator.run(0, "backup list URL").has("mark before: ");
    change(address, "FLUSHALL");
    change(address, "SET user:1 new");
    operator.wait_for_present();

    let get = |code: i32, options: &str| operator.run(code, &format!("backup get URL --key key {options}"));
    get(1, "user:2").has("had no such key");
    get(1, "--until before user:2 --namespace 1").has("had no such key");
    get(1, "--until before user:2 --one-shard").has("has this key in the backup; leave out --one-shard");
    assert!(!get(1, "user:2 --one-shard").all().contains("hint"));
    get(0, "--until before --all --dry-run").has("4 keys as of");
    get(1, "--until before --prefix user:").has("would be overwritten: \"user:1\"");
    assert_eq!(read(address, "DBSIZE"), [Value::Integer(1)]);
    get(0, "--until before user:3").has("1 keys loaded");
    get(0, "--until before --prefix user: --keep-existing").has("1 keys loaded");
    let list = Value::Array(vec![Value::bulk("a"), Value::bulk("b")]);
    assert_eq!(
        read(address, "GET user:1; GET user:2; LRANGE user:3 0 -1; EXISTS other"),
        [Value::bulk("new"), Value::bulk("old"), list, Value::Integer(0)]
    );

    get(0, "--until before user:1 --yes");
    get(0, "--until before other --dump other.dump").has("1 keys as of");
    operator.run(0, "load other.dump");
    assert_eq!(read(address, "GET user:1; GET other"), [Value::bulk("old"), Value::bulk("old")]);

    change(address, "SET brief old EX 1000");
    operator.run(0, "backup mark URL brief");
    change(address, "DEL brief");
    get(0, "--until brief brief --persist --dump other.dump --force");
    operator.run(0, "load other.dump");
    assert_eq!(read(address, "GET brief; TTL brief"), [Value::bulk("old"), Value::Integer(-1)]);

    let saver = add_user(&operator, cluster.node(1), "saver", "--can backup");
    let stopped_ms = std::time::UNIX_EPOCH.elapsed().expect("after 1970").as_millis();
    let mut stop = operator.command("backup stop");
    stop.envs([("RINGKV_USER", "saver"), ("RINGKV_PASSWORD", &saver)]);
    assert_eq!(Said::of(stop, 0).error, "");
    assert_eq!(backup.wait_exit(), Some(0));
    let newest_ms = operator.intervals().last().expect("an interval").1;
    assert!(u128::from(newest_ms) > stopped_ms, "the backup has all writes before its stop");
    operator.run(1, "backup mark URL after").has("no continuous backup");
}

/// Returns the files below a folder, in the order of their names.
pub fn objects(folder: &Path) -> Vec<PathBuf> {
    BTreeSet::from_iter(files_below(folder).into_iter().map(|(path, _)| path)).into_iter().collect()
}

fn check_bad_options(operator: &Operator, target: &Node) {
    operator.run(0, "backup key wrong");
    operator.run(3, "backup key key").has("key exists; keep it");
    operator.run(2, "backup create URL").has("--no-encryption");
    operator.run(3, "backup create URL --key wrong").has("the key is not the one");
    operator.run(2, "backup create s3:/bucket --key key").has("s3://BUCKET/PREFIX");
    for (code, arguments, message) in [
        (2, "URL --key key --write-plan key", "choose a new file"),
        (3, "URL --key wrong", "the key is not the one"),
        (3, "URL", "give its key file with --key"),
        (3, ". --key key", "there is no backup in"),
        (3, "URL --key key --until 2001-01-01T00:00Z", "the backup does not have 2001-01-01"),
        (3, "URL --key key --until 2101-01-01T00:00Z", "the backup does not have 2101-01-01"),
        (2, "URL --key key --until 2026-02-30T14:30", "is not a time"),
        (2, "URL --key key --until 01/02/2026", "is ambiguous"),
        (2, "URL --key key --until 10m", "write `10m ago`"),
        (2, "URL --key key --until unknown", "has no mark `unknown`"),
    ] {
        operator.restore(target, code, arguments).has(message);
        let files = objects(&target.data_dir());
        assert!(files.iter().all(|path| path.ends_with("LOCK")), "{arguments} has left {files:?}");
    }
}

/// Checks that a restore into an empty directory, and `verify`, fail while an object has other content, or none.
#[track_caller]
fn check_damage(operator: &Operator, target: &Node, object: &Path, content: Option<&[u8]>, message: &str) {
    let intact = fs::read(object).expect("an object");
    content.map_or_else(|| fs::remove_file(object), |bytes| fs::write(object, bytes)).expect("it is ours");
    if target.data_dir().exists() {
        fs::remove_dir_all(target.data_dir()).expect("it is ours");
    }
    operator.restore(target, 3, "URL --key key").has(message);
    assert!(!target.data_dir().join("IDENTITY").exists(), "the directory counts as complete");
    operator.run(1, "backup verify URL --key key").has(message);
    fs::write(object, intact).expect("it is ours");
}

fn check_cut_and_changed(operator: &Operator, target: &Node, object: &Path) {
    let mut bytes = fs::read(object).expect("an object");
    check_damage(operator, target, object, Some(&bytes[..bytes.len() - 1]), "it is cut short");
    *bytes.last_mut().expect("no object is empty") ^= 1;
    check_damage(operator, target, object, Some(&bytes), "it was changed");
}

fn check_bad_s3_settings(mut operator: Operator) {
    let server = TcpListener::bind("127.0.0.1:0").expect("a free port");
    server.set_nonblocking(true).expect("a socket");
    operator.use_s3(server.local_addr().expect("it is bound"));
    let mut list = operator.command("backup list URL");
    list.env_remove("AWS_ACCESS_KEY_ID").env_remove("AWS_SECRET_ACCESS_KEY");
    Said::of(list, 2).has("set AWS_ACCESS_KEY_ID");
    for (name, value) in [
        ("AWS_ENDPOINT_URL", "http://127.0.0.1:PORT"),
        ("AWS_ENDPOINT_URL", "http://127.0.0.1:90000"),
        ("AWS_REGION", "eu west"),
        ("AWS_SESSION_TOKEN", "two\nlines"),
    ] {
        let mut list = operator.command("backup list URL");
        list.env(name, value);
        Said::of(list, 2).has(name);
    }
    assert!(server.accept().is_err_and(|error| error.kind() == ErrorKind::WouldBlock), "it has connected");
}

#[test]
fn bad_input_is_named_and_replaces_nothing() {
    let source = Cluster::start(Settings::single(2));
    let operator = Operator::of(&source);
    for round in 0..2 {
        change(source.node(1).resp, &format!("RPUSH list {round}; INCR bar; INCR foo"));
        operator.run(0, "backup create URL --key key");
    }
    let data = |cluster: &Cluster| read(cluster.node(1).resp, "LRANGE list 0 -1; GET bar; GET foo");
    let (expected, stored) = (data(&source), objects(&operator.path("store")));
    let mut target = source.prepare_beside(source.settings.clone());
    check_bad_options(&operator, target.node(1));
    operator.restore(source.node(1), 3, "URL --key key").has("has the data of a node");
    assert_eq!(data(&source), expected);

    let logs = objects(&operator.path("store/log"));
    check_cut_and_changed(&operator, target.node(1), logs.last().expect("each backup stores a log object"));
    // This restore continues with the bases that the last one has loaded.
    operator.restore(target.node(1), 0, "URL --key key");
    target.start_all();
    assert_eq!(data(&target), expected);
    target.kill_all();

    let part = objects(&operator.path("store/base")).pop().expect("a base");
    check_cut_and_changed(&operator, target.node(1), &part);
    check_damage(&operator, target.node(1), &part, None, "is missing from the backup");
    target.start_all();
    assert!(!target.node_mut(1).wait_exit(SOON).success());
    target.node(1).wait_to_say("`ringkv restore` has not finished there", 1);
    operator.restore(target.node(1), 0, "URL --key key").has("continuing the interrupted restore");
    target.start_all();
    assert_eq!(data(&target), expected);

    for line in ["backup create URL --key key", "backup run URL --key key"] {
        Said::of(operator.command_at(&target, line), 3).has("has the backup of another cluster");
    }
    assert_eq!(objects(&operator.path("store")), stored);
    Said::of(operator.command_at(&target, "backup create plain --no-encryption"), 0);
    operator.run(0, "backup verify plain").has("objects are intact");
    operator.run(3, "backup verify plain --key key").has("the backup is not encrypted");
    check_bad_s3_settings(operator);
}

/// Interrupts `verify` at the last part of a base, and checks that it then reads no earlier part again.
fn check_verify_continues(operator: &Operator) {
    let (parts, line) =
        (objects(&operator.path("store/base")), "backup verify URL --key key --journal journal");
    let [first, .., last] = &parts[..] else { panic!("each shard has a base: {parts:?}") };
    let aside = operator.path("aside");
    fs::rename(last, &aside).expect("it is ours");
    // An open of a pipe waits for a writer.
    assert!(Command::new("mkfifo").arg(last).status().expect("coreutils are installed").success());
    let verify = Process::start(operator.command(line));
    let name = first.file_name().expect("a name").to_string_lossy();
    until("the first part to be read", SOON, || {
        let journal = fs::read_to_string(operator.path("journal")).unwrap_or_default();
        if journal.contains(&*name) { Ok(()) } else { Err(journal) }
    });
    verify.kill();
    fs::rename(&aside, last).expect("it is ours");
    fs::write(first, "damage").expect("it is ours");
    operator.run(0, line).has("objects are intact");
    operator.run(1, line).has("is damaged");
    operator.run(3, "backup verify URL --key key --journal key").has("choose another file");
}

#[test]
fn backup_recovers_from_lost_and_damaged_objects() {
    let cluster = Cluster::start(Settings::single(2));
    let operator = Operator::of(&cluster);
    change(cluster.node(1).resp, "SET bar 1; SET foo 2");
    let check_restore = || {
        let (restored, _) = operator.restore_beside(&cluster, "");
        assert_eq!(read(restored.node(1).resp, "GET bar; GET foo"), [Value::bulk("1"), Value::bulk("2")]);
    };
    operator.run(0, "backup create URL --key key");
    check_verify_continues(&operator);
    operator.run(0, "backup create URL --key key --full").has("copied shard 1");
    check_restore();

    fs::remove_file(operator.path("store/ringkv-backup.json")).expect("it is ours");
    let backup = operator.start_backup("");
    backup.wait_to_say("storing it again");
    // The first check of the process would find the loss before the command does.
    operator.run(0, "backup mark URL checked");
    for folder in ["store/log", "store/base"] {
        objects(&operator.path(folder))
            .iter()
            .for_each(|object| fs::remove_file(object).expect("it is ours"));
        operator.run(1, "backup mark URL lost").has("there is no mark");
        until("the backup to repair itself", SOON, || {
            let line = format!("backup mark URL after-{}", folder.replace('/', "-"));
            let output = operator.command(&line).output().expect("the command runs");
            if output.status.success() { Ok(()) } else { Err(backup.log()) }
        });
        check_restore();
    }
    assert_eq!(backup.kill().matches("has disappeared").count(), 2);
}

/// Fails while the first entries after `ends`, by shard, are in a leader's log, or while a node's log is far above its limit.
fn check_logs_are_short(cluster: &Cluster, client: &Client, ends: [u64; 2]) -> Result<(), String> {
    for (shard, end) in (1..).zip(ends) {
        let first = client.describe_shard(shard).map_err(|error| error.to_string())?.first_index;
        if first <= end + 1 {
            return Err(format!("the log of shard {shard} begins at {first}"));
        }
    }
    let sizes = Vec::from_iter(cluster.nodes().iter().map(|node| bytes_below(&[node.wal_dir(0)])));
    if sizes.iter().all(|bytes| *bytes <= 24 * MIB) {
        Ok(())
    } else {
        Err(format!("logs of {sizes:?} bytes"))
    }
}

#[test]
fn absent_backup_stops_no_writes_and_gets_new_bases() {
    const VALUE_BYTES: usize = 128 << 10;
    let raft = "slow_write_ms = 0\nlog_bytes_max = 1048576";
    let cluster = Cluster::start(Settings { shards: 2, raft, ..Settings::small_files() });
    let (operator, client) = (Operator::of(&cluster), patient_client(&cluster));
    let keys = [1, 2].map(|shard| key_in(&cluster.map(), shard, "key"));
    let write = |token: u64| {
        for key in &keys {
            client.put(key.clone(), noise(token, VALUE_BYTES)).expect("the cluster takes writes");
        }
    };
    let check_restore = |options: &str, token: u64| {
        let (restored, _) = operator.restore_beside(&cluster, options);
        let client = patient_client(&restored);
        for key in &keys {
            let value = client.get(key.clone()).expect("a read").expect("the key is there");
            assert!(value.data == noise(token, VALUE_BYTES), "{key:?} does not have value {token}");
        }
    };
    write(0);
    operator.start_backup("").kill();
    let (_, end_ms) = operator.intervals()[0];

    // The nodes keep 8 MiB of log, and get at least 50 MiB.
    let ends = [1, 2].map(|shard| client.describe_shard(shard).expect("a leader").last_index);
    let mut token = 200;
    (1..=token).for_each(write);
    until("the nodes to give up on the backup", SOON, || {
        token += 1;
        write(token);
        check_logs_are_short(&cluster, &client, ends)
    });
    thread::sleep(Duration::from_millis((end_ms + PAUSE_MS_MAX + 1000).saturating_sub(now_ms())));

    let log = operator.start_backup("").kill();
    for shard in [1, 2] {
        let notices = [format!("the next entries of shard {shard}"), format!("copied shard {shard}")];
        assert!(notices.iter().all(|notice| log.contains(notice)), "{log}");
    }
    let intervals = operator.intervals();
    assert!(intervals.len() == 2 && intervals[0].1 == end_ms, "{intervals:?}");
    let inside_gap = format!("URL --key key {}", until_option(end_ms + 1));
    let target = cluster.prepare_beside(Settings { nodes: 1, ..Settings::default() });
    operator.restore(target.node(1), 3, &inside_gap).has("the backup does not have");
    check_restore(&until_option(end_ms), 0);

    operator.run(0, "backup prune URL --keep 0s --dry-run").has("would delete");
    assert_eq!(operator.intervals(), intervals);
    operator.run(0, "backup prune URL --keep 0s --yes");
    assert_eq!(operator.intervals(), intervals[1..]);
    check_restore("", token);
}
