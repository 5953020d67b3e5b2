//! `ringkv dump`: writes all data, or the keys of one database, to a file. See [`mod@format`] for its format.
//!
//! Each shard is read from one view, and all views are of one instant (`cut`). If one of them ends early, the dump begins again.
//!
//! Invariant: a dump gets its end block only after all its views were read completely.

mod cut;
pub mod format;
pub mod intact;
mod view;

use std::collections::VecDeque;
use std::io::{BufWriter, Write};
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use clap::Args;
use engine_node::access::users;
use engine_node::cluster::level::FLOOR;
use engine_node::config::Protection;
use engine_node::core::views::Export;
use engine_node::machine::redis::Kind;
use engine_node::width::u64_of;
use indicatif::ProgressBar;
use net::ClusterMap;
use net::protocol::{ClusterOp, ReadConsistency};
use net::slot::{SLOT_COUNT, slot_of};
use serde_json::json;

use super::backup::time::now_ms;
use super::database::{Database, Space, require_level};
use super::files::Sink;
use super::progress::{Unit, bar};
use super::{Client, Cluster, Output, ReadLevel, text};
use format::{Header, Origin, Record, SCRIPTS, Writer};
use intact::Intact;
use view::{View, has_ended};

/// Number of times that a dump is begun, if its views end early.
const ATTEMPTS_MAX: u32 = 5;
/// Time between two requests to a view that waits for its turn. A node may end it after five idle seconds.
const KEEP_OPEN_PAUSE: Duration = Duration::from_secs(2);
/// The mode of the progress of a load: like the dump itself, only the owner may read it.
pub(super) const FILE_MODE: u32 = 0o600;

#[derive(Debug, Args)]
pub struct Dump {
    /// The file to write, with mode 600. Standard output if it is not given, or `-`.
    #[arg(value_parser = super::path())]
    file: Option<PathBuf>,
    /// Dump only this namespace, from 0 to 255. Default: all namespaces, all Redis databases, and the stored scripts and
    /// functions.
    #[arg(long)]
    namespace: Option<u8>,
    /// Dump only the Redis databases, scripts and functions. With --namespace: only that Redis database.
    #[arg(long)]
    one_shard: bool,
    /// Dump all databases, which is the default.
    #[arg(long, hide = true, conflicts_with = "namespace")]
    all: bool,
    /// Replace an existing file.
    #[arg(long)]
    force: bool,
    /// Do not dump expiry times: after a load the keys do not expire.
    #[arg(long)]
    without_expiry: bool,
    /// Read each shard at another moment, for the nodes of earlier releases. Use it only while no client writes.
    #[arg(long)]
    shard_by_shard: bool,
    /// Which replica answers, and how fresh the result is. `stale` needs no majority, and so has no common instant.
    #[arg(long, value_enum, default_value = "linearizable")]
    consistency: ReadLevel,
    #[command(flatten)]
    cluster: Cluster,
    /// The output format.
    #[arg(long, value_enum, default_value = "text")]
    output: Output,
}

impl Dump {
    pub(super) async fn run(self) -> Result<ExitCode> {
        let Dump { file, namespace, one_shard, force, without_expiry, cluster, output, .. } = self;
        let space = if one_shard { Space::OneShard } else { Space::Sharded };
        let first = Database { space, namespace: namespace.unwrap_or(0) }.checked()?;
        let last = if namespace.is_some() { first } else { Database { space: Space::Library, namespace: 0 } };
        let only_slot = space.fixed_slot(first.namespace).filter(|_| first == last);
        let slots = only_slot.map_or(0..SLOT_COUNT, |slot| slot..slot + 1);
        let consistency = ReadConsistency::from(self.consistency);
        let takes_cut = only_slot.is_none() && !self.shard_by_shard && consistency != ReadConsistency::Stale;
        let sink = Sink::open(file.as_deref(), force)?;
        if sink.is_terminal() {
            bail!(
                "a dump is binary and is not written to a terminal; give a file name, or redirect the output"
            );
        }
        let client = cluster.connect().await?;
        require_level(&client, FLOOR, "dumps").await?;
        let header = Header { created_ms: now_ms(), keeps_expiry: !without_expiry };
        let mut dumping = Dumping {
            writer: Writer::new(BufWriter::new(sink.writer()?), header)?,
            sink: &sink,
            databases: first..=last,
            takes_cut,
            keeps_expiry: header.keeps_expiry,
            consistency,
            summary: Summary::default(),
            intact: Intact::default(),
            bar: bar("dumped", Some(u64::from(SLOT_COUNT)), Unit::Slots),
        };
        let mut slot = slots.start;
        while slot < slots.end {
            slot = dumping.shards(&client, slot).await? + 1;
        }
        dumping.bar.finish_and_clear();
        let Dumping { writer, mut summary, intact, .. } = dumping;
        let nodes = client.cluster_map().nodes.into_iter().map(|node| node.binary_addr).collect();
        let lost = intact.lost();
        drop(writer.finish(&Origin {
            identity: client.cluster_identity(),
            nodes,
            lost: u64_of(lost.len()),
        })?);
        let destination = sink.finish()?;
        let part = match namespace {
            Some(_) => Some(first.to_string()),
            None => one_shard.then(|| "the Redis databases".to_owned()),
        };
        if part.is_none() {
            summary.users_left_out = Some(may_have_users(&client).await);
        }
        summary.is_consistent = takes_cut || summary.shards == 1;
        summary.print(output, header, &destination, part, &lost);
        Ok(ExitCode::from(u8::from(!lost.is_empty())))
    }
}

/// False if the cluster is known to have only the built-in users, unchanged.
async fn may_have_users(client: &Client) -> bool {
    let Ok(account) = client.cluster(ClusterOp::Users).await else { return true };
    let is_initial = |protection| account.users == users::all(&ClusterMap::default(), protection);
    !is_initial(Protection::None) && !is_initial(Protection::Tls { open: false })
}

/// What a dump has so far.
#[derive(Clone, Copy, Default)]
struct Summary {
    keys: u64,
    scripts: u64,
    libraries: u64,
    shards: u32,
    /// True if the dump is of one instant.
    is_consistent: bool,
    /// True if the cluster may have users of its own. Only a dump of all databases asks.
    users_left_out: Option<bool>,
}

impl Summary {
    /// Prints the result. `part` names the databases that the options have selected.
    fn print(self, output: Output, header: Header, destination: &str, part: Option<String>, lost: &[String]) {
        let Summary { keys, scripts, libraries, shards, is_consistent, users_left_out } = self;
        if output == Output::Json {
            let report = json!({
                "keys": keys, "scripts": scripts, "libraries": libraries, "keeps_expiry": header.keeps_expiry,
                "consistent": is_consistent, "all_namespaces": true,
                "left_out": part.map(|part| format!("all but {part}")), "users_left_out": users_left_out, "lost": lost,
                "shards": shards,
            });
            return eprintln!("{report}");
        }
        let part = part.map(|part| format!(" (only {part})")).unwrap_or_default();
        let rest = text::further_counts(&[
            (scripts, "script dumped", "scripts dumped"),
            (libraries, "library dumped", "libraries dumped"),
        ]);
        eprintln!("{keys} keys dumped to {destination}{part}{rest}");
        for key in lost {
            eprintln!(
                "ringkv: the dump lacks {key}, because no replica can read its value; overwrite or delete the key"
            );
        }
        if users_left_out == Some(true) {
            eprintln!("ringkv: the dump has no users; `ringkv backup` saves them too");
        }
        if !is_consistent {
            eprintln!(
                "ringkv: the keys were read at different moments, so the dump may have a part of a transaction that ran \
                 meanwhile"
            );
        }
    }
}

struct Dumping<'a> {
    writer: Writer<BufWriter<Box<dyn Write>>>,
    sink: &'a Sink,
    databases: RangeInclusive<Database>,
    /// True if all shards are read at one instant.
    takes_cut: bool,
    keeps_expiry: bool,
    consistency: ReadConsistency,
    summary: Summary,
    intact: Intact,
    bar: ProgressBar,
}

impl Dumping<'_> {
    /// Dumps the slots from `first` to the end of its shard, or all slots with a cut. Returns the last of them.
    async fn shards(&mut self, client: &Client, first: u16) -> Result<u16> {
        let (mark, summary) = (self.writer.mark()?, self.summary);
        let mut attempts = 0;
        loop {
            (attempts, self.summary) = (attempts + 1, summary);
            self.intact.rewind();
            let error = match self.attempt(client, first).await {
                Err(error) if attempts < ATTEMPTS_MAX && error.is::<Ended>() => error,
                result => return result,
            };
            if let Err(cause) = self.writer.return_to(mark, |length| self.sink.cut(length)) {
                let advice = "run the dump again; a dump to a file does that by itself";
                return Err(error.context(format!("the dump cannot continue, because {cause}; {advice}")));
            }
        }
    }

    async fn attempt(&mut self, client: &Client, first: u16) -> Result<u16> {
        let mut views = VecDeque::new();
        if self.takes_cut {
            views.extend(cut::open_views(client, &self.databases, self.consistency).await?);
        } else {
            let opened = View::open(client, first, &self.databases, self.consistency, None).await;
            views.push_back(opened.map_err(ended)?);
        }
        let last = views.back().context("the cluster has no shards")?.last_slot();
        let read = self.read(&mut views).await;
        View::close_all(views).await;
        read.map(|()| last)
    }

    /// Writes the keys of the views, and closes each one that is done.
    async fn read(&mut self, views: &mut VecDeque<View>) -> Result<()> {
        let mut kept_open = Instant::now();
        while let Some(view) = views.front_mut() {
            match view.page().await.map_err(|error| ended(error.into()))? {
                Some(page) => self.intact.take(page).context(Ended).and_then(|records| self.push(records))?,
                None => {
                    self.summary.shards += 1;
                    View::close_all(views.pop_front()).await;
                }
            }
            if kept_open.elapsed() >= KEEP_OPEN_PAUSE {
                views.iter().skip(1).for_each(View::keep_open);
                kept_open = Instant::now();
            }
        }
        Ok(())
    }

    fn push(&mut self, records: Vec<Record>) -> Result<()> {
        // Keys are read in the order of their slots, which show the progress without counting all keys first.
        if let Some(last) = records.last().filter(|last| last.database.space == Space::Sharded) {
            self.bar.set_position(self.bar.position().max(u64::from(slot_of(&last.key))));
        }
        for mut record in records {
            if !self.keeps_expiry && record.kind == Kind::Hash {
                record.value = format::without_times(record.value, now_ms());
            }
            let expiry_ms = if self.keeps_expiry { record.expiry_ms } else { 0 };
            let texts = || format::texts(record.value.clone()).map_or(0, Iterator::count) as u64;
            match record.database.space {
                Space::Library if record.key == SCRIPTS => self.summary.scripts += texts(),
                Space::Library => self.summary.libraries += texts(),
                _ => self.summary.keys += u64::from(record.ends & Export::FIRST != 0),
            }
            self.writer.push(&Record { expiry_ms, ..record })?;
        }
        self.bar.set_message(format!("{} keys dumped", self.summary.keys));
        Ok(())
    }
}

/// Marks the error of a view that ended before it was read. Another view of the shard may succeed.
#[derive(Debug, thiserror::Error)]
#[error("a shard could not be read to its end")]
struct Ended;

fn ended(error: anyhow::Error) -> anyhow::Error {
    if has_ended(&error) { error.context(Ended) } else { error }
}
