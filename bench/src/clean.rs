//! `ringkv-bench clean`: deletes the keys of earlier runs. It scans for them, because a run may have drawn from 10¹² keys.

use anyhow::{Context, Result};
use bytes::Bytes;
use net::Profile;
use net::protocol::{Mutation, MutationOutcome, ReadConsistency, WriteConsistency};
use net::tokio::Client;

use crate::keys;

/// Number of keys that are read, and deleted, at once.
const PAGE_KEYS: u32 = 1000;

/// Returns the number of deleted keys.
pub async fn clean(profile: Profile, namespace: u8) -> Result<usize> {
    let client = Client::connect(profile.into()).await?.with_namespace(namespace);
    let (map, mut deleted) = (client.cluster_map(), 0);
    for shard in map.shards.iter().filter(|shard| shard.slots.is_some()) {
        let mut next = Some(Bytes::new());
        while let Some(start) = next {
            let page =
                client.scan_keys(shard.id, start, None, PAGE_KEYS, ReadConsistency::Linearizable).await?;
            // The data of a Redis collection are its type; no run writes one.
            let own =
                page.items.into_iter().filter(|item| keys::is_own(&item.key) && item.value.data.is_empty());
            let deletes: Vec<Mutation> = own.map(|item| Mutation::Delete { key: item.key }).collect();
            if !deletes.is_empty() {
                let outcomes = client.batch(deletes, WriteConsistency::Strong).await;
                let outcomes = outcomes.context("cannot delete all keys; run the command again")?;
                deleted +=
                    outcomes.iter().filter(|it| **it == MutationOutcome::Deleted { existed: true }).count();
            }
            next = page.next;
        }
    }
    let is_complete = client.fetch_cluster_map().await?.shards.len() == map.shards.len();
    anyhow::ensure!(is_complete, "a shard was split meanwhile, so keys may be left; run the command again");
    Ok(deleted)
}
