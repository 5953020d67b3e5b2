//! `ringkv demo`: runs a small cluster on this machine, each node as a process of its own, until it is interrupted.

mod directory;
mod guide;
mod nodes;

use std::io::{ErrorKind, Write};
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};
use clap::Args;
use engine_node::config::Config;
use engine_node::data_dir::map_file;
use engine_node::host::signals::{self, Blocked};
use engine_node::host::{self, examine, files};
use toml_edit::DocumentMut;

use super::node_dir::NodeDir;
use super::profiles::DemoProfile;
use super::settings::{self, Node, PORT, Settings, set};
use directory::Directory;
use nodes::Nodes;

const NODES: u16 = 3;
const SHARDS: u32 = 8;
const REPLICAS_MAX: u16 = 3;
const MIB: u32 = 1 << 20;
/// Disk space of an empty node. One more share must stay free, or the nodes refuse writes.
const NODE_MIB: u64 = 190;
/// The sizes that differ from the shipped configuration. A segment still has room for the largest write.
const SIZES_MIB: [(&str, &str, u32); 7] = [
    ("wal", "segment_bytes", 33),
    ("wal", "retain_bytes", 132),
    ("wal", "cache_bytes", 32),
    ("storage", "cache_bytes", 64),
    ("storage", "write_buffer_bytes", 32),
    ("storage", "free_bytes_min", 96),
    ("limits", "client_bytes_max", 128),
];
/// Time to wait for the ports of nodes that have just ended: the kernel releases them together with their io_uring rings.
const PORT_FREE_MAX: Duration = Duration::from_secs(2);

#[derive(Debug, Args)]
pub struct Demo {
    /// The number of nodes, from 1 to 9. Default: 3, or as many as the directory of --data has.
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..=9))]
    nodes: Option<u16>,
    /// Keep the data in this directory, and continue with the data that is there. Default: a temporary directory.
    #[arg(long, value_name = "DIR", value_parser = super::path())]
    data: Option<PathBuf>,
    /// Add this number, up to 736, to all ports. Node I has the ports 7050+I (ringkv and the client libraries), 7060+I
    /// (other nodes), 62790+I (Redis), 8080+I (HTTP), and 63790+I and 64790+I (Redis clients of the namespaces).
    #[arg(long, env = "RINGKV_PORT_OFFSET", value_name = "N", default_value_t = 0)]
    #[arg(value_parser = clap::value_parser!(u16).range(..=736))]
    port_offset: u16,
}

impl Demo {
    pub(super) fn run(self) -> Result<ExitCode> {
        let hang_up = (!signals::is_ignored(libc::SIGHUP)).then_some(libc::SIGHUP);
        let ending: Vec<_> =
            [libc::SIGINT, libc::SIGTERM, libc::SIGQUIT].into_iter().chain(hang_up).collect();
        let signals = Blocked::new(&ending);
        host::raise_limits();
        let directory = Directory::claim(self.data.as_deref())?;
        let count = self.count(directory.path())?;
        let listed: Vec<Node> =
            (1..=count).map(|id| Node::local(id.into(), PORT - 1 + self.port_offset + id)).collect();
        wait_for_ports(&listed)?;
        let configs = configure(directory.path(), &listed)?;
        say(&format!("Starting {} node(s) in {} ...", configs.len(), directory.path().display()));
        let has_other_cluster = guide::has_other_cluster();
        let profile = DemoProfile::install(PORT + self.port_offset, &configs)
            .inspect_err(|error| say(&format!("The demo has no profile: {error:#}.")));
        let mut nodes = Nodes::start(configs)?;
        if nodes.wait_until_ready(&signals)? {
            say(&guide::text(&nodes.running(), self.data.is_some(), has_other_cluster));
            nodes.supervise(&signals)?;
        }
        if self.data.is_some() {
            say("Stopping the nodes ...");
            nodes.stop(&signals);
        }
        drop((nodes, profile));
        // The next command may want these ports. If another process has taken one already, that is no error.
        let _ = wait_for_ports(&listed);
        let path = directory.path().display().to_string();
        directory.close()?;
        say(&match self.data {
            Some(_) => format!("The demo has stopped. Its data stays in {path}."),
            None => "The demo has stopped, and its data is removed.".to_owned(),
        });
        Ok(ExitCode::SUCCESS)
    }

    /// Returns the number of nodes. For a new cluster, also checks that the disk has room for them.
    fn count(&self, dir: &Path) -> Result<u16> {
        let Some(earlier) = node_dir(dir, 1)?.read()? else {
            let count = self.nodes.unwrap_or(NODES);
            let (free, needed) = (files::space(dir)?.free >> 20, NODE_MIB * u64::from(count + 1));
            ensure!(
                free >= needed,
                "{count} node(s) need {needed} MiB, but the disk of {} has only {free} MiB free; give a directory on \
                 another disk with --data",
                dir.display()
            );
            return Ok(count);
        };
        let count = u16::try_from(earlier.config.cluster.nodes.len())?;
        ensure!(
            self.nodes.is_none_or(|wanted| wanted == count),
            "{} has a demo with {count} node(s); leave out --nodes, or choose another directory",
            dir.display()
        );
        Ok(count)
    }
}

fn node_dir(dir: &Path, id: u64) -> Result<NodeDir> {
    NodeDir::new(&dir.join(format!("node-{id}")))
}

/// Writes the configurations, and returns those of the nodes that have not left the cluster.
fn configure(dir: &Path, listed: &[Node]) -> Result<Vec<Config>> {
    let has_direct_io = examine::has_direct_io(dir);
    // A smaller demo chooses no number, so its replicas rise if nodes join.
    let replicas = (listed.len() >= usize::from(REPLICAS_MAX)).then_some(REPLICAS_MAX.into());
    let mut configs = Vec::new();
    for node in listed {
        let own = node_dir(dir, node.id)?;
        let settings = Settings {
            nodes: listed.to_vec(),
            id: Some(node.id),
            cluster: Some("demo".to_owned()),
            shards: Some(SHARDS),
            replicas,
            ..Settings::default()
        };
        let mut document = match own.read()? {
            Some(earlier) => own.next(&earlier, &settings)?,
            None => own.first(small(), &settings)?,
        };
        if !has_direct_io {
            set(&mut document, "wal", "io", "buffered");
        }
        let config = own.write(&document)?;
        // The node itself reports a map that cannot be read.
        let map = map_file::read(&config.node.data_dir).ok().flatten();
        if map.is_none_or(|map| map.node(node.id).is_some()) {
            configs.push(config);
        }
    }
    Ok(configs)
}

/// Returns a configuration with small files and caches.
fn small() -> DocumentMut {
    let mut document = settings::shipped();
    for (section, key, size) in SIZES_MIB {
        set(&mut document, section, key, i64::from(size * MIB));
    }
    set(&mut document, "wal", "pool_min", 2);
    set(&mut document, "wal", "pool_max", 2);
    document
}

/// Waits until all ports are free. The nodes check that too, but meanwhile another cluster would answer in their place.
fn wait_for_ports(listed: &[Node]) -> Result<()> {
    let begun = Instant::now();
    for port in listed.iter().flat_map(Node::ports) {
        while let Err(error) = TcpListener::bind(("127.0.0.1", port)) {
            if error.kind() != ErrorKind::AddrInUse {
                bail!("cannot listen on 127.0.0.1:{port}: {error}");
            }
            ensure!(
                begun.elapsed() < PORT_FREE_MAX,
                "another process, perhaps another demo, listens on 127.0.0.1:{port}; stop it, or move all ports with \
                 --port-offset, such as by 100"
            );
            std::thread::sleep(Duration::from_millis(20));
        }
    }
    Ok(())
}

/// Prints a line. A failed write is ignored, because the demo must still clean up after its terminal has closed.
fn say(line: &str) {
    let _ = writeln!(std::io::stdout(), "{line}");
}
