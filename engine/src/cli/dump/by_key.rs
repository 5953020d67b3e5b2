//! Reads the keys of nodes that have no views, as before an upgrade. Each key is read together with its expiry time, but
//! different keys are read at different times.

use anyhow::{Context, Result, bail};
use bytes::Bytes;
use net::protocol::{Access, Program, ProgramCommand, ReadConsistency, ScanItem};
use net::resp::{self, Value};
use net::slot::slot_of;

use super::format::Record;
use crate::cli::database::Database;
use crate::cli::{Client, executor};

/// Reads the keys of a page again, each in one step with its expiry time. Leaves out keys that were deleted meanwhile.
pub(super) async fn with_expiry(
    client: &Client,
    items: Vec<ScanItem>,
    consistency: ReadConsistency,
) -> Result<Vec<Record>> {
    let reads = items.into_iter().map(|item| read(client.clone(), item.key, consistency));
    executor::together(reads).await.into_iter().filter_map(Result::transpose).collect()
}

async fn read(client: Client, key: Bytes, consistency: ReadConsistency) -> Result<Option<Record>> {
    let namespace = client.namespace();
    let command = |name: &'static str| ProgramCommand { namespace, args: vec![name.into(), key.clone()] };
    let commands = vec![command("GET"), command("PEXPIRETIME")];
    let program = Program { slot: slot_of(&key), watched: Vec::new(), commands };
    let replies = client.execute(program, Access::Read(consistency)).await?;
    let mut replies = replies.context("the cluster's answer is empty")?;
    match (resp::decode_value(&mut replies)?, resp::decode_value(&mut replies)?) {
        (_, Some(Value::Integer(-2))) => Ok(None),
        (Some(Value::Bulk(value)), Some(Value::Integer(at))) => {
            Ok(Some(Record::string(Database::sharded(namespace), u64::try_from(at).unwrap_or(0), key, value)))
        }
        other => bail!("the cluster's answer to GET and PEXPIRETIME cannot be read: {other:?}"),
    }
}
