//! What a core has on its own node, as one argument for the parts that act on it.

use raft::Nanos;

use super::shards::Shards;
use super::storage::log::Log;
use super::{CoreConfig, Counters, Effect};

/// The replicas, the log and the effects of a core, at one time.
pub(crate) struct Local<'a> {
    pub config: &'a CoreConfig,
    pub now: Nanos,
    pub shards: &'a mut Shards,
    pub log: &'a mut Log,
    pub effects: &'a mut Vec<Effect>,
    /// The effects that come last in their turn.
    pub late_effects: &'a mut Vec<Effect>,
    pub counters: &'a mut Counters,
}

/// Returns the [`Local`] of a core. A method would borrow all of the core, and so also the part that is to be called.
macro_rules! local {
    ($core:ident) => {
        $crate::core::local::Local {
            config: &$core.config,
            now: $core.now,
            shards: &mut $core.shards,
            log: &mut $core.log,
            effects: &mut $core.effects,
            late_effects: &mut $core.late_effects,
            counters: &mut $core.counters,
        }
    };
}
pub(super) use local;
