//! The [closed](crate::machine::replay::closed) databases of a replica, whose writes its leader refuses.
//!
//! Invariant: no write of another client follows a hold in the log until the move ends. A database counts as closed from the
//! moment at which a hold is appended, so a new leader knows it before it has applied the entry. Entries from before the start of
//! the process are not seen here, but a leader [stamps](super::Replica::stamp) no write until it has applied them.

use std::collections::BTreeMap;

use net::protocol::{Program, Refusal};
use raft::{Entry, Index};

use super::Change;
use crate::machine::directive::{self, Space};
use crate::machine::replay::closed::{self, Database, Databases};
use crate::store::StorageEngine;

#[derive(Debug, Default)]
pub(crate) struct Moves {
    /// The closed databases of the applied state.
    closed: Databases,
    /// True if they could not be read. Any database may be closed then.
    is_unknown: bool,
    /// For each database, the last entry that is not applied and may close it.
    closing: BTreeMap<Database, Index>,
    /// The databases that the last staged script writes. Its last entry does not name them.
    staged: Databases,
}

impl Moves {
    #[inline]
    fn is_idle(&self) -> bool {
        self.closed.is_empty() && self.closing.is_empty() && !self.is_unknown
    }

    /// Refuses a write to a closed database, just before its proposal.
    #[inline]
    pub(super) fn check(&mut self, change: &Change<'_>, engine: &dyn StorageEngine) -> Result<(), Refusal> {
        self.read_if_unknown(engine);
        match change {
            _ if self.is_idle() => Ok(()),
            Change::Mutations { namespace, .. } => self.check_database((Space::Sharded, *namespace)),
            Change::Program { program, .. } if is_staged(program) => self.check_all(&self.staged),
            Change::Program { program, .. } => self.check_all(&closed::written_by(program)),
        }
    }

    /// True if a put into this namespace would pass [`Self::check`].
    #[inline]
    pub(crate) fn takes_puts(&self, namespace: u8) -> bool {
        self.is_idle() || self.check_database((Space::Sharded, namespace)).is_ok()
    }

    fn check_all(&self, databases: &Databases) -> Result<(), Refusal> {
        databases.iter().try_for_each(|database| self.check_database(*database))
    }

    fn check_database(&self, database: Database) -> Result<(), Refusal> {
        if self.is_unknown {
            return Err(Refusal::Unavailable {
                why: "the leader cannot read its record of moves".to_owned(),
            });
        }
        if self.closed.contains(&database) {
            return Err(Refusal::Conflict { why: closed::refusal(database) });
        }
        // The hold may have no effect, as that of a follower whose move has just been finished.
        match self.closing.contains_key(&database) {
            true => Err(Refusal::Unavailable { why: "a move into the database may be starting".to_owned() }),
            false => Ok(()),
        }
    }

    /// Notes the result of [`closed::hold_in`] for a new entry.
    #[inline]
    pub(super) fn on_entry(&mut self, index: Index, hold: Option<(Database, bool)>) {
        if let Some((database, true)) = hold {
            self.closing.insert(database, index);
        }
    }

    /// Notes the end of a new leader's log. A hold beyond it was truncated, and must not be awaited.
    pub(super) fn on_elected(&mut self, last: Index) {
        self.closing.values_mut().for_each(|index| *index = last.min(*index));
    }

    /// Takes the closed databases of the applied state; `None` if their read has failed.
    pub fn on_read(&mut self, closed: Option<Databases>) {
        (self.is_unknown, self.closed) = (closed.is_none(), closed.unwrap_or_default());
    }

    /// Repeats a failed read. No later entry would do that, because only a hold causes a read.
    #[inline]
    fn read_if_unknown(&mut self, engine: &dyn StorageEngine) {
        if self.is_unknown {
            self.on_read(closed::load(engine).ok());
        }
    }

    /// Forgets the holds that are applied.
    #[inline]
    pub fn on_applied(&mut self, applied: Index) {
        if !self.closing.is_empty() {
            self.closing.retain(|_, index| *index > applied);
        }
    }

    /// Reads a new state.
    pub fn load(&mut self, engine: &dyn StorageEngine, applied: Index) {
        self.on_read(closed::load(engine).ok());
        self.on_applied(applied);
    }

    /// Notes the holds among entries that are appended to the log.
    #[inline]
    pub(crate) fn note_holds(&mut self, entries: &[Entry]) {
        entries.iter().for_each(|entry| self.on_entry(entry.index, closed::hold_in(&entry.data)));
    }

    /// Checks the databases that a script writes, before one of its parts is proposed.
    pub(crate) fn admit_part(
        &mut self,
        engine: &dyn StorageEngine,
        written: &Databases,
    ) -> Result<(), Refusal> {
        self.read_if_unknown(engine);
        self.staged.clone_from(written);
        self.check_all(written)
    }
}

/// True for the last entry of a staged script.
fn is_staged(program: &Program) -> bool {
    matches!(&program.commands[..], [only] if only.args.len() == 2 && only.args[0] == directive::SCRIPTED)
}

#[cfg(test)]
mod tests {
    use net::protocol::WriteConsistency;

    use super::*;
    use crate::store::{Absent, Applied, MemEngine};

    #[test]
    fn writes_are_refused_until_the_closed_databases_are_read() {
        let consistency = WriteConsistency::Strong;
        let put = Change::Mutations { namespace: 0, session: None, consistency, mutations: &[], slots: &[] };
        let (mut moves, unreadable) = (Moves::default(), Absent { base: Applied::default() });
        moves.load(&unreadable, Index(1));
        assert!(matches!(moves.check(&put, &unreadable), Err(Refusal::Unavailable { .. })));
        assert!(!moves.takes_puts(0));
        assert_eq!(moves.check(&put, &MemEngine::new()), Ok(()));
        assert!(moves.takes_puts(0));
    }
}
