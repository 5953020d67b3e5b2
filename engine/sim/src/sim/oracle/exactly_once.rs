//! Checks that a write of a session takes effect once: a repetition changes nothing and returns the answer of
//! the first execution. Checks also that a write is refused as forgotten only if its client has given it up,
//! or if the state machine has forgotten something more recent than the write.

use std::collections::HashMap;

use super::{Verdict, violated};
use crate::machine::Outcome;
use crate::machine::command::Session;

/// All writes of all sessions of a shard; never deleted.
#[derive(Clone, Debug, Default)]
pub struct ExactlyOnce {
    /// By client and sequence number: the entry that executed the write, and its outcome.
    executed: HashMap<(u64, u64), (u64, Outcome)>,
    /// By client: the highest `acked_below` in the log so far.
    acked_below: HashMap<u64, u64>,
    /// The same of the writes that were refused for their keys. A program meets a lock only after its session has seen it.
    refused_below: HashMap<u64, u64>,
}

impl ExactlyOnce {
    /// True if an entry that was observed has executed this write.
    pub(crate) fn has_executed(&self, session: &Session) -> bool {
        self.executed.contains_key(&(session.client, session.sequence))
    }

    /// Takes note of a write that had no effect. Its client has still given up its earlier ones.
    pub(crate) fn observe_refused(&mut self, session: &Session) {
        let below = self.refused_below.entry(session.client).or_default();
        *below = (*below).max(session.acked_below);
    }

    /// Checks the write of `session` in the entry `index`. `outcome` is the answer of the state machine;
    /// `changed` is true if user data changed. `horizon` is the last entry of which the state machine has
    /// forgotten anything.
    pub fn observe(
        &mut self,
        index: u64,
        session: &Session,
        outcome: &Outcome,
        changed: bool,
        horizon: u64,
    ) -> Verdict {
        let acked = self.acked_below.entry(session.client).or_default();
        *acked = (*acked).max(session.acked_below);
        let (name, forgotten) = ((session.client, session.sequence), session.sequence < *acked);
        if *outcome == Outcome::SessionExpired {
            let is_old = session.since.is_some_and(|since| since < horizon);
            let is_given_up =
                self.refused_below.get(&session.client).is_some_and(|it| session.sequence < *it);
            if (forgotten || is_old || is_given_up) && !changed {
                return Ok(());
            }
            let detail = format!("entry {index}, {session:?}, is refused as forgotten (changed: {changed})");
            return violated("session exactly-once", detail);
        }
        if forgotten {
            return violated(
                "session exactly-once",
                format!("entry {index}, {session:?}, is below its session"),
            );
        }
        if let Some((first, answer)) = self.executed.get(&name) {
            if changed || answer != outcome {
                let detail = format!(
                    "entry {index} repeats entry {first} of {name:?}: it answered {outcome:?} after {answer:?}, and \
                     changed the data: {changed}"
                );
                return violated("session exactly-once", detail);
            }
            return Ok(());
        }
        // A program whose watch has failed may run again with the same stamp, as a script does.
        if changed || *outcome != Outcome::Executed(None) {
            self.executed.insert(name, (index, outcome.clone()));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::machine::MutationOutcome;

    const STAMP: Session = Session { client: 1, sequence: 2, acked_below: 1, since: Some(1) };

    fn put(version: u64) -> Outcome {
        Outcome::One(MutationOutcome::Put { version })
    }

    #[test]
    fn a_repetition_changes_nothing_and_answers_the_same() {
        let mut checker = ExactlyOnce::default();
        checker.observe(1, &STAMP, &put(1), true, 0).unwrap();
        checker.observe(2, &STAMP, &put(1), false, 0).unwrap();
        assert!(checker.observe(3, &STAMP, &put(1), true, 0).is_err(), "it changed the data");
        assert!(checker.observe(3, &STAMP, &put(3), false, 0).is_err(), "it was executed again");
        assert!(checker.observe(3, &STAMP, &Outcome::SessionExpired, false, 0).is_err(), "it was forgotten");
    }

    #[test]
    fn a_write_is_refused_as_forgotten_only_after_a_newer_one() {
        let mut checker = ExactlyOnce::default();
        checker.observe(3, &STAMP, &put(3), true, 0).unwrap();
        assert!(checker.observe(4, &STAMP, &Outcome::SessionExpired, false, 1).is_err());
        checker.observe(5, &STAMP, &Outcome::SessionExpired, false, 3).unwrap();
        assert!(checker.observe(6, &STAMP, &put(6), true, 3).is_err(), "forgotten is not never seen");
    }

    #[test]
    fn a_failed_watch_counts_only_after_an_execution() {
        let (mut checker, done) = (ExactlyOnce::default(), Outcome::Executed(Some(":1\r\n".into())));
        checker.observe(1, &STAMP, &Outcome::Executed(None), false, 0).unwrap();
        checker.observe(2, &STAMP, &done, true, 0).unwrap();
        assert!(checker.observe(3, &STAMP, &Outcome::Executed(None), false, 0).is_err());
    }

    #[test]
    fn abandoned_writes_may_be_refused() {
        let mut checker = ExactlyOnce::default();
        checker.observe(1, &Session { sequence: 5, acked_below: 4, ..STAMP }, &put(1), true, 0).unwrap();
        checker.observe(2, &STAMP, &Outcome::SessionExpired, false, 0).unwrap();
        assert!(checker.observe(3, &STAMP, &put(3), true, 0).is_err());
    }
}
