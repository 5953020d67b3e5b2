//! `ringkv status` and `ringkv watch-status`: requests the status of every node and combines the results.

mod backup;
mod locks;
mod redundancy;

use std::collections::BTreeMap;
use std::io::{ErrorKind, IsTerminal};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow, ensure};
use clap::Args;
use engine_node::cluster::backlog::{Backlog, CatchUp};
use engine_node::cluster::routes::broken_links;
use engine_node::cluster::stop_check::{self, StopCheck};
use futures_lite::future;
use net::map::{ClusterMap, META_SHARD};
use net::protocol::Refusal;
use net::version::FLOOR;
use net::{ClientConfig, ClientError, ConnectError};
use serde_json::{Value, json};

use super::admin::Access;
use super::{Client, Cluster, Output, TIMEOUT_S, executor, http, with_port_advice};
use crate::output::visible;

/// Time within which a leadership moves from one working node to another.
const TRANSFER_MAX: Duration = Duration::from_millis(300);

/// Time between two attempts of `--wait`.
const WAIT_PAUSE: Duration = Duration::from_millis(500);

/// Time after which a node that refuses connections counts as down. A node that was just started has bound its ports by then.
const REFUSED_MAX: Duration = Duration::from_secs(1);

/// Time to wait for the Redis URL. A firewall may hide the HTTP port that tells it.
const URL_WAIT_MAX: Duration = Duration::from_millis(500);

#[derive(Debug, Args)]
pub struct Status {
    /// Only check whether this node may stop: exit code 0 if every shard keeps a majority of caught-up voters without it.
    #[arg(long, value_name = "NODE")]
    can_stop: Option<u64>,
    /// Repeat the check for up to this many seconds, until it succeeds.
    #[arg(long, value_name = "SECONDS", default_value_t = 0, value_parser = super::seconds(0..=u64::MAX))]
    wait: u64,
    #[command(flatten)]
    common: Access,
}

impl Status {
    /// Prints the cluster's status. The exit code is 1 if a shard has no leader, or a node does not answer, has not
    /// caught up, is seconds behind or cannot reach another node, if a shard lacks replicas, or if keys stay locked.
    pub(super) async fn run(self) -> Result<ExitCode> {
        let Access { cluster, output } = self.common;
        // Each attempt connects anew: the only endpoint may be restarting, and the map may have new shards.
        let connect = async || reach(cluster.clone()).await;
        let patience = patience(&cluster);
        let wait = Duration::from_secs(self.wait);
        let Some(node) = self.can_stop else {
            let report =
                repeat(wait, async || look(&connect().await?, patience).await, Report::is_settled).await?;
            if output == Output::Text
                && let Some(url) = report.redis_url(cluster).await
            {
                println!("Redis clients connect to {url}");
            }
            report.show(output);
            return Ok(report.exit_code());
        };
        let obstacles =
            repeat(wait, async || stop_obstacles(&connect().await?, node).await, Vec::is_empty).await?;
        let can_stop = obstacles.is_empty();
        output.show(
            &json!({"can_stop": can_stop, "node": node, "obstacles": obstacles}),
            || match can_stop {
                true => format!("node {node} may stop"),
                false => format!("node {node} must keep running:\n{}", obstacles.join("\n")),
            },
        );
        Ok(ExitCode::from(u8::from(!can_stop)))
    }
}

/// Returns how long to wait for a node that refuses connections. A `--timeout` above the default asks for a longer wait.
fn patience(cluster: &Cluster) -> Duration {
    if cluster.timeout > TIMEOUT_S { Duration::from_secs(cluster.timeout) } else { REFUSED_MAX }
}

/// Connects to the cluster, but gives up early if none of its nodes runs.
async fn reach(cluster: Cluster) -> Result<Client> {
    let patience = patience(&cluster);
    let config = cluster.client_config()?;
    let endpoints = config.endpoints.clone();
    let refused = async { Err(ConnectError::Unreachable { last: refusal(&endpoints, patience).await }) };
    Ok(future::or(Client::connect(config), refused).await.map_err(with_port_advice)?)
}

/// Returns the errors if all addresses refuse a connection after `patience`. Otherwise it never returns. The client
/// library would try again until its timeout, which is right for requests, but delays a status that is already known.
async fn refusal(addresses: &[String], patience: Duration) -> String {
    executor::pause(patience).await;
    let mut errors = Vec::new();
    for address in addresses {
        match tokio::net::TcpStream::connect(address.as_str()).await.map(drop) {
            Err(error) if error.kind() == ErrorKind::ConnectionRefused => {
                errors.push(format!("{address}: {error}"));
            }
            _ => return future::pending().await,
        }
    }
    errors.join("; ")
}

/// Repeats a check until its result is good, or `wait` has passed. Returns the last result.
async fn repeat<T>(wait: Duration, check: impl AsyncFn() -> Result<T>, is_good: fn(&T) -> bool) -> Result<T> {
    let begun = Instant::now();
    loop {
        let result = check().await;
        let is_unreachable =
            |error: &anyhow::Error| matches!(error.downcast_ref(), Some(ConnectError::Unreachable { .. }));
        if result.as_ref().map_or_else(|error| !is_unreachable(error), is_good) || begun.elapsed() >= wait {
            return result;
        }
        executor::pause(WAIT_PAUSE).await;
    }
}

/// Returns the reasons why a node must keep running.
async fn stop_obstacles(client: &Client, node: u64) -> Result<Vec<String>> {
    ensure!(
        client.cluster_map().node(node).is_some(),
        "the cluster has no node {node}; see `ringkv admin map`"
    );
    let mut check = StopCheck::new(node);
    let statuses = client.cluster_map().nodes.into_iter().filter(|other| other.id != node).map(|other| {
        let client = client.clone();
        async move {
            let json =
                executor::within(stop_check::STATUS_MAX, client.status(&other.binary_addr)).await?.ok()?;
            Some((other.id, serde_json::from_slice::<Value>(&json).ok()?))
        }
    });
    for (other, status) in executor::together(statuses).await.into_iter().flatten() {
        check.note_status(other, &status);
    }
    loop {
        let asked = client.cluster_map().shards.into_iter().map(|shard| {
            let client = client.clone();
            async move {
                match client.describe_shard(shard.id).await {
                    Err(ClientError::Refused(Refusal::Denied { why })) => Err(denied(&why)),
                    described => Ok((shard.id, described.map_err(|error| error.to_string()))),
                }
            }
        });
        let shards = executor::together(asked).await.into_iter().collect::<Result<Vec<_>>>()?;
        if let Some(obstacles) = check.look(&shards) {
            return Ok(obstacles);
        }
        executor::pause(stop_check::PAUSE).await;
    }
}

fn denied(why: &str) -> anyhow::Error {
    anyhow!("permission denied: {why}; use a user that was added with `--can monitor`")
}

#[derive(Debug, Args)]
pub struct Watch {
    /// Seconds between two updates.
    #[arg(long, default_value_t = 2, value_parser = super::seconds(1..=u64::MAX))]
    interval: u64,
    /// The number of updates after which the command stops.
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..))]
    count: Option<u64>,
    #[command(flatten)]
    common: Access,
}

impl Watch {
    /// Prints the status repeatedly.
    pub(super) async fn run(self) -> Result<ExitCode> {
        let Access { cluster, output } = self.common;
        let patience = patience(&cluster);
        let client = cluster.connect().await?;
        let screen = output == Output::Text && std::io::stdout().is_terminal();
        let mut looks = 0;
        loop {
            let report = look(&client, patience).await?;
            if screen {
                // Clears the screen and moves the cursor to its top.
                print!("\x1b[2J\x1b[H");
            }
            report.show(output);
            looks += 1;
            if self.count.is_some_and(|count| looks >= count) {
                return Ok(report.exit_code());
            }
            executor::pause(Duration::from_secs(self.interval)).await;
        }
    }
}

/// Requests the status of all nodes. They do not answer at the same time, so a leadership that moves between two nodes
/// may be missed. If a shard seems to have no leader, this requests the status again.
async fn look(client: &Client, patience: Duration) -> Result<Report> {
    let report = look_once(client, patience).await?;
    if report.has_leaders() || !report.has_all_nodes() {
        return Ok(report);
    }
    executor::pause(TRANSFER_MAX).await;
    look_once(client, patience).await
}

async fn look_once(client: &Client, patience: Duration) -> Result<Report> {
    let map = client.cluster_map();
    let asked = map.nodes.iter().map(|node| {
        let (client, id, address) = (client.clone(), node.id, node.binary_addr.clone());
        async move {
            let refused = async { Err(refusal(std::slice::from_ref(&address), patience).await) };
            let answer = match future::or(async { Ok(client.status(&address).await) }, refused).await {
                Ok(Ok(bytes)) => serde_json::from_slice::<Value>(&bytes).map_err(|error| error.to_string()),
                Ok(Err(ClientError::Refused(Refusal::Denied { why }))) => return Err(denied(&why)),
                Ok(Err(error)) => Err(error.to_string()),
                Err(refusal) => Err(refusal),
            };
            Ok((id, (address, answer)))
        }
    });
    let nodes = executor::together(asked).await.into_iter().collect::<Result<_>>()?;
    let mut report = Report::new(map.shards.iter().map(|shard| shard.id).collect(), nodes);
    report.name_contended(client).await;
    Ok(Report { map, ..report })
}

struct Report {
    map: ClusterMap,
    shards: Vec<u32>,
    nodes: BTreeMap<u64, (String, Result<Value, String>)>,
    /// Leader and term of each shard, as reported by the leaders themselves.
    leaders: BTreeMap<u32, (u64, u64)>,
    /// By node: the keys with the most waits, most first within a shard.
    contended: BTreeMap<u64, Vec<locks::Contended>>,
}

impl Report {
    fn new(shards: Vec<u32>, nodes: BTreeMap<u64, (String, Result<Value, String>)>) -> Report {
        let mut leaders: BTreeMap<u32, (u64, u64)> = BTreeMap::new();
        for (id, shard) in nodes.iter().flat_map(|(id, (_, status))| replicas(status).map(move |s| (*id, s)))
        {
            let number = u32::try_from(field(shard, "shard")).unwrap_or(u32::MAX);
            let term = field(shard, "term");
            // A former leader may not know yet that it was replaced, so the highest term counts.
            let newer = leaders.get(&number).is_none_or(|(_, known)| term > *known);
            if shard["role"] == "leader" && newer {
                leaders.insert(number, (id, term));
            }
        }
        Report { map: ClusterMap::default(), shards, nodes, leaders, contended: BTreeMap::new() }
    }

    /// Asks a running node for the URL of its Redis port, which the cluster map lacks.
    async fn redis_url(&self, cluster: Cluster) -> Option<String> {
        let address = self.statuses().find_map(|(id, _)| self.map.node(id)?.http_addr.as_deref())?;
        let access = ClientConfig { request_timeout: URL_WAIT_MAX, ..cluster.client_config().ok()? };
        // HTTP cannot prove the cluster secret, and a denied request would go into the audit log.
        let is_anonymous = access.credentials.login.is_none() && access.credentials.tls.is_none();
        if is_anonymous && self.map.users.contains_key("default") {
            return None;
        }
        let body = http::get(address, "/v1/cluster", &access).await.ok()?.success().ok()?;
        Some(visible(serde_json::from_slice::<Value>(&body).ok()?["redis_url"].as_str()?.to_owned()))
    }

    fn show(&self, output: Output) {
        match output {
            Output::Text => self.print(),
            Output::Json => println!("{}", self.json()),
        }
    }

    fn exit_code(&self) -> ExitCode {
        ExitCode::from(u8::from(!self.is_well()))
    }

    fn is_well(&self) -> bool {
        self.has_all_nodes() && self.has_leaders() && self.faults().is_empty()
    }

    /// Returns the nodes that have answered, with their statuses.
    fn statuses(&self) -> impl Iterator<Item = (u64, &Value)> {
        self.nodes.iter().filter_map(|(id, (_, status))| Some((*id, status.as_ref().ok()?)))
    }

    /// Returns the replicas of a shard, with their nodes.
    fn copies_of(&self, shard: u32) -> impl Iterator<Item = (u64, &Value)> {
        let all = self.statuses().flat_map(|(id, status)| replicas_of(status).map(move |it| (id, it)));
        all.filter(move |(_, replica)| field(replica, "shard") == u64::from(shard))
    }

    /// Returns the replica of a shard on a node.
    fn replica(&self, node: u64, shard: u32) -> Option<&Value> {
        replicas(&self.nodes.get(&node)?.1).find(|replica| field(replica, "shard") == u64::from(shard))
    }

    fn has_all_nodes(&self) -> bool {
        self.nodes.values().all(|(_, status)| status.is_ok())
    }

    fn has_leaders(&self) -> bool {
        self.shards.iter().all(|shard| self.leaders.contains_key(shard))
    }

    fn catch_ups(&self) -> Vec<CatchUp> {
        CatchUp::of(self.nodes.values().flat_map(|(_, status)| status))
    }

    /// Describes the nodes that slow writes down. That is no fault: it keeps an overloaded cluster working.
    fn slowed(&self) -> Vec<String> {
        let slowed = self.nodes.iter().filter_map(|(id, (_, status))| {
            let causes = Vec::from_iter(Backlog::of(status.as_ref().ok()?)?.slowed_by).join(", ");
            (!causes.is_empty()).then(|| {
                format!("node {id} slows writes down ({causes}); see docs/recovery.md#slowed-writes")
            })
        });
        slowed.collect()
    }

    /// Describes broken links, nodes that are behind, replicas with other data, replicas that this version cannot continue,
    /// missing replicas, and locks that stay.
    fn faults(&self) -> Vec<String> {
        let mut faults = broken_links(&self.statuses().collect());
        faults.iter_mut().for_each(|fault| fault.push_str("; see docs/monitoring.md#ringkvlinkbroken"));
        for (id, (_, status)) in &self.nodes {
            let why = status.iter().flat_map(cores).find_map(|core| core["catching_up"].as_str());
            let starting = why.map(|why| format!("node {id} has not caught up since its start: {why}"));
            faults.extend(starting.or_else(|| {
                let behind = Backlog::of(status.as_ref().ok()?)?.behind()?;
                Some(format!("node {id} is {behind}; see docs/monitoring.md#ringkvnodebehind"))
            }));
        }
        for (id, replica) in
            self.nodes.iter().flat_map(|(id, (_, status))| replicas(status).map(move |it| (id, it)))
        {
            let shard = field(replica, "shard");
            let differing = replica["differing"].as_array().into_iter().flatten().filter_map(Value::as_u64);
            for node in differing {
                faults.push(format!(
                    "shard {shard}: the data of node {node} differs from that of other nodes; see docs/recovery.md"
                ));
            }
            if replica["damaged"] == true {
                faults.push(format!(
                    "shard {shard}: data on the disk of node {id} is damaged; check the disk; if this stays, see docs/recovery.md"
                ));
            }
            if replica["halted"] == true {
                faults.push(format!(
                    "shard {shard}: node {id} has stopped at an entry that it cannot apply, or waits for a new database; its log says why; see docs/recovery.md"
                ));
            }
        }
        faults.extend(self.missing_replicas());
        faults.extend(self.old_locks());
        faults
    }

    /// Describes the feature level of the cluster, and the nodes that keep it from rising.
    fn level(&self) -> String {
        // A node of this version reports at least the floor, also in a cluster that is below it.
        let levels = || self.statuses().map(|(_, status)| field(status, "level"));
        let level =
            levels().find(|level| (1..u64::from(FLOOR.0)).contains(level)).or(levels().max()).unwrap_or(0);
        let newest = self.statuses().map(|(_, status)| field(status, "level_supported")).max().unwrap_or(0);
        let behind = |(id, (_, status)): (&u64, &(String, Result<Value, String>))| {
            let supported = status.as_ref().map_or(0, |status| field(status, "level_supported"));
            (supported < newest).then(|| id.to_string())
        };
        let behind: Vec<String> = self.nodes.iter().filter_map(behind).collect();
        match newest <= level || behind.is_empty() {
            _ if (1..u64::from(FLOOR.0)).contains(&level) => format!(
                "feature level {level}; this version can replace such nodes only if all of them are stopped: see docs/upgrades.md"
            ),
            true => format!("feature level {level}"),
            false => format!(
                "feature level {level}; it rises to {newest} when these nodes are upgraded, running, and not limited by cluster.level_max: {}",
                behind.join(", ")
            ),
        }
    }

    fn json(&self) -> Value {
        let nodes: Vec<Value> = self
            .nodes
            .iter()
            .map(|(id, (address, status))| match status {
                Ok(status) => {
                    let leads = self.leads_per_core(*id, status);
                    json!({"id": id, "address": address, "up": true, "leads_per_core": leads, "status": status})
                }
                Err(error) => json!({"id": id, "address": address, "up": false, "error": error}),
            })
            .collect();
        let shards: Vec<Value> = self
            .shards
            .iter()
            .map(|shard| {
                let leader = self.leaders.get(shard).map(|(node, _)| node);
                json!({"id": shard, "leader": leader, "members": self.members(*shard)})
            })
            .collect();
        json!({"well": self.is_well(), "faults": self.faults(), "slowed": self.slowed(), "catch_ups": self.catch_ups(),
            "survives_failures": self.survived_failures(), "advice": self.advice(), "backup": self.backup_json(),
            "contention": self.contention(), "nodes": nodes, "shards": shards})
    }

    /// Returns the number of user shards that each core of a node leads.
    fn leads_per_core(&self, node: u64, status: &Value) -> Vec<usize> {
        let leads = |replica: &&Value| {
            let shard = u32::try_from(field(replica, "shard")).unwrap_or(u32::MAX);
            shard != META_SHARD && self.leaders.get(&shard).is_some_and(|(leader, _)| *leader == node)
        };
        cores(status)
            .map(|core| core["shards"].as_array().into_iter().flatten().filter(leads).count())
            .collect()
    }

    /// Returns the nodes with a replica of a shard, as reported by its leader; empty if there is no leader.
    fn members(&self, shard: u32) -> Vec<u64> {
        let reported = self.leaders.get(&shard).and_then(|(node, _)| self.replica(*node, shard));
        let nodes = reported.and_then(|replica| replica["members"].as_array());
        nodes.into_iter().flatten().filter_map(Value::as_u64).collect()
    }

    fn print(&self) {
        println!(
            "{:>5}  {:<22} {:>6} {:>8} {:>12} {:>10} {:>10}  leads per core",
            "node", "address", "leads", "replicas", "requests", "log MiB", "backlog s"
        );
        for (id, (address, status)) in &self.nodes {
            // Like `admin map`, the counts leave out the meta shard.
            let leads =
                self.leaders.iter().filter(|(shard, (node, _))| **shard != META_SHARD && node == id).count();
            match status {
                Ok(status) => {
                    let total = |path: &str| {
                        cores(status)
                            .map(|core| core.pointer(path).and_then(Value::as_u64).unwrap_or(0))
                            .sum::<u64>()
                    };
                    let per_core: Vec<String> =
                        self.leads_per_core(*id, status).iter().map(usize::to_string).collect();
                    println!(
                        "{id:>5}  {address:<22} {leads:>6} {:>8} {:>12} {:>10} {:>10}  {}",
                        replicas_of(status).filter(|it| field(it, "shard") != u64::from(META_SHARD)).count(),
                        total("/counters/requests"),
                        total("/wal_disk_bytes") >> 20,
                        Backlog::of(status).map_or("-".to_owned(), |it| {
                            format!("{:.2}", Duration::from_millis(it.ms).as_secs_f64())
                        }),
                        per_core.join(" ")
                    );
                }
                Err(error) => println!("{id:>5}  {address:<22} down: {error}"),
            }
        }
        println!(
            "{:>5}  {:>6} {:>6}  {:<12}  {:<}",
            "shard", "leader", "term", "replicas on", "applied / committed on each node"
        );
        for shard in &self.shards {
            let (leader, term) = match self.leaders.get(shard) {
                Some((leader, term)) => (leader.to_string(), term.to_string()),
                None => ("none".to_owned(), "-".to_owned()),
            };
            let progress: Vec<String> = self
                .copies_of(*shard)
                .map(|(id, replica)| {
                    format!("{id}: {}/{}", field(replica, "applied"), field(replica, "committed"))
                })
                .collect();
            let members: Vec<String> = self.members(*shard).iter().map(u64::to_string).collect();
            let members = if members.is_empty() { "-".to_owned() } else { members.join(",") };
            println!("{shard:>5}  {leader:>6} {term:>6}  {members:<12}  {}", progress.join("  "));
        }
        println!("{}\n{}", self.level(), self.redundancy());
        self.backup_line().iter().chain(&self.advice()).for_each(|line| println!("{line}"));
        self.catch_ups().iter().for_each(|line| println!("{line}"));
        self.contention().iter().for_each(|line| println!("{line}"));
        self.slowed().iter().chain(&self.faults()).for_each(|line| println!("{line}"));
    }
}

fn cores(status: &Value) -> impl Iterator<Item = &Value> {
    status["cores"].as_array().into_iter().flatten()
}

fn replicas_of(status: &Value) -> impl Iterator<Item = &Value> {
    cores(status).flat_map(|core| core["shards"].as_array().into_iter().flatten())
}

fn replicas(status: &Result<Value, String>) -> impl Iterator<Item = &Value> {
    status.iter().flat_map(replicas_of)
}

fn field(value: &Value, name: &str) -> u64 {
    value[name].as_u64().unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the report of a leader of an earlier release, and of node 2 with this backlog.
    fn report(backlog: &Backlog) -> Report {
        let leader = json!({"cores": [{"shards": [{"shard": 0, "role": "leader", "term": 1}]}]});
        let nodes = [(1, leader), (2, json!({"backlog": backlog}))];
        Report::new(vec![0], nodes.map(|(id, status)| (id, (String::new(), Ok(status)))).into())
    }

    #[test]
    fn slowed_writes_are_named_but_no_fault() {
        let json = report(&Backlog { ms: 250, behind_ms: None, slowed_by: ["apply".into()].into() }).json();
        assert_eq!(json["well"], true);
        assert_eq!(
            json["slowed"],
            json!(["node 2 slows writes down (apply); see docs/recovery.md#slowed-writes"])
        );
    }

    #[test]
    fn node_that_is_seconds_behind_is_a_fault() {
        let report = report(&Backlog { ms: 7_400, behind_ms: Some(7_400), ..Backlog::default() });
        assert!(!report.is_well());
        assert_eq!(report.faults(), ["node 2 is 7 s behind; see docs/monitoring.md#ringkvnodebehind"]);
    }
}
