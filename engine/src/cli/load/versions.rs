//! Keeps versions rising across a load, and reads the cluster's time.
//!
//! No cluster has versions above a number that depends only on the time (`cluster::recovery::first_index`). A load raises all
//! shards to that number, so it needs nothing from the dump, and also exceeds what the old cluster gave out after the dump.

use std::time::Duration;

use anyhow::{Context, Result, bail};
use engine_node::cluster::backup::wire::{Ask, Told};
use engine_node::cluster::level;
use net::ClientError;
use net::client::Target;
use net::protocol::{Access, Answer, Op, Program, ReadConsistency};
use net::slot::{SLOT_COUNT, slot_of};

use crate::cli::backup::time::now_ms;
use crate::cli::database::{command, require_level};
use crate::cli::scan::shard_of;
use crate::cli::{Client, executor};

/// Limit on the lead of this machine's clock over the cluster's.
const CLOCK_LEAD_MS_MAX: u64 = 60_000;
/// A dump whose time is further ahead was written with a wrong clock.
const DUMP_LEAD_MS_MAX: u64 = 86_400_000;
/// Limit on the waits for the map to list a shard that a split has made, and their length.
const SPLIT_WAITS_MAX: u32 = 300;
const SPLIT_PAUSE: Duration = Duration::from_millis(100);

/// Returns the cluster's time, or this machine's if the user may not ask for it. Fails if this machine's clock would make a load
/// skip keys that have not expired.
pub(super) async fn checked_time(client: &Client) -> Result<u64> {
    let (own_ms, ask) = (now_ms(), Ask::Hold { ms: 0 });
    let op = if client.cluster_map().level >= level::WHOLE_DUMPS { ask.reader_op(1) } else { ask.op(1) };
    let Ok(Some(Told::Held { wall_ms, .. })) = client.call(Target::Shard(1), op).await.map(Told::of) else {
        return Ok(own_ms);
    };
    if own_ms > wall_ms.saturating_add(CLOCK_LEAD_MS_MAX) {
        bail!(
            "nothing was written, because the clock of this machine is {} s ahead of the cluster's, so keys would seem to have \
             expired; set the clock that is wrong",
            (own_ms - wall_ms) / 1000
        );
    }
    Ok(wall_ms)
}

/// Raises the versions of all shards above those that the cluster of a dump has given out until `now_ms`.
pub(super) async fn raise(client: &Client, created_ms: u64, now_ms: u64) -> Result<()> {
    if client.cluster_map().level < level::WHOLE_DUMPS && is_restored_after(client, created_ms).await {
        return Ok(());
    }
    require_level(client, level::WHOLE_DUMPS, "versions above those of another cluster").await?;
    let ask = Ask::Raise { ms: created_ms.clamp(now_ms, now_ms.saturating_add(DUMP_LEAD_MS_MAX)) };
    let (mut slot, mut waits) = (0, 0..SPLIT_WAITS_MAX);
    while slot < SLOT_COUNT {
        let (shard, _) = shard_of(client, slot)?;
        match Told::of(client.call(Target::Shard(shard), ask.reader_op(shard)).await?) {
            Some(Told::Confirmed { slots, .. }) if slots.contains(slot) => slot = slots.last + 1,
            Some(Told::Confirmed { .. }) => {
                waits.next().context(
                    "a split does not end; load again when `ringkv status` shows a healthy cluster",
                )?;
                executor::pause(SPLIT_PAUSE).await;
                client.fetch_cluster_map().await?;
            }
            _ => bail!(ClientError::UnexpectedAnswer),
        }
    }
    Ok(())
}

/// True if the logs of the cluster began at a later time. A restore sets all shards to its time, so any key will do.
async fn is_restored_after(client: &Client, time_ms: u64) -> bool {
    let key = "ringkv-load";
    let program = Program::single(slot_of(key.as_bytes()), 0, command("EXISTS", [key.into()]));
    let op = Op::Execute { program, consistency: Access::Read(ReadConsistency::Linearizable) };
    let answer = client.call(Target::Key, op).await;
    matches!(answer, Ok(Answer::Executed { index, .. }) if index > time_ms.saturating_mul(1000))
}
