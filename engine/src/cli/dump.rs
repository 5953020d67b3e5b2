//! `ringkv dump`: writes all keys of one or all namespaces to a file. See [`mod@format`] for its format.
//!
//! Keys are read in pages, each with the requested consistency. The dump as a whole is not a snapshot of one
//! point in time: a key that changes meanwhile has the value from when its page was read. Its expiry time is
//! read just after that.

pub mod format;

use std::io::{BufWriter, Write};
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::{SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result, bail};
use bytes::{Bytes, BytesMut};
use clap::Args;
use engine::driver::executor;
use engine::machine::redis::NAMESPACES;
use indicatif::ProgressBar;
use net::protocol::{Access, Program, ProgramCommand, ReadConsistency, Refusal, ScanItem};
use net::resp::{self, Value};
use net::slot::{SLOT_COUNT, slot_of};
use net::{Client, ClientError};
use serde_json::json;

use super::files::Sink;
use super::progress::{Unit, bar};
use super::{Data, Output, ReadLevel, scan};
use format::{Header, Record, Writer};

#[derive(Debug, Args)]
pub struct Dump {
    /// The file to write. Standard output if it is not given, or `-`.
    file: Option<PathBuf>,
    /// Dump all namespaces.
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
    pub(super) fn run(self) -> Result<ExitCode> {
        let Dump { file, all, force, without_expiry, consistency, data } = self;
        let namespaces = if all { 0..NAMESPACES } else { data.namespace..data.namespace + 1 };
        let namespaces: Vec<u8> = namespaces.collect();
        let (output, consistency) = (data.output, ReadConsistency::from(consistency));
        let sink = Sink::open(file.as_deref(), force)?;
        if sink.is_terminal() {
            bail!(
                "a dump is binary and is not written to a terminal; give a file name, or redirect the output"
            );
        }
        data.with_client(async move |client| {
            let keeps_expiry = !without_expiry && reports_expiry(&client, consistency).await.context("cannot read all keys with their expiry times")?;
            if !keeps_expiry && !without_expiry {
                eprintln!(
                    "ringkv: the cluster does not report expiry times, so the keys of the dump will not expire"
                );
            }
            let header = Header { created_ms: now_ms(), keeps_expiry };
            let mut dumping = Dumping {
                writer: Writer::new(BufWriter::new(sink.writer()?), header)?,
                keeps_expiry,
                consistency,
                bar: bar("dumped", Some(SLOTS * u64::try_from(namespaces.len())?), Unit::Slots),
                keys: 0,
            };
            for (earlier, namespace) in (0..).zip(&namespaces) {
                let client = client.with_namespace(*namespace);
                let page = &mut async |items: Vec<ScanItem>| {
                    dumping.show(earlier * SLOTS, &items);
                    dumping.page(&client, items).await.map(|()| true)
                };
                scan::walk(&client, consistency, false, page).await?;
            }
            dumping.bar.finish_and_clear();
            let (records, out) = dumping.writer.finish()?;
            drop(out);
            let destination = sink.finish()?;
            match output {
                Output::Json => eprintln!("{}", json!({"keys": records, "keeps_expiry": keeps_expiry})),
                Output::Text => eprintln!("{records} keys dumped to {destination}"),
            }
            Ok(ExitCode::SUCCESS)
        })
    }
}

/// Number of slots in a namespace. Keys are read in the order of their slots, so these show the progress
/// without counting all keys first.
const SLOTS: u64 = SLOT_COUNT as u64;

struct Dumping {
    writer: Writer<BufWriter<Box<dyn Write>>>,
    keeps_expiry: bool,
    consistency: ReadConsistency,
    bar: ProgressBar,
    keys: usize,
}

impl Dumping {
    /// Shows the progress. `before` is the number of slots in the namespaces that are complete.
    fn show(&mut self, before: u64, items: &[ScanItem]) {
        self.keys += items.len();
        if let Some(last) = items.last() {
            self.bar.set_position(before + u64::from(slot_of(&last.key)));
            self.bar.set_message(format!("{} keys dumped", self.keys));
        }
    }

    async fn page(&mut self, client: &Client, items: Vec<ScanItem>) -> Result<()> {
        let expiries = match self.keeps_expiry {
            true => expiries(client, &items, self.consistency).await?,
            false => vec![Some(0); items.len()],
        };
        for (item, expiry_ms) in items.into_iter().zip(expiries) {
            // A key without an expiry result was deleted after its page was read.
            let Some(expiry_ms) = expiry_ms else { continue };
            let (namespace, key, value) = (client.namespace(), item.key, item.value.data);
            self.writer.push(&Record { namespace, expiry_ms, key, value })?;
        }
        Ok(())
    }
}

/// Returns the expiry time of each key: 0 for never, `None` for a deleted key. Sends one request per group of
/// keys with the same slot.
async fn expiries(
    client: &Client,
    items: &[ScanItem],
    consistency: ReadConsistency,
) -> Result<Vec<Option<u64>>> {
    let groups = items.chunk_by(|one, other| slot_of(&one.key) == slot_of(&other.key));
    let asked = groups.map(|group| {
        let (client, program) = (client.clone(), expiry_program(client.namespace(), group));
        async move { client.execute(program, Access::Read(consistency)).await }
    });
    let mut expiries = Vec::with_capacity(items.len());
    for replies in executor::together(asked).await {
        let mut replies = replies?.context("the cluster's answer is empty")?;
        while let Some(value) = resp::decode_value(&mut replies)? {
            expiries.push(match value {
                Value::Integer(-2) => None,
                Value::Integer(-1) => Some(0),
                Value::Integer(at) => Some(u64::try_from(at)?),
                other => bail!("the cluster's answer to PEXPIRETIME cannot be read: {other:?}"),
            });
        }
    }
    if expiries.len() != items.len() {
        bail!("the cluster returned {} expiry times for {} keys", expiries.len(), items.len());
    }
    Ok(expiries)
}

fn expiry_program(namespace: u8, items: &[ScanItem]) -> Program {
    let command = |item: &ScanItem| ProgramCommand {
        namespace,
        args: vec![Bytes::from_static(b"PEXPIRETIME"), owned(&item.key)],
    };
    let slot = items.first().map_or(0, |item| slot_of(&item.key));
    Program { slot, watched: Vec::new(), commands: items.iter().map(command).collect() }
}

/// Returns a copy that does not keep the whole page in memory.
fn owned(bytes: &Bytes) -> Bytes {
    BytesMut::from(&bytes[..]).freeze()
}

/// True if the nodes can report expiry times.
async fn reports_expiry(client: &Client, consistency: ReadConsistency) -> Result<bool> {
    let args = vec![Bytes::from_static(b"PEXPIRETIME"), Bytes::from_static(b"x")];
    let probe = Program::single(slot_of(b"x"), client.namespace(), args);
    match client.execute(probe, Access::Read(consistency)).await {
        Ok(Some(mut replies)) => Ok(matches!(resp::decode_value(&mut replies), Ok(Some(Value::Integer(_))))),
        Ok(None) | Err(ClientError::Refused(Refusal::Invalid { .. })) => Ok(false),
        Err(error) => Err(error.into()),
    }
}

pub(super) fn now_ms() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}
