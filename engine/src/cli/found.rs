//! `ringkv found`: gives one node the permission to found a new cluster.

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Result;
use clap::Args;
use engine_node::config::Config;
use engine_node::data_dir::permission::{self, PermissionError};

use super::Declined;
use super::node_dir::NodeDir;

#[derive(Debug, Args)]
#[group(required = true, multiple = false)]
pub struct Found {
    /// The configuration file of the node.
    #[arg(long, value_parser = super::path())]
    config: Option<PathBuf>,
    /// The directory of the node, as `ringkv serve --data` gets it.
    #[arg(long, value_name = "DIR", value_parser = super::path())]
    data: Option<PathBuf>,
}

impl Found {
    pub(super) fn run(self) -> Result<ExitCode> {
        let dir = match &self.data {
            Some(dir) => NodeDir::new(dir)?.data_dir()?,
            None => Config::load(&self.config.expect("clap requires it without --data"))?.node.data_dir,
        };
        match permission::give(&dir, permission::LISTEN) {
            Err(error @ PermissionError::HasData(_)) => return Err(Declined(error.to_string()).into()),
            given => given?,
        }
        println!(
            "the node with the data directory {} may found a cluster, once; it does so when all nodes of its \
             configuration run, unless an existing cluster claims it",
            dir.display()
        );
        Ok(ExitCode::SUCCESS)
    }
}
