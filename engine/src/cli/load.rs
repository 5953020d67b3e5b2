//! `ringkv load`: writes the keys of a dump, or of a snapshot of Redis, to the cluster.
//!
//! The file is loaded block by block. After each block, the progress is saved in a file next to it, so that
//! `--resume` can continue an interrupted load. The keys of an unfinished block, and an unfinished collection, are written
//! again from their start. Keys that have expired meanwhile are skipped.

mod dumped;
mod part;
mod snapshot;
mod writer;

use std::cell::RefCell;
use std::fs::File;
use std::io::{BufReader, Read, Seek, SeekFrom};
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::UNIX_EPOCH;

use anyhow::{Context, Result, anyhow, bail};
use clap::Args;
use net::NodeInfo;
use net::protocol::ClusterIdentity;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::database::{Database, Space};
use super::dump::format::{FormatError, Header, Reader};
use super::files::{Place, with_suffix};
use super::progress::{Unit, bar};
use super::{Cluster, Output, WriteLevel, settings, text};
use dumped::Targets;
use part::{Block, Limits, Redirection};
use snapshot::Snapshot;
use writer::{Done, Writer};

/// Length to which a key is cut in an error.
const SHOWN_KEY_BYTES: usize = 200;

#[derive(Debug, Args)]
pub struct Load {
    /// The file. Standard input if it is not given, or `-`.
    #[arg(value_parser = super::path())]
    file: Option<PathBuf>,
    /// The file is a snapshot of Redis or Valkey (dump.rdb). Its keys go into the one-shard databases, unless --sharded
    /// is given. Nothing is written if the file is damaged, or if a part of it cannot be imported (exit code 1).
    #[arg(long, requires = "file")]
    rdb: bool,
    /// Import the rest of a snapshot, although parts of it cannot be imported.
    #[arg(long, requires = "rdb")]
    skip_unsupported: bool,
    /// Load all keys into the sharded databases.
    #[arg(long, conflicts_with = "one_shard")]
    sharded: bool,
    /// Load all keys into the one-shard databases.
    #[arg(long)]
    one_shard: bool,
    /// Resume an interrupted load of this file.
    #[arg(long, requires = "file")]
    resume: bool,
    /// Load all keys into this namespace instead of their original namespaces.
    #[arg(long)]
    namespace: Option<u8>,
    /// Let --namespace merge several databases of a snapshot. Of keys with the same name, only one remains.
    #[arg(long, requires_all = ["rdb", "namespace"])]
    merge: bool,
    /// When the write of a string without an expiry time to a sharded database counts as done. All other writes are strong.
    #[arg(long, value_enum, default_value = "strong")]
    consistency: WriteLevel,
    #[command(flatten)]
    cluster: Cluster,
    /// The output format.
    #[arg(long, value_enum, default_value = "text")]
    output: Output,
}

/// The progress of a load.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Progress {
    /// Identifies the dump, so that the progress is not applied to another file with the same name.
    created_ms: u64,
    file_bytes: u64,
    /// Offset of the next block.
    offset: u64,
    /// Number of records before it. For a snapshot, the number of keys that are done.
    records: u64,
    /// `None` in files of earlier releases.
    destination: Option<Destination>,
    /// The limits of the cluster, if the load leaves out parts of a snapshot.
    left_out_under: Option<Limits>,
}

impl Progress {
    /// Returns the number of keys of a snapshot that are done. Fails if `now` may admit some that were left out.
    fn keys_done(&self, now: Limits) -> Result<u64> {
        if let Some(began) = self.left_out_under
            && (now.key_bytes_max > began.key_bytes_max || now.value_bytes_max > began.value_bytes_max)
        {
            bail!(
                "cannot resume: the load began with --skip-unsupported under lower limits, so keys that fit now would stay \
                 left out; start it again without --resume"
            );
        }
        Ok(self.records)
    }
}

/// Where the keys are loaded. A load that was resumed elsewhere would leave out the keys before its offset.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Destination {
    /// `None` if the nodes are of an earlier release.
    cluster: Option<ClusterIdentity>,
    namespace: Option<u8>,
    /// The number of the space that an option has chosen.
    space: Option<u8>,
}

impl Destination {
    /// Checks that a load which began at `self` may continue at `now`.
    fn check(&self, now: &Destination) -> Result<()> {
        if self.cluster.as_ref().zip(now.cluster.as_ref()).is_some_and(|(began, now)| !began.is_same(now)) {
            bail!(
                "cannot resume: the load began in another cluster, or before a recovery; start it again without --resume"
            );
        }
        let option = match (self.namespace, self.space.and_then(Space::numbered)) {
            (None, _) if now.namespace.is_some() => "without --namespace".to_owned(),
            (Some(namespace), _) if now.namespace != self.namespace => {
                format!("with --namespace {namespace}")
            }
            _ if now.space == self.space => return Ok(()),
            (_, None) => "without --sharded and --one-shard".to_owned(),
            (_, Some(Space::Sharded)) => "with --sharded".to_owned(),
            (_, Some(_)) => "with --one-shard".to_owned(),
        };
        bail!(
            "cannot resume: the load began {option}; continue it like that, or start it again without --resume"
        );
    }
}

impl Load {
    /// Returns the file, if there is one, and true if it is a regular file.
    fn input(&self) -> Result<(Option<PathBuf>, bool)> {
        let path = self.file.clone().filter(|path| Place::of_input(path) != Place::Standard);
        let is_regular = path.as_ref().is_some_and(|path| matches!(Place::of_input(path), Place::File(_)));
        if self.resume && !is_regular {
            bail!("a load from standard input or a pipe cannot be resumed; give the name of the file");
        }
        if self.rdb && !is_regular {
            bail!(
                "a snapshot is read twice, so it cannot come from standard input or a pipe; save it to a file first"
            );
        }
        if let Some(path) = path.as_ref().filter(|path| path.is_dir()) {
            if holds_append_only_file(path) {
                return Err(FormatError::AppendOnly)
                    .with_context(|| format!("cannot load {}", path.display()));
            }
            let name = if self.rdb { "the snapshot in it, usually dump.rdb" } else { "a file" };
            bail!("{} is a directory; give the name of {name}", path.display());
        }
        Ok((path, is_regular))
    }

    pub(super) async fn run(self) -> Result<ExitCode> {
        let (path, is_regular) = self.input()?;
        let space = self.sharded.then_some(Space::Sharded).or(self.one_shard.then_some(Space::OneShard));
        let redirection = Redirection { space, namespace: self.namespace };
        let usual = if self.rdb { Space::OneShard } else { Space::Sharded };
        redirection.of(Database { space: usual, namespace: 0 }).checked()?;
        let mut targets = Targets::new(redirection);
        if let Some(path) =
            path.as_ref().filter(|_| is_regular && (space.is_some() || self.namespace.is_some()))
            && let Some(reader) =
                File::open(path).ok().and_then(|file| Reader::new(BufReader::new(file)).ok())
            && !self.rdb
        {
            targets.survey(reader)?;
        }
        let client = self.cluster.clone().connect().await?;
        let (key, value) = client.lengths_max().context("the cluster has not named its limits")?;
        let limits = Limits { key_bytes_max: key.try_into()?, value_bytes_max: value.try_into()? };
        let destination = Destination {
            cluster: client.cluster_identity(),
            namespace: self.namespace,
            space: space.map(|space| space as u8),
        };
        let node = client.cluster_map().nodes.first().cloned();
        let writer = Writer::new(client, self.consistency, limits);
        let mut loading = Loading { writer, notes: Notes::none(), length: None };
        let Some(path) = path else {
            loading.dump(open_dump(std::io::stdin().lock())?, targets, false).await?;
            return Ok(self.report(loading.writer.done, 0));
        };
        let unreadable = || format!("cannot load {}", path.display());
        let file = File::open(&path).with_context(unreadable)?;
        let about = file.metadata()?;
        loading.length = is_regular.then_some(about.len());
        let notes = |header| match is_regular {
            true if self.resume => Notes::beside(&path, header, about.len(), destination),
            true => Notes::beside(&path, header, about.len(), destination).cleared(),
            false => Notes::none(),
        };
        if self.rdb {
            let created_ms = about.modified()?.duration_since(UNIX_EPOCH).unwrap_or_default().as_millis();
            loading.notes = notes(Header { created_ms: created_ms.try_into()?, keeps_expiry: true });
            return self.import(loading, Snapshot { file, redirection, limits }, &path, node).await;
        }
        let mut reader = open_dump(BufReader::new(file)).with_context(unreadable)?;
        loading.notes = notes(reader.header());
        if self.resume {
            let Progress { offset, records, .. } = loading.notes.read()?;
            reader.go_on((offset, records), |input, to| input.seek(SeekFrom::Start(to)).map(drop))?;
        }
        loading.dump(reader, targets, self.resume).await?;
        Ok(self.report(loading.writer.done, 0))
    }

    /// Checks a snapshot, and loads it. `node` is the one whose ports the result names.
    async fn import(
        &self,
        mut loading: Loading,
        snapshot: Snapshot,
        path: &Path,
        node: Option<NodeInfo>,
    ) -> Result<ExitCode> {
        let skipped = if self.resume { loading.notes.read()?.keys_done(snapshot.limits)? } else { 0 };
        // The client must go on answering its connections meanwhile.
        let check = move || (snapshot.check(&mut |problem| eprintln!("cannot import {problem}")), snapshot);
        let (findings, snapshot) = tokio::task::spawn_blocking(check).await?;
        let findings =
            findings.with_context(|| format!("cannot import {}; nothing was written", path.display()))?;
        if self.namespace.is_some() && findings.databases.len() > 1 && !self.merge {
            let numbers: Vec<String> = findings.databases.iter().map(u64::to_string).collect();
            eprintln!(
                "ringkv: nothing was written, because --namespace would merge the databases {} of the snapshot, and of keys \
                 with the same name only one would remain; leave the option out, or add --merge",
                numbers.join(", ")
            );
            return Ok(ExitCode::from(1));
        }
        if findings.problems > 0 && !self.skip_unsupported {
            eprintln!(
                "ringkv: nothing was written, because the snapshot has parts that cannot be imported ({}); change them \
                 in Redis, or import the rest with --skip-unsupported",
                findings.problems
            );
            return Ok(ExitCode::from(1));
        }
        loading.notes.fresh.left_out_under = (findings.problems > 0).then_some(snapshot.limits);
        if findings.needs_commands {
            loading.writer.require_types().await?;
        }
        let space = snapshot.redirection.space.unwrap_or(Space::OneShard);
        // The decoder pushes its items, so it needs a thread. It is at most two blocks ahead.
        let (sender, blocks) = flume::bounded(1);
        tokio::task::spawn_blocking(move || {
            let send = |block| sender.send(block).map_or(ControlFlow::Break(()), ControlFlow::Continue);
            let converted = snapshot.convert(skipped, &mut |block| send(Ok(Some(block))));
            let _ = send(converted.map(|()| None));
        });
        loading.all(async || blocks.recv_async().await?).await?;
        let code = self.report(loading.writer.done, findings.problems);
        if self.output == Output::Text {
            println!("{}", whereabouts(space, node));
        }
        Ok(code)
    }

    /// Prints the result.
    fn report(&self, done: Done, unsupported: u64) -> ExitCode {
        let Done { loaded, expired, scripts, libraries } = done;
        if self.output == Output::Json {
            let report = json!({
                "loaded": loaded, "expired": expired, "scripts": scripts, "libraries": libraries,
                "unsupported": unsupported,
            });
            println!("{report}");
            return ExitCode::SUCCESS;
        }
        let others = text::further_counts(&[
            (scripts, "script loaded", "scripts loaded"),
            (libraries, "library loaded", "libraries loaded"),
            (unsupported, "part left out", "parts left out"),
        ]);
        println!("{loaded} keys loaded, {expired} expired keys skipped{others}");
        ExitCode::SUCCESS
    }
}

/// True for the directory in which Redis 7 and later keep the parts of an append-only file.
fn holds_append_only_file(directory: &Path) -> bool {
    let mut entries = std::fs::read_dir(directory).into_iter().flatten().flatten();
    entries.any(|entry| entry.path().extension().is_some_and(|it| it == "manifest"))
}

fn open_dump<R: Read>(input: R) -> Result<Reader<R>> {
    Reader::new(input).map_err(|error| match error {
        FormatError::NotADump => anyhow!(
            "{error}; write one with `ringkv dump FILE`. The text and the JSON lines of `ringkv scan` are only for \
             reading, and cannot be loaded"
        ),
        error => error.into(),
    })
}

/// Says how to reach the keys of a snapshot through a node.
fn whereabouts(space: Space, node: Option<NodeInfo>) -> String {
    if space == Space::Sharded {
        let example = node.and_then(|node| node.resp_addr).map(|address| format!(", such as {address},"));
        return format!(
            "the keys are in the sharded databases: connect Redis clients to listen.resp{} or to listen.resp_cluster\n\
             `ringkv dump --all` saves all databases and the libraries",
            example.unwrap_or_default()
        );
    }
    // The cluster map does not have this port.
    let usual = node.and_then(|node| {
        let (host, port) = node.binary_addr.rsplit_once(':')?;
        let port = port.parse::<u16>().ok()?.checked_add(settings::ONE_SHARD.1)?;
        Some(format!("{host}:{port} on node {}", node.id))
    });
    format!(
        "the keys are in the one-shard databases: connect Redis clients to listen.resp_one_shard, by default {}\n\
         `ringkv get` and `ringkv scan` need --one-shard for them; `ringkv dump --all` saves all databases and the libraries",
        usual.as_deref().unwrap_or("port 62791")
    )
}

struct Loading {
    writer: Writer,
    notes: Notes,
    /// The size of the file, if it is known.
    length: Option<u64>,
}

impl Loading {
    async fn dump(&mut self, reader: Reader<impl Read>, targets: Targets, is_resumed: bool) -> Result<()> {
        let mut blocks = dumped::Blocks::new(reader, targets, is_resumed);
        self.all(async || blocks.next_block()).await
    }

    /// Writes all blocks that `next` returns.
    async fn all(&mut self, mut next: impl AsyncFnMut() -> Result<Option<Block>>) -> Result<()> {
        let bar = bar("loaded", self.length, Unit::Bytes);
        let error = loop {
            let block = match next().await {
                Ok(Some(block)) => block,
                Ok(None) => {
                    bar.finish_and_clear();
                    return self.notes.remove();
                }
                Err(error) => {
                    break error
                        .context(format!("the load has stopped after {} keys", self.writer.done.loaded));
                }
            };
            if let Err(unwritten) = self.writer.write(block.parts).await {
                break unwritten.explain(self.notes.advice());
            }
            self.notes.write(block.resume_at);
            bar.set_position(block.read_bytes);
        };
        self.writer.abandon().await;
        Err(error)
    }
}

/// Formats the start of a key or a text for an error, in quotes.
fn shown(bytes: &[u8]) -> String {
    let more = if bytes.len() > SHOWN_KEY_BYTES { "…" } else { "" };
    format!("\"{}{more}\"", text::printable(&bytes[..bytes.len().min(SHOWN_KEY_BYTES)]))
}

/// The file with the progress of a load; none for standard input and pipes.
struct Notes {
    path: RefCell<Option<PathBuf>>,
    fresh: Progress,
}

impl Notes {
    fn none() -> Notes {
        Notes { path: RefCell::default(), fresh: Progress::default() }
    }

    fn beside(dump: &Path, header: Header, file_bytes: u64, destination: Destination) -> Notes {
        let destination = Some(destination);
        let fresh =
            Progress { created_ms: header.created_ms, file_bytes, destination, ..Progress::default() };
        Notes { path: RefCell::new(Some(with_suffix(dump, ".progress"))), fresh }
    }

    /// Removes the progress of an earlier load, whose keys may be gone. If that fails, the load continues without this
    /// file.
    fn cleared(self) -> Notes {
        let Err(error) = self.remove() else { return self };
        eprintln!("ringkv: {error:#}; if this load is interrupted, start it again without --resume");
        Notes::none()
    }

    fn read(&self) -> Result<Progress> {
        let path = self.path.borrow();
        let path = path.as_ref().filter(|path| path.try_exists().unwrap_or(true));
        let path =
            path.context("there is no interrupted load to resume; run the command without --resume")?;
        let text = std::fs::read_to_string(path)
            .with_context(|| format!("cannot resume: {} cannot be read", path.display()))?;
        let progress: Progress = serde_json::from_str(&text)
            .with_context(|| format!("cannot resume: {} is damaged", path.display()))?;
        let same = progress.created_ms == self.fresh.created_ms
            && progress.file_bytes == self.fresh.file_bytes
            && progress.offset <= progress.file_bytes;
        if !same {
            bail!("cannot resume: {} belongs to another dump", path.display());
        }
        if let (Some(began), Some(now)) = (&progress.destination, &self.fresh.destination) {
            began.check(now)?;
        }
        Ok(progress)
    }

    /// Saves the progress. The file is replaced by rename, so a crash leaves the old or the new state. If the
    /// folder of the dump is not writable, the load continues without this file.
    fn write(&self, (offset, records): (u64, u64)) {
        let mut path = self.path.borrow_mut();
        let Some(notes) = &*path else { return };
        let text = json!(Progress { offset, records, ..self.fresh.clone() }).to_string();
        // Two loads of one dump must not write the same file.
        let partial = with_suffix(notes, &format!(".{}.partial", std::process::id()));
        if let Err(error) = std::fs::write(&partial, text).and_then(|()| std::fs::rename(&partial, notes)) {
            eprintln!(
                "ringkv: cannot write {} ({error}); if this load is interrupted, start it again without --resume",
                notes.display()
            );
            *path = None;
        }
    }

    fn remove(&self) -> Result<()> {
        match &*self.path.borrow() {
            Some(path) if path.exists() => {
                std::fs::remove_file(path).with_context(|| format!("cannot remove {}", path.display()))
            }
            _ => Ok(()),
        }
    }

    /// Returns how to go on after an interruption.
    fn advice(&self) -> &'static str {
        match &*self.path.borrow() {
            Some(path) if path.exists() => "continue the load with --resume",
            _ => "start the load again, which is safe",
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(stores: &[u64], namespace: Option<u8>) -> Destination {
        Destination {
            cluster: Some(ClusterIdentity::new(0, 0, stores.iter().copied())),
            namespace,
            space: None,
        }
    }

    #[test]
    fn a_load_is_resumed_only_where_it_began() {
        let folder = tempfile::tempdir().unwrap();
        let header = Header { created_ms: 5, keeps_expiry: true };
        let notes = |destination| Notes::beside(&folder.path().join("dump"), header, 1000, destination);
        notes(at(&[1, 2, 3], Some(7))).write((500, 7));
        assert!(notes(at(&[3, 4, 5], Some(7))).read().is_ok(), "two nodes were replaced");
        let refusal = |destination| notes(destination).read().unwrap_err().to_string();
        assert!(refusal(at(&[4, 5, 6], Some(7))).contains("another cluster"));
        assert!(refusal(at(&[1, 2, 3], None)).contains("with --namespace 7"));
        let moved = Destination { space: Some(1), ..at(&[1, 2, 3], Some(7)) };
        assert!(refusal(moved).contains("without --sharded and --one-shard"));
        let of_release = r#"{"created_ms":5,"file_bytes":1000,"offset":500,"records":7}"#;
        std::fs::write(folder.path().join("dump.progress"), of_release).unwrap();
        assert_eq!(notes(at(&[4], None)).read().unwrap().offset, 500);
    }

    #[test]
    fn an_import_that_left_keys_out_is_not_resumed_under_higher_limits() {
        let folder = tempfile::tempdir().unwrap();
        let header = Header { created_ms: 5, keeps_expiry: true };
        let mut notes = Notes::beside(&folder.path().join("dump"), header, 1000, at(&[1], None));
        let limits = |key_bytes_max, value_bytes_max| Limits { key_bytes_max, value_bytes_max };
        notes.write((0, 7));
        assert_eq!(notes.read().unwrap().keys_done(limits(11, 21)).unwrap(), 7);
        notes.fresh.left_out_under = Some(limits(10, 20));
        notes.write((0, 7));
        let progress = notes.read().unwrap();
        assert_eq!(progress.keys_done(limits(10, 20)).unwrap(), 7);
        for raised in [limits(11, 20), limits(10, 21)] {
            assert!(progress.keys_done(raised).unwrap_err().to_string().contains("lower limits"));
        }
    }

    #[test]
    fn output_of_scan_is_refused_with_the_command_to_use() {
        let Err(error) = open_dump(&br#"{"key":"color","value":"red","version":7}"#[..]) else { panic!() };
        assert!(error.to_string().contains("`ringkv dump FILE`"), "{error}");
    }

    #[test]
    fn directory_of_an_append_only_file_is_recognized() {
        let folder = tempfile::tempdir().unwrap();
        for (name, is_recognized) in [("dump.rdb", false), ("appendonly.aof.manifest", true)] {
            std::fs::write(folder.path().join(name), "").unwrap();
            assert_eq!(holds_append_only_file(folder.path()), is_recognized);
        }
    }

    #[test]
    fn notes_are_for_one_dump() {
        let folder = tempfile::tempdir().unwrap();
        let dump = folder.path().join("dump");
        let header = |created_ms| Header { created_ms, keeps_expiry: true };
        let notes = Notes::beside(&dump, header(5), 1000, at(&[1], None));
        assert!(notes.read().is_err(), "nothing was begun");
        notes.write((500, 7));
        let expected = Progress {
            created_ms: 5,
            file_bytes: 1000,
            offset: 500,
            records: 7,
            destination: Some(at(&[1], None)),
            left_out_under: None,
        };
        assert_eq!(notes.read().unwrap(), expected);
        assert!(Notes::beside(&dump, header(6), 1000, at(&[1], None)).read().is_err());
        assert!(Notes::beside(&dump, header(5), 1001, at(&[1], None)).read().is_err());
        notes.remove().unwrap();
        assert!(notes.read().is_err());
    }

    #[test]
    fn a_dump_in_a_folder_that_takes_no_files_is_loaded_all_the_same() {
        let notes = Notes::beside(
            Path::new("/proc/dump"),
            Header { created_ms: 5, keeps_expiry: true },
            9,
            at(&[1], None),
        );
        notes.write((500, 7));
        assert!(notes.path.borrow().is_none());
        notes.remove().unwrap();
    }
}
