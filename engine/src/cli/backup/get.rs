//! `ringkv backup get`: rebuilds only the shards of some keys in a temporary directory, and dumps these keys from there. For the
//! cluster, it then loads that dump.
//!
//! A transaction across shards may have committed at the instant, while a wanted key still awaits its finish. Then the command
//! also rebuilds the transaction's home, which has the decision, and finishes the part itself.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::fs::{self, File, Permissions};
use std::io::{BufReader, BufWriter};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;

use anyhow::{Context, Result, anyhow, bail, ensure};
use bytes::Bytes;
use clap::Args;
use engine_backup::plan::Source;
use engine_backup::rebuild::Rebuild;
use engine_node::config::Config;
use engine_node::core::views::{Export, OfflineView};
use engine_node::machine::transaction::{Open, Part};
use engine_node::machine::{Machine, ScanPosition};
use engine_node::server::restore::Target;
use engine_node::width::{u64_of, usize_of};
use futures_lite::future;
use net::protocol::{Access, Answer, ReadConsistency};
use net::slot::{hash_tag, slot_of};
use raft::ConfState;
use serde_json::json;
use tempfile::{Builder, TempDir};

use super::Place;
use super::location::KeyFile;
use super::reader::{Detours, Opened, is_damage, needs_lost_value};
use super::rebuild::Ways;
use super::time::{self, instant};
use crate::cli::database::{Database, Space, command, number};
use crate::cli::dump::format::{Header, Origin, Reader, Record, Writer};
use crate::cli::dump::intact::{Found, Intact};
use crate::cli::files::Sink;
use crate::cli::load::{Load, shown};
use crate::cli::recover::confirmed;
use crate::cli::scan::{self, PAGE_ITEMS};
use crate::cli::{Client, Cluster, Declined, Output, bytes, executor};

/// The node whose storage engines hold the shards. It is never started.
const NODE: &str = r#"node = { id = 1, data_dir = "." }
listen = { binary = "127.0.0.1:1", peer = "127.0.0.1:2" }
cluster = { id = "backup", nodes = [{ id = 1, binary = "127.0.0.1:1", peer = "127.0.0.1:2" }] }
wal = { io = "buffered" }"#;
/// Number of existing keys that are named, and that of the questions in flight.
const NAMED_MAX: usize = 10;
const QUESTIONS_MAX: usize = 256;

#[derive(Debug, Args)]
pub struct Get {
    #[command(flatten)]
    place: Place,
    /// The key to get back, or with --prefix the beginning of the keys.
    #[arg(required_unless_present = "all")]
    name: Option<OsString>,
    /// Get all keys that begin with NAME.
    #[arg(long)]
    prefix: bool,
    /// Get all keys of the database.
    #[arg(long, conflicts_with_all = ["name", "prefix"])]
    all: bool,
    #[command(flatten)]
    key: KeyFile,
    /// A mark or a time, as for `ringkv restore`. Default: the newest instant.
    #[arg(long, value_name = "TIME|MARK", allow_hyphen_values = true)]
    until: Option<String>,
    /// The database of the keys.
    #[arg(long, default_value_t = 0)]
    namespace: u8,
    /// Use the keys of Redis clients: the Redis database with the number --namespace.
    #[arg(long)]
    one_shard: bool,
    /// Write the keys to this new file, or to `-`, for `ringkv load`. This needs no cluster.
    #[arg(long, value_name = "FILE", value_parser = crate::cli::path(), group = "action")]
    dump: Option<PathBuf>,
    /// Replace the file of --dump if it exists.
    #[arg(long, requires = "dump")]
    force: bool,
    /// Write the keys without their expiry times, and so also those that have expired since. Fields of hashes keep theirs.
    #[arg(long)]
    persist: bool,
    /// Overwrite the keys that exist in the cluster, without a question.
    #[arg(long, group = "action")]
    yes: bool,
    /// Write only the keys that do not exist in the cluster.
    #[arg(long, group = "action")]
    keep_existing: bool,
    /// Only show what would be written and overwritten.
    #[arg(long, group = "action")]
    dry_run: bool,
    /// A directory with room for the shards of the keys. Default: TMPDIR, or /tmp.
    #[arg(long, value_name = "DIR", value_parser = crate::cli::path())]
    work_dir: Option<PathBuf>,
    #[command(flatten)]
    cluster: Cluster,
}

/// The keys to get.
#[derive(Clone)]
struct Wanted {
    database: Database,
    name: Bytes,
    is_prefix: bool,
    keeps_expiry: bool,
    /// True if the user gets the dump.
    keeps_dump: bool,
}

/// What a load would do.
#[derive(Default)]
struct Outlook {
    keys: u64,
    existing: u64,
    named: Vec<String>,
}

/// Creates a directory that only its owner can read in `parent`, by default in that of the system.
pub(super) fn temporary_dir(parent: Option<&Path>) -> Result<TempDir> {
    let parent = parent.map_or_else(std::env::temp_dir, Path::to_owned);
    let created =
        Builder::new().prefix("ringkv-get-").permissions(Permissions::from_mode(0o700)).tempdir_in(&parent);
    created.with_context(|| format!("cannot create a directory in {}", parent.display()))
}

impl Get {
    pub(super) async fn run(self) -> Result<ExitCode> {
        let space = if self.one_shard { Space::OneShard } else { Space::Sharded };
        let database = Database { space, namespace: self.namespace }.checked()?;
        let name = self.name.clone().map(bytes).unwrap_or_default();
        let (is_prefix, keeps_dump) = (self.prefix || self.all, self.dump.is_some());
        let wanted = Wanted { database, name, is_prefix, keeps_expiry: !self.persist, keeps_dump };
        scan::warn_of_pattern(&wanted.name, if self.prefix { "" } else { ", and add --prefix" });
        let dir = temporary_dir(self.work_dir.as_deref())?;
        let interrupted = async { executor::interrupted().await.and(Err(anyhow!("interrupted"))) };
        future::or(interrupted, self.get(&wanted, dir.path())).await
    }

    async fn get(&self, wanted: &Wanted, dir: &Path) -> Result<ExitCode> {
        // Mistakes in these options show before the long work.
        let own = dir.join("keys.dump");
        let sink = Sink::open(Some(self.dump.as_ref().unwrap_or(&own)), self.force)?;
        ensure!(!sink.is_terminal(), "a dump is binary and is not written to a terminal; give a file name");
        let client = if self.dump.is_none() { Some(self.cluster.clone().connect().await?) } else { None };
        let backup = Opened::open(self.place.open()?, self.key.read()?).await?;
        let source = backup.source(self.until.as_deref()).await?;
        let (ms, time) = (source.cut.wall_ms, instant(source.cut.wall_ms));
        let (keys, lost) = dump(&backup, &source, wanted, &dir.join("shards"), &sink).await?;
        if keys == 0 && lost.is_empty() {
            // The miss is the error to report.
            let _ = point_to_twin(&backup, &source, wanted, dir).await;
            let advice = "try an earlier --until, and check --prefix, --namespace and --one-shard";
            bail!(Declined(format!("{} had no such key at {time}; {advice}", wanted.database)));
        }
        let mut code = ExitCode::SUCCESS;
        if keys > 0 {
            code = self.deliver(wanted, (ms, keys), &sink.finish()?, client.map(|it| (it, own))).await?;
        }
        ensure!(
            lost.is_empty(),
            "no replica could read {} at {time}; get that from an earlier instant, with --until",
            lost.join(", ")
        );
        Ok(code)
    }

    /// Reports the dump of so many keys as of `ms`. With a client, loads it from that path.
    async fn deliver(
        &self,
        wanted: &Wanted,
        (ms, keys): (u64, u64),
        destination: &str,
        load: Option<(Client, PathBuf)>,
    ) -> Result<ExitCode> {
        let time = instant(ms);
        let Some((client, own)) = load else {
            match self.place.output {
                Output::Json => eprintln!("{}", json!({ "ms": ms, "keys": keys })),
                Output::Text => eprintln!("{keys} keys as of {time} dumped to {destination}"),
            }
            return Ok(ExitCode::SUCCESS);
        };
        let outlook = Outlook::of(&own, &client).await?;
        let advice = "--persist writes them without their expiry times";
        ensure!(
            outlook.keys > 0,
            Declined(format!("the {keys} keys as of {time} have expired since; {advice}"))
        );
        let Outlook { keys, existing, named } = outlook;
        let verb = if self.keep_existing { "kept" } else { "overwritten" };
        let mut text = format!("{keys} keys as of {time}; {existing} of them exist in the cluster");
        if existing > 0 {
            let more = if usize_of(existing) > named.len() { ", …" } else { "" };
            text += &format!(", and would be {verb}: {}{more}", named.join(", "));
        }
        if self.dry_run {
            self.place.output.show(&json!({ "ms": ms, "keys": keys, "existing": existing }), || text);
            return Ok(ExitCode::SUCCESS);
        }
        eprintln!("ringkv: {text}");
        let overwrites = existing > 0 && !self.keep_existing;
        ensure!(
            !overwrites
                || self.yes
                || executor::blocking(|| confirmed("The command would overwrite these keys.")).await?,
            Declined(
                "nothing was written; with --keep-existing, the command writes only the missing keys"
                    .to_owned()
            )
        );
        // A key that appears meanwhile is not overwritten without consent.
        Load::keys(&own, wanted.database, !overwrites && !self.yes, self.cluster.clone(), self.place.output)
            .await
    }
}

/// Prints a hint if the database of the other kind had the keys. That is worth the rebuilding of one shard, but not of all.
async fn point_to_twin(backup: &Opened, source: &Source, wanted: &Wanted, dir: &Path) -> Result<()> {
    let twin = wanted.database.twin().map(|database| Wanted { database, ..wanted.clone() });
    let Some(twin) = twin.filter(|twin| twin.slot().is_some()) else { return Ok(()) };
    let sink = Sink::open(Some(&dir.join("twin.dump")), false)?;
    if dump(backup, source, &twin, &dir.join("shards"), &sink).await?.0 > 0 {
        twin.database.print_hint(if twin.is_prefix {
            "such keys in the backup"
        } else {
            "this key in the backup"
        });
    }
    Ok(())
}

/// Rebuilds the shards in `dir`, and writes the wanted keys. Returns their number, and names those whose values were lost.
async fn dump(
    backup: &Opened,
    source: &Source,
    wanted: &Wanted,
    dir: &Path,
    sink: &Sink,
) -> Result<(u64, Vec<String>)> {
    let slots_of = |shard: u32| source.cut.shards[usize_of(shard - 1)].1;
    let shards = source.cut.indexes().map(|(shard, _)| shard);
    let shards =
        Vec::from_iter(shards.filter(|it| wanted.slot().is_none_or(|slot| slots_of(*it).contains(slot))));
    let (mut rebuilds, mut target) = rebuild(backup, source, &shards, dir).await?;
    let mut needed = BTreeSet::from_iter(shards.iter().copied());
    for rebuild in &rebuilds {
        for part in wanted.parts(&Open::load(&*rebuild.engine)?) {
            let all = source.cut.indexes().map(|(shard, _)| shard);
            needed.extend(all.filter(|shard| slots_of(*shard).contains(part.attempt.home)));
        }
    }
    if needed.len() > shards.len() {
        drop((rebuilds, target));
        fs::remove_dir_all(dir)?;
        (rebuilds, target) = rebuild(backup, source, &Vec::from_iter(needed), dir).await?;
    }
    let mut committed = Vec::new();
    for rebuild in &rebuilds {
        committed.extend(Open::load(&*rebuild.engine)?.decisions.into_values());
    }
    let header = Header { created_ms: source.cut.wall_ms, keeps_expiry: true };
    let (mut writer, mut keys) = (Writer::new(BufWriter::new(sink.writer()?), header)?, 0);
    let mut intact = Intact::default();
    for rebuild in rebuilds.into_iter().filter(|it| shards.contains(&it.shard)) {
        let (slots, Rebuild { engine, .. }) = (slots_of(rebuild.shard), rebuild);
        let (open, mut machine) = (Open::load(&*engine)?, Machine::open(engine, ConfState::default())?);
        for part in wanted.parts(&open) {
            let decision = committed.iter().find(|it| it.attempt.id == part.attempt.id);
            machine.end_part(part, decision.is_some_and(|it| it.parts.contains(&part.prepared)))?;
        }
        let view = OfflineView::open(&machine, slots, source.cut.wall_ms)?;
        let mut next = Some(wanted.start(&view));
        while let Some(at) = next {
            let page;
            (page, next) = wanted.page(&view, at)?;
            let mut records = intact.take(page)?;
            records.iter_mut().filter(|_| !wanted.keeps_expiry).for_each(|record| record.expiry_ms = 0);
            keys += records.iter().map(|record| u64::from(record.ends & Export::FIRST != 0)).sum::<u64>();
            records.iter().try_for_each(|record| writer.push(record))?;
            // Lets a signal end the command.
            tokio::task::yield_now().await;
        }
    }
    let lost = intact.lost();
    let origin = Origin { lost: if wanted.keeps_dump { u64_of(lost.len()) } else { 0 }, ..Origin::default() };
    drop(writer.finish(&origin)?);
    drop(target);
    Ok(fs::remove_dir_all(dir).map(|()| (keys, lost))?)
}

/// Brings shards to the cut, in `dir`.
async fn rebuild(
    backup: &Opened,
    source: &Source,
    shards: &[u32],
    dir: &Path,
) -> Result<(Vec<Rebuild>, Target)> {
    let (mut detours, mut may_search) = (Detours::new(), true);
    loop {
        match build(backup, source, shards, &detours, dir).await {
            Err(error)
                if is_damage(&error) && (std::mem::take(&mut may_search) || needs_lost_value(&error)) =>
            {
                fs::remove_dir_all(dir)?;
                detours = backup.detours(source, shards, "").await?;
            }
            built => return built,
        }
    }
}

/// Like [`rebuild`], on the given ways only.
pub(super) async fn build(
    backup: &Opened,
    source: &Source,
    shards: &[u32],
    detours: &Detours,
    dir: &Path,
) -> Result<(Vec<Rebuild>, Target)> {
    let mut config = Config::parse(NODE, Path::new("ringkv.toml"))?;
    config.node.data_dir = dir.to_owned();
    let (target, ways) = (Target::claim(&config)?, Ways::to(backup, source, shards, detours).await?);
    ways.check_room(&config).context("choose another --work-dir")?;
    Ok((ways.follow(&target, &config).await?, target))
}

impl Wanted {
    /// Returns the parts of transactions that lock a wanted key.
    fn parts<'a>(&'a self, open: &'a Open) -> impl Iterator<Item = &'a Arc<Part>> {
        open.parts.values().filter(|part| part.keys.iter().any(|key| self.has(key)))
    }

    /// Returns the hash slot of all wanted keys, if they have one. A prefix may contain their hash tag.
    fn hash_slot(&self) -> Option<u16> {
        (!self.is_prefix || hash_tag(&self.name).len() < self.name.len()).then(|| slot_of(&self.name))
    }

    /// Returns the slot whose shard has all wanted keys.
    fn slot(&self) -> Option<u16> {
        self.database.space.fixed_slot(self.database.namespace).or(self.hash_slot())
    }

    fn has(&self, key: &[u8]) -> bool {
        if self.is_prefix { key.starts_with(&self.name) } else { key == self.name }
    }

    fn start(&self, view: &OfflineView) -> Export {
        let mut start = view.start().at_start_of(self.database.space as u8, self.database.namespace);
        if let Some(slot) = self.hash_slot() {
            start.position.start = ScanPosition { slot, key: self.name.clone() };
        }
        start
    }

    /// Returns the wanted records of a page, and the start of the next one if that may have any.
    fn page(&self, view: &OfflineView, at: Export) -> Result<(Vec<Found>, Option<Export>)> {
        let database = (at.space, at.position.namespace);
        let answer = view.page(at, if self.is_prefix { PAGE_ITEMS } else { 1 })?;
        let Answer::Scan { items, next, .. } = answer else { unreachable!("a view answers with a page") };
        let next = next.and_then(|next| Export::of_wire(&next)).filter(|next| {
            let ScanPosition { slot, key } = &next.position.start;
            let is_near = self.hash_slot().is_none_or(|wanted| wanted == *slot && self.has(key));
            is_near && (next.space, next.position.namespace) == database
        });
        let records = items
            .into_iter()
            .filter(|item| self.has(&item.key))
            .map(|item| Found::exported(self.database, item));
        Ok((records.collect::<Option<_>>().context("a page of keys cannot be read")?, next))
    }
}

impl Outlook {
    /// Asks the cluster for each key of a dump that has not expired.
    async fn of(dump: &Path, client: &Client) -> Result<Outlook> {
        let (mut reader, mut outlook) = (Reader::new(BufReader::new(File::open(dump)?))?, Outlook::default());
        let exists = |record: &Record| {
            let (client, database, key) = (client.clone(), record.database, record.key.clone());
            let (question, access) =
                ([command("EXISTS", [key.clone()])], Access::Read(ReadConsistency::Linearizable));
            async move { number(&database.run(&client, &key, question, access).await?[0]).map(|count| count > 0) }
        };
        while let Some(mut records) = reader.next_block()? {
            let now_ms = time::now_ms();
            records.retain(|record| {
                record.ends & Export::FIRST != 0 && !(1..=now_ms).contains(&record.expiry_ms)
            });
            for records in records.chunks(QUESTIONS_MAX) {
                for (record, exists) in
                    records.iter().zip(executor::together(records.iter().map(exists)).await)
                {
                    let exists = exists?;
                    (outlook.keys, outlook.existing) =
                        (outlook.keys + 1, outlook.existing + u64::from(exists));
                    outlook
                        .named
                        .extend((exists && outlook.named.len() < NAMED_MAX).then(|| shown(&record.key)));
                }
            }
        }
        Ok(outlook)
    }
}
