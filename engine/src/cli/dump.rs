//! `ringkv dump`: writes all keys of one or all databases to a file. See [`mod@format`] for its format.
//!
//! Each shard is read from one view, so the dump has one state of it, with all namespaces. Different shards are read at
//! different times, so the dump may have a part of a transaction across shards.

mod by_key;
pub mod format;
pub mod intact;
mod view;

use std::fs::Permissions;
use std::io::{BufWriter, Write};
use std::ops::RangeInclusive;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::{SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result, bail};
use clap::Args;
use engine_node::access::users;
use engine_node::config::Protection;
use engine_node::core::views::Export;
use engine_node::machine::redis::Kind;
use indicatif::ProgressBar;
use net::client::cursor::Cursor;
use net::protocol::{ClusterOp, NAMESPACES, ReadConsistency, Refusal, ScanItem};
use net::slot::{SLOT_COUNT, slot_of};
use net::{ClientError, ClusterMap};
use serde_json::json;

use super::database::{Database, Space};
use super::files::Sink;
use super::progress::{Unit, bar};
use super::{Client, Data, Output, ReadLevel, scan, text};
use format::{Header, Origin, Record, SCRIPTS, Writer};
use intact::Intact;
use view::View;

/// Number of times that a shard is begun, if its views end early.
const ATTEMPTS_MAX: u32 = 5;
/// The mode of a dump and of the progress of its load: only the owner may read them.
pub(super) const FILE_MODE: u32 = 0o600;

#[derive(Debug, Args)]
pub struct Dump {
    /// The file to write, with mode 600. Standard output if it is not given, or `-`.
    #[arg(value_parser = super::path())]
    file: Option<PathBuf>,
    /// Dump all namespaces, all one-shard databases, and the stored scripts and functions. With --one-shard: only the
    /// last two. No dump has the users; `ringkv backup` saves them too.
    #[arg(long, conflicts_with = "namespace")]
    all: bool,
    /// Replace an existing file.
    #[arg(long)]
    force: bool,
    /// Do not dump expiry times: after a load the keys do not expire.
    #[arg(long)]
    without_expiry: bool,
    /// Which replica answers, and how fresh the result is.
    #[arg(long, value_enum, default_value = "linearizable")]
    consistency: ReadLevel,
    #[command(flatten)]
    data: Data,
}

impl Dump {
    pub(super) async fn run(self) -> Result<ExitCode> {
        let Dump { file, all, force, without_expiry, consistency, data } = self;
        let first = data.database()?;
        let databases = first..=if all { Database { space: Space::Library, namespace: 0 } } else { first };
        let slots = match first.space {
            Space::OneShard if !all => first.slot_of(&[])..first.slot_of(&[]) + 1,
            _ => 0..SLOT_COUNT,
        };
        let (output, consistency) = (data.output, ReadConsistency::from(consistency));
        let sink = Sink::open(file.as_deref(), force)?;
        if sink.is_terminal() {
            bail!(
                "a dump is binary and is not written to a terminal; give a file name, or redirect the output"
            );
        }
        if let Sink::Replaced { path, file, .. } | Sink::Overwritten { path, file } = &sink
            && let Err(error) = file.set_permissions(Permissions::from_mode(FILE_MODE))
        {
            // The file belongs to another user, or its file system has no modes.
            eprintln!(
                "ringkv: warning: cannot give {} mode 600 ({error}); check who may read it",
                path.display()
            );
        }
        let client = data.connect().await?;
        let header = Header { created_ms: now_ms(), keeps_expiry: !without_expiry };
        let mut dumping = Dumping {
            writer: Writer::new(BufWriter::new(sink.writer()?), header)?,
            sink: &sink,
            databases,
            keeps_expiry: header.keeps_expiry,
            consistency,
            summary: Summary { is_consistent: true, has_all_namespaces: true, ..Summary::default() },
            intact: Intact::default(),
            bar: bar("dumped", Some(u64::from(SLOT_COUNT)), Unit::Slots),
        };
        let mut slot = slots.start;
        while slot < slots.end {
            slot = dumping.shard(&client, slot).await? + 1;
            dumping.summary.shards += 1;
        }
        dumping.bar.finish_and_clear();
        let Dumping { writer, mut summary, intact, .. } = dumping;
        let nodes = client.cluster_map().nodes.into_iter().map(|node| node.binary_addr).collect();
        drop(writer.finish(&Origin { identity: client.cluster_identity(), nodes })?);
        let destination = sink.finish()?;
        if all {
            summary.users_left_out = Some(may_have_users(&client).await);
        }
        let lost = intact.lost();
        summary.print(output, header, &destination, (first, all), &lost);
        Ok(if lost.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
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
    /// True as long as every shard came from a view.
    is_consistent: bool,
    /// True as long as every shard could be read in all wanted databases.
    has_all_namespaces: bool,
    /// One of the databases that are not empty, and not in the dump.
    left_out: Option<Database>,
    /// True if the cluster may have users of its own. Only a dump with `--all` asks.
    users_left_out: Option<bool>,
}

impl Summary {
    /// Prints the result of a dump of the database `first`, and with `all` of those behind it.
    fn print(
        self,
        output: Output,
        header: Header,
        destination: &str,
        (first, all): (Database, bool),
        lost: &[String],
    ) {
        let Summary { keys, scripts, libraries, is_consistent, has_all_namespaces, left_out, .. } = self;
        let users_left_out = self.users_left_out;
        let left_out = match first.space {
            // Another number shows that the user wants just that database.
            _ if first.namespace != 0 => None,
            // Such a dump does not see the sharded databases, and may read only one shard.
            Space::OneShard if all => Some("all sharded databases".to_owned()),
            Space::OneShard => Some("all other databases and the stored scripts".to_owned()),
            _ => left_out.filter(|_| !all).map(|database| database.to_string()),
        };
        if output == Output::Json {
            let report = json!({
                "keys": keys, "scripts": scripts, "libraries": libraries, "keeps_expiry": header.keeps_expiry,
                "consistent": is_consistent, "all_namespaces": has_all_namespaces,
                "left_out": left_out, "users_left_out": users_left_out, "lost": lost, "shards": self.shards,
            });
            return eprintln!("{report}");
        }
        let rest = match all {
            false => format!(" (only {first})"),
            true => text::further_counts(&[
                (scripts, "script dumped", "scripts dumped"),
                (libraries, "library dumped", "libraries dumped"),
            ]),
        };
        eprintln!("{keys} keys dumped to {destination}{rest}");
        for key in lost {
            eprintln!(
                "ringkv: the dump lacks {key}, because no replica can read its value; overwrite or delete the key"
            );
        }
        if let Some(left_out) = left_out {
            let warning = match first.space {
                Space::OneShard => "with --one-shard, this dump leaves out",
                _ => "the cluster has data that this dump leaves out, such as",
            };
            eprintln!(
                "ringkv: warning: {warning} {left_out}; `ringkv dump --all` dumps all databases, scripts and libraries of \
                 functions"
            );
        }
        if users_left_out == Some(true) {
            eprintln!("ringkv: warning: the dump has no users; `ringkv backup` saves them too");
        }
        Summary::warn_of_gaps(
            self.shards > 1 && first.space == Space::Sharded,
            is_consistent,
            has_all_namespaces,
        );
    }

    fn warn_of_gaps(spans_shards: bool, is_consistent: bool, has_all_namespaces: bool) {
        if spans_shards {
            eprintln!(
                "ringkv: the shards were read one after another, so the dump may have half of a transaction across \
                 shards that ran meanwhile; `ringkv backup` keeps transactions whole"
            );
        }
        if !is_consistent {
            eprintln!(
                "ringkv: some nodes cannot keep one state of a shard for a dump, so it may have only a part of a \
                 transaction; upgrade the nodes, or dump while no client writes"
            );
        }
        if !has_all_namespaces {
            eprintln!(
                "ringkv: some nodes cannot read the namespaces {NAMESPACES} to 255, so the dump lacks keys of those, if \
                 there are any; dump again when all nodes are upgraded"
            );
        }
    }
}

struct Dumping<'a> {
    writer: Writer<BufWriter<Box<dyn Write>>>,
    sink: &'a Sink,
    databases: RangeInclusive<Database>,
    keeps_expiry: bool,
    consistency: ReadConsistency,
    summary: Summary,
    intact: Intact,
    bar: ProgressBar,
}

impl Dumping<'_> {
    /// Dumps the slots from `first` to the end of its shard, and returns the last of them.
    async fn shard(&mut self, client: &Client, first: u16) -> Result<u16> {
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
                let advice = "run the dump again; a dump to a file does that by itself for the one shard";
                return Err(error.context(format!("the dump cannot continue, because {cause}; {advice}")));
            }
        }
    }

    async fn attempt(&mut self, client: &Client, first: u16) -> Result<u16> {
        let opened = View::open(client, first, &self.databases, self.consistency).await;
        let opened = opened.map_err(|error| match error.downcast_ref() {
            // The shard was split, and the client has the new map by now.
            Some(ClientError::Refused(Refusal::Conflict { .. })) => error.context(Ended(first)),
            // Other dumps may use all views of the node.
            Some(failure) if failure.is_busy() => error.context(Ended(first)),
            _ => error,
        });
        let Some(mut view) = opened? else { return self.by_key(client, first).await };
        let written = loop {
            match view.page().await {
                Ok(None) => break Ok(view.last_slot()),
                Ok(Some(page)) => {
                    match self.intact.take(page).context(Ended(first)).and_then(|it| self.push(it)) {
                        Ok(()) => {}
                        Err(error) => break Err(error),
                    }
                }
                Err(
                    error @ (ClientError::TimedOut { .. } | ClientError::Refused(Refusal::Conflict { .. })),
                ) => {
                    return Err(anyhow::Error::from(error).context(Ended(first)));
                }
                Err(error) => break Err(error.into()),
            }
        };
        if written.is_ok() && self.summary.left_out.is_none() {
            self.summary.left_out = view.further_database().await;
        }
        view.close().await;
        written
    }

    /// Like [`Self::shard`], without a view.
    async fn by_key(&mut self, client: &Client, first: u16) -> Result<u16> {
        self.summary.is_consistent = false;
        let last = scan::shard_of(client, first)?.1.last;
        // Such nodes have only sharded databases.
        let databases = self.databases.clone();
        for namespace in (0..=u8::MAX).filter(|namespace| databases.contains(&Database::sharded(*namespace)))
        {
            let Err(error) = self.slots_by_key(&client.with_namespace(namespace), (first, last)).await else {
                continue;
            };
            // Some versions without views also serve only the first namespaces.
            let is_unknown = matches!(
                error.downcast_ref(),
                Some(ClientError::Refused(Refusal::Invalid { .. } | Refusal::Denied { .. }))
            );
            if is_unknown && namespace == NAMESPACES && databases.contains(&Database::sharded(0)) {
                self.summary.has_all_namespaces = false;
                break;
            }
            return Err(error);
        }
        Ok(last)
    }

    /// Writes the keys of the client's namespace in these slots.
    async fn slots_by_key(&mut self, client: &Client, slots: (u16, u16)) -> Result<()> {
        let (mut cursor, database) = (Cursor::of_slots(slots), Database::sharded(client.namespace()));
        while let Some(items) =
            client.next_page(&mut cursor, scan::PAGE_ITEMS, self.consistency, false).await?
        {
            let record = |item: ScanItem| Record::string(database, 0, item.key, item.value.data);
            let records = match self.keeps_expiry {
                true => by_key::with_expiry(client, items, self.consistency).await.context(
                    "cannot read the keys with their expiry times; --without-expiry leaves the times out",
                )?,
                false => items.into_iter().map(record).collect(),
            };
            self.push(records)?;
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
#[error("the shard with slot {0} could not be read to its end")]
struct Ended(u16);

pub(super) fn now_ms() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}
