//! `WATCH`: the versions that the next transaction checks.
//!
//! Invariant: after a `WATCH` that has failed, the next `EXEC` executes nothing. A single Redis accepts the command in every
//! state, so some clients send their transaction without reading its reply.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use net::protocol::{ProgramCommand, Watched};
use net::resp::Value;
use net::slot::slot_of;

use super::action::Action;
use super::data::CROSS_SLOT;
use super::session::{Node, Session};
use super::transaction::{ARGS_MAX, detached};
use crate::machine::names;

/// Bytes that a watched key takes in a log entry, and in memory, in addition to its own.
const LOGGED_BYTES: usize = 20;
const HELD_BYTES: usize = 96;

/// The watched keys of a session.
#[derive(Debug, Default)]
pub(super) struct Watches {
    /// By namespace and key.
    versions: BTreeMap<(u8, Bytes), u64>,
    key_bytes: usize,
    pub has_failed: bool,
}

impl Watches {
    /// Adds the version of a key that an [`Action::Watch`] has asked for.
    pub fn add(&mut self, namespace: u8, key: Bytes, version: u64) {
        self.key_bytes += key.len();
        self.versions.insert((namespace, key), version);
    }

    pub fn memory_bytes(&self) -> usize {
        self.key_bytes + self.versions.len() * HELD_BYTES
    }

    pub fn into_list(self) -> Vec<Watched> {
        let watched = |((namespace, key), version)| Watched { namespace, key, version };
        self.versions.into_iter().map(watched).collect()
    }
}

impl Session {
    /// Returns the action for `WATCH`. The caller notes an error in [`Watches::has_failed`].
    pub(super) fn watch(&mut self, args: &[Bytes], node: &dyn Node) -> Action {
        if self.transaction.is_some() {
            return Value::error("ERR WATCH inside MULTI is not allowed").into();
        }
        if self.cluster {
            let slot = slot_of(&args[1]);
            if args[2..].iter().any(|key| slot_of(key) != slot) {
                return Value::error(CROSS_SLOT).into();
            }
            if let Some(moved) = self.redirection(slot, true, node) {
                return Value::Error(moved).into();
            }
        }
        let (namespace, known, mut named) = (self.namespace, &self.watched, BTreeSet::new());
        // A key that is already watched keeps its version, so that changes since then are detected.
        let is_new = |key: &&Bytes| !known.versions.contains_key(&(namespace, (*key).clone()));
        let new = args[1..].iter().filter(is_new).filter(|key| named.insert(*key));
        let new = Vec::from_iter(new.take(ARGS_MAX + 1));
        // The keys are part of the transaction's log entry.
        let (count, bytes_max) =
            (known.versions.len() + new.len(), node.value_bytes_max() + node.key_bytes_max());
        let bytes = known.key_bytes + new.iter().map(|key| key.len()).sum::<usize>() + count * LOGGED_BYTES;
        if count > ARGS_MAX || bytes > bytes_max {
            return Action::Reply(Value::Error(format!(
                "ERR a command or transaction may watch at most {ARGS_MAX} keys with {bytes_max} bytes in total \
                 (limits.value_bytes_max and key_bytes_max); watch fewer keys"
            )));
        }
        if new.is_empty() {
            return Value::OK.into();
        }
        let keys = Vec::from_iter(new.into_iter().map(|key| (namespace, detached(key))));
        let slot = self.owner_slot(&keys[0].1);
        let spans = keys.iter().any(|(_, key)| self.owner_slot(key) != slot);
        let command = |(_, key): &(u8, Bytes)| ProgramCommand {
            namespace,
            args: vec![names::WATCH.into(), key.clone()],
        };
        Action::Watch(
            self.program(keys.iter().map(command).collect(), Vec::new(), false, (slot, spans), node),
            keys,
        )
    }
}
