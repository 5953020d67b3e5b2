//! Checks that a computed entry has the replies and the effect of its client's program. A new state machine executes that
//! program on the records that its keys had before the entry.
//!
//! The leader may replace reads of a pipeline, so pipelines are left to the model of their application.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use bytes::Bytes;
use net::map::SlotRange;
use net::protocol::Program;
use raft::{ConfState, EntryKind};

use super::reference::{is_visible, stored};
use super::{Verdict, violated};
use crate::machine::command::{self, SLOT_LAST, Session, Stamp, StoredKeyBuf};
use crate::machine::directive::{self, Space};
use crate::machine::names::RECORD;
use crate::machine::redis::table;
use crate::machine::{MachineEntry, Outcome, SessionLimits, StampedLimits, early};
use crate::sim::open_machine;
use crate::sim::store::SimEngine;
use crate::store::{Applied, StateView, StorageEngine, VERSION_LEAD_KEY, Write, WriteSet};

/// The programs that clients have sent, by session and sequence number. Oldest first.
#[derive(Default)]
pub struct Sent(HashMap<Option<(u64, u64)>, Vec<Program>>);

/// A computed entry that has taken effect.
pub struct Computed<'a> {
    pub index: u64,
    pub clock_ms: u64,
    pub program: command::Program<'a>,
    pub outcome: &'a Outcome,
    pub before: Arc<dyn StateView>,
    pub after: &'a SimEngine,
}

impl Sent {
    /// Takes note of a program that writes.
    pub fn note(&mut self, stamp: Option<(u64, u64)>, program: &Program) {
        if !early::is_in(program) {
            self.0.entry(stamp).or_default().push(program.clone());
        }
    }

    /// Checks an entry. One without a session may stand for any program without one.
    pub fn check(&self, session: Option<Session>, entry: &Computed<'_>) -> Verdict {
        let Some(sent) = self.0.get(&session.map(|it| (it.client, it.sequence))) else { return Ok(()) };
        if sent.iter().rev().any(|program| entry.equals(program)) {
            return Ok(());
        }
        let Computed { index, outcome, .. } = entry;
        let program = sent.last().filter(|_| session.is_some());
        let detail = format!("entry {index} has {outcome:?}, and stands for {program:?}");
        violated("a computed entry equals its program", detail)
    }
}

impl Computed<'_> {
    fn equals(&self, sent: &Program) -> bool {
        let keys = self.keys(sent);
        let read = |key: &Bytes| self.before.scan(key, &[&key[..], &[0]].concat(), 1, usize::MAX);
        let lead = Bytes::from_static(&VERSION_LEAD_KEY);
        let records = Vec::from_iter(
            keys.iter().chain([&lead]).flat_map(|key| read(key).expect("nothing is damaged").items),
        );
        let (engine, outcome) = execute_alone((self.index, self.clock_ms), &self.program, sent, &records);
        let visible =
            |of: &SimEngine, key: &Bytes| stored(of, key).filter(|it| is_visible(it, self.clock_ms));
        outcome.as_ref() == Some(self.outcome)
            && keys.iter().all(|key| visible(&engine, key) == visible(self.after, key))
    }

    /// Returns the stored keys of the entry and of a program.
    fn keys(&self, sent: &Program) -> BTreeSet<Bytes> {
        let records = self.program.commands().filter(|(_, args)| args[0] == RECORD.as_bytes());
        let mut keys = BTreeSet::from_iter(records.map(|(_, args)| Bytes::copy_from_slice(args[1])));
        for command in directive::split(sent).1 {
            let spec = table::lookup(&command.args[0]).expect("clients send known commands");
            for key in table::keys(spec, &command.args).into_iter().flatten() {
                let key = StoredKeyBuf::in_space(Space::of(sent), command.namespace, key);
                keys.insert(Bytes::copy_from_slice(key.as_bytes()));
            }
        }
        keys
    }
}

/// Executes a program on a state that has only `records`, at the index and the time of an entry, and with the limits of its
/// `logged` program. Returns the state afterwards, and no outcome if the program needs rows.
pub(crate) fn execute_alone(
    (index, time_ms): (u64, u64),
    logged: &command::Program<'_>,
    program: &Program,
    records: &[(Bytes, Bytes)],
) -> (Arc<SimEngine>, Option<Outcome>) {
    let writes = Vec::from_iter(records.iter().map(|(key, value)| Write::Put { key, value }));
    let (engine, applied) = (Arc::new(SimEngine::plain()), Applied { index: index - 1, term: 1 });
    engine.apply(&WriteSet { applied, writes: &writes, shared: &[] }).expect("a simulated engine always can");

    let limits = StampedLimits { value_bytes_max: logged.value_bytes_max, memory_bytes_max: 0 };
    let (level, value_bytes_max) = (logged.level, limits.encode(logged.level));
    let stamp = Stamp { time_ms, version: index, level, compresses: false, value_bytes_max };
    let payload = command::encode_request(stamp, None, SlotRange { first: 0, last: SLOT_LAST }, program);
    let entry = MachineEntry { index, term: 1, kind: EntryKind::Normal, payload, want_outcome: true };
    let mut machine = open_machine(engine.clone(), &ConfState::default(), SessionLimits::STANDARD);
    (engine, machine.apply(&[entry]).ok().map(|it| it.outcomes[0].1.clone()))
}
