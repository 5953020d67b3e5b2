//! `ringkv load`: writes the keys of a dump to the cluster.
//!
//! One block of the dump is in memory at a time. After each block, the progress is saved in a file next to
//! the dump, so that `--resume` can continue an interrupted load. The keys of an unfinished block are written
//! again, which has no effect. Keys that have expired meanwhile are skipped.

use std::cell::RefCell;
use std::fs::File;
use std::io::{BufReader, Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use bytes::Bytes;
use clap::Args;
use indicatif::ProgressBar;
use net::protocol::{ClusterIdentity, Oversize, Refusal};
use net::{ClientError, PutOptions};
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::dump::format::{Header, Reader, Record};
use super::dump::now_ms;
use super::files::Place;
use super::progress::{Unit, bar};
use super::{Client, Cluster, Output, WriteLevel, executor, text};

/// Length to which a key is cut in an error.
const SHOWN_KEY_BYTES: usize = 200;

#[derive(Debug, Args)]
pub struct Load {
    /// The dump file. Standard input if it is not given, or `-`.
    #[arg(value_parser = super::path())]
    file: Option<PathBuf>,
    /// Resume an interrupted load of this file.
    #[arg(long, requires = "file")]
    resume: bool,
    /// Load all keys into this namespace instead of their original namespaces.
    #[arg(long)]
    namespace: Option<u8>,
    /// When a write counts as done.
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
    /// Number of records before it.
    records: u64,
    /// `None` in files of earlier releases.
    destination: Option<Destination>,
}

/// Where the keys are loaded. A load that was resumed elsewhere would leave out the keys before its offset.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Destination {
    /// `None` if the nodes are of an earlier release.
    cluster: Option<ClusterIdentity>,
    namespace: Option<u8>,
}

impl Destination {
    fn of(target: &Target) -> Destination {
        Destination { cluster: target.client.cluster_identity(), namespace: target.namespace }
    }

    /// Checks that a load which began at `self` may continue at `now`.
    fn check(&self, now: &Destination) -> Result<()> {
        if self.cluster.as_ref().zip(now.cluster.as_ref()).is_some_and(|(began, now)| !began.is_same(now)) {
            bail!(
                "cannot resume: the load began in another cluster, or before a recovery; start it again without --resume"
            );
        }
        if self.namespace != now.namespace {
            let option = self
                .namespace
                .map_or("without --namespace".to_owned(), |it| format!("with --namespace {it}"));
            bail!(
                "cannot resume: the load began {option}; continue it like that, or start it again without --resume"
            );
        }
        Ok(())
    }
}

impl Load {
    pub(super) fn run(self) -> Result<ExitCode> {
        let Load { file, resume, namespace, consistency, cluster, output } = self;
        let path = file.filter(|path| Place::of_input(path) != Place::Standard);
        let is_regular = |path: &PathBuf| matches!(Place::of_input(path), Place::File(_));
        if resume && !path.as_ref().is_some_and(is_regular) {
            bail!("a load from standard input or a pipe cannot be resumed; give the name of the file");
        }
        super::on_executor(async move || {
            let client = cluster.connect().await?;
            let target = Target { client, namespace, level: consistency };
            let done = match path {
                None => target.load(Reader::new(std::io::stdin().lock())?, &Notes::none(), None).await?,
                Some(path) => {
                    let unreadable = || format!("cannot load {}", path.display());
                    let file = File::open(&path).with_context(unreadable)?;
                    let length = is_regular(&path).then_some(file.metadata()?.len());
                    let mut reader = Reader::new(BufReader::new(file)).with_context(unreadable)?;
                    let notes = match length {
                        Some(length) => {
                            Notes::beside(&path, reader.header(), length, Destination::of(&target))
                        }
                        None => Notes::none(),
                    };
                    if resume {
                        let Progress { offset, records, .. } = notes.read()?;
                        reader.go_on((offset, records), |input, to| {
                            input.seek(SeekFrom::Start(to)).map(drop)
                        })?;
                    }
                    target.load(reader, &notes, length).await?
                }
            };
            match output {
                Output::Text => {
                    println!("{} keys loaded, {} expired keys skipped", done.loaded, done.expired)
                }
                Output::Json => println!("{}", json!({"loaded": done.loaded, "expired": done.expired})),
            }
            Ok(ExitCode::SUCCESS)
        })
    }
}

#[derive(Clone, Copy, Debug, Default)]
struct Done {
    loaded: u64,
    expired: u64,
}

struct Target {
    client: Client,
    namespace: Option<u8>,
    level: WriteLevel,
}

impl Target {
    async fn load<R: Read>(&self, mut reader: Reader<R>, notes: &Notes, length: Option<u64>) -> Result<Done> {
        let bar: ProgressBar = bar("loaded", length, Unit::Bytes);
        let mut done = Done::default();
        let stopped = |done: Done| format!("the load has stopped after {} keys", done.loaded);
        while let Some(block) = reader.next_block().with_context(|| stopped(done))? {
            let count = u64::try_from(block.len())?;
            let now = now_ms();
            let alive = move |record: &Record| record.expiry_ms == 0 || record.expiry_ms > now;
            let writes = block.into_iter().filter(alive).map(|record| self.write(record, now));
            let results = executor::together(writes).await;
            let loaded = u64::try_from(results.len())?;
            if let Some(error) = results.into_iter().find_map(Result::err) {
                return Err(error.explain(notes.advice()));
            }
            done.loaded += loaded;
            done.expired += count - loaded;
            notes.write(reader.position());
            bar.set_position(reader.position().0);
        }
        notes.remove()?;
        bar.finish_and_clear();
        Ok(done)
    }

    fn write(&self, record: Record, now_ms: u64) -> impl Future<Output = Result<u64, Unwritten>> + 'static {
        let namespace = self.namespace.unwrap_or(record.namespace);
        let client = self.client.with_namespace(namespace);
        let ttl = (record.expiry_ms != 0).then(|| Duration::from_millis(record.expiry_ms - now_ms));
        let options = PutOptions { ttl, consistency: self.level.into() };
        let Record { key, value, .. } = record;
        async move {
            let written = client.put_with(key.clone(), value, options).await;
            written.map_err(|error| Unwritten { namespace, key, error })
        }
    }
}

/// A key that could not be written.
struct Unwritten {
    namespace: u8,
    key: Bytes,
    error: ClientError,
}

impl Unwritten {
    /// Returns an error that names the key, what must change before the key can be written, and `then`.
    fn explain(self, then: &str) -> anyhow::Error {
        let Unwritten { namespace, key, error } = self;
        let setting = |what: &Oversize| match what {
            Oversize::Key => "limits.key_bytes_max",
            Oversize::Value | Oversize::Batch | Oversize::Request => "limits.value_bytes_max",
        };
        let first = match &error {
            ClientError::TooLarge { what, actual, .. } => {
                format!("raise {} to at least {actual} on all nodes and restart them, then ", setting(what))
            }
            ClientError::Refused(Refusal::TooLarge { what, .. }) => {
                format!("raise {} on all nodes and restart them, then ", setting(what))
            }
            ClientError::Refused(Refusal::DiskFull { .. }) => {
                "free disk space or add nodes, then ".to_owned()
            }
            ClientError::Refused(Refusal::Denied { .. }) => {
                "use a user who may write this key, and ".to_owned()
            }
            ClientError::Refused(Refusal::Invalid { .. }) => {
                "correct the cause of the refusal, then ".to_owned()
            }
            _ => "when `ringkv status` shows a healthy cluster, ".to_owned(),
        };
        let shown = text::printable(&key[..key.len().min(SHOWN_KEY_BYTES)]);
        let more = if key.len() > SHOWN_KEY_BYTES { "…" } else { "" };
        let what = format!("cannot load the key \"{shown}{more}\" of namespace {namespace} ({first}{then})");
        anyhow::Error::from(error).context(what)
    }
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
        let mut path = dump.to_path_buf().into_os_string();
        path.push(".progress");
        let destination = Some(destination);
        let fresh =
            Progress { created_ms: header.created_ms, file_bytes, destination, ..Progress::default() };
        Notes { path: RefCell::new(Some(path.into())), fresh }
    }

    fn read(&self) -> Result<Progress> {
        let path = self.path.borrow();
        let path = path.as_ref().context("there is no interrupted load to resume")?;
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
        let mut partial = notes.clone().into_os_string();
        // Two loads of one dump must not write the same file.
        partial.push(format!(".{}.partial", std::process::id()));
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
        Destination { cluster: Some(ClusterIdentity::new(0, 0, stores.iter().copied())), namespace }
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
        let of_release = r#"{"created_ms":5,"file_bytes":1000,"offset":500,"records":7}"#;
        std::fs::write(folder.path().join("dump.progress"), of_release).unwrap();
        assert_eq!(notes(at(&[4], None)).read().unwrap().offset, 500);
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
