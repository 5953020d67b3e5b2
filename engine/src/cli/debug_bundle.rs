//! `ringkv debug-bundle`: one archive with the state of all nodes, for a bug report.
//!
//! The command is needed most when the cluster is broken. So it asks all nodes at the same time, and a part that cannot be
//! collected becomes a line in the archive's README.txt, never an error.
//!
//! Invariant: the archive contains no secret, key or value. Logs, the slow log and the busiest keys name keys, so they
//! are not collected.

mod configuration;

use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, Stdio};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result, anyhow, ensure};
use clap::Args;
use engine_node::cluster::placement;
use engine_node::width::u64_of;
use flate2::Compression;
use flate2::write::GzEncoder;
use futures_lite::future::zip;
use net::protocol::ClusterOp;
use net::tokio::Client;
use net::{ClientConfig, ClusterMap, NodeInfo};
use serde::Serialize;

use super::files::Sink;
use super::{Cluster, executor, http, text};
use configuration::Configuration;

#[derive(Debug, Args)]
pub struct DebugBundle {
    /// The archive to write (tar and gzip), or `-` for standard output. Default: ringkv-debug-DATE-TIME.tar.gz.
    #[arg(value_parser = super::path())]
    file: Option<PathBuf>,
    /// The configuration file of the node on this machine. Adds the configuration without its secrets, and the findings
    /// of `ringkv doctor`. Also gives the default for --endpoints, and the credentials if no profile has any.
    #[arg(long, value_parser = super::path())]
    config: Option<PathBuf>,
    /// Seconds between the two samples of the metrics. Their difference shows the rates.
    #[arg(long, value_name = "SECONDS", default_value_t = 5, value_parser = super::seconds(1..=3600))]
    interval: u64,
    /// Replace an existing file.
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    cluster: Cluster,
}

/// One file of the archive: its path, and its content or the reason why it is missing.
struct Part {
    path: String,
    content: Result<Vec<u8>>,
}

impl Part {
    fn new(path: impl Into<String>, content: Result<Vec<u8>>) -> Part {
        Part { path: path.into(), content }
    }

    /// Returns a line that says why the part is missing; `None` if it is not.
    fn problem(&self) -> Option<String> {
        // The reason may quote a node, and is shown on a terminal.
        let why = text::printable(format!("{:#}", self.content.as_ref().err()?).as_bytes());
        Some(format!("{} is missing: {why}", self.path))
    }
}

impl DebugBundle {
    /// Writes the archive. The exit code is 1 if no node answered.
    pub(super) async fn run(self) -> Result<ExitCode> {
        let DebugBundle { file, config, interval, force, cluster } = self;
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let time = text::utc(now.as_secs() * 1000);
        let name = format!("ringkv-debug-{}", time.replace(['-', ':'], "").replace(' ', "-"));
        let configuration = config.as_deref().map(Configuration::read).transpose()?;
        let listed: Vec<NodeInfo> =
            configuration.iter().flat_map(Configuration::nodes).map(placement::node_info).collect();
        let access = client_config(cluster, configuration.as_ref(), &listed)?;
        let sink = Sink::open(Some(&file.unwrap_or_else(|| format!("{name}.tar.gz").into())), force)?;
        ensure!(
            !sink.is_terminal(),
            "an archive is binary and is not written to a terminal; give a file name, or redirect the output"
        );
        eprintln!("collecting for at least {interval} s");
        let mut parts = collect(access, listed, Duration::from_secs(interval)).await;
        let has_answers = parts.iter().any(|part| part.content.is_ok());
        parts.extend(configuration.map(|it| Part::new("local/ringkv.toml", it.without_secrets())));
        parts.extend(config.map(|path| Part::new("local/doctor.txt", doctor(&path))));
        parts.insert(0, Part::new("README.txt", Ok(readme(&parts, &time, interval).into_bytes())));
        sink.writer()
            .and_then(|writer| write_archive(writer, &name, now.as_secs(), &parts))
            .context("cannot write the archive")?;
        let written = sink.finish()?;
        parts.iter().filter_map(Part::problem).for_each(|problem| eprintln!("{problem}"));
        eprintln!("wrote {written}; it contains addresses and paths, but no secrets, keys or values");
        Ok(ExitCode::from(u8::from(!has_answers)))
    }
}

/// Returns the addresses and credentials. On a node's machine there is often no profile, so the configuration stands in.
fn client_config(
    mut cluster: Cluster,
    configuration: Option<&Configuration>,
    listed: &[NodeInfo],
) -> Result<ClientConfig> {
    if cluster.endpoints.is_empty() {
        cluster.endpoints = listed.iter().map(|node| node.binary_addr.clone()).collect();
    }
    let mut access = cluster.client_config()?;
    let given = &access.credentials;
    if given.tls.is_none()
        && given.secret.is_none()
        && given.login.is_none()
        && let Some(own) = configuration.and_then(Configuration::credentials)
    {
        access.credentials = own;
    }
    Ok(access)
}

/// Collects the parts that come from the cluster. Without a cluster map, it asks the HTTP ports of the `listed` nodes: those
/// answer even while a node starts.
async fn collect(access: ClientConfig, listed: Vec<NodeInfo>, interval: Duration) -> Vec<Part> {
    let connected = Client::connect(access.clone()).await;
    let map = connected.as_ref().map(|client| without_users(client.cluster_map()));
    let nodes = map.as_ref().map_or(listed, |map| map.nodes.clone());
    let mut parts = vec![Part::new("map.json", map.map_err(|error| error.clone().into()).and_then(json))];
    let client = connected.ok();
    let of_nodes = nodes.into_iter().map(|node| of_node(client.clone(), access.clone(), node, interval));
    let of_cluster = async { Some(Part::new("placement.json", placement_of(client.as_ref()?).await)) };
    let (of_cluster, of_nodes) = zip(of_cluster, executor::together(of_nodes)).await;
    parts.extend(of_cluster.into_iter().chain(of_nodes.into_iter().flatten()));
    parts
}

/// The users' rules contain password hashes and key patterns.
fn without_users(map: ClusterMap) -> ClusterMap {
    ClusterMap { users: Default::default(), settings: Default::default(), ..map }
}

/// Returns the moves and silent nodes, as the leader of the meta shard sees them.
async fn placement_of(client: &Client) -> Result<Vec<u8>> {
    let mut account = client.cluster(ClusterOp::Map { epoch: None }).await?;
    account.map = account.map.map(without_users);
    account.users.clear();
    json(account)
}

async fn of_node(
    client: Option<Client>,
    access: ClientConfig,
    node: NodeInfo,
    interval: Duration,
) -> Vec<Part> {
    let part = |file: &str, content| Part::new(format!("node-{}/{file}", node.id), content);
    let get = async |path: &str| {
        let address = node.http_addr.as_deref().context("the node has no HTTP port (listen.http)")?;
        http::get(address, path, &access).await.with_context(|| address.to_owned())
    };
    let metrics = async || get("/metrics").await?.success();
    // The second sample does not wait for the first, which may take the whole timeout.
    let later = async {
        executor::pause(interval).await;
        metrics().await
    };
    let status = async { Some(status_of(client.as_ref()?, &node.binary_addr).await) };
    let ((status, ready), (first, second)) = zip(zip(status, get("/ready")), zip(metrics(), later)).await;
    let mut parts = Vec::from_iter(status.map(|status| part("status.json", status)));
    parts.extend([
        part("ready.json", ready.map(|response| response.body)),
        part("metrics-1.txt", first),
        part("metrics-2.txt", second),
    ]);
    parts
}

async fn status_of(client: &Client, address: &str) -> Result<Vec<u8>> {
    json(serde_json::from_slice::<serde_json::Value>(&client.status(address).await?)?)
}

fn json(value: impl Serialize) -> Result<Vec<u8>> {
    Ok((serde_json::to_string_pretty(&value)? + "\n").into_bytes())
}

/// Returns the output of `ringkv doctor`. Its errors are left out, because they may quote any line of the configuration.
fn doctor(config: &Path) -> Result<Vec<u8>> {
    let mut command = Command::new(std::env::current_exe()?);
    let output = command.arg("doctor").arg("--config").arg(config).stdin(Stdio::null()).output()?;
    match output.status.code() {
        Some(0 | 1) => Ok(output.stdout),
        _ => Err(anyhow!("the check failed; `ringkv doctor --config {}` shows why", config.display())),
    }
}

fn readme(parts: &[Part], time: &str, interval: u64) -> String {
    let problems: String = parts.iter().filter_map(Part::problem).map(|problem| problem + "\n").collect();
    format!(
        "RingKV debug bundle, collected at {time} UTC by ringkv {}\n\n\
         map.json               the cluster map, as the first node that answered knows it\n\
         placement.json         moves, stuck shards and silent nodes, as the leader of the meta shard sees them\n\
         node-N/status.json     the version of the node, and the state of its cores and replicas\n\
         node-N/ready.json      its answer to /ready\n\
         node-N/metrics-*.txt   two samples of its metrics, {interval} s apart\n\
         local/ringkv.toml      with --config: the configuration, without comments and secrets\n\
         local/doctor.txt       with --config: the findings of `ringkv doctor`; a running node uses its ports and disk space\n\n\
         {}",
        build_version::text!(),
        if problems.is_empty() { "Nothing is missing.\n" } else { &problems }
    )
}

/// Writes the parts that exist into the directory `name` of a compressed archive.
fn write_archive(writer: impl Write, name: &str, time_s: u64, parts: &[Part]) -> io::Result<()> {
    let mut archive = tar::Builder::new(GzEncoder::new(writer, Compression::default()));
    for Part { path, content } in parts {
        let Ok(content) = content else { continue };
        let mut header = tar::Header::new_gnu();
        header.set_size(u64_of(content.len()));
        header.set_mode(0o644);
        header.set_uid(0);
        header.set_gid(0);
        header.set_mtime(time_s);
        archive.append_data(&mut header, format!("{name}/{path}"), content.as_slice())?;
    }
    archive.into_inner()?.finish()?.flush()
}
