//! Trace of all events in a run: a hash of all of them, the last ones for the report of a failure, and all of
//! them in print if requested.
//!
//! The trace is thread-local, so that a panic anywhere below the simulator can be reported with its seed.

use crate::host::fatal::IS_SIMULATED;
use std::cell::RefCell;
use std::collections::VecDeque;
use std::fmt;

use super::rng::mix;

/// Number of events to keep for the report of a failure.
const NOTES_MAX: usize = 160;

/// One event.
#[derive(Clone, Copy, Debug)]
pub struct Note {
    /// True time, in nanoseconds.
    pub at: u64,
    /// The node; 0 for the whole cluster.
    pub node: u64,
    /// The core.
    pub core: u32,
    /// Name of the event.
    pub what: &'static str,
    /// Details of the event.
    pub numbers: [(&'static str, u64); 4],
}

impl fmt::Display for Note {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (seconds, nanos) = (self.at / 1_000_000_000, self.at % 1_000_000_000);
        write!(f, "{seconds:>5}.{nanos:09} n{}.{} {}", self.node, self.core, self.what)?;
        for (name, value) in self.numbers.iter().filter(|(name, _)| !name.is_empty()) {
            write!(f, " {name}={value}")?;
        }
        Ok(())
    }
}

#[derive(Default)]
struct Trace {
    seed: Option<u64>,
    rerun: String,
    hash: u64,
    notes: VecDeque<Note>,
    print: bool,
}

thread_local! {
    static TRACE: RefCell<Trace> = RefCell::default();
}

/// Starts the trace of a run in this thread. `rerun` is the command that repeats the run.
pub fn begin(seed: u64, rerun: String, print: bool) {
    TRACE.with_borrow_mut(|trace| {
        *trace = Trace { seed: Some(seed), rerun, hash: mix(seed), print, ..Trace::default() };
    });
    IS_SIMULATED.set(true);
}

/// Ends the trace of this thread and returns the hash of all events.
pub fn end() -> u64 {
    IS_SIMULATED.set(false);
    TRACE.with_borrow_mut(|trace| {
        trace.seed = None;
        trace.hash
    })
}

/// Records an event.
pub fn note(note: Note) {
    super::meetings::count(&note);
    TRACE.with_borrow_mut(|trace| {
        let mut hash = trace.hash ^ note.at;
        let place = note.node << 32 | u64::from(note.core);
        for number in [place, note.numbers[0].1, note.numbers[1].1, note.numbers[2].1, note.numbers[3].1] {
            hash = (hash ^ number).wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(31);
        }
        trace.hash = hash ^ u64::from(note.what.as_bytes()[0]);
        if trace.notes.len() == NOTES_MAX {
            trace.notes.pop_front();
        }
        trace.notes.push_back(note);
        if trace.print {
            eprintln!("{note}");
        }
    });
}

/// Returns the report of a run that failed for `reason`; `None` if no run is in progress in this thread.
pub fn report(reason: &str) -> Option<String> {
    TRACE.with_borrow(|trace| {
        let seed = trace.seed?;
        let mut text = format!("seed {seed} FAILED: {reason}\nlast events:\n");
        for note in &trace.notes {
            text.push_str(&format!("  {note}\n"));
        }
        text.push_str(&format!("seed {seed} FAILED: {reason}\nrun it again: {}", trace.rerun));
        Some(text)
    })
}

/// Records an event in short form: `note!(time, node, core, "name", number = value, …)`.
#[macro_export]
macro_rules! sim_note {
    ($at:expr, $node:expr, $core:expr, $what:expr $(, $name:ident = $value:expr)* $(,)?) => {{
        let numbers: &[(&'static str, u64)] = &[$((stringify!($name), u64::from($value))),*];
        let mut all = [("", 0u64); 4];
        all[..numbers.len()].copy_from_slice(numbers);
        $crate::sim::trace::note($crate::sim::trace::Note {
            at: $at, node: $node, core: u32::try_from($core).expect("few cores"), what: $what, numbers: all,
        });
    }};
}

pub(crate) use sim_note as note;
