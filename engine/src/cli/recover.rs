//! `ringkv recover`: continues a cluster after a majority of its disks was lost.

use std::collections::BTreeSet;
use std::io::{BufRead, IsTerminal, Write};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context, Result};
use clap::Args;
use engine_node::cluster::recovery::{Loss, Plan, PlanError, RecoveredShard, ReplicaReport, Report, list};
use engine_node::config::{Config, Log};
use engine_node::host::logging;
use engine_node::server::recover::{self, Findings, LostKey, OpenPart, RecoverError, Recovery, Resumed};
use net::credentials::read_text;
use net::map::META_SHARD;
use serde_json::json;

use super::{Output, text};

const INCOMPLETE: &str = "may lack keys or writes that no copy has intact. A key whose name is lost too reads as absent, so \
                          compare the shard with a backup";

#[derive(Debug, Args)]
pub struct Recover {
    /// The configuration file of this node, which must be stopped.
    #[arg(long)]
    config: PathBuf,
    /// The reports of all nodes that still have their data, including this one. Not needed if it is the only one.
    #[arg(value_parser = super::path())]
    reports: Vec<PathBuf>,
    /// Only write a report about the data of this node to this file.
    #[arg(long, value_name = "FILE", conflicts_with = "reports", value_parser = super::path())]
    report: Option<PathBuf>,
    /// Use the intact replica of a shard even if a damaged one has later writes. Use this option on all nodes or on none.
    #[arg(long, conflicts_with_all = ["report", "undo", "delete_former"])]
    prefer_intact: bool,
    /// Leave out a log entry that no replica can apply; its writes are lost. May be repeated. Use the same on all nodes.
    #[arg(long, value_name = "SHARD:INDEX", value_parser = parse_entry)]
    #[arg(conflicts_with_all = ["undo", "delete_former"])]
    skip: Vec<(u32, u64)>,
    /// Do not ask for confirmation.
    #[arg(long)]
    yes: bool,
    /// Undo the last recovery: the next start uses the data from before it. The present data is kept as former data.
    #[arg(long, conflicts_with_all = ["reports", "report"])]
    undo: bool,
    /// Permanently delete the former data: all that recoveries and --undo have replaced. The node may be running.
    #[arg(long, conflicts_with_all = ["reports", "report", "undo"])]
    delete_former: bool,
    /// The output format.
    #[arg(long, value_enum, default_value = "text")]
    output: Output,
}

impl Recover {
    pub(super) fn run(self) -> Result<ExitCode> {
        let config = Config::load(&self.config)?;
        // For warnings such as that of a full disk.
        logging::start(&Log { level: "warn".to_owned(), ..config.log.clone() })?;
        engine_node::host::raise_limits();
        match recover::resume(&config)? {
            Some(Resumed::Recovery) if !self.undo && !self.delete_former && self.report.is_none() => {
                self.output.show(&json!({ "resumed": "recovery" }), || {
                    "completed an interrupted recovery of this node; start it".to_owned()
                });
                return verdict(&config);
            }
            Some(Resumed::Undo) if self.undo => return Ok(self.show_undone(&config)),
            Some(_) => eprintln!("ringkv: first completed a recovery or --undo that was interrupted"),
            None => {}
        }
        if self.delete_former {
            return self.delete_former(&config);
        }
        if self.undo {
            recover::undo(&config)?;
            return Ok(self.show_undone(&config));
        }
        let recovery = Recovery::examine(config.clone(), &self.skip, &|shard| {
            eprintln!("ringkv: reading the data of shard {shard}")
        })?;
        if let Some(path) = &self.report {
            // Only the owner may read the report: it contains password hashes, and may contain entries of a log.
            engine_node::host::files::create(path)
                .and_then(|mut file| file.write_all(&serde_json::to_vec(recovery.report())?))
                .with_context(|| format!("cannot write {}", path.display()))?;
            let node = recovery.report().node;
            self.output.show(&json!({ "report": path }), || {
                format!(
                    "wrote the report of node {node} to {}; do not start the node before it is recovered",
                    path.display()
                )
            });
            return Ok(ExitCode::SUCCESS);
        }
        self.recover(&config, recovery)
    }

    fn recover(&self, config: &Config, recovery: Recovery) -> Result<ExitCode> {
        let reports = self.reports.iter().map(|path| read_report(path)).collect::<Result<Vec<Report>>>()?;
        let mut problems: Vec<(u64, String)> = Vec::new();
        for report in if reports.is_empty() { std::slice::from_ref(recovery.report()) } else { &reports } {
            problems.extend(report.problems.iter().map(|problem| (report.node, problem.clone())));
        }
        let node = recovery.report().node;
        let plan = match recovery.plan(reports, self.prefer_intact) {
            Err(RecoverError::Plan(error @ PlanError::NothingLost(_))) => {
                eprintln!("ringkv: {error}");
                return Ok(ExitCode::from(1));
            }
            Err(done @ RecoverError::Done(_)) => {
                self.output.show(&json!({ "recovered": node }), || done.to_string());
                return verdict(config);
            }
            plan => plan?,
        };
        if self.output == Output::Text {
            println!("{}", describe(&plan, &problems));
            for (shard, index) in &self.skip {
                println!(
                    "Entry {index} of shard {shard} is skipped: its writes are lost, even if they were acknowledged."
                );
            }
            if may_tear(&plan, &self.skip) {
                println!(
                    "\nThe shards may be of different ages, so a transaction across shards may remain in some of them \
                     only. See docs/recovery.md#transactions-across-shards."
                );
            }
        }
        recovery.check_others_are_stopped(&plan)?;
        let dir = &config.node.data_dir;
        let question = format!("Replace the data of node {node} in {} as described above?", dir.display());
        if !self.yes && !confirmed(&question)? {
            eprintln!("ringkv: nothing was changed");
            return Ok(ExitCode::from(1));
        }
        let unrecovered = recovery.unrecovered(&plan);
        let (kept, Findings { lost, open_parts: parts, unskipped }) = recovery.carry_out(&plan)?;
        let incomplete = plan.incomplete_shards();
        let listed: Vec<_> = lost.iter().map(lost_json).collect();
        let folders =
            Vec::from_iter(unrecovered.iter().map(|(shard, path)| json!({ "shard": shard, "path": path })));
        let result = json!({ "recovered": node, "kept": kept, "plan": plan, "lost": listed, "unrecovered": folders,
            "incomplete_shards": incomplete, "may_tear_transactions": may_tear(&plan, &self.skip), "open_parts": Vec::from_iter(parts.iter().map(part_json)) });
        self.output.show(&result, || {
            let found = lost.iter().map(|lost| lost_line(&plan, lost)).chain(parts.iter().map(part_line));
            found
                .chain([next_steps(&plan, node, &dir.join(&kept))])
                .chain(unrecovered.iter().map(unrecovered_line))
                .collect()
        });
        for (shard, index) in &unskipped {
            eprintln!(
                "ringkv: node {node} is recovered, but entry {index} of shard {shard} was not skipped: it was applied \
                 already, or is no write"
            );
        }
        verdict(config).map(|code| if unskipped.is_empty() { code } else { ExitCode::from(1) })
    }

    fn delete_former(&self, config: &Config) -> Result<ExitCode> {
        let dir = config.node.data_dir.display();
        let question = format!(
            "Permanently delete the former data of node {} in {dir}: all that recoveries and --undo have replaced?",
            config.node.id
        );
        if !self.yes && !confirmed(&question)? {
            eprintln!("ringkv: nothing was deleted");
            return Ok(ExitCode::from(1));
        }
        let count = recover::delete_former(config)?;
        self.output.show(&json!({ "deleted": count }), || match count {
            0 => format!("there was no former data in {dir}"),
            _ => format!("deleted the former data in {dir}"),
        });
        Ok(ExitCode::SUCCESS)
    }

    fn show_undone(&self, config: &Config) -> ExitCode {
        self.output.show(&json!({ "undone": true }), || {
            format!(
                "the next start uses the data in {} from before the last recovery; run --undo on all recovered nodes \
                 before you start any of them",
                config.node.data_dir.display()
            )
        });
        ExitCode::SUCCESS
    }
}

/// Names the shards that a completed recovery has left incomplete. A repeated command gets the same exit code.
fn verdict(config: &Config) -> Result<ExitCode> {
    let incomplete = recover::incomplete_shards(config)?;
    for shard in &incomplete {
        eprintln!("ringkv: node {} is recovered, but shard {shard} {INCOMPLETE}", config.node.id);
    }
    Ok(ExitCode::from(u8::from(!incomplete.is_empty())))
}

fn parse_entry(text: &str) -> Result<(u32, u64), &'static str> {
    let entry = text.split_once(':').and_then(|(shard, index)| shard.parse().ok().zip(index.parse().ok()));
    entry.ok_or("expected a shard and an index, such as 3:1200")
}

fn read_report(path: &Path) -> Result<Report> {
    let text = read_text(path).with_context(|| format!("cannot read {}", path.display()))?;
    serde_json::from_str(&text)
        .with_context(|| format!("{} is not a report of `ringkv recover --report`", path.display()))
}

/// Asks for the operator's consent.
pub(super) fn confirmed(question: &str) -> Result<bool> {
    if !std::io::stdin().is_terminal() {
        eprintln!("ringkv: {question} There is no terminal to ask for consent; use --yes to give it.");
        return Ok(false);
    }
    print!("\n{question} Type yes to continue: ");
    std::io::stdout().flush()?;
    let mut answer = String::new();
    std::io::stdin().lock().read_line(&mut answer)?;
    Ok(answer.trim() == "yes")
}

fn describe(plan: &Plan, problems: &[(u64, String)]) -> String {
    let mut text = format!("cluster `{}`: recovery from the data of {}", plan.cluster, list(&plan.survivors));
    let lost = plan.lost_nodes();
    if !lost.is_empty() {
        text += &format!(
            "\nThe cluster continues without the data of {}. Never start these nodes with that data again.",
            list(&lost)
        );
    }
    for (node, problem) in problems {
        text += &format!("\nproblem on node {node}: {problem}");
    }
    text += &format!(
        "\n\n{:>5}  {:>4}  {:>12}  {:<19}  MAY BE MISSING",
        "SHARD", "NODE", "LAST ENTRY", "LAST WRITE (UTC)"
    );
    for shard in &plan.shards {
        text += &format!("\n{}", row(plan, shard));
    }
    if plan.shards.iter().filter_map(|it| it.source.as_ref()).any(|source| !source.wanted.is_empty()) {
        text += "\n\nKeys that later writes have computed from damaged parts are lost with these.";
    }
    for shard in plan.incomplete_shards() {
        text += &format!("\n\nShard {shard} {INCOMPLETE}.");
    }
    for shard in &plan.shards {
        text += &remarks(shard);
        let Some((node, intact)) = &shard.intact else { continue };
        text += &format!(
            "\n\nThe data of shard {} on node {node} is intact, but ends at entry {} ({}). To use it instead, run this \
             command with --prefer-intact on all nodes.",
            shard.shard,
            intact.last.1,
            text::utc(intact.written_ms)
        );
    }
    text
}

/// Says where the damaged keys of a shard come from, and which transactions it lacks.
fn remarks(RecoveredShard { shard, node, donors, torn_transactions, .. }: &RecoveredShard) -> String {
    let nodes = |is_rebuilt: bool| {
        let some = donors.iter().filter(|(_, replica)| replica.is_rebuilt() || !is_rebuilt);
        BTreeSet::from_iter(some.map(|(node, _)| *node))
    };
    let mut text = String::new();
    if !donors.is_empty() {
        text += &format!(
            "\n\nShard {shard} takes the keys of its damaged parts from the data of {}, if they are intact and current there. \
             Node {node} serves only after it has got them, so start all recovered nodes.",
            list(&nodes(false))
        );
    }
    if !nodes(true).is_empty() {
        text += &format!(
            " The database on {} was rebuilt, so a key that only it supplies may be older, or may have been deleted.",
            list(&nodes(true))
        );
    }
    if *torn_transactions > 0 {
        text += &format!(
            "\n\nShard {shard} lacks its writes of transactions that other shards may have executed: {torn_transactions}."
        );
    }
    text
}

fn row(plan: &Plan, recovered: &RecoveredShard) -> String {
    let RecoveredShard { shard, node, source, loss, .. } = recovered;
    let (entry, time) = match source {
        Some(source) => (source.last.1.to_string(), text::utc(source.written_ms)),
        None => ("-".to_owned(), "-".to_owned()),
    };
    let missing = match loss {
        _ if source.as_ref().is_some_and(|source| source.is_rebuilt()) => {
            "rebuilt: any key may be missing or older, and deleted keys may return".to_owned()
        }
        Loss::Nothing => "nothing".to_owned(),
        _ if *shard == META_SHARD => format!("changes of the cluster map after epoch {}", plan.known_epoch),
        Loss::LaterWrites { nodes } if nodes.is_subset(&plan.survivors) => {
            format!("later writes, because data of {} is damaged", list(nodes))
        }
        Loss::LaterWrites { nodes } => format!("later writes, which {} may have had", list(nodes)),
        Loss::DamagedParts { parts, nodes } if nodes.is_empty() => format!("damaged parts: {parts}"),
        Loss::DamagedParts { parts, nodes } => {
            format!("damaged parts: {parts}; later writes, which {} may have had", list(nodes))
        }
        Loss::Everything { nodes } => format!("all keys, which {} had", list(nodes)),
    };
    format!("{shard:>5}  {node:>4}  {entry:>12}  {time:<19}  {missing}")
}

/// True if there are several shards with keys, and one of them may lack writes.
fn may_tear(plan: &Plan, skip: &[(u32, u64)]) -> bool {
    let mut shards = plan.shards.iter().filter(|it| it.shard != META_SHARD);
    let is_rebuilt = |it: &RecoveredShard| it.source.as_ref().is_some_and(ReplicaReport::is_rebuilt);
    shards.clone().count() > 1
        && (!skip.is_empty() || shards.any(|it| !matches!(it.loss, Loss::Nothing) || is_rebuilt(it)))
}

fn part_json(OpenPart { shard, home, keys, is_dropped }: &OpenPart) -> serde_json::Value {
    let keys = keys.iter().map(|key| {
        let mut object = serde_json::Map::new();
        text::insert(&mut object, "key", key);
        object
    });
    json!({ "shard": shard, "home": home, "keys": Vec::from_iter(keys), "dropped": is_dropped })
}

fn part_line(OpenPart { shard, home, keys, is_dropped }: &OpenPart) -> String {
    let keys = Vec::from_iter(keys.iter().map(|key| format!("\"{}\"", text::printable(key)))).join(", ");
    let fate = match is_dropped {
        true => "it is dropped, because the shard was split since".to_owned(),
        false => format!("it takes effect only if shard {home} has its commit"),
    };
    format!("\nshard {shard} has an open part of a transaction, with the keys {keys}; {fate}")
}

fn lost_json(lost: &LostKey) -> serde_json::Value {
    let mut object = serde_json::Map::new();
    text::insert(&mut object, "key", &lost.key);
    object.insert("shard".to_owned(), lost.shard.into());
    object.insert("space".to_owned(), lost.space.into());
    object.insert("namespace".to_owned(), lost.namespace.into());
    object.into()
}

fn lost_line(plan: &Plan, LostKey { shard, space, namespace, key }: &LostKey) -> String {
    let key = text::printable(key);
    let (what, then) = match *space {
        "library" if key == "scripts" => {
            ("the stored scripts are lost".to_owned(), "clients must load them again")
        }
        "library" => {
            ("parts of the stored functions are lost".to_owned(), "run FUNCTION FLUSH, and load them again")
        }
        _ => (
            format!("the value of \"{key}\" in {space} database {namespace} is lost"),
            "commands that need it fail until you overwrite or delete the key",
        ),
    };
    match plan.shards.iter().any(|it| it.shard == *shard && !it.donors.is_empty()) {
        true => format!("\n{what} in this copy; when the node starts, its log says if no other copy helps"),
        false => format!("\n{what}; {then}"),
    }
}

fn unrecovered_line((shard, path): &(u32, PathBuf)) -> String {
    format!(
        "\n- the damaged files of shard {shard} may have keys that it lacks now, so they stay in {}, also after \
         --delete-former; delete that directory when you no longer need them",
        path.display()
    )
}

fn next_steps(plan: &Plan, node: u64, kept: &Path) -> String {
    let others: BTreeSet<u64> = plan.survivors.iter().copied().filter(|other| *other != node).collect();
    let mut text = format!("\nnode {node} is recovered");
    if !others.is_empty() {
        text += &format!("\n- run this command on {} too, with the same reports", list(&others));
    }
    text += "\n- start the recovered nodes as usual, and check the data";
    let lost = plan.lost_nodes();
    if !lost.is_empty() {
        text += &format!(
            "\n- start {} with empty data directories, or remove them with `ringkv admin leave`",
            list(&lost)
        );
    }
    text +=
        "\n- if the cluster has a backup, run `ringkv backup stop`, and start a new one in an empty location";
    text += &format!(
        "\n- the former data is kept as {}: --undo puts it back, --delete-former deletes it and frees the space",
        kept.display()
    );
    text
}
