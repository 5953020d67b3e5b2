//! `ringkv init --out`: the files of all nodes of a cluster, or of nodes that join it.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use engine_node::access::authority::CERTIFICATE_DAYS;
use engine_node::access::users;
use engine_node::config::{Address, Config};
use net::credentials::Subject;

use super::{Init, redis_advice, replica_advice, sizing};
use crate::cli::profiles;
use crate::cli::setup_dir::{self, ADMIN, SetupDir};

const CONFIG: &str = "ringkv.toml";
/// Every certificate of a node is valid for these hosts, so that clients on its machine can use them.
const LOOPBACK: [&str; 3] = ["localhost", "127.0.0.1", "::1"];

impl Init {
    pub(super) fn write_cluster(mut self, dir: PathBuf) -> Result<()> {
        let setup = SetupDir(dir);
        let joins = setup.0.join(ADMIN).exists();
        if joins && self.settings.cluster.is_none() {
            self.settings.cluster = Some(cluster_name(&setup.0)?);
        }
        let first = self.settings.nodes.first().map_or(1, |node| node.id);
        let config = Config::parse(&self.text(first, None)?, Path::new(CONFIG))?;
        let cluster = &config.cluster;
        let mut nodes = Vec::new();
        for node in &cluster.nodes {
            let name = format!("node-{}", node.id);
            ensure!(
                !setup.0.join(&name).exists(),
                "{} exists, and nothing was changed; give only new nodes, or use another directory",
                setup.0.join(&name).display()
            );
            let address: Address = node.binary.parse().map_err(anyhow::Error::msg)?;
            nodes.push((node.id, name, address));
        }
        self.warn_of_shared_data_dir(&config, &nodes);
        let tls = self.tls
            || self.settings.bind.is_some_and(|ip| !ip.is_loopback())
            || nodes.iter().any(|(.., address)| !address.is_loopback());
        let endpoints = if joins {
            ensure!(
                !tls || setup.has_tls(),
                "this cluster has no certificates, so new nodes must use loopback addresses and cannot use --tls"
            );
            setup.endpoints()?
        } else {
            setup.create(tls)?;
            cluster.nodes.iter().map(|node| node.binary.clone()).collect()
        };
        let join = if joins { format!(" --join {}", endpoints.join(",")) } else { String::new() };
        let sizing = self.size(&config, if joins { &endpoints } else { &[] });
        let mut commands = Vec::new();
        for (id, name, address) in nodes {
            let host = address.host();
            let hosts =
                LOOPBACK.into_iter().chain([host]).map(str::to_owned).chain(self.settings.hosts.clone());
            let dir = setup.add(&name, &Subject::Node(id), hosts.collect(), &endpoints, CERTIFICATE_DAYS)?;
            let mut text = self.text(id, sizing.as_ref())?;
            for (key, file) in setup.credential_files() {
                text = text.replacen(&format!("# {key} = {file:?}"), &format!("{key} = {file:?}  "), 1);
            }
            setup_dir::write(&dir, CONFIG, &text)?;
            commands.push(format!("  on {host}: ringkv serve --config {}{join}", dir.join(CONFIG).display()));
        }
        // Nothing is printed before all files exist: the process ends if the reader of its output is gone.
        let advice = if joins {
            // Later nodes and users get these addresses, and the first nodes may have left by then.
            let added = cluster.nodes.iter().map(|node| &node.binary);
            if let Err(error) = profiles::change(&setup.0.join(ADMIN), None, added) {
                eprintln!("ringkv: warning: {error:#}; add the new nodes to its endpoints");
            }
            String::new()
        } else {
            found_step(&setup, first)
                + &redis_advice(&config, tls)
                + &write_admin(&setup, &cluster.id, &endpoints)?
                + replica_advice(&config)
        };
        let report = sizing.map(|sizing| sizing.report).unwrap_or_default();
        print!(
            "{report}Copy the directory of each node to its machine, and start the node there:\n{}\n{advice}",
            commands.join("\n")
        );
        Ok(())
    }

    fn warn_of_shared_data_dir(&self, config: &Config, nodes: &[(u64, String, Address)]) {
        let shares_host = |(.., own): &(u64, String, Address)| {
            sizing::sharers(own, config.cluster.nodes.iter().map(|it| &it.binary)) > 1
        };
        if self.data_dir.as_ref().is_some_and(|dir| Path::new(dir).is_absolute())
            && nodes.iter().any(shares_host)
        {
            eprintln!(
                "ringkv: nodes on one machine cannot share a --data-dir; give each its own node.data_dir, or use a relative path"
            );
        }
    }
}

fn found_step(setup: &SetupDir, node: u64) -> String {
    let config = setup.0.join(format!("node-{node}")).join(CONFIG);
    format!(
        "Found the cluster once, on the machine of node {node}: ringkv found --config {}\n",
        config.display()
    )
}

/// Writes the administrator's profile. Returns what to tell the operator.
fn write_admin(setup: &SetupDir, cluster: &str, endpoints: &[String]) -> Result<String> {
    let dir =
        setup.add(ADMIN, &Subject::User(users::ADMIN.to_owned()), Vec::new(), endpoints, CERTIFICATE_DAYS)?;
    if !setup.has_tls() {
        return Ok(
            "The nodes authenticate each other with a cluster secret. Clients need no login; for TLS, use --tls.\n".to_owned()
        );
    }
    let profile = match setup.install(cluster) {
        Ok(installed) => format!(
            "Then run `ringkv status`. It uses the administrator's profile in {}.",
            installed.display()
        ),
        Err(why) => format!(
            "Then run `ringkv status --profile {}`. The profile was not installed: {why:#}.",
            dir.display()
        ),
    };
    Ok(format!(
        "{profile}\nKeep {} secret, and make a backup: you need it to add nodes and to renew certificates.\n",
        setup.0.display()
    ))
}

/// Returns the name of the cluster from the configuration of one of its nodes.
fn cluster_name(dir: &Path) -> Result<String> {
    const UNKNOWN: &str = "cannot find the name of the cluster; give it with --cluster";
    let files =
        fs::read_dir(dir)?.flatten().map(|entry| entry.path().join(CONFIG)).filter(|file| file.exists());
    // If all files are invalid, the error of one says why.
    let found = files.map(|file| Config::load(&file)).min_by_key(Result::is_err);
    Ok(found.context(UNKNOWN)?.context(UNKNOWN)?.cluster.id)
}
