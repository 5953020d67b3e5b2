//! Reads the members of groups, with the same calls as `ringkv admin`.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use net::protocol::{MemberRole, ShardDescription};
use net::{Client, ClientConfig, ClientError};

use super::deadline::{until, within};
use super::library::with_config;

/// Limit on the wait for one answer.
const ANSWER_MAX: Duration = Duration::from_secs(5);

/// Access to the groups of a cluster.
#[derive(Clone)]
pub struct Groups {
    endpoints: Vec<String>,
}

impl Groups {
    /// Connects to the groups of the cluster at these addresses.
    pub fn at(endpoints: Vec<String>) -> Groups {
        Groups { endpoints }
    }

    /// Runs a request about a group.
    pub fn ask<T, F>(&self, request: F) -> Result<T, ClientError>
    where
        T: Send + 'static,
        F: AsyncFnOnce(Client) -> Result<T, ClientError> + Send + 'static,
    {
        let config =
            ClientConfig { request_timeout: ANSWER_MAX, ..ClientConfig::new(self.endpoints.clone()) };
        with_config(config, request)
    }

    /// Returns the description of a shard by its leader.
    pub fn describe(&self, shard: u32) -> Result<ShardDescription, String> {
        self.ask(async move |client| client.describe_shard(shard).await)
            .map_err(|error| format!("shard {shard}: {error}"))
    }

    /// Waits until `look` returns a result for a shard.
    pub fn wait<T>(
        &self,
        what: &str,
        shard: u32,
        limit: Duration,
        mut look: impl FnMut(&ShardDescription) -> Option<T>,
    ) -> T {
        until(what, limit, || {
            let description = self.describe(shard)?;
            look(&description).ok_or_else(|| format!("{description:?}"))
        })
    }

    /// Lets the leader of a shard drop entries, until its log begins after `index`.
    pub fn compact_beyond(&self, shard: u32, index: u64, limit: Duration) {
        // Only the leader that is asked flushes its state machine. If the leadership moves, ask the new one.
        until("the log to be compacted", limit, || {
            self.ask(async move |client| client.compact(shard).await).map_err(|error| error.to_string())?;
            within(Duration::from_secs(2), || {
                let shard = self.describe(shard)?;
                if shard.first_index > index { Ok(()) } else { Err(format!("{shard:?}")) }
            })
        });
    }

    /// Waits until a shard has three voters and no pending change, and the Raft id of `node` is no longer `former`.
    pub fn wait_for_successor(&self, shard: u32, node: u64, former: u64, limit: Duration) {
        self.wait("the node to vote under a new name", shard, limit, |shard| {
            let voters = voters(shard);
            let settled = !shard.joint && shard.members.len() == 3 && voters.len() == 3;
            voters.get(&node).filter(|raft_id| settled && **raft_id != former).map(drop)
        });
    }

    /// Waits until a shard's voters are on exactly these nodes, without learners and without a pending
    /// change.
    pub fn wait_for_voters(&self, shard: u32, nodes: &BTreeSet<u64>, limit: Duration) -> BTreeMap<u64, u64> {
        self.wait(&format!("shard {shard} to have its voters on {nodes:?}"), shard, limit, |description| {
            let voters = voters(description);
            let settled = !description.joint
                && description.members.len() == voters.len()
                && voters.keys().copied().collect::<BTreeSet<u64>>() == *nodes;
            settled.then_some(voters)
        })
    }
}

/// Returns the voters of a group: node id to Raft id.
pub fn voters(description: &ShardDescription) -> BTreeMap<u64, u64> {
    let voters = description.members.iter().filter(|member| member.role == MemberRole::Voter);
    voters.map(|member| (member.node, member.raft_id)).collect()
}
