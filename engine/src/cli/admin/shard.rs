//! `ringkv admin transfer-leader|snapshot|compact`: changes of one shard.

use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::Result;
use net::ClientError;
use net::protocol::{AdminAccepted, Refusal, ShardDescription};
use serde_json::json;

use super::super::Output;
use super::{Change, GivenUp, LOOK_EVERY, Patience, describe, failure, given_up, refused};
use crate::cli::{Client, executor};

/// Time without any effect after which a change is requested again: a new leader may not know of it.
const ASK_AGAIN: Duration = Duration::from_secs(5);

/// The requested change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    TransferLeader(Option<u64>),
    Snapshot,
    Compact,
}

/// How far a change is when the command ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    DryRun,
    Begun,
    Done,
}

/// Carries out the command.
pub async fn run(shard: u32, action: Action, change: Change) -> Result<ExitCode> {
    let (output, patience) = (change.access.output, Patience::of(&change));
    let client = change.access.cluster.connect().await?;
    if change.dry_run {
        let described = client.describe_shard(shard).await.map_err(|error| failure(shard, &error))?;
        report(
            shard,
            &action.would(&described),
            Stage::DryRun,
            AdminAccepted::default(),
            Some(&described),
            output,
        );
        return Ok(ExitCode::SUCCESS);
    }
    let check = format!("describe {shard}");
    let accepted = match submit(&client, shard, action).await {
        Ok(accepted) => accepted,
        Err(error) => return refused(shard, &error, &check),
    };
    let goal = Goal::of(action, accepted);
    let Some(patience) = patience else {
        report(shard, &goal.begun(), Stage::Begun, accepted, None, output);
        return Ok(ExitCode::SUCCESS);
    };
    match wait(&client, shard, &goal, patience).await {
        Ok(described) => {
            report(shard, &goal.done(), Stage::Done, accepted, Some(&described), output);
            Ok(ExitCode::SUCCESS)
        }
        Err(why) => Ok(given_up(why, &check)),
    }
}

async fn submit(client: &Client, shard: u32, action: Action) -> Result<AdminAccepted, ClientError> {
    match action {
        Action::TransferLeader(node) => client.transfer_leader(shard, node).await,
        Action::Snapshot => client.take_snapshot(shard).await,
        Action::Compact => client.compact(shard).await,
    }
}

/// Waits until the goal is reached. Repeats the request now and then, which is harmless.
async fn wait(
    client: &Client,
    shard: u32,
    goal: &Goal,
    mut patience: Patience,
) -> Result<ShardDescription, GivenUp> {
    let (mut asked, mut told) = (Instant::now(), String::new());
    loop {
        match client.describe_shard(shard).await {
            Ok(described) if goal.is_reached(&described) => return Ok(described),
            Ok(described) => {
                patience.note_answer();
                let distance = goal.distance(&described);
                if distance != told {
                    eprintln!("shard {shard}: {distance}");
                    told = distance;
                }
            }
            Err(error) => patience.check_error(&error)?,
        }
        if asked.elapsed() >= ASK_AGAIN {
            if let Err(ClientError::Refused(Refusal::Conflict { why } | Refusal::Invalid { why })) =
                submit(client, shard, goal.action()).await
            {
                return Err(GivenUp::Void(format!("the change is not complete, and was refused now: {why}")));
            }
            asked = Instant::now();
        }
        executor::pause(LOOK_EVERY).await;
    }
}

fn report(
    shard: u32,
    what: &str,
    stage: Stage,
    accepted: AdminAccepted,
    seen: Option<&ShardDescription>,
    output: Output,
) {
    let AdminAccepted { index, node } = accepted;
    let seen = seen.map(describe::json);
    let told = json!({
        "shard": shard,
        "begun": stage != Stage::DryRun,
        "done": stage == Stage::Done,
        "index": index,
        "node": node,
        "description": seen,
    });
    output.show(&told, || format!("shard {shard}: {what}"));
}

impl Action {
    /// Describes what the change would do now.
    fn would(self, shard: &ShardDescription) -> String {
        match self {
            Action::TransferLeader(Some(node)) => {
                format!("node {} would transfer the leadership to node {node}", shard.node)
            }
            Action::TransferLeader(None) => {
                format!(
                    "node {} would transfer the leadership to the node that has caught up best",
                    shard.node
                )
            }
            Action::Snapshot => {
                format!("node {} would take a snapshot at entry {} or later", shard.node, shard.applied)
            }
            Action::Compact => format!(
                "the replicas would delete the log entries that none of them needs; the leader has entries {} to {}",
                shard.first_index, shard.last_index
            ),
        }
    }
}

/// The state that a change leads to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Goal {
    /// The node leads.
    Leads { node: u64 },
    /// There is a snapshot at this entry or a later one.
    Snapshot { index: u64 },
    /// The leader's log begins after this entry.
    Compacted { index: u64 },
}

impl Goal {
    /// Returns the goal of an accepted action.
    fn of(action: Action, accepted: AdminAccepted) -> Goal {
        let index = accepted.index.unwrap_or(0);
        match action {
            Action::TransferLeader(node) => Goal::Leads { node: accepted.node.or(node).unwrap_or(0) },
            Action::Snapshot => Goal::Snapshot { index },
            Action::Compact => Goal::Compacted { index },
        }
    }

    /// Returns the action that leads to this goal.
    fn action(self) -> Action {
        match self {
            Goal::Leads { node } => Action::TransferLeader(Some(node)),
            Goal::Snapshot { .. } => Action::Snapshot,
            Goal::Compacted { .. } => Action::Compact,
        }
    }

    fn is_reached(self, shard: &ShardDescription) -> bool {
        match self {
            Goal::Leads { node } => shard.node == node,
            Goal::Snapshot { index } => shard.snapshot.is_some_and(|snapshot| snapshot.index >= index),
            Goal::Compacted { index } => shard.first_index > index,
        }
    }

    /// Describes for the user what is still missing.
    fn distance(self, shard: &ShardDescription) -> String {
        match self {
            Goal::Leads { node } => format!("node {} leads, not node {node} yet", shard.node),
            Goal::Snapshot { index } => match shard.snapshot {
                Some(snapshot) => {
                    format!("the newest snapshot is at entry {}, expected {index}", snapshot.index)
                }
                None => "there is no snapshot yet".to_owned(),
            },
            Goal::Compacted { index } => format!(
                "the log begins at entry {}, expected after {index}; the storage engine has flushed up to entry {}",
                shard.first_index, shard.applied_durable
            ),
        }
    }

    /// Describes the change that has begun.
    fn begun(self) -> String {
        match self {
            Goal::Leads { node } => format!("the leadership is being transferred to node {node}"),
            Goal::Snapshot { .. } => "the leader is taking a snapshot".to_owned(),
            Goal::Compacted { index } => format!(
                "the replicas are deleting log entries up to {index}, as far as their storage engines have flushed them"
            ),
        }
    }

    /// Describes the completed change.
    fn done(self) -> String {
        match self {
            Goal::Leads { node } => format!("node {node} leads"),
            Goal::Snapshot { index } => format!("the leader has a snapshot at entry {index} or later"),
            Goal::Compacted { index } => format!("the leader's log begins after entry {index}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::describe::tests::shard;
    use super::*;

    #[test]
    fn a_transfer_is_complete_when_the_node_leads_that_was_asked_for_or_chosen() {
        let mut now = shard();
        let accepted = AdminAccepted { index: None, node: Some(2) };
        let goal = Goal::of(Action::TransferLeader(None), accepted);
        assert_eq!(goal, Goal::of(Action::TransferLeader(Some(2)), accepted));
        assert_eq!(goal.action(), Action::TransferLeader(Some(2)));
        assert_eq!(goal.distance(&now), "node 1 leads, not node 2 yet");
        assert!(!goal.is_reached(&now));
        now.node = 2;
        assert!(goal.is_reached(&now));
    }

    #[test]
    fn snapshots_and_logs_are_compared_with_the_index_told() {
        let mut now = shard();
        let accepted = AdminAccepted { index: Some(2000), node: None };
        let snapshot = Goal::of(Action::Snapshot, accepted);
        let compacted = Goal::of(Action::Compact, accepted);
        assert!(!snapshot.is_reached(&now) && !compacted.is_reached(&now));
        assert_eq!(snapshot.distance(&now), "the newest snapshot is at entry 1900, expected 2000");
        now.snapshot.as_mut().unwrap().index = 2000;
        now.first_index = 2001;
        assert!(snapshot.is_reached(&now) && compacted.is_reached(&now));
    }
}
