//! `ringkv backup`: makes, lists, verifies and prunes backups. `engine_backup` has their format, and the decisions.

use std::fs::OpenOptions;
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use clap::{Args, Subcommand};
use engine_backup::names::{LOGS, MARKS, Mark};
use engine_backup::seal::Key;
use engine_backup::shipper::CUT_MS_MAX;
use engine_node::cluster::backup::wire::{Ask, Told};
use engine_node::cluster::backup::{Mode, Registration};
use futures_util::future::{join_all, try_join_all};
use indicatif::BinaryBytes;
use net::ClientError;
use net::client::Target;
use net::map::ClusterMap;
use net::protocol::Refusal;
use net::tokio::Client;
use serde_json::json;

use super::recover::confirmed;
use super::{Cluster, Declined, Output, UNKNOWN, executor};
use location::{KeyFile, Location, unless_bad};
use retention::Retention;
use time::instant;

mod get;
pub(super) mod location;
mod process;
pub(super) mod reader;
pub(super) mod rebuild;
mod registration;
mod retention;
mod s3;
pub(super) mod survey;
pub(super) mod time;
mod verify;

/// Time between two looks at the progress of a running backup, and the limit on a node's answer.
const LOOK_PAUSE: Duration = Duration::from_millis(500);
const STATUS_WAIT: Duration = Duration::from_secs(2);
/// Limit on the time for which `stop` waits for the last writes.
const STOP_WAIT: Duration = Duration::from_secs(20);
/// A backup process may take so many times `--wait` to list the objects that a mark needs.
const CHECK_WAITS: u32 = 10;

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
        keep: Retention,
    },
    /// Name an instant between the start and the end of this command, which waits for the running backup.
    Mark(NewMark),
    /// Remove a mark, so that the retention may delete its instant.
    Unmark {
        #[command(flatten)]
        place: Place,
        /// The name of the mark.
        name: String,
    },
    /// Show the times and marks that can be restored. It does not read the data, and so does not notice a lost base; `verify` does.
    List(Place),
    /// Get a key, a prefix or a database back as it was at a time, into the running cluster or into a dump.
    Get(get::Get),
    /// Read all objects, and show the bad ones and the times that they affect. Exit code 1 if there are any.
    Verify {
        #[command(flatten)]
        place: Place,
        #[command(flatten)]
        key: KeyFile,
        /// Note the intact objects in this file, and skip those that it has, so that the command continues after an
        /// interruption. It is deleted at the end.
        #[arg(long, value_name = "FILE", value_parser = super::path())]
        journal: Option<PathBuf>,
        /// A directory with room for one shard, used only if a copy lacks values that no replica could read. Default: TMPDIR, or
        /// /tmp.
        #[arg(long, value_name = "DIR", value_parser = super::path())]
        work_dir: Option<PathBuf>,
    },
    /// Delete the objects that only older times need.
    Prune {
        #[command(flatten)]
        place: Place,
        #[command(flatten)]
        keep: Retention,
        /// Only show what would be deleted.
        #[arg(long)]
        dry_run: bool,
    },
    /// End the backup of a cluster, after its last writes: its process exits, the nodes keep no entries for it, and its alert ends. The stored
    /// objects stay.
    Stop {
        /// End it even if it lacks the last writes, as when its process does not run.
        #[arg(long)]
        yes: bool,
        #[command(flatten)]
        cluster: Cluster,
    },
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
pub struct NewMark {
    #[command(flatten)]
    place: Place,
    /// The name, for `ringkv restore --until`. The instant stays restorable until `backup unmark`.
    #[arg(value_parser = mark_name)]
    name: String,
    /// Seconds to wait for the backup, or a time with a unit. The check of its objects may take ten times as long.
    #[arg(long, default_value_t = 60, value_parser = super::seconds(1..=u64::from(u32::MAX)))]
    wait: u64,
    #[command(flatten)]
    cluster: Cluster,
}

impl Backup {
    pub(super) async fn run(self) -> Result<ExitCode> {
        // The folder of a backup may exist already, and be open to all. The library that writes its objects takes no mode.
        // SAFETY: umask(2) accesses no memory.
        unsafe { libc::umask(0o077) };
        match self {
            Backup::Key { file } => {
                ensure!(
                    !file.exists(),
                    "{} exists; keep it if any backup has this key, and choose another name",
                    file.display()
                );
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
            Backup::Run { options, keep } => options.run(Some(keep)).await?,
            Backup::Mark(mark) => return mark.run().await,
            Backup::Unmark { place, name } => unmark(&place, &name).await?,
            Backup::List(place) => list(&place).await?,
            Backup::Verify { place, key, journal, work_dir } => {
                return verify::run(&place, &key, journal, work_dir).await;
            }
            Backup::Get(get) => return get.run().await,
            Backup::Prune { place, keep, dry_run } => prune(&place, &keep, dry_run).await?,
            Backup::Stop { yes, cluster } => stop(&cluster.connect().await?, yes).await?,
        }
        Ok(ExitCode::SUCCESS)
    }
}

impl Place {
    fn open(&self) -> Result<Location> {
        Location::open(&self.url, self.cloud_credentials, false)
    }
}

async fn prune(place: &Place, retention: &Retention, dry_run: bool) -> Result<()> {
    let location = place.open()?;
    unless_bad(location.existing().await)?.ok();
    let mut catalog = location.catalog().await?;
    let keep_ms = retention.keep.or(catalog.keeps.last().map(|keep| keep.ms));
    ensure!(
        dry_run || retention.store(&location, &mut catalog).await?,
        Declined("nothing was deleted".to_owned())
    );
    let objects = match keep_ms {
        Some(keep_ms) => retention::prune(&location, &catalog, keep_ms, dry_run).await?,
        None => {
            eprintln!("ringkv: warning: {location} has no retention yet; give one, such as --keep 14d");
            0
        }
    };
    place.output.show(&json!({ "objects": objects, "dry_run": dry_run }), || match dry_run {
        true => format!("would delete {objects} objects"),
        false => format!("deleted {objects} objects; the backup {}", retention::describe(&catalog)),
    });
    Ok(())
}

async fn unmark(place: &Place, name: &str) -> Result<()> {
    let location = place.open()?;
    unless_bad(location.existing().await)?.ok();
    let marks = location.list(&[MARKS], 0).await?.marks;
    let objects = Vec::from_iter(marks.iter().filter(|mark| mark.name == name).map(Mark::to_string));
    ensure!(
        !objects.is_empty(),
        Declined(format!("the backup has no mark `{name}`; see `ringkv backup list`"))
    );
    location.delete(objects).await?;
    place.output.show(&json!({ "name": name }), || format!("removed the mark {name}"));
    Ok(())
}

async fn list(place: &Place) -> Result<()> {
    let location = place.open()?;
    let descriptor =
        unless_bad(location.existing().await)?.inspect_err(|bad| eprintln!("ringkv: warning: {bad}"));
    let (is_encrypted, catalog) = (descriptor.ok().map(|it| it.is_encrypted()), location.catalog().await?);
    let intervals = catalog.intervals();
    let marks = Vec::from_iter(
        catalog.marks.iter().filter(|mark| intervals.iter().any(|it| it.contains(&mark.wall_ms))),
    );
    let ends = catalog.histories().filter_map(|logs| logs.iter().map(|log| log.name.last_ms).max());
    let ends =
        Vec::from_iter(ends.filter(|ms| intervals.iter().any(|it| (it.start()..it.end()).contains(&ms))));
    let document = json!({
        "history_ends_ms": ends,
        "encrypted": is_encrypted,
        "keep_ms": catalog.keeps.last().map(|keep| keep.ms),
        "bytes": catalog.bytes,
        "intervals": Vec::from_iter(intervals.iter().map(|it| json!({ "from_ms": it.start(), "until_ms": it.end() }))),
        "marks": Vec::from_iter(marks.iter().map(|mark| json!({ "name": mark.name, "ms": mark.wall_ms }))),
    });
    place.output.show(&document, || {
        let kind = is_encrypted.map_or("", |it| if it { ", encrypted" } else { ", not encrypted" });
        let mut lines = vec![format!("{location}: {}{kind}", BinaryBytes(catalog.bytes))];
        lines.extend(intervals.iter().map(|it| format!("restorable: {}", time::interval(it))));
        lines.extend(intervals.is_empty().then(|| "nothing is restorable".to_owned()));
        lines.extend(ends.iter().map(|ms| format!("a new history begins after {}", instant(*ms))));
        lines.extend(marks.iter().map(|mark| format!("mark {}: {}", mark.name, instant(mark.wall_ms))));
        lines.push(retention::describe(&catalog));
        lines.join("\n")
    });
    // Pruning deletes the first objects, and the last ones may still be uploading.
    let kept = catalog.kept(catalog.pruned_before());
    let is_hole = |sequence: &u64| *sequence > catalog.logs[0].name.sequence && kept.has(*sequence);
    let holes = catalog.without_overtakers().iter().filter_map(|log| log.lacks.filter(is_hole));
    if let Some(lost) = catalog.find(None).and_then(|log| log.lacks).or(holes.max()) {
        eprintln!(
            "ringkv: warning: the object {LOGS}/{lost:012}-… is missing; `ringkv backup verify` shows what that affects"
        );
    }
    Ok(())
}

/// Waits until the running backup has all writes that were acknowledged before this call. Returns a time after
/// which all instants have them.
async fn reach_present(client: &Client, map: &ClusterMap, running: Registration) -> Result<u64> {
    // A cut has the latest time of all leaders, or follows the previous cut if that is later.
    let ask = async |shard: u32| match Told::of(
        client.call(Target::Shard(shard), Ask::Hold { ms: 0 }.op(shard)).await?,
    ) {
        Some(Told::Held { wall_ms, .. }) => Ok(wall_ms),
        _ => bail!(ClientError::UnexpectedAnswer),
    };
    let times = try_join_all(map.shards[1..].iter().map(|shard| ask(shard.id))).await?;
    let fresh_ms = times.into_iter().fold(reported_ms(client, map).await?, u64::max) + CUT_MS_MAX;
    client.cluster(Registration { asked_ms: fresh_ms, ..running }.update()).await?;
    while reported_ms(client, map).await? <= fresh_ms {
        executor::pause(LOOK_PAUSE).await;
    }
    Ok(fresh_ms)
}

/// Returns the newest restorable instant that any node has heard of. A listing of a large backup would take minutes.
async fn reported_ms(client: &Client, map: &ClusterMap) -> Result<u64> {
    let statuses =
        map.nodes.iter().map(|node| executor::within(STATUS_WAIT, client.status(&node.binary_addr)));
    let mut newest_ms = 0;
    for status in join_all(statuses).await.into_iter().flatten() {
        match status {
            Err(error @ ClientError::Refused(Refusal::Denied { .. })) => bail!(error),
            Err(_) => {}
            Ok(json) => {
                let status: serde_json::Value = serde_json::from_slice(&json)?;
                newest_ms = newest_ms.max(status["backup"]["restorable_ms"].as_u64().unwrap_or(0));
            }
        }
    }
    Ok(newest_ms)
}

/// Lets a running backup store the last writes first: an operator may be about to move the cluster with it.
async fn stop(client: &Client, yes: bool) -> Result<()> {
    let map = client.fetch_cluster_map().await?;
    if let Some((running, _)) = Registration::of(&map).filter(|(it, _)| it.mode == Mode::Continuous)
        && !matches!(executor::within(STOP_WAIT, reach_present(client, &map, running)).await, Some(Ok(_)))
    {
        let question =
            "The backup process has not stored the last writes, and cannot get them after this command.";
        ensure!(
            yes || confirmed(question)?,
            Declined("the backup is not stopped; check that `ringkv backup run` is running".to_owned())
        );
    }
    client.cluster(Registration::op(None)).await?;
    println!("no backup is running now; the stored objects stay");
    Ok(())
}

impl NewMark {
    async fn run(self) -> Result<ExitCode> {
        let (location, client) = (self.place.open()?, self.cluster.connect().await?);
        let (descriptor, map) = (location.existing().await?, client.fetch_cluster_map().await?);
        // This request fails if the user may not see the registration.
        client.call(Target::Shard(1), Ask::Hold { ms: 0 }.op(1)).await?;
        let running = Registration::of(&map).map(|(it, _)| it);
        let Some(running) = running.filter(|it| (it.mode, it.backup) == (Mode::Continuous, descriptor.id))
        else {
            bail!(Declined(format!(
                "this cluster has no continuous backup to {location}; start one with `ringkv backup run`"
            )))
        };
        if let Some(taken) =
            location.list(&[MARKS], 0).await?.marks.iter().find(|mark| mark.name == self.name)
        {
            bail!(Declined(format!(
                "the mark {} names {}; choose another name",
                taken.name,
                instant(taken.wall_ms)
            )));
        }
        let wait = Duration::from_secs(self.wait);
        let mut checked = None;
        if let Some(fresh_ms) = executor::within(wait, reach_present(&client, &map, running)).await {
            let check = checked_instant(&client, &location, running, fresh_ms?);
            checked = executor::within(wait * CHECK_WAITS, check).await;
        }
        let Some(wall_ms) = checked.transpose()? else {
            eprintln!(
                "ringkv: the backup has not reached the present within {} s, or has not checked its objects, so there is no mark; check its process",
                self.wait
            );
            return Ok(ExitCode::from(UNKNOWN));
        };
        let mark = Mark { wall_ms, name: self.name };
        location.put(&mark.to_string(), Vec::new()).await?;
        let document = json!({ "name": mark.name, "ms": mark.wall_ms });
        self.place.output.show(&document, || format!("mark {}: {}", mark.name, instant(mark.wall_ms)));
        Ok(ExitCode::SUCCESS)
    }
}

/// Returns an instant after `fresh_ms` whose objects all exist. Only the process has the key, and so knows all their names.
async fn checked_instant(
    client: &Client,
    location: &Location,
    running: Registration,
    fresh_ms: u64,
) -> Result<u64> {
    let lost = || {
        let why = "the backup has lost an object, or its process has restarted, so there is no mark";
        Declined(format!("{why}; see the log of the process, and repeat this command"))
    };
    loop {
        let map = client.fetch_cluster_map().await?;
        let (now, _) =
            Registration::of(&map).filter(|(it, _)| it.process == running.process).ok_or_else(lost)?;
        match now.checked_ms {
            Some(ms) if ms > fresh_ms => return Ok(ms),
            Some(_) if now.asked_ms >= fresh_ms => executor::pause(LOOK_PAUSE).await,
            _ => {
                eprintln!(
                    "ringkv: warning: a node or the backup process is of an earlier version, so the bases are not checked"
                );
                let newest_ms = location.list(&[LOGS], 0).await?.newest().map(|log| log.last_ms);
                return Ok(newest_ms.filter(|ms| *ms > fresh_ms).ok_or_else(lost)?);
            }
        }
    }
}

fn mark_name(text: &str) -> Result<String, String> {
    match time::parse(text) {
        Ok(_) => Err("that is a time; choose another name".to_owned()),
        Err(_) => Mark::checked(text),
    }
}
