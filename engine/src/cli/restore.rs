//! `ringkv restore`: makes the data directory of a node of a new cluster from a backup.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result, anyhow, bail, ensure};
use clap::Args;
use engine_backup::plan::{Newest, Plan, Source};
use engine_backup::seal::random;
use engine_node::cluster::level;
use engine_node::cluster::placement::is_placed;
use engine_node::cluster::topology::sound;
use engine_node::config::{Config, Log};
use engine_node::host::{files, logging};
use engine_node::server::restore::Target;
use engine_node::width::usize_of;
use net::credentials::read_text;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::backup::location::{KeyFile, Location, unless_bad};
use super::backup::reader::{Detours, Opened, is_damage, needs_lost_value};
use super::backup::rebuild::Ways;
use super::backup::survey::{Journal, Survey};
use super::backup::time::instant;
use super::{Output, Usage};

const PARTIAL: &str = ". With --partial, the command restores the other shards";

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
    /// If the backup has lost some shards of that instant, restore the others, and leave those empty.
    #[arg(long)]
    partial: bool,
    /// For several nodes: only write the plan of the restore to this file.
    #[arg(long, value_name = "FILE", value_parser = super::path())]
    write_plan: Option<PathBuf>,
    /// Follow this plan. Each node of the new cluster needs the same one.
    #[arg(long, value_name = "FILE", value_parser = super::path(), conflicts_with_all = ["until", "no_users", "partial", "write_plan"])]
    plan: Option<PathBuf>,
    /// Use no backup: prepare an empty cluster whose versions lie above those of all earlier ones, for `ringkv load`.
    #[arg(long, conflicts_with_all = ["url", "key", "until", "no_users", "partial"])]
    empty: bool,
    /// Get the credentials for S3 from the cloud: from the role of this machine, container or service account.
    #[arg(long)]
    cloud_credentials: bool,
    /// The output format.
    #[arg(long, value_enum, default_value = "text")]
    output: Output,
}

/// What an interrupted restore has left in the data directory.
#[derive(Serialize, Deserialize)]
struct Work {
    /// The options that led to the plan. A time such as `10m ago` would now mean another instant.
    options: (Option<String>, bool),
    plan: Plan,
    #[serde(default, skip_serializing_if = "Detours::is_empty")]
    detours: Detours,
}

impl Restore {
    pub(super) async fn run(self) -> Result<ExitCode> {
        let mut config = Config::load(&self.config)?;
        engine_node::host::cores::follow(&mut config);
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
            let plan = self.new_work(&config, backup.as_ref()).await?.plan;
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
        let plan = self.fill(&target, &config, backup.as_ref()).await?;
        target.finish(&plan.map, plan.timeline)?;
        let start = format!(
            "start {} with `ringkv serve --config {}`, and then a backup in a new location",
            if nodes == 1 { "it" } else { "this node" },
            self.config.display()
        );
        self.show(&plan, "restored", &start);
        Ok(ExitCode::SUCCESS)
    }

    async fn open(&self) -> Result<Option<Opened>> {
        let Some(url) = &self.url else { return Ok(None) };
        Opened::open(Location::open(url, self.cloud_credentials, false)?, self.key.read()?).await.map(Some)
    }

    /// Builds all replicas of the node, and returns the plan that it has followed.
    async fn fill(&self, target: &Target, config: &Config, backup: Option<&Opened>) -> Result<Plan> {
        let earlier = target.interrupted.as_ref().and_then(|json| serde_json::from_str::<Work>(json).ok());
        let given = self.plan.as_deref().map(read_plan).transpose()?;
        let is_of_backup =
            |plan: &Plan| plan.source.as_ref().map(|it| it.backup) == backup.map(|it| it.seal.id);
        let earlier = earlier.filter(|Work { options, plan, .. }| match &given {
            Some(given) => given == plan,
            None => {
                let is_partial = plan.source.as_ref().is_some_and(|source| !source.lost.is_empty());
                *options == self.options()
                    && is_partial == self.partial
                    && is_of_backup(plan)
                    && fits(plan, config).is_ok()
            }
        });
        // Only a rebuild finds a base that lacks a needed value, and a partial plan must then leave its shard out.
        let mut may_replan = (earlier.is_some() || self.partial) && given.is_none();
        let mut work = match (earlier, given) {
            (Some(work), _) => {
                eprintln!("ringkv: continuing the interrupted restore of {}", describe(&work.plan));
                work
            }
            (None, Some(plan)) => {
                ensure!(is_of_backup(&plan), "the plan was made for another backup");
                fits(&plan, config)?;
                if config.cluster.nodes.len() > 1 {
                    target.check_plan_is_unused(&plan.map, plan.timeline)?;
                }
                Work { options: self.options(), plan, detours: Detours::new() }
            }
            (None, None) => self.new_work(config, backup).await?,
        };
        let mut may_search = true;
        // Each search avoids one more base that lacks a needed value, so those searches may repeat.
        let is_free = self.partial && self.plan.is_none();
        loop {
            match (build(target, config, &work, backup).await, backup.zip(work.plan.source.as_ref())) {
                // The backup may have a better instant by now.
                (Err(error), _)
                    if is_damage(&error)
                        && (std::mem::take(&mut may_replan) || (is_free && needs_lost_value(&error))) =>
                {
                    eprintln!("ringkv: warning: {error:#}; planning the restore again");
                    work = self.new_work(config, backup).await?;
                }
                (Err(error), Some((backup, source)))
                    if is_damage(&error) && (std::mem::take(&mut may_search) || needs_lost_value(&error)) =>
                {
                    let advice = match self.plan {
                        Some(_) => {
                            ". Write a new plan with such a time or with --partial, and restore all nodes by it"
                        }
                        None => PARTIAL,
                    };
                    work.detours = backup.detours(source, &stored_shards(&work.plan, config), advice).await?;
                }
                (built, _) => return built.map(|()| work.plan),
            }
        }
    }

    fn options(&self) -> (Option<String>, bool) {
        (self.until.clone(), self.no_users)
    }

    async fn new_work(&self, config: &Config, backup: Option<&Opened>) -> Result<Work> {
        let now_us = u64::try_from(SystemTime::now().duration_since(UNIX_EPOCH)?.as_micros())?;
        let (options, random, mut detours) = (self.options(), u64::from_le_bytes(random()), Detours::new());
        let Some(backup @ Opened { location, seal, catalog, .. }) = backup else {
            return Ok(Work { options, plan: Plan::empty(config, now_us, random), detours });
        };
        let mut source = backup.source(self.until.as_deref()).await?;
        let shards = Vec::from_iter(source.cut.indexes().map(|(shard, _)| shard));
        if self.partial {
            detours = Survey::of(backup, &Journal::default(), Some(&source)).await?.chains;
            source.lost = shards.into_iter().filter(|shard| !detours.contains_key(shard)).collect();
        } else if catalog.logs.iter().any(|log| log.name == source.log && log.lacks.is_some()) {
            detours = backup.detours(&source, &shards, PARTIAL).await?;
        }
        // A damaged object must not block the times before it.
        let mut later =
            catalog.logs.iter().rev().map(|it| it.name).filter(|it| it.has_cuts() && *it >= source.log);
        let newest = loop {
            match unless_bad(
                location.header(seal, later.next().context("the backup has changed; try again")?).await,
            )? {
                Ok(header) => break header,
                Err(bad) => eprintln!("ringkv: warning: {bad}"),
            }
        };
        let plan = Plan::of(
            config,
            source,
            &Newest { header: &newest, keeps_users: !self.no_users },
            now_us,
            random,
        );
        fits(&plan, config).map(|()| Work { options, plan, detours })
    }

    fn show(&self, plan: &Plan, done: &str, next: &str) {
        let ms = plan.source.as_ref().map(|source| source.cut.wall_ms);
        let lost = plan.source.as_ref().map_or(&[][..], |source| &source.lost);
        for (shard, slots) in lost.iter().filter_map(|shard| Some((shard, plan.map.shard(*shard)?.slots?))) {
            eprintln!(
                "ringkv: warning: shard {shard} is lost, so the slots {} to {} have no keys",
                slots.first, slots.last
            );
        }
        let document = json!({ "ms": ms, "shards": plan.map.shards.len() - 1, "lost_shards": lost, "versions_above": plan.start });
        self.output.show(&document, || format!("{done} {}; {next}", describe(plan)));
    }
}

fn describe(plan: &Plan) -> String {
    let of_instant = |source: &Source| format!("the cluster as of {}", instant(source.cut.wall_ms));
    plan.source.as_ref().map_or_else(|| "an empty cluster".to_owned(), of_instant)
}

/// Returns the shards of this node that the backup has.
fn stored_shards(plan: &Plan, config: &Config) -> Vec<u32> {
    let is_stored = |id: &u32| plan.source.as_ref().is_some_and(|source| !source.lost.contains(id));
    plan.map.shards[1..]
        .iter()
        .filter(|it| is_placed(it, config.node.id))
        .map(|it| it.id)
        .filter(is_stored)
        .collect()
}

async fn build(target: &Target, config: &Config, work: &Work, backup: Option<&Opened>) -> Result<()> {
    let (Work { plan, detours, .. }, mut ways) = (work, None);
    if let Some((backup, source)) = backup.zip(plan.source.as_ref()) {
        let ways = ways.insert(Ways::to(backup, source, &stored_shards(plan, config), detours).await?);
        if target.is_empty()? {
            ways.check_room(config)?;
        }
    }
    // With another number of cores, the replicas so far are in the wrong places.
    let mut description = serde_json::to_value(work)?;
    description["cores"] = config.cores().into();
    target.begin(&description.to_string(), &plan.map)?;
    let mut engines = BTreeMap::new();
    if let Some(ways) = ways {
        engines.extend(ways.follow(target, config).await?.into_iter().map(|it| (it.shard, it.engine)));
    }
    for shard in plan.map.shards.iter().filter(|it| is_placed(it, config.node.id)).map(|it| it.id) {
        let engine = engines.remove(&shard).map_or_else(|| target.engine(shard), Ok)?;
        target.found(shard, engine, &plan.map, plan.start)?;
    }
    Ok(())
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
        Some(node) if node.peer_addr != config.this_node().peer => {
            bail!("node {id} has another address in the plan than in its configuration; {advice}")
        }
        Some(node) if node.cores != config.cores() && level::supported(config) < level::REGROUPING => {
            bail!("node {id} has other cores in the plan than in its configuration; {advice}")
        }
        Some(_) => Ok(()),
    }
}
