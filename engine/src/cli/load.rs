//! `ringkv load`: writes the keys of a dump, or of a snapshot of Redis, to the cluster. `server` copies a running Redis instead.
//!
//! A file is checked whole before the first write; a pipe cannot be. Both are loaded block by block. After each block, the
//! progress is saved next to the file, so that `--resume` can continue an interrupted load. The keys of an unfinished block,
//! and an unfinished collection, are written again from their start. Keys that have expired meanwhile are skipped.

mod contents;
mod dumped;
mod notes;
mod part;
mod selection;
mod server;
mod snapshot;
mod versions;
mod writer;

use std::fs::File;
use std::io::{BufReader, Read, Seek};
use std::ops::ControlFlow;
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::UNIX_EPOCH;

use anyhow::{Context, Result, anyhow, bail};
use clap::Args;
use engine_node::cluster::level;
use net::NodeInfo;
use serde_json::json;

use super::database::{Database, Space};
use super::dump::format::{FormatError, Origin, Reader};
use super::files::Place;
use super::progress::{Unit, bar};
use super::{Client, Cluster, Declined, Output, Usage, WriteLevel, settings, text};
use dumped::Targets;
use notes::{Destination, Notes, Progress};
use part::{Block, Limits, Redirection};
use selection::Selection;
use snapshot::{Findings, Rules, Snapshot};
use writer::{Done, Writer};

/// Length to which a key is cut in an error.
const SHOWN_KEY_BYTES: usize = 200;

#[derive(Debug, Args)]
pub struct Load {
    /// The file. Standard input if it is not given, or `-`. Nothing is written if a file is damaged; a pipe is loaded up
    /// to the damage. Or a running Redis or Valkey: redis://[USER@]HOST[:PORT][/DATABASE], or rediss:// for TLS.
    #[arg(value_parser = super::path())]
    file: Option<PathBuf>,
    /// Only check the whole file, and print its time, its cluster, and the keys to load into each database. This needs no
    /// cluster; a snapshot is checked against the default limits.
    #[arg(long, conflicts_with = "resume")]
    dry_run: bool,
    /// The file is a snapshot of Redis or Valkey (dump.rdb). Its keys go into the databases of the Redis port, unless
    /// --sharded is given. Nothing is written if the file is damaged, or if a part of it cannot be imported (exit code 1).
    #[arg(long)]
    rdb: bool,
    /// Import the rest of a snapshot, although parts of it cannot be imported. Of a running server, leave out only the
    /// data of modules that belong to no key.
    #[arg(long)]
    skip_unsupported: bool,
    /// Load all keys into the namespaces, which are sharded.
    #[arg(long, conflicts_with = "one_shard")]
    sharded: bool,
    /// Load all keys into the databases of the Redis port.
    #[arg(long)]
    one_shard: bool,
    /// Resume an interrupted load of this file.
    #[arg(long, requires = "file")]
    resume: bool,
    /// Load all keys into this namespace instead of their original namespaces.
    #[arg(long)]
    namespace: Option<u8>,
    /// Let --namespace, --sharded or --one-shard merge several databases of a file. Of keys with the same name, only one remains.
    #[arg(long)]
    merge: bool,
    #[command(flatten)]
    selection: Selection,
    /// Do not overwrite keys and function libraries that exist.
    #[arg(long)]
    keep_existing: bool,
    /// Replace function libraries of the same name, also with --rdb, or when the keys go into other databases.
    #[arg(long, conflicts_with = "keep_existing")]
    replace_libraries: bool,
    /// When the write of a string without an expiry time to a sharded database counts as done. All other writes, and
    /// all with --keep-existing, are strong.
    #[arg(long, value_enum, default_value = "strong")]
    consistency: WriteLevel,
    #[command(flatten)]
    server: server::Options,
    #[command(flatten)]
    cluster: Cluster,
    /// The output format.
    #[arg(long, value_enum, default_value = "text")]
    output: Output,
    #[arg(skip)]
    is_from_backup: bool,
}

/// The open file or pipe.
struct Input {
    file: File,
    /// Its name in errors.
    name: String,
    /// The path of a regular file.
    path: Option<PathBuf>,
    /// The size, if it can be read twice. That includes standard input that is redirected from a file.
    length: Option<u64>,
}

impl Input {
    fn dump(&self) -> Result<Reader<BufReader<File>>> {
        open_dump(BufReader::new(self.file.try_clone()?))
            .with_context(|| format!("cannot load {}", self.name))
    }
}

impl Load {
    /// Opens the input, if the options allow its kind.
    fn input(&self) -> Result<Input> {
        let path = self.file.clone().filter(|path| Place::of_input(path) != Place::Standard);
        let is_regular = path.as_ref().is_some_and(|path| matches!(Place::of_input(path), Place::File(_)));
        if self.resume && !is_regular {
            bail!("a load from standard input or a pipe cannot be resumed; give the name of the file");
        }
        if self.skip_unsupported && !self.rdb {
            bail!(Usage("--skip-unsupported needs --rdb, or the URL of a server".to_owned()));
        }
        if self.rdb && !is_regular && !self.dry_run {
            let why = "a snapshot is read twice, so it cannot come from standard input or a pipe; save it to a file first";
            return Err(if self.file.is_none() { anyhow!(Usage(why.to_owned())) } else { anyhow!(why) });
        }
        if let Some(path) = path.as_ref().filter(|path| path.is_dir()) {
            if holds_append_only_file(path) {
                return Err(FormatError::AppendOnly)
                    .with_context(|| format!("cannot load {}", path.display()));
            }
            let name = if self.rdb { "the snapshot in it, usually dump.rdb" } else { "a file" };
            bail!("{} is a directory; give the name of {name}", path.display());
        }
        let name =
            path.as_ref().map_or_else(|| "standard input".to_owned(), |path| path.display().to_string());
        let opened = match &path {
            Some(path) => File::open(path),
            None => std::io::stdin().as_fd().try_clone_to_owned().map(File::from),
        };
        let mut file = opened.with_context(|| format!("cannot load {name}"))?;
        let about = file.metadata()?;
        let length = (about.is_file() && file.stream_position()? == 0).then_some(about.len());
        Ok(Input { file, name, path: path.filter(|_| is_regular), length })
    }

    fn redirection(&self) -> Redirection {
        let space = self.sharded.then_some(Space::Sharded).or(self.one_shard.then_some(Space::OneShard));
        Redirection { space, namespace: self.namespace }
    }

    fn targets(&self) -> Targets {
        Targets::new(self.selection.clone(), self.redirection(), self.merge)
    }

    fn snapshot(&self, file: File, limits: Limits) -> Snapshot {
        let (selection, redirection) = (self.selection.clone(), self.redirection());
        Snapshot { file, rules: Rules { selection, redirection, limits, is_replica: false } }
    }

    /// Returns the file for the progress of this load. Without `--resume`, removes that of an earlier one.
    fn notes(&self, input: &Input, created_ms: u64, client: &Client) -> Notes {
        let (Some(path), Some(length)) = (&input.path, input.length) else { return Notes::none() };
        let destination = Destination {
            cluster: client.cluster_identity(),
            namespace: self.namespace,
            space: self.redirection().space.map(|space| space as u8),
            selection: self.selection.clone(),
            keeps_existing: self.keep_existing,
        };
        let notes = Notes::beside(path, created_ms, length, destination);
        if self.resume { notes } else { notes.cleared() }
    }

    pub(super) async fn run(self) -> Result<ExitCode> {
        match self.server.url(self.file.as_deref())? {
            Some(url) => server::run(&self, &url).await,
            None => self.load(self.input()?).await,
        }
    }

    /// Loads a temporary dump of one database.
    pub(super) async fn keys(
        file: &Path,
        database: Database,
        keep_existing: bool,
        cluster: Cluster,
        output: Output,
    ) -> Result<ExitCode> {
        let load = Load {
            file: Some(file.to_owned()),
            dry_run: false,
            rdb: false,
            skip_unsupported: false,
            sharded: false,
            one_shard: false,
            resume: false,
            namespace: None,
            merge: false,
            selection: Selection::of(database),
            keep_existing,
            replace_libraries: false,
            consistency: WriteLevel::Strong,
            server: server::Options::default(),
            cluster,
            output,
            is_from_backup: true,
        };
        // Without a path, it saves no progress.
        load.load(Input { path: None, ..load.input()? }).await
    }

    /// Connects to the cluster. Also returns the text that leads Redis clients to a database.
    async fn connect(&self, database: Database) -> Result<(Client, String)> {
        let config = self.cluster.clone().client_config()?;
        let has_tls = config.credentials.tls.is_some();
        let client = Client::connect(config).await.map_err(super::with_port_advice)?;
        let text = whereabouts(database, client.cluster_map().nodes.first(), has_tls);
        Ok((client, text))
    }

    async fn load(&self, input: Input) -> Result<ExitCode> {
        let usual = if self.rdb { Space::OneShard } else { Space::Sharded };
        let first = self.redirection().of(Database { space: usual, namespace: 0 }).checked()?;
        if self.dry_run {
            return self.describe(input);
        }
        let (client, whereabouts) = self.connect(first).await?;
        super::database::require_level(&client, level::FLOOR, "loads").await?;
        let limits = Limits::of(&client)?;
        let now_ms = versions::checked_time(&client).await?;
        let mut writer = Writer::new(client.clone(), self.consistency, limits, self.keep_existing);
        // All databases share the libraries. Only a load that puts everything back where it was is meant to change them.
        let puts_back =
            !(self.rdb || self.keep_existing || self.sharded || self.one_shard) && self.namespace.is_none();
        writer.replaces_libraries = puts_back || self.replace_libraries;
        let mut loading = Loading { writer, notes: Notes::none(), length: input.length };
        if !self.rdb {
            return self.load_dump(loading, &input, &client, now_ms).await;
        }
        let modified = input.file.metadata()?.modified()?.duration_since(UNIX_EPOCH).unwrap_or_default();
        loading.notes = self.notes(&input, modified.as_millis().try_into()?, &client);
        self.import(loading, self.snapshot(input.file, limits), &input.name, &whereabouts).await
    }

    /// Checks the input without a cluster, and prints what it has.
    fn describe(&self, input: Input) -> Result<ExitCode> {
        let unusable = format!("cannot load {}", input.name);
        if !self.rdb {
            let contents =
                dumped::check(&mut input.dump()?, &mut self.targets(), input.length).context(unusable)?;
            contents.check_databases()?;
            contents.print(self.output, 0);
            return Ok(ExitCode::from(u8::from(lacks_keys(contents.origin.as_ref()))));
        }
        let snapshot = self.snapshot(input.file, Limits::usual());
        let findings =
            snapshot.check(&mut |problem| eprintln!("cannot import {problem}")).context(unusable)?;
        findings.contents.print(self.output, findings.problems);
        Ok(ExitCode::from(u8::from(self.refuses(&findings))))
    }

    /// Checks a dump if it can be read twice, and loads it.
    async fn load_dump(
        &self,
        mut loading: Loading,
        input: &Input,
        client: &Client,
        now_ms: u64,
    ) -> Result<ExitCode> {
        let (mut reader, mut targets, length) = (input.dump()?, self.targets(), input.length);
        let (created_ms, start) = (reader.header().created_ms, reader.position());
        loading.notes = self.notes(input, created_ms, client);
        if self.resume {
            // A second check would protect nothing: keys are written already, and each block is verified before its write.
            let Progress { offset, records, .. } = loading.notes.read()?;
            reader.go_on((offset, records))?;
        } else if length.is_some() {
            // The client must go on answering its connections meanwhile.
            let check = move || (dumped::check(&mut reader, &mut targets, length), reader, targets);
            let checked;
            (checked, reader, targets) = tokio::task::spawn_blocking(check).await?;
            let advice = match &checked {
                Err(error) if error.is::<Declined>() => "",
                _ => " (`cat FILE | ringkv load` loads the keys before the fault)",
            };
            let contents = checked
                .with_context(|| format!("cannot load {}; nothing was written{advice}", input.name))?;
            contents.check_databases()?;
            reader.go_on(start)?;
        }
        // The origin of a pipe is not known yet.
        let dumped = reader.origin().and_then(|origin| origin.identity.as_ref());
        let is_own = dumped.zip(client.cluster_identity()).is_some_and(|(dumped, own)| dumped.is_same(&own));
        // A backup does not name its cluster, and older nodes cannot raise their versions.
        let is_own = is_own || (self.is_from_backup && client.cluster_map().level < level::WHOLE_DUMPS);
        if !is_own {
            versions::raise(client, created_ms, now_ms)
                .await
                .context("cannot raise the cluster's versions, so no key was loaded")?;
        }
        let mut blocks = dumped::Blocks::new(&mut reader, &mut targets, self.resume);
        loading.all(async || blocks.next_block()).await?;
        let code = self.report(loading.writer.done, 0);
        Ok(if lacks_keys(reader.origin()) { ExitCode::from(1) } else { code })
    }

    /// True if the options do not allow the import of a snapshot with these findings. Prints why.
    fn refuses(&self, findings: &Findings) -> bool {
        if self.namespace.is_some() && findings.databases.len() > 1 && !self.merge {
            let numbers: Vec<String> = findings.databases.iter().map(u64::to_string).collect();
            eprintln!(
                "ringkv: nothing was written, because --namespace would merge the databases {} of the snapshot, and of keys \
                 with the same name only one would remain; leave the option out, or add --merge",
                numbers.join(", ")
            );
            return true;
        }
        if findings.problems > 0 && !self.skip_unsupported {
            eprintln!(
                "ringkv: nothing was written, because the snapshot has parts that cannot be imported ({}); change them \
                 in Redis, or import the rest with --skip-unsupported",
                findings.problems
            );
            return true;
        }
        false
    }

    /// Checks a snapshot, and loads it.
    async fn import(
        &self,
        mut loading: Loading,
        snapshot: Snapshot,
        name: &str,
        whereabouts: &str,
    ) -> Result<ExitCode> {
        let skipped = if self.resume { loading.notes.read()?.keys_done(snapshot.rules.limits)? } else { 0 };
        // The client must go on answering its connections meanwhile.
        let check = move || (snapshot.check(&mut |problem| eprintln!("cannot import {problem}")), snapshot);
        let (findings, snapshot) = tokio::task::spawn_blocking(check).await?;
        let findings = findings.with_context(|| format!("cannot import {name}; nothing was written"))?;
        if self.refuses(&findings) {
            return Ok(ExitCode::from(1));
        }
        loading.notes.fresh.left_out_under = (findings.problems > 0).then_some(snapshot.rules.limits);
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
            println!("{whereabouts}");
        }
        Ok(code)
    }

    /// Prints the result.
    fn report(&self, done: Done, unsupported: u64) -> ExitCode {
        let Done { loaded, expired, kept, unselected, scripts, libraries, kept_libraries } = done;
        let selects_nothing = !self.selection.is_everything() && loaded + expired + kept == 0 && !self.resume;
        if selects_nothing {
            eprintln!("ringkv: no key is selected; --dry-run without a selection lists the databases");
        }
        let code = ExitCode::from(u8::from(selects_nothing));
        if self.output == Output::Json {
            let report = json!({
                "loaded": loaded, "expired": expired, "scripts": scripts, "libraries": libraries,
                "unsupported": unsupported, "kept": kept, "unselected": unselected, "kept_libraries": kept_libraries,
            });
            println!("{report}");
            return code;
        }
        let others = text::further_counts(&[
            (kept, "existing key kept", "existing keys kept"),
            (unselected, "key not selected", "keys not selected"),
            (scripts, "script loaded", "scripts loaded"),
            (libraries, "library loaded", "libraries loaded"),
            (kept_libraries, "existing library kept", "existing libraries kept"),
            (unsupported, "part left out", "parts left out"),
        ]);
        println!("{loaded} keys loaded, {expired} expired keys skipped{others}");
        code
    }
}

/// True if the dump was not whole when it was written. Says so.
fn lacks_keys(origin: Option<&Origin>) -> bool {
    let lost = origin.map_or(0, |origin| origin.lost);
    if lost > 0 {
        eprintln!(
            "ringkv: the dump lacks {lost} keys, whose values were lost when it was written; it has all others"
        );
    }
    lost > 0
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

/// Says how Redis clients reach a database through a node.
fn whereabouts(Database { space, namespace }: Database, node: Option<&NodeInfo>, has_tls: bool) -> String {
    if space == Space::Sharded {
        let example =
            node.and_then(|node| node.resp_addr.as_ref()).map(|address| format!(", such as {address},"));
        return format!(
            "the keys are in the namespaces: connect Redis clients to listen.resp{} or, those for Redis Cluster, to \
             listen.resp_cluster",
            example.unwrap_or_default()
        );
    }
    // The cluster map does not have this port.
    let usual = node.and_then(|node| {
        let (host, port) = node.binary_addr.rsplit_once(':')?;
        let port = port.parse::<u16>().ok()?.checked_add(settings::ONE_SHARD.1)?;
        let scheme = if has_tls { "rediss" } else { "redis" };
        Some(format!(", by default {scheme}://{host}:{port}/{namespace} on node {}", node.id))
    });
    format!(
        "connect Redis clients to the Redis port (listen.resp_one_shard){}\n\
         `ringkv get` and `ringkv scan` need --one-shard for these keys, and --namespace N for a database other than 0",
        usual.unwrap_or_default()
    )
}

struct Loading {
    writer: Writer,
    notes: Notes,
    /// The size of the file, if it is known.
    length: Option<u64>,
}

impl Loading {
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
pub(super) fn shown(bytes: &[u8]) -> String {
    let more = if bytes.len() > SHOWN_KEY_BYTES { "…" } else { "" };
    format!("\"{}{more}\"", text::printable(&bytes[..bytes.len().min(SHOWN_KEY_BYTES)]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn output_of_scan_is_refused_with_the_command_to_use() {
        let Err(error) = open_dump(&br#"{"key":"color","value":"red","version":7}"#[..]) else { panic!() };
        assert!(error.to_string().contains("`ringkv dump FILE`"), "{error}");
    }

    #[test]
    fn result_names_the_url_of_the_redis_port() {
        let node = NodeInfo { id: 1, binary_addr: "kv1:7051".to_owned(), ..NodeInfo::default() };
        let said = |namespace, has_tls| {
            whereabouts(Database { space: Space::OneShard, namespace }, Some(&node), has_tls)
        };
        assert!(
            said(0, false).contains(" redis://kv1:62791/0 ")
                && said(5, true).contains(" rediss://kv1:62791/5 ")
        );
    }

    #[test]
    fn directory_of_an_append_only_file_is_recognized() {
        let folder = tempfile::tempdir().unwrap();
        for (name, is_recognized) in [("dump.rdb", false), ("appendonly.aof.manifest", true)] {
            std::fs::write(folder.path().join(name), "").unwrap();
            assert_eq!(holds_append_only_file(folder.path()), is_recognized);
        }
    }
}
