//! Script threads, in place of the driver. A task reads the state at one moment, and its result arrives at a later one.

use std::time::Duration;

use super::perform::Task;
use super::plan::MS;
use super::world::{Happening, Place, World};
use crate::scripting::{self, Done, Runner};

/// Greatest duration of each of the two stages, and of a slow one. A slow one outlasts an election or a time to live.
const STAGE: u64 = MS;
const SLOW_STAGE: u64 = 1_000 * MS;
/// Chance, in parts per million, that a stage is slow.
const SLOW: u64 = 10_000;

impl World {
    /// Passes a task to a script thread.
    pub(super) fn begin_scripts(&mut self, place: Place, task: scripting::Task) {
        self.script_stage(place, Task::Scripts(Box::new(task)));
    }

    /// Runs a task. No time passes meanwhile.
    pub(super) fn run_scripts(&mut self, place: Place, task: scripting::Task) {
        let new = || Runner::new(Duration::from_secs(1), 16 << 20, Box::new(|_, _| 0));
        let done = self.runner.get_or_insert_with(new).run(task, &|| Duration::ZERO);
        self.script_stage(place, Task::ScriptsDone(Box::new(done)));
    }

    /// Passes the result of a task to its core.
    pub(super) fn end_scripts(&mut self, place: Place, done: Done) {
        let core = self.nodes[place.node].cores[place.core].running.as_mut();
        core.expect("the process is running").on_scripts_done(done);
        self.wake(place);
    }

    fn script_stage(&mut self, place: Place, task: Task) {
        let rng = &mut self.streams.scripts;
        let slowest = if !self.healed && rng.chance(SLOW) { SLOW_STAGE } else { STAGE };
        let delay = rng.between(10_000, slowest);
        self.after(delay, Happening::Task(place, Box::new(task)));
    }
}
