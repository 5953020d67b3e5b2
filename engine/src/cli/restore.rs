//! `ringkv restore`: makes the data directory of a node of a new cluster from a backup.

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result, anyhow, bail, ensure};
use clap::Args;
use engine_backup::catalog::Catalog;
use engine_backup::names::Mark;
use engine_backup::plan::{Newest, Plan, Source};
use engine_backup::seal::{Seal, random};
use engine_node::cluster::topology::sound;
use engine_node::config::{Config, Log};
use engine_node::host::{files, logging};
use engine_node::server::restore::Target;
use engine_node::width::usize_of;
use net::credentials::read_text;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::backup::location::{BadObject, KeyFile, Location};
use super::backup::time::{self, instant};
use super::{Output, Usage};

mod shards;

/// The usual limit on the time between two cuts.
const EARLY_MS_MAX: u64 = 5000;

#[derive(Debug, Args)]
pub struct Restore {
    /// The backup: a folder, or s3://BUCKET/PREFIX, as for `ringkv backup`.
    #[arg(value_parser = super::path(), required_unless_present = "empty")]
    url: Option<PathBuf>,
    /// The configuration file of this node, whose data directory must be empty.
    #[arg(long, value_parser = super::path())]
    config: PathBuf,
    #[command(flatten)]
    key: KeyFile,
    /// A mark, or a time such as `10 minutes ago`, `14:30` or `2026-03-01 14:30:05 UTC`. Without a zone, it is in that of
    /// this machine. Default: the newest instant.
    #[arg(long, value_name = "TIME|MARK", allow_hyphen_values = true)]
    until: Option<String>,
    /// Leave out the users, as for a node from which you only copy some keys.
    #[arg(long)]
    no_users: bool,
    /// For several nodes: only write the plan of the restore to this file.
    #[arg(long, value_name = "FILE", value_parser = super::path())]
    write_plan: Option<PathBuf>,
    /// Follow this plan. Each node of the new cluster needs the same one, once.
    #[arg(long, value_name = "FILE", value_parser = super::path(), conflicts_with_all = ["until", "no_users", "write_plan"])]
    plan: Option<PathBuf>,
    /// Use no backup: prepare an empty cluster whose versions lie above those of all earlier ones, for `ringkv load`.
    #[arg(long, conflicts_with_all = ["url", "key", "until", "no_users"])]
    empty: bool,
    /// Get the credentials for S3 from the cloud: from the role of this machine, container or service account.
    #[arg(long)]
    cloud_credentials: bool,
    /// The output format.
    #[arg(long, value_enum, default_value = "text")]
    output: Output,
}

/// An open backup.
struct Opened {
    location: Location,
    id: u64,
    seal: Seal,
    catalog: Catalog,
}

/// What an interrupted restore has left in the data directory.
#[derive(Serialize, Deserialize)]
struct Work {
    /// The options that led to the plan. A time such as `10m ago` would now mean another instant.
    options: (Option<String>, bool),
    plan: Plan,
}

impl Restore {
    pub(super) async fn run(self) -> Result<ExitCode> {
        let config = Config::load(&self.config)?;
        // For warnings such as that of a full disk.
        logging::start(&Log { level: "warn".to_owned(), ..config.log.clone() })?;
        let nodes = config.cluster.nodes.len();
        ensure!(
            nodes == 1 || self.plan.is_some() || self.write_plan.is_some(),
            Usage(format!(
                "the {nodes} nodes of the configuration need one plan: run this command once with --write-plan FILE, and \
                 then on each node with --plan FILE"
            ))
        );
        let backup = self.open().await?;
        if let Some(path) = &self.write_plan {
            // It may be the key, or a plan that some nodes have followed.
            ensure!(
                !path.is_file(),
                Usage(format!("{} exists; choose a new file for the plan", path.display()))
            );
            let plan = self.make_plan(&config, backup.as_ref()).await?;
            fits(&plan, &config)?;
            // Only the owner may read the plan: it contains password hashes.
            let written = files::create(path).and_then(|file| Ok(serde_json::to_writer_pretty(file, &plan)?));
            written.with_context(|| format!("cannot write {}", path.display()))?;
            self.show(
                &plan,
                "planned",
                &format!("run this command with --plan {} on each of its {nodes} nodes", path.display()),
            );
            return Ok(ExitCode::SUCCESS);
        }
        let target = Target::claim(&config)?;
        let (options, id) = ((self.until.clone(), self.no_users), backup.as_ref().map(|backup| backup.id));
        let is_of_backup = |plan: &Plan| plan.source.as_ref().map(|source| source.backup) == id;
        let earlier = target.interrupted.as_ref().and_then(|json| serde_json::from_str::<Work>(json).ok());
        let earlier = earlier.filter(|work| {
            work.options == options && is_of_backup(&work.plan) && fits(&work.plan, &config).is_ok()
        });
        let plan = match (&self.plan, earlier) {
            (Some(path), _) => read_plan(path)?,
            (None, Some(work)) => work.plan,
            (None, None) => self.make_plan(&config, backup.as_ref()).await?,
        };
        ensure!(is_of_backup(&plan), "the plan was made for another backup");
        fits(&plan, &config)?;
        let description = serde_json::to_string(&Work { options, plan: plan.clone() })?;
        if target.interrupted.as_ref() == Some(&description) {
            eprintln!("ringkv: continuing the interrupted restore of {}", describe(&plan));
        } else if nodes > 1 {
            target.check_plan_is_unused(&plan.map, plan.timeline)?;
        }
        shards::restore(&target, &description, &config, &plan, backup.as_ref()).await?;
        target.finish(&plan.map, plan.timeline)?;
        let start = format!(
            "start {} with `ringkv serve --config {}`",
            if nodes == 1 { "it" } else { "this node" },
            self.config.display()
        );
        self.show(&plan, "restored", &start);
        if nodes > 1 {
            eprintln!(
                "ringkv: if this node has run with this plan before, acknowledged writes may be lost; in that case, empty its \
                 data directory before you start it"
            );
        }
        Ok(ExitCode::SUCCESS)
    }

    async fn open(&self) -> Result<Option<Opened>> {
        let Some(url) = &self.url else { return Ok(None) };
        let location = Location::open(url, self.cloud_credentials, false)?;
        let descriptor = location.existing().await?;
        let (seal, catalog) = (descriptor.seal(self.key.read()?)?, location.catalog().await?);
        Ok(Some(Opened { location, id: descriptor.id, seal, catalog }))
    }

    async fn make_plan(&self, config: &Config, backup: Option<&Opened>) -> Result<Plan> {
        let now_us = u64::try_from(SystemTime::now().duration_since(UNIX_EPOCH)?.as_micros())?;
        let random = u64::from_le_bytes(random());
        let Some(Opened { location, id, seal, catalog }) = backup else {
            return Ok(Plan::empty(config, now_us, random));
        };
        let until_ms = self.until.as_deref().map(|until| resolve(until, &catalog.marks)).transpose()?;
        let log =
            catalog.find(until_ms).map_err(|why| anyhow!(time::unrestorable(catalog, until_ms, why)))?;
        let header = location.header(seal, log).await?;
        let cut = header.cuts.iter().rfind(|cut| until_ms.is_none_or(|ms| cut.wall_ms <= ms));
        let source =
            Source { backup: *id, log, cut: cut.with_context(|| format!("{log} lacks its cut"))?.clone() };
        let early_ms = until_ms.map_or(0, |ms| ms - source.cut.wall_ms);
        if early_ms > EARLY_MS_MAX {
            eprintln!("ringkv: warning: the last instant before that time is {} s earlier", early_ms / 1000);
        }
        // A process that was replaced at that moment may have stored the cut of a mark.
        let mark =
            catalog.marks.iter().find(|mark| Some(&*mark.name) == self.until.as_deref().map(str::trim));
        ensure!(
            mark.is_none_or(|mark| mark.wall_ms == source.cut.wall_ms),
            "the instant of this mark is lost; the last one before it is {}",
            instant(source.cut.wall_ms)
        );
        // A damaged object must not block the times before it.
        let mut newest = header;
        for later in
            catalog.logs.iter().rev().map(|it| it.name).take_while(|it| *it != log).filter(|it| it.has_cuts())
        {
            match location.header(seal, later).await {
                Err(error) if error.is::<BadObject>() => eprintln!("ringkv: warning: {error}"),
                header => {
                    newest = header?;
                    break;
                }
            }
        }
        Ok(Plan::of(config, source, &Newest { header: &newest, keeps_users: !self.no_users }, now_us, random))
    }

    fn show(&self, plan: &Plan, done: &str, next: &str) {
        let ms = plan.source.as_ref().map(|source| source.cut.wall_ms);
        let document = json!({ "ms": ms, "shards": plan.map.shards.len() - 1, "versions_above": plan.start });
        self.output.show(&document, || format!("{done} {}; {next}", describe(plan)));
    }
}

fn describe(plan: &Plan) -> String {
    let of_instant = |source: &Source| format!("the cluster as of {}", instant(source.cut.wall_ms));
    plan.source.as_ref().map_or_else(|| "an empty cluster".to_owned(), of_instant)
}

/// Returns the time of a mark, or the time that was typed.
fn resolve(until: &str, marks: &[Mark]) -> Result<u64> {
    if let Some(mark) = marks.iter().find(|mark| mark.name == until.trim()) {
        return Ok(mark.wall_ms);
    }
    time::parse(until).map_err(|why| match Mark::checked(until) {
        Ok(_) => {
            Usage(format!("the backup has no mark `{until}` (see `ringkv backup list`), and {why}")).into()
        }
        Err(_) => Usage(why).into(),
    })
}

fn read_plan(path: &Path) -> Result<Plan> {
    let text = read_text(path).with_context(|| format!("cannot read {}", path.display()))?;
    serde_json::from_str(&text)
        .with_context(|| format!("{} is not a plan from --write-plan of this version", path.display()))
}

/// Fails unless a plan has the node of a configuration.
fn fits(plan: &Plan, config: &Config) -> Result<()> {
    sound::check(&plan.map).map_err(|why| anyhow!("the cluster map of the plan is invalid: {why}"))?;
    let (id, advice) = (config.node.id, "write the plan with a configuration of the same cluster");
    ensure!(
        plan.cluster == config.cluster.id,
        "the plan is for the cluster `{}`, but cluster.id is `{}`; {advice}",
        plan.cluster,
        config.cluster.id
    );
    // A node with a new disk begins with the shards of its configuration, and no leader would remove a surplus one.
    let shards = plan.map.shards.len() - 1;
    ensure!(
        plan.map.nodes.len() == 1 || usize_of(config.cluster.shards) <= shards,
        "the backup has only {shards} shards; set cluster.shards = {shards} in the configuration of each node"
    );
    match plan.map.node(id) {
        None => bail!("the plan has no node {id}; {advice}"),
        Some(node) if (node.cores, &node.peer_addr) != (config.cores(), &config.this_node().peer) => {
            bail!(
                "node {id} has other cores or another address in the plan than in its configuration; {advice}"
            )
        }
        Some(_) => Ok(()),
    }
}
