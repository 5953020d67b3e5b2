//! Opens views of all shards at one instant, and finishes the transactions that had committed then.
//!
//! 1. Each leader holds its commit index. A view that opens afterwards has at least that entry.
//! 2. When all views are open, each leader confirms that it has committed nothing since. So each view has exactly that entry,
//!    and all shards were in these states together, between the two rounds.
//! 3. Each view names the transactions that its shard has decided. The views of their other parts finish them.
//!
//! Below the level [`level::WHOLE_DUMPS`], a view opens only while its shard has no open part, so the last step has no work.

use std::ops::RangeInclusive;
use std::time::Duration;

use anyhow::{Result, anyhow, ensure};
use engine_backup::seal::random;
use engine_node::cluster::backup::wire::{Ask, HOLD_MS_MAX, Told};
use engine_node::cluster::level;
use net::ClientError;
use net::client::Target;
use net::protocol::{ReadConsistency, Refusal};
use net::slot::SLOT_COUNT;

use super::view::{View, has_ended};
use crate::cli::database::Database;
use crate::cli::{Client, executor};

const ATTEMPTS_MAX: u32 = 20;
/// The pause grows by this with each attempt, so that writes catch up.
const PAUSE_STEP: Duration = Duration::from_millis(200);
const OLD_NODES: &str = "cannot read all shards at one instant; upgrade all nodes, or stop all clients that write and add \
                         --shard-by-shard";

/// Marks the error of an attempt that may succeed when it is repeated.
#[derive(Debug, thiserror::Error)]
#[error("the shards did not stand still together; dump again when `ringkv status` shows a healthy cluster")]
struct Missed;

/// Returns views that have all slots, in their order.
pub(super) async fn open_views(
    client: &Client,
    databases: &RangeInclusive<Database>,
    consistency: ReadConsistency,
) -> Result<Vec<View>> {
    let mut attempts = 0;
    loop {
        let mut views = Vec::new();
        let Err(error) = attempt(client, databases, consistency, &mut views).await else { return Ok(views) };
        View::close_all(views).await;
        attempts += 1;
        if attempts < ATTEMPTS_MAX && error.is::<Missed>() {
            executor::pause(PAUSE_STEP * attempts).await;
            continue;
        }
        // Older nodes lack these requests, or need more permissions or luck for them.
        let is_refused = matches!(
            error.downcast_ref(),
            Some(ClientError::Refused(Refusal::Invalid { .. } | Refusal::Denied { .. }))
        );
        let is_old = client.cluster_map().level < level::WHOLE_DUMPS && (is_refused || error.is::<Missed>());
        return Err(if is_old { error.context(OLD_NODES) } else { error });
    }
}

/// Adds all views that it opens to `views`, also if it fails.
async fn attempt(
    client: &Client,
    databases: &RangeInclusive<Database>,
    consistency: ReadConsistency,
    views: &mut Vec<View>,
) -> Result<()> {
    let map = client.fetch_cluster_map().await?;
    let mut shards = Vec::from_iter(map.shards.iter().filter_map(|it| Some((it.slots?.first, it.id))));
    shards.sort_unstable();
    // One view is one instant.
    let needs_holds = shards.len() > 1;
    let cut = (needs_holds && map.level >= level::WHOLE_DUMPS).then(|| u64::from_le_bytes(random()));
    let ask = |shard: u32, ask: Ask| {
        let client = client.with_namespace(databases.start().namespace);
        let op = if cut.is_some() { ask.reader_op(shard) } else { ask.op(shard) };
        async move { client.call(Target::Shard(shard), op).await.map(Told::of) }
    };
    if needs_holds {
        // No shard should be held while another elects a leader, or while a connection is set up.
        let found =
            executor::together(shards.iter().map(|(_, shard)| ask(*shard, Ask::Hold { ms: 0 }))).await;
        found.into_iter().try_for_each(|told| told.map(drop))?;
    }
    let open = |&(first, shard): &(u16, u32)| {
        let (client, databases) = (client.clone(), databases.clone());
        let hold = needs_holds.then(|| ask(shard, Ask::Hold { ms: HOLD_MS_MAX }));
        async move {
            let confirm = match hold {
                Some(hold) => match hold.await? {
                    Some(Told::Held { index, .. }) => Some((shard, Ask::Confirm { index })),
                    _ => return Err(anyhow!(ClientError::UnexpectedAnswer)),
                },
                None => None,
            };
            anyhow::Ok((confirm, View::open(&client, first, &databases, consistency, cut).await))
        }
    };
    let (mut confirms, mut errors) = (Vec::new(), Vec::new());
    for opened in executor::together(shards.iter().map(open)).await {
        let view = opened.and_then(|(confirm, view)| {
            confirms.extend(confirm);
            view
        });
        match view {
            Ok(view) => views.push(view),
            Err(error) => errors.push(error),
        }
    }
    // This also ends the holds of an attempt that has failed.
    for told in executor::together(confirms.into_iter().map(|(shard, confirm)| ask(shard, confirm))).await {
        match told {
            Ok(Some(Told::Confirmed { .. })) => {}
            other => errors.push(other.err().unwrap_or(ClientError::UnexpectedAnswer).into()),
        }
    }
    errors.into_iter().next().map_or(Ok(()), Err).map_err(missed)?;
    // A shard may have been split since the map was fetched.
    let ends = shards.iter().skip(1).map(|(first, _)| *first).chain([SLOT_COUNT]);
    let has_all_slots = shards.first().is_some_and(|(first, _)| *first == 0)
        && views.iter().map(|view| view.last_slot() + 1).eq(ends);
    ensure!(has_all_slots, Missed);
    if cut.is_some() { settle(views).await.map_err(missed) } else { Ok(()) }
}

async fn settle(views: &[View]) -> Result<()> {
    let decided = executor::together(views.iter().map(|view| view.finish(&[]))).await;
    let committed = decided.into_iter().collect::<Result<Vec<_>, _>>()?.concat();
    let finished = executor::together(views.iter().map(|view| view.finish(&committed))).await;
    Ok(finished.into_iter().try_for_each(|result| result.map(drop))?)
}

fn missed(error: anyhow::Error) -> anyhow::Error {
    if has_ended(&error) { error.context(Missed) } else { error }
}
