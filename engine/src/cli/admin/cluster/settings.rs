//! Shows the settings of the cluster, and what an operator should know about a new number of replicas.

use std::process::ExitCode;

use anyhow::Result;
use engine_node::cluster::settings::{ALL, Assignment, REPLICAS};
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
    if Assignment::of(op).is_none_or(|assignment| assignment.name != REPLICAS) {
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
    let count = replicas(after);
    if count < 3 {
        notes.push("with fewer than three replicas, the cluster survives no node failure".to_owned());
    }
    if let Some([founder]) = after.shard(META_SHARD).map(|meta| &meta.plan.founders[..])
        && count > 1
        && after.node(*founder).is_some()
    {
        let others = after.nodes.iter().filter(|node| node.id != *founder && !node.leaving);
        let others: Vec<&str> = others.take(3).map(|node| &*node.binary_addr).collect();
        notes.push(format!(
            "node {founder} created this cluster alone, and would create an empty one after the loss of its disk; make sure \
             that its `ringkv serve` command has `--join {}`",
            others.join(",")
        ));
    }
    notes
}

#[cfg(test)]
mod tests {
    use super::super::account::tests::account;
    use super::*;

    #[test]
    fn notes_name_lost_pins_and_the_join_of_a_sole_founder() {
        let before = account().map.unwrap();
        let mut after = before.clone();
        after.shards.iter_mut().for_each(|shard| shard.plan.copies = 3);
        let op = Assignment::new(REPLICAS, 3).op();
        assert_eq!(notes(&op, &before, &after), [""; 0]);
        after.shards[0].plan.founders = vec![1];
        after.shards[1].plan.pinned = false;
        let [pins, join] = &notes(&op, &before, &after)[..] else { panic!("two notes") };
        assert!(pins.ends_with("number of nodes: 1"), "{pins}");
        assert!(
            join.starts_with("node 1 ") && join.ends_with("`--join 127.0.0.1:7053,127.0.0.1:7054`"),
            "{join}"
        );
        assert_eq!(notes(&Assignment::new("remove-after", "1h").op(), &before, &after), [""; 0]);
    }
}
