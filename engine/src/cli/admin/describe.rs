//! `ringkv admin describe`: the members of a shard as reported by its leader, as a table or as JSON.

use std::process::ExitCode;

use anyhow::Result;
use engine_node::cluster::replica_id::{FOUNDING, generation_of};
use engine_node::cluster::stop_check;
use net::ClientError;
use net::protocol::{MemberDescription, MemberProgress, MemberRole, ShardDescription};
use serde_json::{Value, json};

use super::super::Output;
use super::{Access, failure};
use crate::cli::{Client, executor};

/// A shard, or the reason why its leader has not described it.
struct Looked {
    shard: u32,
    described: Result<ShardDescription, ClientError>,
    /// True if the shard hibernated until it was described.
    hibernated: bool,
}

/// Prints one shard, or all. The exit code is 1 if one of several shards cannot be described.
pub async fn run(shard: Option<u32>, Access { cluster, output }: Access) -> Result<ExitCode> {
    let client = cluster.connect().await?;
    let all = || client.cluster_map().shards.iter().map(|shard| shard.id).collect();
    let shards = look(&client, shard.map_or_else(all, |shard| vec![shard])).await;
    if let (Some(shard), [Looked { described: Err(error), .. }]) = (shard, &shards[..]) {
        return Err(failure(shard, error));
    }
    match output {
        Output::Text => shards.iter().for_each(|looked| match &looked.described {
            Ok(described) => print!("{}", text(described, looked.hibernated)),
            Err(error) => println!("shard {}: {error}", looked.shard),
        }),
        Output::Json if shard.is_some() => println!("{}", outcome(&shards[0])),
        Output::Json => println!("{}", Value::from_iter(shards.iter().map(outcome))),
    }
    Ok(ExitCode::from(u8::from(shards.iter().any(|looked| looked.described.is_err()))))
}

/// Describes shards. The request wakes a hibernating shard, whose leader then counts every follower as silent until it has
/// answered. So a shard without any contact is described a second time.
async fn look(client: &Client, ids: Vec<u32>) -> Vec<Looked> {
    let mut shards = Vec::new();
    for shard in ids {
        shards.push(Looked { shard, described: client.describe_shard(shard).await, hibernated: false });
    }
    let is_doubtful = |looked: &Looked| looked.described.as_ref().is_ok_and(hears_no_follower);
    if shards.iter().any(is_doubtful) {
        executor::pause(stop_check::PAUSE).await;
    }
    for looked in shards.iter_mut().filter(|looked| is_doubtful(looked)) {
        looked.described = client.describe_shard(looked.shard).await;
        looked.hibernated = looked.described.is_ok() && !is_doubtful(looked);
    }
    shards
}

fn hears_no_follower(shard: &ShardDescription) -> bool {
    shard.members.len() > 1 && shard.members.iter().all(|member| member.is_leader || !member.is_active)
}

fn outcome(looked: &Looked) -> Value {
    match &looked.described {
        Ok(described) => {
            let mut value = json(described);
            // Without followers, the description does not show it.
            value["hibernating"] = (described.members.len() > 1).then_some(looked.hibernated).into();
            value
        }
        Err(error) => json!({"shard": looked.shard, "error": error.to_string()}),
    }
}

/// Formats a shard as JSON. Raft ids are strings, because many JSON parsers cannot represent such large
/// numbers.
pub fn json(shard: &ShardDescription) -> Value {
    let members: Vec<Value> = shard
        .members
        .iter()
        .map(|member| {
            json!({
                "node": member.node,
                "raft_id": member.raft_id.to_string(),
                "generation": generation(member),
                "role": role(member.role),
                "leader": member.is_leader,
                "active": member.is_active,
                "state": progress(member.progress),
                "match": member.match_index,
                "lag": member.lag,
            })
        })
        .collect();
    let snapshot = shard.snapshot.map(|it| json!({"index": it.index, "term": it.term, "bytes": it.bytes}));
    json!({
        "shard": shard.shard,
        "leader": shard.node,
        "term": shard.term,
        "joint": shard.joint,
        "members": members,
        "first_index": shard.first_index,
        "last_index": shard.last_index,
        "committed": shard.committed,
        "applied": shard.applied,
        "applied_durable": shard.applied_durable,
        "log_bytes": shard.log_bytes,
        "snapshot": snapshot,
    })
}

fn text(shard: &ShardDescription, hibernated: bool) -> String {
    let changing = if shard.joint { "; membership change in progress" } else { "" };
    let mut out =
        format!("shard {}: node {} leads in term {}{changing}\n", shard.shard, shard.node, shard.term);
    out += &format!(
        "  log       entries {} to {}, {}; committed {}, applied {}, flushed by the storage engine {}\n",
        shard.first_index,
        shard.last_index,
        mebibytes(shard.log_bytes),
        shard.committed,
        shard.applied,
        shard.applied_durable
    );
    match shard.snapshot {
        Some(it) => {
            out +=
                &format!("  snapshot  up to entry {}, term {}, {}\n", it.index, it.term, mebibytes(it.bytes));
        }
        None => out += "  snapshot  none\n",
    }
    out += &format!(
        "  {:>6}  {:<11}  {:<9} {:<10} {:>14} {:>12}\n",
        "node", "generation", "role", "state", "match", "lag"
    );
    for member in &shard.members {
        let role = if member.is_leader { "leader" } else { role(member.role) };
        let state = if member.is_leader { "-" } else { progress(member.progress) };
        let note = match member.is_active || member.is_leader {
            true if hibernated => "  hibernating",
            true => "",
            false => "  no recent contact",
        };
        out += &format!(
            "  {:>6}  {:<11}  {role:<9} {state:<10} {:>14} {:>12}{note}\n",
            member.node,
            generation(member),
            member.match_index,
            member.lag
        );
    }
    out
}

fn generation(member: &MemberDescription) -> String {
    match generation_of(member.raft_id) {
        FOUNDING => "initial".to_owned(),
        later => format!("{later:011x}"),
    }
}

fn role(role: MemberRole) -> &'static str {
    match role {
        MemberRole::Voter => "voter",
        MemberRole::Learner => "learner",
        MemberRole::Incoming => "incoming",
        MemberRole::Outgoing => "outgoing",
    }
}

fn progress(progress: MemberProgress) -> &'static str {
    match progress {
        MemberProgress::Probe => "probe",
        MemberProgress::Replicate => "replicate",
        MemberProgress::Snapshot => "snapshot",
    }
}

/// Formats bytes as mebibytes with one decimal place.
fn mebibytes(bytes: u64) -> String {
    let tenths = (u128::from(bytes) * 10).div_ceil(1 << 20);
    format!("{}.{} MiB", tenths / 10, tenths % 10)
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use engine_node::cluster::replica_id::raft_id;
    use net::protocol::SnapshotDescription;

    pub fn member(node: u64, role: MemberRole) -> MemberDescription {
        MemberDescription {
            raft_id: raft_id(node, FOUNDING),
            node,
            role,
            is_leader: node == 1,
            is_active: true,
            match_index: 2040,
            lag: 0,
            progress: MemberProgress::Replicate,
        }
    }

    pub fn shard() -> ShardDescription {
        ShardDescription {
            shard: 3,
            node: 1,
            term: 5,
            members: [1, 2, 3].map(|node| member(node, MemberRole::Voter)).to_vec(),
            joint: false,
            first_index: 101,
            last_index: 2040,
            committed: 2040,
            applied: 2040,
            applied_durable: 1950,
            log_bytes: 12 << 20,
            snapshot: Some(SnapshotDescription { index: 1900, term: 5, bytes: 1 }),
        }
    }

    #[test]
    fn a_shard_reads_as_a_table() {
        let mut described = shard();
        let newcomer = MemberDescription {
            raft_id: raft_id(4, 0xabc),
            match_index: 0,
            lag: 2040,
            is_active: false,
            progress: MemberProgress::Snapshot,
            ..member(4, MemberRole::Learner)
        };
        described.members.push(newcomer);
        let expected = "\
shard 3: node 1 leads in term 5
  log       entries 101 to 2040, 12.0 MiB; committed 2040, applied 2040, flushed by the storage engine 1950
  snapshot  up to entry 1900, term 5, 0.1 MiB
    node  generation   role      state               match          lag
       1  initial      leader    -                    2040            0
       2  initial      voter     replicate            2040            0
       3  initial      voter     replicate            2040            0
       4  00000000abc  learner   snapshot                0         2040  no recent contact
";
        assert_eq!(text(&described, false), expected);
        let idle = text(&described, true);
        assert_eq!(
            (idle.matches("  hibernating\n").count(), idle.matches("no recent contact").count()),
            (3, 1)
        );
        described.snapshot = None;
        described.joint = true;
        let said = text(&described, false);
        assert!(
            said.starts_with("shard 3: node 1 leads in term 5; membership change in progress\n"),
            "{said}"
        );
        assert!(said.contains("\n  snapshot  none\n"), "{said}");
    }

    #[test]
    fn json_keeps_every_digit_of_a_raft_id() {
        let mut described = shard();
        described.members[2].raft_id = u64::MAX - (1 << 20);
        let value = json(&described);
        assert_eq!(value["members"][2]["raft_id"], (u64::MAX - (1 << 20)).to_string());
        assert_eq!(value["members"][0]["leader"], true);
        assert_eq!(value["snapshot"]["index"], 1900);
    }
}
