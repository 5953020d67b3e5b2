//! `ringkv admin scrub`: lets all replicas verify their stored data, and may wait for the result.

use std::collections::{BTreeMap, BTreeSet};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::Result;
use engine_node::cluster::stop_check::replicas_in;
use net::ClientError;
use net::protocol::Refusal;
use serde_json::{Value, json};

use super::{Change, Patience, failure};
use crate::cli::{Client, executor};

/// Time between two looks. The first one must show the request, and the cores of a node exchange their status each second.
const PAUSE: Duration = Duration::from_millis(1500);
/// Time for which the command waits while the damage that is left does not change, and no repair is under way.
const REPAIR_MAX: Duration = Duration::from_secs(15);

/// The replicas by node and shard, as in the status of their nodes.
type Replicas = BTreeMap<(u64, u32), Value>;

/// The nodes that did not answer, each with its error. The command leaves them out.
type Silent = BTreeMap<u64, String>;

/// Carries out the command. The exit code is 1 if damage is left, or a node does not answer.
pub async fn run(change: Change) -> Result<ExitCode> {
    let (output, client) = (change.access.output, change.access.cluster.clone().connect().await?);
    let mut silent = Silent::new();
    let (before, begun) = (look(&client, &mut silent).await?, Instant::now());
    if !change.dry_run {
        request(&client, before.keys().map(|(_, shard)| *shard).collect()).await?;
    }
    if Patience::of(&change).is_none() {
        let verb = if change.dry_run { "would verify" } else { "began to verify" };
        let unreached = unreached(&silent);
        output.show(&json!({"replicas": before.len(), "done": false, "unreached": unreached}), || {
            [vec![format!("{verb} {} replicas", before.len())], unreached.clone()].concat().join("\n")
        });
        return Ok(ExitCode::from(u8::from(!silent.is_empty())));
    }
    let mut seen = BTreeSet::new();
    let after = wait(&client, begun, &mut seen, &mut silent).await?;
    let (repaired, healed) = repairs(&before, &after, &seen);
    let (damaged, unreached) = (damage_in(&after), unreached(&silent));
    let result = json!({
        "replicas": after.len(), "done": true, "repaired_values": repaired, "repaired": healed, "damaged": damaged,
        "unreached": unreached,
    });
    output.show(&result, || {
        let summary = format!("verified {} replicas; repaired {repaired} values", after.len());
        [&[summary][..], &healed, &damaged, &unreached].concat().join("\n")
    });
    Ok(ExitCode::from(u8::from(!damaged.is_empty() || !silent.is_empty())))
}

fn unreached(silent: &Silent) -> Vec<String> {
    let describe = |(node, error): (&u64, &String)| {
        format!("node {node} does not answer, so it is not verified ({error}); scrub again when it is up")
    };
    silent.iter().map(describe).collect()
}

/// Returns the number of repaired values, and a line for each node whose damage is gone. `seen` has the replicas that were damaged meanwhile.
fn repairs(before: &Replicas, after: &Replicas, seen: &BTreeSet<(u64, u32)>) -> (u64, Vec<String>) {
    let count = |replica: &Value| replica["soundness"]["repaired_values"].as_u64().unwrap_or(0);
    let (mut values, mut shards) = (0, BTreeMap::<u64, Vec<String>>::new());
    for (at @ (node, shard), replica) in after {
        let repaired = count(replica).saturating_sub(before.get(at).map_or(0, count));
        values += repaired;
        if (repaired > 0 || seen.contains(at)) && replica["damaged"] != true {
            shards.entry(*node).or_default().push(shard.to_string());
        }
    }
    let describe = |(node, shards): (u64, Vec<String>)| {
        format!("node {node} has repaired damage (shards: {}); check its disk", shards.join(", "))
    };
    (values, shards.into_iter().map(describe).collect())
}

async fn request(client: &Client, shards: BTreeSet<u32>) -> Result<()> {
    for shard in shards {
        client.scrub(shard).await.map_err(|error| failure(shard, &error))?;
    }
    Ok(())
}

/// Waits until each replica has completed a pass since the command has `begun`, and the repairs have ended. Adds the
/// damaged replicas to `seen`.
async fn wait(
    client: &Client,
    begun: Instant,
    seen: &mut BTreeSet<(u64, u32)>,
    silent: &mut Silent,
) -> Result<Replicas> {
    let mut left = (Vec::new(), Instant::now());
    loop {
        executor::pause(PAUSE).await;
        let replicas = look(client, silent).await?;
        seen.extend(replicas.iter().filter(|(_, it)| it["damaged"] == true).map(|(at, _)| *at));
        let is_working = |replica: &Value| replica["soundness"]["is_scrubbing"] == true;
        // The request is lost if a node restarts.
        let is_old = |replica: &Value| {
            replica["soundness"]["scrub_age_s"].as_u64() > Some(begun.elapsed().as_secs() + 1)
        };
        let missed = replicas.iter().filter(|(_, it)| is_old(it) && !is_working(it));
        request(client, missed.map(|((_, shard), _)| *shard).collect()).await?;
        let damaged = damage_in(&replicas);
        if damaged != left.0 || replicas.values().any(|it| is_old(it) || is_progressing(it)) {
            left = (damaged, Instant::now());
        }
        let has_ended = left.0.is_empty() && !replicas.values().any(|it| is_old(it) || is_working(it));
        if has_ended || (!left.0.is_empty() && left.1.elapsed() >= REPAIR_MAX) {
            return Ok(replicas);
        }
    }
}

/// True if a replica's work may end some damage. That of any shard counts, because repairs wait for each other.
fn is_progressing(replica: &Value) -> bool {
    let found = &replica["soundness"];
    // A repaired replica counts as damaged until it is verified. Passes over damage that stays are repeated forever.
    let is_verifying =
        found["is_scrubbing"] == true && found["needs_copy"] == false && found["damaged_values"] == 0;
    found["is_repairing"] == true || is_verifying
}

/// Returns the replicas of the nodes that answer. The others are asked only once, because each attempt takes a timeout.
async fn look(client: &Client, silent: &mut Silent) -> Result<Replicas> {
    let mut replicas = Replicas::new();
    for node in client.cluster_map().nodes {
        if silent.contains_key(&node.id) {
            continue;
        }
        let status = match client.status(&node.binary_addr).await {
            Ok(status) => status,
            Err(error @ ClientError::Refused(Refusal::Denied { .. })) => return Err(error.into()),
            Err(error) => {
                silent.insert(node.id, error.to_string());
                continue;
            }
        };
        replicas.extend(
            replicas_in(&serde_json::from_slice(&status)?).map(|(shard, it)| ((node.id, shard), it.clone())),
        );
    }
    Ok(replicas)
}

fn damage_in(replicas: &Replicas) -> Vec<String> {
    let describe = |((node, shard), replica): (&(u64, u32), &Value)| match &replica["soundness"] {
        found if found["needs_copy"] == true => format!("shard {shard}: node {node} has damaged tables"),
        found if found["damaged_values"] == 0 => {
            format!("shard {shard}: node {node} has damage that is not repaired yet; see its log")
        }
        found => format!(
            "shard {shard}: node {node} has {} damaged values; its log names the keys",
            found["damaged_values"]
        ),
    };
    replicas.iter().filter(|(_, replica)| replica["damaged"] == true).map(describe).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_whose_values_or_tables_were_repaired_are_named() {
        let replica = |values: u64, is_damaged| json!({"damaged": is_damaged, "soundness": {"repaired_values": values}});
        let before = Replicas::from([((1, 1), replica(5, false)), ((2, 1), replica(5, false))]);
        let after = [
            ((1, 1), replica(7, false)),
            ((1, 4), replica(0, false)),
            ((2, 1), replica(5, false)),
            ((3, 1), replica(1, true)),
        ];
        let lines = vec!["node 1 has repaired damage (shards: 1, 4); check its disk".to_owned()];
        assert_eq!(repairs(&before, &after.into(), &[(1, 4), (3, 1)].into()), (3, lines));
    }

    #[test]
    fn repair_and_its_verification_are_progress() {
        for (is_repairing, is_scrubbing, needs_copy, damaged_values, expected) in [
            (true, false, true, 0, true),
            (false, true, false, 0, true),
            (false, true, true, 0, false),
            (false, true, false, 3, false),
            (false, false, false, 0, false),
        ] {
            let replica = json!({"soundness": {
                "is_repairing": is_repairing,
                "is_scrubbing": is_scrubbing,
                "needs_copy": needs_copy,
                "damaged_values": damaged_values,
            }});
            assert_eq!(is_progressing(&replica), expected, "{replica}");
        }
    }
}
