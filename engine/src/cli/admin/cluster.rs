//! `ringkv admin map|join|leave|replicas|set|move|rebalance|split`: the nodes of the cluster, and the placement of its
//! shards.
//!
//! A change is in the cluster map when the response arrives. The shards then move without this command.

mod account;
mod load;
pub mod settings;
mod watch;

use std::path::Path;
use std::process::ExitCode;

use anyhow::Result;
use engine_node::cluster::level::GROWING_REPLICAS;
use engine_node::cluster::placement;
use engine_node::config::Config;
use net::ClientError;
use net::map::{META_SHARD, NodeInfo};
use net::protocol::{ClusterAccount, ClusterOp, Refusal};

use super::super::Output;
use super::{Access, Change, GivenUp, Patience, given_up, refused};
use crate::cli::Client;
use watch::Goal;

/// The command that shows the state of all these changes.
const CHECK: &str = "map";

/// Returns the entry of the node that a configuration file describes.
pub fn node_of(config: &Path) -> Result<NodeInfo> {
    let config = Config::load(config)?;
    Ok(placement::node_info(config.this_node()))
}

/// Prints the cluster map.
pub async fn show(epoch: Option<u64>, Access { cluster, output }: Access) -> Result<ExitCode> {
    let client = cluster.connect().await?;
    match client.cluster(ClusterOp::Map { epoch }).await {
        Ok(account) => {
            let loads = if epoch.is_none() { load::ask(&client, &account).await } else { load::Loads::new() };
            match output {
                Output::Text => print!("{}", account::text(&account, epoch.is_none(), &loads)),
                Output::Json => {
                    let mut json = account::json(&account);
                    json["load"] = serde_json::to_value(loads.values().collect::<Vec<_>>())?;
                    println!("{json}");
                }
            }
            Ok(ExitCode::SUCCESS)
        }
        Err(error) => refused(META_SHARD, &error, CHECK),
    }
}

/// Shows what adding a node would change. The map is sufficient for that, because no shard moves before the
/// node is added.
pub async fn would_join(node: &NodeInfo, Access { cluster, output }: Access) -> Result<ExitCode> {
    let client = cluster.connect().await?;
    match client.cluster(ClusterOp::Map { epoch: None }).await {
        Ok(account) => {
            let known = account.map.as_ref().and_then(|map| map.node(node.id));
            let node = &NodeInfo { cores: known.unwrap_or(node).cores, ..node.clone() };
            if let Some(why) = account.map.as_ref().and_then(|map| account::cannot_join(node, map)) {
                return refused(META_SHARD, &ClientError::Refused(Refusal::Conflict { why }), CHECK);
            }
            output.show(&account::would_join_json(node, known), || account::would_join(node, known));
            Ok(ExitCode::SUCCESS)
        }
        Err(error) => refused(META_SHARD, &error, CHECK),
    }
}

/// Carries out a change. If it `is_confirmed`, a move or a leave may lower the number of replicas.
pub async fn run(op: ClusterOp, is_confirmed: bool, change: Change) -> Result<ExitCode> {
    let (output, patience) = (change.access.output, Patience::of(&change));
    let client = change.access.cluster.clone().connect().await?;
    let before = client.cluster_map();
    let account = match submit(&client, &op, is_confirmed).await {
        Ok(account) => account,
        Err(error) => return refused(META_SHARD, &error, CHECK),
    };
    for note in account.map.iter().flat_map(|after| settings::notes(&op, &before, after)) {
        eprintln!("ringkv: warning: {note}");
    }
    if let ClusterOp::Leave { node, stay: false, dry_run: false } = op {
        crate::cli::profiles::forget(&change.access.cluster, &client.cluster_map(), node);
    }
    if patience.is_none() || output == Output::Text {
        report(&op, &account, change.dry_run, output);
    }
    let Some(patience) = patience else { return Ok(ExitCode::SUCCESS) };
    let goal = Goal::of(&op, &account);
    match watch::until(&client, &goal, account, patience).await {
        Ok(account) => {
            if let Some(why) = account.map.as_ref().and_then(|map| watch::unmet(&op, map)) {
                return Ok(given_up(GivenUp::Void(why), CHECK));
            }
            output.show(&account::change_json(&account, true), || goal.done());
            Ok(ExitCode::SUCCESS)
        }
        Err(why) => Ok(given_up(why, CHECK)),
    }
}

/// Sends a change.
async fn submit(client: &Client, op: &ClusterOp, is_confirmed: bool) -> Result<ClusterAccount, ClientError> {
    // A leader of an earlier release neither knows the confirmation, nor asks for it.
    let map = client.cluster_map();
    let may_be_earlier = map.level < GROWING_REPLICAS;
    if is_confirmed {
        match client.cluster(op.clone().confirmed()).await {
            Err(ClientError::Refused(Refusal::Invalid { .. })) if may_be_earlier => {}
            result => return result,
        }
    } else if let Some(why) = account::lost_replicas(op, &map).filter(|_| may_be_earlier) {
        return Err(ClientError::Refused(Refusal::Conflict { why }));
    }
    client.cluster(op.clone()).await
}

fn report(op: &ClusterOp, account: &ClusterAccount, dry_run: bool, output: Output) {
    match output {
        Output::Text => print!("{}", account::change_text(op, account, dry_run)),
        Output::Json => println!("{}", account::change_json(account, false)),
    }
}

/// Requests the current cluster map.
async fn look(client: &Client) -> Result<ClusterAccount, ClientError> {
    client.cluster(ClusterOp::Map { epoch: None }).await
}
