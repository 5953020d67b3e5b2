//! Shows the settings of the cluster, and what an operator should know about a new number of replicas.

use std::process::ExitCode;

use anyhow::Result;
use engine_node::cluster::settings::{ALL, REPLICAS};
use net::map::{ClusterMap, META_SHARD};
use net::protocol::ClusterOp;
use serde_json::Value;

use super::super::{Access, failure};

/// Prints the settings.
pub async fn show(Access { cluster, output }: Access) -> Result<ExitCode> {
    let client = cluster.connect().await?;
    let account = super::look(&client).await.map_err(|error| failure(META_SHARD, &error))?;
    let map = account.map.unwrap_or_default();
    output.show(&json(&map), || {
        let line = |name: &str, value: &str, about: &str| format!("{name:<15} {value:<8} {about}");
        let first = line(REPLICAS, &replicas(&map).to_string(), "replicas of each shard that is not pinned");
        let others = ALL.map(|setting| line(setting.name, setting.text(&map), setting.about));
        format!("{first}\n{}", others.join("\n"))
    });
    Ok(ExitCode::SUCCESS)
}

fn replicas(map: &ClusterMap) -> u32 {
    map.shards.iter().map(|shard| shard.plan.copies).min().unwrap_or(0)
}

/// Returns the settings as an object.
pub fn json(map: &ClusterMap) -> Value {
    let settings = ALL.map(|setting| (setting.name, Value::from(setting.text(map))));
    settings.into_iter().chain([(REPLICAS, replicas(map).into())]).collect()
}

/// Returns the warnings for an operation that sets the number of replicas, from the maps before and after it.
pub fn notes(op: &ClusterOp, before: &ClusterMap, after: &ClusterMap) -> Vec<String> {
    if !matches!(op, ClusterOp::Set(assignment) if assignment.name == REPLICAS) {
        return Vec::new();
    }
    let mut notes = Vec::new();
    let shards = before.shards.iter().zip(&after.shards);
    let unpinned = shards.filter(|(before, after)| before.plan.pinned && !after.plan.pinned);
    let unpinned: Vec<String> = unpinned.map(|(shard, _)| shard.id.to_string()).collect();
    if !unpinned.is_empty() {
        notes.push(format!(
            "these shards lose their pins, which name another number of nodes: {}",
            unpinned.join(", ")
        ));
    }
    if replicas(after) < 3 {
        notes.push("with fewer than three replicas, the cluster survives no node failure".to_owned());
    }
    notes
}

#[cfg(test)]
mod tests {
    use net::protocol::Assignment;

    use super::super::account::tests::account;
    use super::*;

    #[test]
    fn notes_name_lost_pins() {
        let before = account().map.unwrap();
        let mut after = before.clone();
        after.shards.iter_mut().for_each(|shard| shard.plan.copies = 3);
        let op = Assignment::new(REPLICAS, 3).op();
        assert_eq!(notes(&op, &before, &after), [""; 0]);
        after.shards[1].plan.pinned = false;
        let [pins] = &notes(&op, &before, &after)[..] else { panic!("one note") };
        assert!(pins.ends_with("number of nodes: 1"), "{pins}");
        assert_eq!(notes(&Assignment::new("remove-after", "1h").op(), &before, &after), [""; 0]);
    }
}
