//! `ringkv cert`: issues and renews certificates. It changes only files; running nodes load them by themselves.

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Result, anyhow, ensure};
use clap::{Args, Subcommand};
use engine_node::access::authority::CERTIFICATE_DAYS;
use engine_node::access::users;
use net::credentials::Subject;
use net::notation;

use super::setup_dir::SetupDir;

#[derive(Debug, Subcommand)]
pub enum Cert {
    /// Replace all certificates and their keys. The old ones stay valid until they expire.
    Renew {
        #[command(flatten)]
        issue: Issue,
        /// Make the certificates of the nodes valid for this host name or IP address too.
        #[arg(long = "host", value_name = "HOST", value_parser = notation::host)]
        hosts: Vec<String>,
    },
    /// Write a profile with a certificate for a user. `ringkv user add` gives the user its permissions.
    User {
        #[command(flatten)]
        issue: Issue,
        /// The name of the user.
        name: String,
    },
    /// Begin to replace the authority: create a new one, which is trusted alongside the old one.
    NewAuthority {
        /// The directory written by `ringkv init --out`.
        #[arg(value_parser = super::path())]
        dir: PathBuf,
    },
    /// Stop trusting the old authority, and all certificates that it has signed.
    DropOldAuthority {
        /// The directory written by `ringkv init --out`.
        #[arg(value_parser = super::path())]
        dir: PathBuf,
    },
}

#[derive(Debug, Args)]
pub struct Issue {
    /// The directory written by `ringkv init --out`.
    #[arg(value_parser = super::path())]
    dir: PathBuf,
    /// The number of days for which the certificates are valid.
    #[arg(long, default_value_t = CERTIFICATE_DAYS, value_parser = days)]
    days: u32,
}

fn days(argument: &str) -> Result<u32, String> {
    let days = u32::try_from(notation::time_in(argument, Duration::from_secs(24 * 60 * 60))?);
    days.ok().filter(|days| (1..=3650).contains(days)).ok_or_else(|| "give 1 to 3650 days".to_owned())
}

impl Cert {
    pub(super) fn run(self) -> Result<ExitCode> {
        match self {
            Cert::Renew { issue: Issue { dir, days }, hosts } => {
                for dir in SetupDir(dir).renew(&hosts, days)? {
                    println!("renewed {}", dir.display());
                }
                println!("copy the *.pem files to their nodes and users; nodes load them without a restart");
            }
            Cert::User { issue: Issue { dir, days }, name } => {
                users::check_name(&name).map_err(|why| anyhow!(why))?;
                let setup = SetupDir(dir);
                ensure!(
                    setup.has_tls(),
                    "{} has no ca.pem; use the directory that `ringkv init --out` wrote for a cluster with TLS",
                    setup.0.display()
                );
                let folder = format!("user-{}", name.replace('/', "-"));
                let dir = setup.add(&folder, &Subject::User(name), Vec::new(), &setup.endpoints()?, days)?;
                println!("wrote {0}; use it with --profile {0}", dir.display());
            }
            Cert::NewAuthority { dir } => {
                SetupDir(dir).begin_authority()?;
                println!(
                    "created a new authority; copy ca.pem to all nodes and clients, then run `ringkv cert renew`"
                );
            }
            Cert::DropOldAuthority { dir } => {
                SetupDir(dir).drop_old_authorities()?;
                println!("only the new authority is trusted now; copy ca.pem to all nodes and clients");
            }
        }
        Ok(ExitCode::SUCCESS)
    }
}
