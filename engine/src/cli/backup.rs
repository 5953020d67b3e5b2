//! `ringkv backup`: makes, lists, verifies and prunes backups. `engine_backup` has their format, and the decisions.

use std::fs::OpenOptions;
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use clap::{Args, Subcommand};
use engine_backup::catalog::Unrestorable;
use engine_backup::names::Mark;
use engine_backup::seal::Key;
use engine_backup::shipper::CUT_MS_MAX;
use engine_node::cluster::backup::wire::{Ask, Told};
use engine_node::cluster::backup::{Mode, Registration};
use futures_util::future::join_all;
use indicatif::BinaryBytes;
use net::client::Target;
use net::tokio::Client;
use net::{ClientError, notation};
use serde_json::json;

use super::{Cluster, Output, UNKNOWN, Usage, executor};
use location::{KeyFile, Location};
use time::instant;

pub(super) mod location;
mod process;
pub(super) mod time;
mod verify;

/// Time between two looks for the cut of a mark.
const MARK_PAUSE: Duration = Duration::from_secs(1);
/// Limit on the time for which `stop` waits for the last writes.
const STOP_WAIT: Duration = Duration::from_secs(20);

#[derive(Debug, Subcommand)]
pub enum Backup {
    /// Write a new key file. Keep a copy in another place: nothing can be restored without it.
    Key {
        /// The file, which must not exist.
        #[arg(value_parser = super::path())]
        file: PathBuf,
    },
    /// Store one instant of the cluster, and end.
    Create(process::Options),
    /// Store all writes as they happen, and prune, until `backup stop`. After an interruption it continues where it was.
    Run {
        #[command(flatten)]
        options: process::Options,
        #[command(flatten)]
        keep: Keep,
    },
    /// Name an instant between the start and the end of this command, which waits for the running backup.
    Mark(NewMark),
    /// Show the times and marks that can be restored. It reads only the names of the objects.
    List(Place),
    /// Read all objects, and check that they lead to every listed time. Exit code 1 if they do not.
    Verify {
        #[command(flatten)]
        place: Place,
        #[command(flatten)]
        key: KeyFile,
    },
    /// Delete the objects that only older times need.
    Prune {
        #[command(flatten)]
        place: Place,
        #[command(flatten)]
        keep: Keep,
        /// Only show what would be deleted.
        #[arg(long)]
        dry_run: bool,
    },
    /// End the backup of a cluster, after its last writes: its process exits, the nodes keep no entries for it, and its alert ends. The stored
    /// objects stay.
    Stop(Cluster),
}

#[derive(Debug, Args)]
pub struct Place {
    /// A folder, or s3://BUCKET/PREFIX. S3 takes AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY, AWS_REGION and AWS_ENDPOINT_URL
    /// from the environment.
    #[arg(value_parser = super::path())]
    url: PathBuf,
    /// Get the credentials for S3 from the cloud: from the role of this machine, container or service account.
    #[arg(long)]
    cloud_credentials: bool,
    /// The output format.
    #[arg(long, value_enum, default_value = "text")]
    output: Output,
}

#[derive(Debug, Args)]
pub struct Keep {
    /// How far before the newest instant all others stay restorable.
    #[arg(long, value_name = "TIME", default_value = "14d", value_parser = keep)]
    keep: Duration,
}

#[derive(Debug, Args)]
pub struct NewMark {
    #[command(flatten)]
    place: Place,
    /// The name, for `ringkv restore --until`. Pruning removes it with its instant.
    #[arg(value_parser = mark_name)]
    name: String,
    /// Seconds to wait for the backup, or a time with a unit.
    #[arg(long, default_value_t = 60, value_parser = super::seconds(1..=u64::from(u32::MAX)))]
    wait: u64,
    #[command(flatten)]
    cluster: Cluster,
}

impl Backup {
    pub(super) async fn run(self) -> Result<ExitCode> {
        match self {
            Backup::Key { file } => {
                let mut options = OpenOptions::new();
                let created = options.write(true).create_new(true).mode(0o600).open(&file);
                let written = created.and_then(|mut out| {
                    out.write_all(Key::generate().text().as_bytes()).and_then(|()| out.sync_all())
                });
                written.with_context(|| format!("cannot create {}", file.display()))?;
                println!(
                    "wrote {}; keep a copy in another place: nothing can be restored without it",
                    file.display()
                );
            }
            Backup::Create(options) => options.run(None).await?,
            Backup::Run { options, keep } => options.run(Some(keep.keep)).await?,
            Backup::Mark(mark) => return mark.run().await,
            Backup::List(place) => list(&place).await?,
            Backup::Verify { place, key } => return verify::run(&place, &key).await,
            Backup::Prune { place, keep, dry_run } => {
                let location = place.open()?;
                location.existing().await?;
                let objects = location.prune(&location.catalog().await?, keep.keep, dry_run).await?;
                let verb = if dry_run { "would delete" } else { "deleted" };
                place.output.show(&json!({ "objects": objects, "dry_run": dry_run }), || {
                    format!("{verb} {objects} objects")
                });
            }
            Backup::Stop(cluster) => stop(&cluster.connect().await?).await?,
        }
        Ok(ExitCode::SUCCESS)
    }
}

impl Place {
    fn open(&self) -> Result<Location> {
        Location::open(&self.url, self.cloud_credentials, false)
    }
}

async fn list(place: &Place) -> Result<()> {
    let location = place.open()?;
    let (descriptor, catalog) = (location.existing().await?, location.catalog().await?);
    let intervals = catalog.intervals();
    let marks = Vec::from_iter(
        catalog.marks.iter().filter(|mark| intervals.iter().any(|it| it.contains(&mark.wall_ms))),
    );
    let document = json!({
        "encrypted": descriptor.is_encrypted(),
        "bytes": catalog.bytes,
        "intervals": Vec::from_iter(intervals.iter().map(|it| json!({ "from_ms": it.start(), "until_ms": it.end() }))),
        "marks": Vec::from_iter(marks.iter().map(|mark| json!({ "name": mark.name, "ms": mark.wall_ms }))),
    });
    place.output.show(&document, || {
        let kind = if descriptor.is_encrypted() { "encrypted" } else { "not encrypted" };
        let mut lines = vec![format!("{location}: {}, {kind}", BinaryBytes(catalog.bytes))];
        lines.extend(intervals.iter().map(|it| format!("restorable: {}", time::interval(it))));
        lines.extend(intervals.is_empty().then(|| "nothing is restorable".to_owned()));
        lines.extend(marks.iter().map(|mark| format!("mark {}: {}", mark.name, instant(mark.wall_ms))));
        lines.join("\n")
    });
    if let Err(why @ Unrestorable::Lacks(_)) = catalog.find(None) {
        eprintln!("ringkv: warning: {}", time::unrestorable(&catalog, None, why));
    }
    Ok(())
}

/// Returns a time after which a cut has all writes that were acknowledged before this call.
async fn fresh_after_ms(client: &Client) -> Result<u64> {
    match Told::of(client.call(Target::Shard(1), Ask::Hold { ms: 0 }.op(1)).await?) {
        Some(Told::Held { wall_ms, .. }) => Ok(wall_ms + CUT_MS_MAX),
        _ => bail!(ClientError::UnexpectedAnswer),
    }
}

/// Lets a running backup store the last writes first: an operator may be about to move the cluster with it.
async fn stop(client: &Client) -> Result<()> {
    let map = client.fetch_cluster_map().await?;
    let reach_present = async {
        let fresh_ms = fresh_after_ms(client).await.ok()?;
        loop {
            let statuses = join_all(
                map.nodes.iter().map(|node| executor::within(MARK_PAUSE, client.status(&node.binary_addr))),
            );
            let statuses = statuses.await.into_iter().flatten().flatten();
            let mut statuses = statuses.flat_map(|json| serde_json::from_slice::<serde_json::Value>(&json));
            if statuses.any(|status| status["backup"]["restorable_ms"].as_u64() > Some(fresh_ms)) {
                return Some(());
            }
            executor::pause(MARK_PAUSE).await;
        }
    };
    let is_running = Registration::of(&map).is_some_and(|(it, _)| it.mode == Mode::Continuous);
    if is_running && executor::within(STOP_WAIT, reach_present).await.flatten().is_none() {
        eprintln!(
            "ringkv: warning: cannot confirm that the backup has the last writes; see `ringkv backup list`"
        );
    }
    client.cluster(Registration::op(None)).await?;
    println!("the cluster has no backup now");
    Ok(())
}

impl NewMark {
    async fn run(self) -> Result<ExitCode> {
        let (location, client) = (self.place.open()?, self.cluster.connect().await?);
        let descriptor = location.existing().await?;
        let registration =
            Registration::of(&client.fetch_cluster_map().await?).map(|(it, _)| (it.mode, it.backup));
        // The request fails first if the user may not see the registration.
        let fresh_ms = fresh_after_ms(&client).await?;
        if registration != Some((Mode::Continuous, descriptor.id)) {
            eprintln!(
                "ringkv: this cluster has no continuous backup to {location}; start one with `ringkv backup run`"
            );
            return Ok(ExitCode::from(1));
        }
        let end = Instant::now() + Duration::from_secs(self.wait);
        loop {
            let catalog = location.catalog().await?;
            if let Some(taken) = catalog.marks.iter().find(|mark| mark.name == self.name) {
                eprintln!(
                    "ringkv: the mark {} names {}; choose another name",
                    taken.name,
                    instant(taken.wall_ms)
                );
                return Ok(ExitCode::from(1));
            }
            if let Some(log) = catalog.newest().filter(|log| log.last_ms > fresh_ms) {
                let mark = Mark { wall_ms: log.last_ms, name: self.name };
                location.put(&mark.to_string(), Vec::new()).await?;
                let document = json!({ "name": mark.name, "ms": mark.wall_ms });
                self.place
                    .output
                    .show(&document, || format!("mark {}: {}", mark.name, instant(mark.wall_ms)));
                return Ok(ExitCode::SUCCESS);
            }
            if Instant::now() >= end {
                eprintln!(
                    "ringkv: the backup has not reached the present within {} s, so there is no mark; check its process",
                    self.wait
                );
                return Ok(ExitCode::from(UNKNOWN));
            }
            executor::pause(MARK_PAUSE).await;
        }
    }
}

fn keep(text: &str) -> Result<Duration, Usage> {
    // A forgotten unit would delete nearly all.
    if text.trim_end().ends_with(|last: char| last.is_ascii_digit()) {
        return Err(Usage(format!("`{text}` needs a unit, as in 14d or 12h")));
    }
    notation::duration(text, Duration::from_secs(1)).map_err(Usage)
}

fn mark_name(text: &str) -> Result<String, String> {
    match time::parse(text) {
        Ok(_) => Err("that is a time; choose another name".to_owned()),
        Err(_) => Mark::checked(text),
    }
}
