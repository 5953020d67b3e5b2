//! The jobs in which a reader thread finds, supplies and stores the damaged values of a running replica. `core::damage::healing`
//! decides when.

use bytes::Bytes;
use net::peer::repair::{Held, Span};

use super::command::StoredKey;
use super::owner_of;
use crate::store::values::repair::Rebuild;
use crate::store::{ReadTier, StorageEngine, StoreError};

/// Limit on the part of a key that the log shows.
const NAME_BYTES_MAX: usize = 256;

/// The work of a reader thread for a repair.
#[derive(Clone, Debug)]
pub enum Job {
    /// List damaged values.
    Survey,
    /// Read the values that a node wants.
    Supply(u64, Vec<Held>),
    /// Store the values of another replica.
    Restore(Vec<Held>),
    /// Take a step in rebuilding the tables.
    Rebuild { is_halted: bool, is_parked: bool },
    /// Read the records that a node wants for that.
    SupplySpan(u64, Box<Span>),
    /// Take those of another replica.
    TakeSpan(Box<Span>),
    /// Store the young values, and begin a scrub.
    Verify,
    /// Renounce a value at the request of a node, or of this leader itself.
    Renounce(Option<u64>, Held),
}

/// The result of a [`Job`].
#[derive(Debug)]
pub enum Done {
    Wanted(Vec<Held>),
    Supplied(u64, Vec<Held>),
    Restored(usize),
    /// `None` after an error.
    Rebuilt(Option<Rebuild>),
    SuppliedSpan(u64, Option<Box<Span>>),
    Scrubbing,
    Renounced(Option<u64>, Option<Held>),
    Failed,
}

impl Job {
    pub fn bytes(&self) -> usize {
        if let Job::SupplySpan(_, span) | Job::TakeSpan(span) = self {
            let records = span.records.iter().map(|(key, value)| size_of::<Held>() + key.len() + value.len());
            return span.start.len() + span.end.len() + records.sum::<usize>();
        }
        let (Job::Supply(_, values) | Job::Restore(values)) = self else { return 0 };
        values.iter().map(|held| size_of::<Held>() + held.key.len() + held.value.len()).sum()
    }

    /// May block.
    pub fn run(&self, engine: &dyn StorageEngine, shard: u32) -> Done {
        let rebuilt = |step: Result<Rebuild, StoreError>| {
            let step = step.inspect_err(
                |error| tracing::warn!(shard, %error, "cannot rebuild damaged tables; trying again"),
            );
            Done::Rebuilt(step.ok())
        };
        let done = match self {
            Job::Survey => engine.wanted_values().map(|wanted| {
                wanted.new_keys.iter().for_each(|key| name_damaged(engine, shard, key));
                Done::Wanted(wanted.values)
            }),
            Job::Supply(node, wanted) => engine.supply_values(wanted).map(|it| Done::Supplied(*node, it)),
            Job::Restore(values) => engine.restore_values(values).map(Done::Restored),
            Job::Rebuild { is_halted, is_parked } => Ok(rebuilt(engine.rebuild(*is_halted, *is_parked))),
            Job::SupplySpan(node, wanted) => {
                engine.supply_span(wanted).map(|it| Done::SuppliedSpan(*node, it.map(Box::new)))
            }
            Job::TakeSpan(span) => Ok(rebuilt(engine.take_span(span))),
            Job::Verify => {
                // After an error they stay in memory, and the scrub finds damaged tables.
                let _ = engine.flush();
                engine.scrub();
                Ok(Done::Scrubbing)
            }
            // A cache may still have the value.
            Job::Renounce(node, wanted) => {
                match engine.flush().map(|()| engine.get(&wanted.key, ReadTier::All)) {
                    Ok(Err(StoreError::Corrupt { .. })) => {
                        engine.renounce_value(wanted).map(|own| Done::Renounced(*node, own))
                    }
                    other => other.map(|_| Done::Failed),
                }
            }
        };
        done.unwrap_or_else(|error| {
            // The others are reported elsewhere.
            if matches!(error, StoreError::Io { .. }) {
                tracing::warn!(shard, %error, "cannot repair damaged values; trying again");
            }
            Done::Failed
        })
    }
}

fn name_damaged(engine: &dyn StorageEngine, shard: u32, key: &Bytes) {
    let owner = owner_of(engine, key);
    let Some(key) = owner.as_deref().and_then(|owner| StoredKey::parse(owner).ok()) else { return };
    let name = &key.user_key()[..key.user_key().len().min(NAME_BYTES_MAX)];
    tracing::warn!(shard, namespace = key.namespace(), key = %name.escape_ascii(), "the value of a key is damaged");
}
