//! Answers to cluster operations that change nothing: maps, users, and refusals.
//!
//! A leader of the meta shard that is cut off may have a successor with a newer map. It would report that a user does not
//! exist, for example, although the successor has added it. So these answers are confirmed like reads.

use net::map::META_SHARD;
use net::protocol::{Refusal, Reply};

use crate::core::cluster::facts::Facts;
use crate::core::shards::Shards;
use crate::core::{Busy, Effect, Origin};

/// Limit on the waiting answers; each may contain the whole map. Further requests are refused as busy.
const UNCONFIRMED_MAX: usize = 64;

/// Sends an answer as soon as the leadership of the meta shard is confirmed. The shard must be active in this turn.
pub(super) fn answer(
    origin: Origin,
    reply: Reply,
    facts: Facts<'_>,
    shards: &mut Shards,
    effects: &mut Vec<Effect>,
) -> Result<(), Refusal> {
    let meta = shards.replica_mut(META_SHARD);
    if meta.reads.unconfirmed_answers() >= UNCONFIRMED_MAX {
        return Err(Busy::Map.refusal());
    }
    let deadline = facts.config.deadline(facts.now);
    let reply =
        meta.reads.confirm_answer(&mut meta.raft, (origin, reply), deadline, facts.now, facts.map.epoch);
    effects.extend(reply.map(|reply| Effect::Reply { origin, reply }));
    Ok(())
}
