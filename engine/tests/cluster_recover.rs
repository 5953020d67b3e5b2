//! Loss of a majority of the disks: `ringkv recover` continues the cluster with the rest, and a lost node that comes
//! back with its old disk does not disturb it.

use std::collections::BTreeSet;
use std::fs;
use std::io::{BufRead, BufReader};
use std::os::unix::fs::{FileExt, chown};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use bytes::Bytes;
use net::resp::Value;

use crate::harness;
use crate::harness::{
    Cluster, Groups, MIB, Redis, SOON, Said, Settings, SmallDisk, assert_kept, command, flip_byte, key_in,
    read_back, shard_of, until, value_of, with_client, write_kept,
};

const EXIT: Duration = Duration::from_secs(30);
const ALL: [u64; 3] = [1, 2, 3];

/// Runs `ringkv recover` on a node.
fn recover(cluster: &Cluster, node: u64, arguments: &[&str]) -> (Option<i32>, String) {
    Said::run(cluster.node(node).command("recover").args(arguments)).shown().outcome()
}

fn endpoints(cluster: &Cluster, nodes: &[u64]) -> Vec<String> {
    nodes.iter().map(|node| cluster.node(*node).binary.to_string()).collect()
}

fn has_all(cluster: &Cluster, nodes: &[u64], written: &[(Bytes, u64)]) {
    assert_kept(endpoints(cluster, nodes), written.to_vec());
}

/// Starts node 1, which must lead all shards and have these values.
fn starts_alone_with(cluster: &mut Cluster, written: &[(Bytes, u64)]) {
    cluster.node_mut(1).start();
    cluster.wait_until_all_shards_have_leaders();
    has_all(cluster, &[1], written);
}

/// Waits until all nodes have applied the whole log of every shard. This asks the leaders for the ends of the logs: in a
/// node's status, the positions of the other cores may be a second old.
fn wait_until_applied(cluster: &Cluster) {
    let groups = Groups::at(cluster.endpoints());
    for shard in 0..=cluster.settings.shards {
        until("all nodes to apply the whole log", SOON, || {
            let last = groups.describe(shard)?.last_index;
            for node in cluster.nodes() {
                let status = node.status().map_err(|error| error.to_string())?;
                let applied = status.shard(shard).map_or(0, |replica| replica.applied);
                if applied < last {
                    return Err(format!("node {} has applied {applied} of {last} in shard {shard}", node.id));
                }
            }
            Ok(())
        });
    }
}

fn put_back(cluster: &Cluster, node: u64) {
    let data = cluster.node(node).data_dir();
    fs::rename(data.with_extension("lost"), data).expect("there is no other");
}

/// Returns the contents of all files that make up a node's data. Logs of the databases do not count.
fn files_of(dir: &Path) -> BTreeSet<(PathBuf, Vec<u8>)> {
    let mut found = BTreeSet::new();
    for entry in fs::read_dir(dir).expect("a folder") {
        let path = entry.expect("an entry").path();
        if path.ends_with("ballast") {
            continue;
        }
        if path.is_dir() {
            found.extend(files_of(&path));
        } else {
            found.insert((path.clone(), fs::read(&path).expect("a file")));
        }
    }
    found
}

/// Starts three nodes with data: part of it is only in the state machines, the rest only in the logs.
fn start_with_data() -> (Cluster, Vec<(Bytes, u64)>) {
    let cluster = Cluster::start(Settings { cores: 2, ..Settings::default() });
    let mut written = write_kept(endpoints(&cluster, &ALL), 1..300);
    cluster.run(0, "admin compact 2 --wait");
    written.extend(write_kept(endpoints(&cluster, &ALL), 300..400));
    wait_until_applied(&cluster);
    (cluster, written)
}

/// Kills all nodes, and moves the data of nodes 2 and 3 away.
fn lose_two(cluster: &mut Cluster) {
    cluster.kill_all();
    for data in [2, 3].map(|node| cluster.node(node).data_dir()) {
        fs::rename(&data, data.with_extension("lost")).expect("the node has data");
    }
}

/// Replaces the data directories of nodes 2 and 3 with empty ones, and waits until they have all shards again.
fn replace_two(cluster: &mut Cluster) {
    for node in [2, 3] {
        if cluster.node(node).data_dir().exists() {
            cluster.node_mut(node).wipe();
        }
        cluster.node_mut(node).start();
    }
    let groups = Groups::at(endpoints(cluster, &[1]));
    for shard in 0..=cluster.settings.shards {
        groups.wait_for_voters(shard, &ALL.into(), SOON);
    }
    // A node knows that it is a voter only when it has applied the change.
    wait_until_applied(cluster);
}

/// Runs a recovery that must fail with this message.
fn is_refused(cluster: &Cluster, arguments: &[&str], code: i32, message: &str) {
    let (found, said) = recover(cluster, 1, arguments);
    assert!(found == Some(code) && said.contains(message), "`{message}` is missing in: {said}");
}

/// Dumps the data of node 1 alone, which may lack the last write of each shard: it was not known to be committed.
fn dump_the_rest(cluster: &mut Cluster, keys: usize) {
    let least = keys - usize::try_from(cluster.settings.shards).expect("a few shards");
    let dump = cluster.node(1).data_dir().with_extension("dump").display().to_string();
    let endpoint = cluster.node(1).binary.to_string();
    let mut stale = command(["dump", &dump, "--force", "--consistency", "stale", "--endpoints", &endpoint]);
    until("the remaining node to be read", SOON, || match Said::run(&mut stale).outcome() {
        (Some(0), said) if (least..=keys).any(|keys| said.contains(&format!("{keys} keys dumped"))) => Ok(()),
        (_, said) => Err(said),
    });
    cluster.node_mut(1).stop(EXIT);
}

#[test]
fn one_of_three_disks_is_enough_to_continue() {
    let (mut cluster, written) = start_with_data();
    let mut redis = Redis::connect(cluster.node(1).resp);
    assert_eq!(redis.ask("SET brief x EX 5000"), Value::Simple("OK".into()));
    cluster.wait_until_all_caught_up(SOON);
    is_refused(&cluster, &["--yes"], 3, "in use by another ringkv process; stop that process\n");
    cluster.node_mut(1).kill();
    is_refused(&cluster, &["--yes"], 3, "of this cluster are running: nodes 2, 3");
    is_refused(&cluster, &["--yes"], 3, "started empty since the loss does not count");
    cluster.node_mut(1).start();
    wait_until_applied(&cluster);

    lose_two(&mut cluster);
    let before = files_of(&cluster.node(1).data_dir());
    is_refused(&cluster, &[], 1, "later writes, which nodes 2, 3 may have had");
    is_refused(&cluster, &[], 1, "nothing was changed");
    assert!(files_of(&cluster.node(1).data_dir()) == before, "a question changes nothing");
    cluster.node_mut(1).start();
    dump_the_rest(&mut cluster, written.len() + 1);

    let (code, said) = recover(&cluster, 1, &["--yes"]);
    let dir = cluster.node(1).data_dir().display().to_string();
    assert!(code == Some(0) && said.contains(&dir) && said.contains("in an empty location"), "{said}");
    is_refused(&cluster, &["--delete-former"], 1, &format!("former data of node 1 in {dir}:"));
    is_refused(&cluster, &["--yes"], 1, "nothing needs to be recovered");
    is_refused(&cluster, &["--delete-former", "--yes"], 3, "has not started since");
    starts_alone_with(&mut cluster, &written);
    let left = Redis::connect(cluster.node(1).resp).ask("TTL brief");
    assert!(matches!(left, Value::Integer(4000..=5000)), "{left:?}");
    let written = [written, write_kept(endpoints(&cluster, &[1]), 400..500)].concat();

    replace_two(&mut cluster);
    assert_eq!(recover(&cluster, 1, &["--delete-former", "--yes"]).0, Some(0));
    cluster.node_mut(1).kill();
    has_all(&cluster, &[2, 3], &written);
    cluster.node_mut(1).start();
    cluster.wait_until_all_caught_up(SOON);
}

#[test]
fn lost_nodes_that_return_with_their_old_disks_are_refused() {
    let (mut cluster, written) = start_with_data();
    lose_two(&mut cluster);
    assert_eq!(recover(&cluster, 1, &["--yes"]).0, Some(0));
    cluster.node_mut(1).start();
    cluster.wait_until_all_shards_have_leaders();
    let written = [written, write_kept(endpoints(&cluster, &[1]), 400..500)].concat();

    // Together they are a majority of the former groups.
    for node in [2, 3] {
        put_back(&cluster, node);
        cluster.node_mut(node).start();
    }
    until("the nodes to be refused", SOON, || {
        let told = ALL.map(|node| cluster.node(node).says("from before the cluster was recovered"));
        if told.iter().all(|count| *count > 0) { Ok(()) } else { Err(format!("{told:?}")) }
    });
    has_all(&cluster, &[1], &written);
    let groups = Groups::at(endpoints(&cluster, &[1]));
    for shard in 0..=cluster.settings.shards {
        let described = groups.describe(shard).expect("node 1 leads it");
        assert_eq!(harness::voters(&described).into_keys().collect::<Vec<u64>>(), [1]);
    }

    [2, 3].iter().for_each(|node| cluster.node_mut(*node).kill());
    replace_two(&mut cluster);
    cluster.wait_until_all_caught_up(SOON);
    has_all(&cluster, &ALL, &written);
}

#[test]
fn survivors_without_all_shards_recover_together_and_may_undo_it() {
    // Of three replicas each, one or two are left; node 1 has no replica of shard 1, node 4 none of shard 4.
    let mut cluster = Cluster::start(Settings { nodes: 4, replicas: 3, ..Settings::default() });
    let written = write_kept(endpoints(&cluster, &[1, 2, 3, 4]), 1..300);
    cluster.wait_until_all_caught_up(SOON);
    lose_two(&mut cluster);

    let report = |node: u64| cluster.node(node).data_dir().with_extension("json").display().to_string();
    let reports = [1, 4].map(report);
    for (node, path) in [1, 4].into_iter().zip(&reports) {
        assert_eq!(recover(&cluster, node, &["--report", path]).0, Some(0));
    }
    let [first, second] = reports.each_ref().map(String::as_str);
    let (code, said) = recover(&cluster, 1, &[second, "--yes"]);
    assert!(code == Some(3) && said.contains("the report of node 1 is missing"), "{said}");
    for node in [1, 4] {
        // It may be killed at any time, and run again.
        for pause_ms in [50, 100, 200, 400, 800] {
            let mut command = cluster.node(node).command("recover --yes");
            command.args([first, second]);
            let mut child = command.spawn().expect("the command runs");
            std::thread::sleep(Duration::from_millis(pause_ms));
            child.kill().expect("it is a child");
            child.wait().expect("it is a child");
        }
        assert_eq!(recover(&cluster, node, &[first, second, "--yes"]).0, Some(0));
        let (code, said) = recover(&cluster, node, &[second, first, "--yes"]);
        assert!(code == Some(0) && said.contains("already recovered"), "{said}");
    }
    [1, 4].iter().for_each(|node| cluster.node_mut(*node).start());
    cluster.wait_until_all_shards_have_leaders();
    has_all(&cluster, &[1, 4], &written);
    let groups = Groups::at(endpoints(&cluster, &[1, 4]));
    for shard in [2, 3] {
        groups.wait_for_voters(shard, &[1, 4].into(), SOON);
    }
    write_kept(endpoints(&cluster, &[4]), 300..310);

    // The lost disks are found after all.
    for node in [1, 4] {
        cluster.node_mut(node).stop(EXIT);
        assert_eq!(recover(&cluster, node, &["--undo"]).0, Some(0));
        let is_refused = || {
            let (code, said) = recover(&cluster, node, &[first, second, "--yes"]);
            assert!(code == Some(3) && said.contains("write all reports again"), "{said}");
        };
        is_refused();
        assert_eq!(recover(&cluster, node, &["--delete-former", "--yes"]).0, Some(0));
        is_refused();
    }
    [2, 3].iter().for_each(|node| put_back(&cluster, *node));
    cluster.start_until_led();
    cluster.wait_until_all_caught_up(SOON);
    has_all(&cluster, &[1, 2, 3, 4], &written);
    let gone = with_client(cluster.endpoints(), async |client| client.get("kept-305").await.expect("a read"));
    assert_eq!(gone, None, "it was written to the recovered cluster");
}

/// Flips a bit of the entry with this value in a log.
fn damage(log: &Path, value: &[u8]) {
    let segments = fs::read_dir(log).expect("a log").map(|entry| entry.expect("an entry").path());
    let find = |path: PathBuf| {
        let bytes = fs::read(&path).ok()?;
        let at = bytes.windows(value.len()).position(|window| window == value)?;
        Some((path, at))
    };
    let (path, at) = segments.filter(|path| path.is_file()).find_map(find).expect("the value is in the log");
    flip_byte(&path, at as u64, 0x10);
}

#[test]
fn a_damaged_log_on_a_full_disk_is_used_as_far_as_it_can_be_read() {
    let mut cluster = Cluster::prepare(Settings::default());
    let disk = match SmallDisk::mount(&cluster.node(1).data_dir(), 256 * MIB) {
        Ok(disk) => disk,
        Err(why) => return eprintln!("SKIPPED, for the test needs a file system of its own: {why}"),
    };
    cluster.start_until_led();
    // The recovery needs the map in the meta shard, which gets it a moment after its first election.
    let topology = harness::Topology::at(cluster.endpoints());
    until("the meta shard to have the map", SOON, || topology.account().map(drop));
    let map = cluster.map();
    let early = write_kept(endpoints(&cluster, &ALL), 1..200);
    let (key, marker) = (key_in(&map, 1, "marked-"), value_of(1_000_000));
    let value = marker.clone();
    with_client(cluster.endpoints(), async move |client| client.put(key, value).await.expect("a write"));
    let mut late = write_kept(endpoints(&cluster, &ALL), 200..400);
    cluster.wait_until_all_caught_up(SOON);
    lose_two(&mut cluster);
    damage(&cluster.node(1).wal_dir(0), &marker);
    let data = cluster.node(1).data_dir();
    fs::write(data.join("cluster.map"), "damaged").expect("a file");

    // The command would use this reserve first.
    fs::remove_file(data.join("ballast")).expect("the node has a reserve");
    disk.fill();
    let mut command = cluster.node(1).command("recover --yes");
    command.stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().expect("the command runs");
    let mut log = BufReader::new(child.stderr.take().expect("a pipe")).lines().map_while(Result::ok);
    assert!(log.any(|line| line.contains("waiting for free space")), "it did not wait");
    disk.free();
    log.for_each(|line| eprintln!("{line}"));
    let output = child.wait_with_output().expect("it is a child");
    let said = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.code() == Some(1) && said.contains("is damaged at offset"), "{said}");
    assert!(said.contains("from the meta shard"), "{said}");

    // Other users could not start the node afterwards.
    let core = cluster.node(1).data_dir().join("core-0");
    chown(&core, Some(1234), None).expect("only root may mount disks");
    let (code, said) = recover(&cluster, 1, &["--undo"]);
    assert!(code == Some(3) && said.contains("sudo -u '#1234'"), "{said}");
    chown(&core, Some(0), None).expect("as before");

    starts_alone_with(&mut cluster, &early);
    late.retain(|(key, _)| shard_of(&map, key) != 1);
    has_all(&cluster, &[1], &late);
}

/// Inverts 64 bytes in the middle of the largest table of a shard.
fn damage_table(cluster: &Cluster, node: u64, shard: u32) {
    let name = format!("shard-{shard}");
    let is_table = |path: &Path| {
        path.extension().is_some_and(|found| found == "sst") && path.iter().any(|part| *part == *name)
    };
    let tables = files_of(&cluster.node(node).data_dir()).into_iter().filter(|(path, _)| is_table(path));
    let (path, bytes) = tables.max_by_key(|(_, bytes)| bytes.len()).expect("the shard has a table");
    let middle = bytes.len() / 2;
    let inverted: Vec<u8> = bytes[middle..middle + 64].iter().map(|byte| !byte).collect();
    let file = fs::File::options().write(true).open(path).expect("a table");
    file.write_all_at(&inverted, middle.try_into().expect("a small file")).expect("it is on a disk");
}

#[test]
fn damaged_data_come_from_another_survivor_or_are_left_out() {
    let (mut cluster, written) = start_with_data();
    // After a recovery, the logs do not have the data any more.
    lose_two(&mut cluster);
    assert_eq!(recover(&cluster, 1, &["--yes"]).0, Some(0));
    cluster.node_mut(1).start();
    cluster.wait_until_all_shards_have_leaders();
    replace_two(&mut cluster);
    cluster.wait_until_all_caught_up(SOON);
    cluster.kill_all();
    damage_table(&cluster, 1, 2);
    let reports =
        [1, 2].map(|node| cluster.node(node).data_dir().with_extension("json").display().to_string());
    for (node, path) in [1, 2].into_iter().zip(&reports) {
        assert_eq!(recover(&cluster, node, &["--report", path]).0, Some(0));
    }
    for node in [1, 2] {
        let (code, said) = recover(&cluster, node, &[&reports[0], &reports[1], "--yes"]);
        assert!(code == Some(0) && said.contains("problem on node 1: the data of shard 2 on core"), "{said}");
        assert!(said.contains("has damaged parts: 1;"), "{said}");
        cluster.node_mut(node).start();
        // The next recovery refuses to work while this node has opened its ports but does not answer yet.
        until("the node to serve", SOON, || cluster.node(node).status().map_err(|error| error.to_string()));
    }
    cluster.wait_until_all_shards_have_leaders();
    has_all(&cluster, &[1, 2], &written);

    // Only the damaged data are left.
    for node in [1, 2] {
        cluster.node_mut(node).stop(EXIT);
        assert_eq!(recover(&cluster, node, &["--undo"]).0, Some(0));
    }
    is_refused(&cluster, &[], 1, "damaged parts: 1; later writes, which nodes 2, 3 may have had");
    let (code, said) = recover(&cluster, 1, &["--yes"]);
    assert!(code == Some(1) && said.contains("node 1 is recovered, but shard 2 may lack keys"), "{said}");
    cluster.node_mut(1).start();
    cluster.wait_until_all_shards_have_leaders();
    let lost = read_back(endpoints(&cluster, &[1]), written.clone());
    assert!((1..40).contains(&lost.len()), "{} values are lost", lost.len());
    assert!(lost.iter().all(|lost| lost.ends_with("is Ok(None)")), "{lost:?}");
    dump_the_rest(&mut cluster, written.len() - lost.len());
}

#[test]
fn a_single_node_that_cannot_start_is_recovered_without_loss() {
    let mut cluster = Cluster::start(Settings { nodes: 1, ..Settings::default() });
    let written = write_kept(endpoints(&cluster, &[1]), 1..300);
    cluster.node_mut(1).stop(EXIT);
    is_refused(&cluster, &["--yes"], 1, "nothing needs to be recovered");
    fs::write(cluster.node(1).data_dir().join("IDENTITY"), "damaged").expect("a file");
    let (code, said) = recover(&cluster, 1, &["--yes"]);
    assert!(code == Some(0) && said.contains("IDENTITY is damaged"), "{said}");
    starts_alone_with(&mut cluster, &written);
}

#[test]
fn single_node_with_a_truncated_manifest_keeps_its_tables_and_is_recovered() {
    let mut cluster = Cluster::start(Settings { nodes: 1, cores: 1, shards: 2, ..Settings::default() });
    let core = cluster.node(1).data_dir().join("core-0");
    let database = core.join("shard-1/store/db-00000001");
    let manifest = database.join(fs::read_to_string(database.join("CURRENT")).expect("a database").trim());
    let length = fs::metadata(&manifest).expect("a manifest").len();
    let written = write_kept(endpoints(&cluster, &[1]), 1..100);
    cluster.run(0, "admin compact 1 --wait");
    cluster.node_mut(1).stop(EXIT);
    fs::File::options().write(true).open(manifest).and_then(|file| file.set_len(length)).expect("truncated");
    let tables = |replica: &str| {
        let files = files_of(&core.join(replica).join("store")).into_iter();
        let tables = files.filter(|(path, _)| path.extension().is_some_and(|it| it == "sst"));
        Vec::from_iter(tables.map(|(_, bytes)| bytes))
    };
    let before = tables("shard-1");
    cluster.node_mut(1).start();
    until("the sealed replica to count as damaged", SOON, || {
        match cluster.node(1).metric("ringkv_shard_damaged") {
            Ok(1) => Ok(()),
            found => Err(format!("{found:?}")),
        }
    });
    cluster.node_mut(1).stop(EXIT);
    assert!(tables("lost-shard-1") == before);
    let (code, said) = recover(&cluster, 1, &["--yes"]);
    assert!(code == Some(1) && said.contains("it was rebuilt from its tables"), "{said}");
    assert!(said.contains("  rebuilt: any key may be missing or older"), "{said}");
    starts_alone_with(&mut cluster, &written);
}

#[test]
fn a_replica_from_before_a_split_gives_its_keys_to_both_halves() {
    let mut cluster = Cluster::start(Settings { shards: 2, ..Settings::default() });
    let written = write_kept(endpoints(&cluster, &ALL), 1..100);
    wait_until_applied(&cluster);
    cluster.node_mut(1).stop(EXIT);
    let data = cluster.node(1).data_dir();
    let before = data.with_extension("before");
    harness::copy(&data, &before);
    cluster.node_mut(1).start();
    cluster.wait_until_all_caught_up(SOON);
    harness::cut_at(&cluster, 8000);
    until("node 2 to save the new map", SOON, || {
        let saved = engine_node::data_dir::map_file::read(&cluster.node(2).data_dir()).expect("a map");
        saved.filter(|map| map.shards.len() == 4).map(drop).ok_or_else(String::new)
    });
    cluster.kill_all();

    // Node 1 has missed the split, but has the map that lists the child.
    cluster.node_mut(1).wipe();
    fs::rename(before, &data).expect("it was copied");
    fs::copy(cluster.node(2).data_dir().join("cluster.map"), data.join("cluster.map")).expect("a file");
    let (code, said) = recover(&cluster, 1, &["--yes"]);
    assert!(code == Some(0) && !said.contains("all keys"), "{said}");
    starts_alone_with(&mut cluster, &written);
}

fn put(cluster: &Cluster, key: &Bytes, token: u64) -> u64 {
    let key = key.clone();
    with_client(cluster.endpoints(), async move |client| {
        client.put(key, value_of(token)).await.expect("the shard takes writes")
    })
}

/// Starts a cluster whose shard 1 is halted on all nodes. Returns the index of the fatal entry, its key, and that of the next.
fn start_halted() -> (Cluster, u64, Bytes, Bytes) {
    let mut cluster = Cluster::start(Settings { cores: 1, shards: 2, ..Settings::default() });
    let map = cluster.map();
    let [key, later] = ["fatal", "later"].map(|prefix| key_in(&map, 1, prefix));
    put(&cluster, &key, 1);
    let index = put(&cluster, &key, 2);
    put(&cluster, &later, 3);
    wait_until_applied(&cluster);
    cluster.kill_all();
    // No command is known to be fatal, so these are the records that three deaths would leave.
    for node in cluster.nodes() {
        let records = index.to_le_bytes().repeat(6);
        fs::write(node.data_dir().join("core-0/shard-1/REPLAYING"), records).expect("written");
    }
    cluster.start_all();
    for node in cluster.nodes() {
        until("the node to be ready with one halted replica", SOON, || {
            match ["ringkv_shard_halted", "ringkv_ready"].map(|name| node.metric(name)) {
                [Ok(1), Ok(1)] if node.says("has ended repeatedly") > 0 => Ok(()),
                found => Err(format!("{found:?}")),
            }
        });
    }
    (cluster, index, key, later)
}

#[test]
fn orderly_restart_of_one_node_ends_the_halt_of_all() {
    let (mut cluster, _, key, later) = start_halted();
    cluster.node_mut(1).stop(EXIT);
    cluster.node_mut(1).start();
    wait_until_applied(&cluster);
    has_all(&cluster, &ALL, &[(key, 2), (later, 3)]);
    for node in [2, 3] {
        cluster.node(node).wait_to_say("installed a snapshot", 1);
    }
}

#[test]
fn fatal_entry_halts_only_its_shard_and_can_be_skipped() {
    let (mut cluster, index, key, later) = start_halted();
    let other = key_in(&cluster.map(), 2, "other");
    put(&cluster, &other, 4);
    until("node 1 to log the write", SOON, || {
        let status = cluster.node(1).status().map_err(|error| error.to_string())?;
        let last = Groups::at(cluster.endpoints()).describe(2)?.last_index;
        status.shard(2).filter(|it| it.flushed >= last).map(drop).ok_or_else(|| "it lags".to_owned())
    });

    cluster.kill_all();
    is_refused(&cluster, &["--yes", "--skip", "9:1"], 3, "shard 9: it has no entry 1");
    is_refused(&cluster, &["--yes", "--skip", "1:1000000"], 3, "it has no entry 1000000");
    is_refused(&cluster, &["--yes", "--skip", "2:1"], 1, "entry 1 of shard 2 was not skipped");
    assert_eq!(recover(&cluster, 1, &["--undo"]).0, Some(0));
    assert_eq!(recover(&cluster, 1, &["--yes", "--skip", &format!("1:{index}")]).0, Some(0));
    cluster.node_mut(1).start();
    replace_two(&mut cluster);
    has_all(&cluster, &ALL, &[(key, 1), (later, 3), (other, 4)]);
}
