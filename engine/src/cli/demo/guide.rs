//! What a demo prints when it is ready: its addresses, and commands that work as they are typed.

use std::env;
use std::path::PathBuf;

use engine_node::config::{Address, Config, WalIo};
use engine_node::frontends::url;
use net::Profile;

use super::REPLICAS_MAX;
use super::nodes::RESTART_PAUSE;
use crate::cli::settings::PORT;

/// Describes the running nodes, given with their process ids.
pub fn text(nodes: &[(&Config, u32)], keeps_data: bool, has_other_cluster: bool) -> String {
    let (Some((first, _)), Some((last, pid))) = (nodes.first(), nodes.last()) else { return String::new() };
    let shown = |address: &Option<Address>| address.as_ref().map(Address::to_string).unwrap_or_default();
    let row = |[node, binary, redis, http, process]: [String; 5]| {
        format!("{node:>4}  {binary:<16} {redis:<17} {http:<16} {process}")
    };
    let mut lines = vec![
        format!(
            "RingKV is running, with {} replica(s) of each shard.\n",
            nodes.len().min(REPLICAS_MAX.into())
        ),
        row(["node", "ringkv", "Redis", "HTTP", "process"].map(str::to_owned)),
    ];
    for (Config { node, listen, .. }, pid) in nodes {
        let [redis, http] = [&listen.resp_one_shard, &listen.http].map(shown);
        lines.push(row([node.id.to_string(), listen.binary.to_string(), redis, http, pid.to_string()]));
    }
    // The directory of --data may have a configuration without the port.
    let redis = url::of_redis(first);
    lines.extend(redis.iter().map(|url| format!("\nRedis clients connect to {url}, or to any other node.")));
    let (options, http) = (options(&first.listen.binary, has_other_cluster), shown(&first.listen.http));
    let (ringkv, bench) = (program("ringkv"), program("ringkv-bench"));
    lines.push("\nTry these in another terminal:\n".to_owned());
    lines.push(format!("    {ringkv} set greeting hello --one-shard{options}"));
    lines.push(format!("    {ringkv} get greeting --one-shard{options}"));
    lines.extend(redis.map(|url| format!("    redis-cli -u {url} get greeting")));
    lines.extend([
        format!("    curl 'http://{http}/v1/kv/greeting?one_shard=true'"),
        format!("    {ringkv} status{options}"),
        format!("    {bench} write --seconds 5 --keys 10000 --namespace 100{options}"),
        "\nWithout --one-shard, `ringkv` uses a namespace: separate keys, which are spread over all shards."
            .to_owned(),
    ]);
    if nodes.len() >= 3 {
        let id = last.node.id;
        lines.push(format!(
            "\nKill node {id}. The others serve without it, and it is back after {RESTART_PAUSE:?}:\n"
        ));
        lines.push(format!("    kill -9 {pid}"));
    }
    lines.push(format!("\nThe status page is at http://{http}/"));
    lines.push("The nodes have small files and caches, and share this machine, so they are slower than a real cluster.".to_owned());
    if first.wal.io == WalIo::Buffered {
        lines.push("They write through the page cache. If their directory is in memory (tmpfs), a reboot loses the data.".to_owned());
    }
    lines.push(match keeps_data {
        true => "Press Ctrl-C to stop. The data stays, and the same command continues with it.".to_owned(),
        false => "Press Ctrl-C to stop and to remove the data. With --data DIR, a demo keeps it.".to_owned(),
    });
    lines.join("\n")
}

/// True if a profile or a variable names another cluster. Call it before the demo has a profile of its own.
pub fn has_other_cluster() -> bool {
    ["RINGKV_ENDPOINTS", "RINGKV_PROFILE"].iter().any(|name| env::var_os(name).is_some())
        || !Profile::installed().is_empty()
}

/// Returns the options with which client commands reach the demo.
fn options(endpoint: &Address, has_other_cluster: bool) -> String {
    match (has_other_cluster, endpoint.port()) {
        (true, _) => format!(" --endpoints {endpoint} --profile none"),
        (false, PORT) => String::new(),
        (false, _) => format!(" --endpoints {endpoint}"),
    }
}

/// Returns how to call a program that is installed beside this one: by its path if this one was called so.
fn program(name: &str) -> String {
    let called = PathBuf::from(env::args_os().next().unwrap_or_default());
    let path =
        called.parent().filter(|dir| !dir.as_os_str().is_empty()).and_then(|dir| dir.canonicalize().ok());
    let path = path.unwrap_or_default().join(name).display().to_string();
    match path.chars().all(|letter| letter.is_alphanumeric() || "/._-+".contains(letter)) {
        true => path,
        false => format!("'{}'", path.replace('\'', r"'\''")),
    }
}
