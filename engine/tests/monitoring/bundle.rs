//! `ringkv debug-bundle`: what the archive contains, and what it must not.

use std::collections::BTreeMap;
use std::fs;

use aws_lc_rs::digest::{SHA256, digest};
use net::blocking::Client;
use serde_json::Value;

use crate::harness::Secured;

const KEY: &str = "planted-key";
const VALUE: &str = "planted-value";
const OF_NODE: [&str; 4] = ["metrics-1.txt", "metrics-2.txt", "ready.json", "status.json"];

/// The files of an archive, by their paths below its directory.
type Bundle = BTreeMap<String, String>;

/// Runs a command that writes `bundle.tar.gz`, and unpacks that with the system's tar.
fn bundle(cluster: &Secured, command: &str) -> Bundle {
    let listed = cluster.run(&format!(
        "rm -rf unpacked bundle.tar.gz; {command}
         mkdir unpacked; tar xzf bundle.tar.gz -C unpacked --strip-components 1; find unpacked -type f -printf '%P\\n'"
    ));
    let read = |path| fs::read_to_string(cluster.path("unpacked").join(path)).expect("a text file");
    listed.lines().map(|path| (path.to_owned(), read(path))).collect()
}

#[track_caller]
fn assert_has(bundle: &Bundle, nodes: &[u64], others: &[&str]) {
    let of_nodes = nodes.iter().flat_map(|id| OF_NODE.map(|file| format!("node-{id}/{file}")));
    let mut expected = Vec::from_iter(others.iter().map(|it| (*it).to_owned()).chain(of_nodes));
    expected.push("README.txt".to_owned());
    expected.sort();
    assert_eq!(Vec::from_iter(bundle.keys().cloned()), expected, "{}", bundle["README.txt"]);
}

#[track_caller]
fn assert_lacks(bundle: &Bundle, secrets: &[String]) {
    for (path, text) in bundle {
        for secret in secrets.iter().map(String::as_str).chain([KEY, VALUE, "planted"]) {
            assert!(!text.contains(secret), "{path} contains `{secret}`");
        }
    }
}

/// Uses the key so much that it is among the busiest.
fn plant_key(cluster: &Secured) {
    let client = Client::connect(cluster.profile("admin")).expect("a cluster");
    client.put(KEY, VALUE).expect("a leader");
    (0..500).for_each(|_| assert!(client.get(KEY).expect("a leader").is_some()));
}

#[test]
fn bundle_is_complete_and_has_no_secrets() {
    let cluster = Secured::start("--tls");
    cluster.add_user("viewer", "+metrics");
    cluster.add_user("app", "~planted-pattern* +@all");
    plant_key(&cluster);
    let mut secrets = vec!["app-password".to_owned(), "viewer-password".to_owned()];
    secrets.push(hex::encode(digest(&SHA256, b"app-password")));
    let keys = cluster.run("grep -hv -- ----- shop/authority.key shop/*/key.pem");
    secrets.extend(keys.lines().filter(|line| line.len() > 16).map(str::to_owned));
    assert!(secrets.len() >= 3 + 5, "the private keys of the authority, the administrator and three nodes");
    cluster.run("echo '# the password was planted-comment' >> shop/node-1/ringkv.toml");

    let write = "ringkv debug-bundle --interval 1";
    let all = bundle(
        &cluster,
        &format!("{write} --config shop/node-1/ringkv.toml; mv ringkv-debug-*.tar.gz bundle.tar.gz"),
    );
    assert_has(&all, &[1, 2, 3], &["map.json", "placement.json", "local/ringkv.toml", "local/doctor.txt"]);
    assert_lacks(&all, &secrets);
    assert!(all["README.txt"].contains(&cluster.run("ringkv --version")), "{}", all["README.txt"]);
    assert!(
        all["local/ringkv.toml"].contains("id = \"shop\"") && all["local/doctor.txt"].contains("io_uring")
    );
    let json = |path: &str| serde_json::from_str::<Value>(&all[path]).expect("JSON");
    assert_eq!(json("map.json")["shards"].as_array().map(Vec::len), Some(4));
    for id in 1..=3 {
        assert_eq!(json(&format!("node-{id}/status.json"))["node"], id);
        let [first, second] = [1, 2].map(|sample| {
            let lines = &mut all[&format!("node-{id}/metrics-{sample}.txt")].lines();
            lines.find_map(|line| line.strip_prefix("ringkv_uptime_seconds ")?.parse::<f64>().ok())
        });
        assert!(first.is_some() && first != second, "{first:?} {second:?}");
    }

    // A user with a password that may only monitor; and a node's machine, which has no profile.
    let login = "RINGKV_PASSWORD=viewer-password RINGKV_USER=viewer RINGKV_CA_FILE=shop/ca.pem";
    let command = format!("{login} {write} - --profile none --endpoints 10.0.0.2:7051 > bundle.tar.gz");
    let by_viewer = bundle(&cluster, &command);
    assert_has(&by_viewer, &[1, 2, 3], &["map.json", "placement.json"]);
    assert_lacks(&by_viewer, &secrets);
    let on_node =
        bundle(&cluster, &format!("{write} bundle.tar.gz --profile none --config shop/node-2/ringkv.toml"));
    assert_eq!(Vec::from_iter(on_node.keys()), Vec::from_iter(all.keys()), "{}", on_node["README.txt"]);
    assert_lacks(&on_node, &secrets);
    assert!(cluster.try_run(&format!("{write} bundle.tar.gz")).is_err_and(|why| why.contains("--force")));
}

#[test]
fn bundle_is_written_while_nodes_are_down() {
    let mut cluster = Secured::start("");
    plant_key(&cluster);
    let secrets = [cluster.run("cat shop/node-1/cluster.secret")];
    cluster.run("sed -i 's/^password = \"\"/password = \"planted-password\"/' shop/node-1/ringkv.toml");
    let write = "ringkv debug-bundle bundle.tar.gz --interval 1 --timeout 3 --config shop/node-1/ringkv.toml";
    let local = ["local/ringkv.toml", "local/doctor.txt"];

    // Without a majority, the meta shard has no leader.
    cluster.nodes[1..].iter_mut().for_each(|node| node.kill());
    let mut of_one = bundle(&cluster, write);
    // The former leader may still have answered.
    of_one.remove("placement.json");
    assert_has(&of_one, &[1], &["map.json", local[0], local[1]]);
    assert_lacks(&of_one, &secrets);
    assert!(of_one["local/ringkv.toml"].contains("password = \"(removed)\""));
    assert!(of_one["README.txt"].contains("node-3/status.json is missing: "), "{}", of_one["README.txt"]);

    cluster.nodes[0].kill();
    let of_none = bundle(&cluster, &format!("{write} && exit 9; test $? = 1"));
    assert_has(&of_none, &[], &local);
    assert!(of_none["README.txt"].contains("map.json is missing: "), "{}", of_none["README.txt"]);
}
