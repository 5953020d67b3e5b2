//! Every core leads shards, which do not wait for each other, and a node's number of cores changes as
//! `docs/operations.md` describes it.

use std::fs;
use std::net::{Ipv4Addr, SocketAddr};
use std::process::Command;
use std::thread;

use net::protocol::MemberRole;
use serde_json::Value;

use crate::harness::{Cluster, Groups, Load, LoadConfig, RINGKV, Redis, SOON, Said, Settings, until};

/// Runs `ringkv`. Returns its output, or all that it printed if it fails.
fn ringkv(arguments: &str) -> Result<String, String> {
    let said = Said::run(Command::new(RINGKV).args(arguments.split_whitespace()));
    if said.code == Some(0) { Ok(said.out) } else { Err(format!("ringkv {arguments}: {}", said.all())) }
}

/// Returns the arguments of the command that begins with these words in the section on changing the cores.
fn documented(start: &str) -> String {
    let page = fs::read_to_string("../docs/operations.md").expect("a text");
    let (_, section) = page.split_once("\n## Change the number of cores\n").expect("the section exists");
    let lines = section.lines().take_while(|line| !line.starts_with("## "));
    let mut commands = lines.filter_map(|line| line.trim().strip_prefix("ringkv "));
    let command = commands.find(|command| command.starts_with(start)).expect("the section has the command");
    command.split('#').next().unwrap_or_default().to_owned()
}

/// Returns the number of shards that each core of each node leads, according to `ringkv status`.
fn leads_per_core(endpoint: SocketAddr) -> Result<Vec<Vec<u64>>, String> {
    let text = ringkv(&format!("status --output json --endpoints {endpoint}"))?;
    let status: Value = serde_json::from_str(&text).expect("one JSON document");
    let nodes = status["nodes"].as_array().expect("a list of nodes").iter();
    Ok(nodes.map(|node| serde_json::from_value(node["leads_per_core"].clone()).expect("numbers")).collect())
}

#[test]
fn every_core_of_a_new_cluster_leads() {
    let cluster = Cluster::start(Settings { cores: 3, shards: 9, ..Settings::default() });
    let endpoint = cluster.node(1).binary;
    until("each core to lead one shard", SOON, || {
        let leads = leads_per_core(endpoint)?;
        let table = ringkv(&format!("status --endpoints {endpoint}"))?;
        let shown = table.lines().filter(|line| line.ends_with("  1 1 1")).count();
        if leads == [[1; 3]; 3] && shown == 3 { Ok(()) } else { Err(format!("{leads:?}\n{table}")) }
    });
}

/// Writes the configuration of node 4 and starts it, with the documented commands.
fn add_larger_node(cluster: &mut Cluster) {
    let through = cluster.endpoints()[..2].join(",");
    let id = cluster.add_node();
    let node = cluster.node_mut(id);
    // `init` derives all ports from one, so the node gets a loopback address that no other test uses.
    let [_, high, middle, low] = std::process::id().to_be_bytes();
    node.binary = (Ipv4Addr::new(127, high | 0x80, middle, low), 7151).into();
    let init = documented("init ringkv-4.toml")
        .replace("ringkv-4.toml", &node.config_path().to_string_lossy())
        .replace("/var/lib/ringkv-4", &node.data_dir().to_string_lossy())
        .replace("shop", "tested")
        .replace("10.0.0.3", &node.binary.ip().to_string());
    fs::remove_file(node.config_path()).expect("the harness wrote it");
    ringkv(&init).unwrap();
    let serve = documented("serve").replace("10.0.0.1:7051,10.0.0.2:7051", &through);
    let join = serve.strip_prefix("serve --config ringkv-4.toml").expect("the harness gives these words");
    node.start_with(|command| {
        command.args(join.split_whitespace());
    });
    until("the node to serve", SOON, || node.status().map_err(|error| error.to_string()));
}

#[test]
fn cores_change_under_load_as_documented() {
    const SHARDS: u32 = 12;
    let mut cluster = Cluster::start(Settings { shards: SHARDS, ..Settings::default() });
    let (endpoint, groups) = (cluster.node(1).binary, Groups::at(cluster.endpoints()[..2].to_vec()));
    let run = |start: &str| ringkv(&format!("{} --endpoints {endpoint}", documented(start)));
    let load = Load::start(cluster.endpoints(), LoadConfig::default());
    load.wait_for_operations(200, SOON);
    let early = run("admin leave").expect_err("node 3 has one of three copies");
    assert!(early.contains("add another node first"), "{early}");

    add_larger_node(&mut cluster);
    thread::scope(|scope| {
        let leave = scope.spawn(|| run("admin leave"));
        while !leave.is_finished() {
            for shard in 0..=SHARDS {
                let members = groups.wait("a description", shard, SOON, |it| Some(it.members.clone()));
                // During a joint change, the old voters and the new ones must each be three.
                for changing in [MemberRole::Outgoing, MemberRole::Incoming] {
                    let voters = members.iter().filter(|it| [MemberRole::Voter, changing].contains(&it.role));
                    assert!(voters.count() >= 3, "shard {shard} has too few voters: {members:?}");
                }
            }
        }
        leave.join().expect("no panic").unwrap();
    });
    assert!(cluster.node_mut(3).stop(SOON).success());
    run("status").unwrap();
    until("the new cores to lead", SOON, || {
        let mut leads = leads_per_core(endpoint)?;
        leads.iter_mut().for_each(|cores| cores.sort_unstable());
        if leads == [vec![4], vec![4], vec![1; 4]] { Ok(()) } else { Err(format!("{leads:?}")) }
    });

    load.wait_until_writes_flow(load.now(), SOON);
    assert_eq!((load.failed(), load.unexpected_errors()), (Vec::new(), Vec::new()));
    load.finish().check(vec![cluster.node(4).binary.to_string()]);
}

#[test]
fn long_command_delays_only_its_shard() {
    use net::resp::Value::Integer;
    const MEMBERS: i64 = 200_000;
    let settings = Settings { cores: 1, request_timeout_ms: 60_000, ..Settings::single(2) };
    let cluster = Cluster::start(settings);
    // The tags `a` and `b` belong to different shards.
    let [mut long, mut short] = [(); 2].map(|()| Redis::connect(cluster.node(1).resp));
    for first in (0..MEMBERS).step_by(2_000) {
        let members: String = (first..first + 2_000).map(|it| format!(" {it} member-{it}")).collect();
        assert!(matches!(long.ask(&format!("ZADD {{a}}all{members}")), Integer(_)));
    }
    long.stream.set_read_timeout(Some(SOON)).expect("a socket");
    let overtakes = |round: u32| {
        long.send(&["ZUNIONSTORE {a}copy 1 {a}all"]);
        thread::scope(|scope| {
            let stored = scope.spawn(|| long.read());
            // The long command has begun after the first few. It is thousands of times as much work as all of these.
            for count in 1..=10 {
                assert_eq!(short.ask(&format!("INCR {{b}}{round}")), Integer(count));
                assert_eq!(short.ask(&format!("STRLEN {{b}}{round}")), Integer(1 + count / 10));
            }
            let is_running = !stored.is_finished();
            assert_eq!(stored.join().expect("a reply"), Some(Integer(MEMBERS)));
            is_running
        })
    };
    // On a busy disk, ten syncs may outlast the long command. A shard that waits for it loses every round.
    assert!((0..30).any(overtakes), "the other shard has waited for the long command");
}
