//! What a program tells watches and keyspace notifications.
//!
//! A transaction has one effect on each key that it changes. From level 8 on, a pipeline has those of each command, and both begin
//! with the expiry of the values that they have found expired and replaced: no sweep will find those.

use smallvec::SmallVec;

use super::changes::{Change, Changes};
use super::{Keys, Source};
use crate::machine::ReadError;
use crate::machine::changes::{ChangeList, Effect};
use crate::machine::command::Record;
use crate::machine::expiry::is_emptied;
use crate::machine::redis::Kind;
use crate::store::young::Key;

impl<S: Source> Keys<S> {
    /// Takes note of the key that was just loaded, if its value has expired.
    #[inline]
    pub(super) fn note_if_expired(&mut self, key: &[u8]) -> Result<(), S::Error> {
        let Some((name, Some(value))) = self.last.as_ref().filter(|_| self.reports_each_change) else {
            return Ok(());
        };
        if (1..=self.terms.now_ms).contains(&value.expiry_ms) {
            // Some replicas may have read only the header.
            let head = if value.kind() == Kind::Hash { self.source.get(key)? } else { None };
            let is_emptied = head.map(|head| Record::parse(&head).map(|record| is_emptied(record, &head)));
            self.changes
                .expired
                .insert(name.clone(), is_emptied.unwrap_or(Ok(false)).map_err(ReadError::from)?);
        }
        Ok(())
    }

    /// Takes note of the effects of the last command, which is one of a pipeline and can no longer be undone.
    pub(in crate::machine) fn end_step(&mut self) {
        if self.reports_each_change {
            let Changes { keys, steps, undo_keys, .. } = &mut self.changes;
            let mut changed = SmallVec::<[_; 2]>::from_iter(undo_keys.iter().map(|(key, _)| key));
            changed.sort_unstable();
            changed.dedup();
            steps.extend(changed.into_iter().map(|key| (key.clone(), effect(&keys[key]))));
        }
    }

    /// Returns the keys that the last command has changed.
    pub(in crate::machine) fn last_changed(&self) -> impl Iterator<Item = &Key> {
        self.changes.undo_keys.iter().map(|(key, _)| key)
    }

    /// Takes note of the effects of a script or transaction of a pipeline on the keys that it has `changed`; `None` for all so far.
    pub(in crate::machine) fn end_transaction(&mut self, changed: Option<Vec<Key>>) {
        let Changes { keys, steps, .. } = &mut self.changes;
        let mut changed = changed.unwrap_or_else(|| keys.keys().cloned().collect());
        changed.sort_unstable();
        changed.dedup();
        steps.extend(changed.into_iter().map(|key| (key.clone(), effect(&keys[&key]))));
    }
}

impl Changes {
    /// Returns the changed keys that had expired, each with true if it was a hash without fields.
    pub(in crate::machine) fn replaced_expired(&self) -> impl Iterator<Item = (&[u8], bool)> {
        let replaced = self.expired.iter().filter(|(key, _)| self.keys.contains_key(*key));
        replaced.map(|(key, is_emptied)| (&key[..], *is_emptied))
    }

    /// Returns the other changed keys.
    pub(in crate::machine) fn not_found_expired(&self) -> impl Iterator<Item = &[u8]> {
        self.keys.keys().filter(|key| !self.expired.contains_key(*key)).map(|key| &key[..])
    }

    /// Adds the effects and the notifications to a list.
    pub(in crate::machine) fn report(&self, list: &mut ChangeList) {
        self.replaced_expired().for_each(|(key, is_emptied)| list.add_expiry(key, is_emptied));
        let events = self.events.iter().map(|(key, event)| (&key[..], *event));
        match self.steps.is_empty() {
            true => {
                list.add_program(self.keys.iter().map(|(key, change)| (&key[..], effect(change))), events)
            }
            false => list.add_program(self.steps.iter().map(|(key, effect)| (&key[..], *effect)), events),
        }
    }
}

fn effect(change: &Change) -> Effect {
    change.value.as_ref().map_or(Effect::Delete, |value| Effect::Put(value.kind()))
}
