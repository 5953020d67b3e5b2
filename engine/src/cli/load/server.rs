//! `ringkv load redis://HOST`: checks a running Redis or Valkey, copies it as a replica would, follows its writes, and compares it
//! with the cluster.
//!
//! ```text
//!   connection   one connection to a server         steps       what its snapshot and its writes become
//!   receive      the thread that reads a master     spool       what it has read, in memory or in a file
//!   feed         the thread that decodes that       target      the holds and the programs in the cluster
//!   follow       what is copied, and how far        lag         the report of the progress
//!   masters      their state and their offsets      note        the record of a move, and its end
//!   libraries    which functions are copies         late        the writes that forbid the end
//! ```

mod check;
mod compare;
mod connection;
mod feed;
mod follow;
mod lag;
mod late;
mod libraries;
mod masters;
mod note;
mod receive;
mod spool;
mod steps;
mod target;

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context, Result, anyhow, bail};
use clap::Args;
use net::credentials::{Tls, TlsFiles, read_secret};
use net::protocol::NAMESPACES;
use url::Url;

use super::Load;
use super::part::{Limits, Redirection};
use super::selection::Selection;
use super::snapshot::Rules;
use crate::cli::database::{Database, Space};
use crate::cli::{Declined, Usage, executor, path};
pub(super) use connection::Interrupted;
use connection::{SILENCE_MAX, Source};

const SCHEMES: [&str; 4] = ["redis", "rediss", "valkey", "valkeys"];
const PASSWORD_VARIABLE: &str = "RINGKV_SOURCE_PASSWORD";
/// Where Linux distributions keep the public authorities.
const SYSTEM_AUTHORITIES: [&str; 3] =
    ["/etc/ssl/certs/ca-certificates.crt", "/etc/pki/tls/certs/ca-bundle.crt", "/etc/ssl/cert.pem"];

/// The options for a running server.
#[derive(Debug, Default, PartialEq, Args)]
#[command(next_help_heading = "Moving from a running Redis (docs/move-from-redis.md)")]
pub(super) struct Options {
    /// Only report what would stop the copy, and what RingKV lacks of what the server uses. Exit code 1 if there is such an obstacle.
    #[arg(long, group = "task")]
    check: bool,
    /// After the copy, apply the server's writes until --finish. The same command continues after an interruption.
    #[arg(long, group = "task")]
    follow: bool,
    /// Only compare all keys, values, expiry times and libraries of the server with those of the cluster. Exit code 1 if they differ.
    #[arg(long, group = "task")]
    compare: bool,
    /// Apply the server's last writes, and end the move. Until then, the target databases refuse the writes of other clients. Exit
    /// code 1 if clients still write to the server.
    #[arg(long, group = "task")]
    finish: bool,
    /// Give up the move into the database --namespace, by default 0. Its databases keep their keys, and take writes again. This
    /// needs no server and no URL.
    #[arg(long, group = "task")]
    abandon: bool,
    /// Delete the keys that the databases have in the cluster, and begin a new copy. Also replace libraries of the same name.
    #[arg(long, conflicts_with_all = ["check", "compare", "finish", "abandon"])]
    replace: bool,
    /// The file with the server's password, instead of the variable RINGKV_SOURCE_PASSWORD.
    #[arg(long, value_name = "FILE", value_parser = path())]
    source_password_file: Option<PathBuf>,
    /// The authority of the server's certificate; by default those of this system.
    #[arg(long, value_name = "FILE", value_parser = path())]
    source_ca: Option<PathBuf>,
    /// The certificate with which to connect to the server.
    #[arg(long, value_name = "FILE", value_parser = path(), requires = "source_key")]
    source_cert: Option<PathBuf>,
    /// The key of that certificate.
    #[arg(long, value_name = "FILE", value_parser = path(), requires = "source_cert")]
    source_key: Option<PathBuf>,
}

/// Which databases of the server go where.
#[derive(Clone, Copy, Debug, Default, serde::Serialize, serde::Deserialize)]
struct Scope {
    is_sharded: bool,
    /// The only database that is copied, and its number in the cluster.
    only: Option<(u8, u8)>,
    /// True if the user has not chosen that database, so that the keys of another one must not be left out.
    #[serde(skip)]
    refuses_others: bool,
    /// True if the data of modules that belong to no key are left out.
    #[serde(skip)]
    skips_module_data: bool,
}

fn usage(text: impl Into<String>) -> anyhow::Error {
    anyhow!(Usage(text.into()))
}

fn declined(why: String) -> anyhow::Error {
    anyhow!(Declined(why))
}

impl Options {
    /// Returns the URL that is given in place of a file. No error repeats it, because it may have a password.
    pub fn url(&self, file: Option<&Path>) -> Result<Option<Url>> {
        let file = file.or(self.abandon.then_some(Path::new("redis://unused")));
        let text = file.and_then(Path::to_str).unwrap_or_default().trim();
        let scheme = text.split_once("://").map(|(scheme, _)| scheme.to_ascii_lowercase());
        if !scheme.is_some_and(|scheme| SCHEMES.contains(&&scheme[..])) {
            let is_for_file = *self == Options::default();
            return if is_for_file {
                Ok(None)
            } else {
                Err(usage("these options need a server: give redis://HOST:PORT"))
            };
        }
        let url = Url::parse(text)
            .map_err(|error| usage(format!("the URL is not redis://[USER@]HOST[:PORT]: {error}")))?;
        if url.password().is_some() || url.query().is_some() {
            return Err(usage(format!(
                "the URL must have no password or options, because every user of this machine could read them; put the password \
                 into the variable {PASSWORD_VARIABLE}, or give --source-password-file"
            )));
        }
        Ok(Some(url))
    }

    fn source(&self, url: &Url) -> Result<Source> {
        let host = url.host_str().ok_or_else(|| usage("the URL names no host"))?;
        let user = percent_encoding::percent_decode_str(url.username()).decode_utf8_lossy().into_owned();
        let password = match &self.source_password_file {
            Some(file) => Some(read_secret(file)?),
            None => std::env::var(PASSWORD_VARIABLE).ok().filter(|it| !it.is_empty()),
        };
        let tls = if ["rediss", "valkeys"].contains(&url.scheme()) {
            let system = || SYSTEM_AUTHORITIES.iter().map(PathBuf::from).find(|path| path.exists());
            let ca = self
                .source_ca
                .clone()
                .or_else(system)
                .context("this system has no authorities; give --source-ca")?;
            Some(Tls::load(TlsFiles { ca, identity: self.source_cert.clone().zip(self.source_key.clone()) })?)
        } else if self.source_ca.is_some() || self.source_cert.is_some() {
            bail!(usage("certificates need TLS: begin the URL with rediss://"));
        } else {
            None
        };
        let address = format!("{host}:{}", url.port().unwrap_or(6379));
        Ok(Source { address, user, password, tls, silence_max: SILENCE_MAX })
    }
}

impl Scope {
    fn space(self) -> Space {
        if self.is_sharded { Space::Sharded } else { Space::OneShard }
    }

    /// True if both copy the same databases to the same places.
    fn matches(self, other: Scope) -> bool {
        (self.is_sharded, self.only) == (other.is_sharded, other.only)
    }

    /// Returns the databases of the cluster that the move owns.
    fn databases(self) -> Vec<Database> {
        let numbers = self.only.map_or(0..=NAMESPACES - 1, |(_, to)| to..=to);
        numbers.map(|namespace| Database { space: self.space(), namespace }).collect()
    }

    /// Returns the database of the cluster for one of the server; `None` if that is not copied.
    fn database(self, number: u64) -> Result<Option<Database>> {
        let namespace = match self.only {
            Some(_) if self.refuses_others && number != 0 => bail!(declined(several_databases(number))),
            Some((from, to)) => (u64::from(from) == number).then_some(to),
            None if number < u64::from(NAMESPACES) => u8::try_from(number).ok(),
            None => bail!(
                "the server uses database {number}, but RingKV has only the databases 0 to 15; run one move for each database, and \
                 give this one a free number, as in redis://HOST/{number} --namespace 5"
            ),
        };
        Ok(namespace.map(|namespace| Database { space: self.space(), namespace }))
    }

    fn rules(self, limits: Limits) -> Rules {
        let chosen = self.only.filter(|_| !self.refuses_others);
        let selection = chosen.map(|(from, _)| Selection::of(Database::sharded(from))).unwrap_or_default();
        let redirection = Redirection { space: Some(self.space()), namespace: self.only.map(|(_, to)| to) };
        Rules { selection, redirection, limits, is_replica: true }
    }
}

/// Says what to do about a further database of a Valkey cluster.
fn several_databases(number: u64) -> String {
    format!(
        "the server uses database {number}, but a move from a cluster takes one database; run one move for each, with URLs such as \
         redis://HOST/0 and redis://HOST/{number}"
    )
}

/// Does what the options say with the server of a URL.
pub(super) async fn run(load: &Load, url: &Url) -> Result<ExitCode> {
    let is_for_files = load.dry_run || load.rdb || load.resume || load.keep_existing;
    let Some(from) = load.selection.only_database().ok().filter(|_| !is_for_files) else {
        bail!(usage(
            "a server is copied in whole databases; --dry-run, --rdb, --resume, --keep-existing, --prefix and --key are for files"
        ));
    };
    let named =
        Some(url.path().trim_matches('/')).filter(|path| !path.is_empty()).map(str::parse::<u8>).transpose();
    let from = from.or(named.map_err(|_| usage("the path of the URL must be the number of a database"))?);
    if load.server.abandon {
        let namespace = load.namespace.or(from).unwrap_or(0);
        // The move of a Redis Cluster is sharded without that option.
        let spaces = [(false, !load.sharded && namespace < NAMESPACES), (true, !load.one_shard)];
        let scope = |is_sharded| Scope { is_sharded, only: Some((0, namespace)), ..Scope::default() };
        scope(!load.one_shard).databases()[0].checked()?;
        let scopes = Vec::from_iter(spaces.into_iter().filter(|it| it.1).map(|it| scope(it.0)));
        return note::abandon(load.cluster.clone().connect().await?, &scopes, load.output).await;
    }
    let source = load.server.source(url)?;
    let asked = source.clone();
    let is_cluster = executor::blocking(move || {
        let mut connection = asked.connect(&asked.address)?;
        connection.refuse_sentinel().and_then(|()| connection.is_cluster())
    })
    .await?;
    let only = match (from.or(is_cluster.then_some(0)), load.namespace) {
        (None, Some(_)) => {
            bail!(usage("--namespace takes one database: name it in the URL, as in redis://HOST/0"))
        }
        (from, to) => from.map(|from| (from, to.unwrap_or(from))),
    };
    let scope = Scope {
        is_sharded: load.sharded || (is_cluster && !load.one_shard),
        only,
        refuses_others: is_cluster && from.is_none(),
        skips_module_data: load.skip_unsupported,
    };
    let (first, output) = (scope.databases()[0].checked()?, load.output);
    if load.server.check {
        return executor::blocking(move || check::run(&source, is_cluster, scope, output)).await;
    }
    let connected = load.connect(first).await?;
    match load.server.compare {
        true => compare::run(&source, connected.0, scope, output).await,
        false => follow::run(source, connected, scope, &load.server, output).await,
    }
}
