//! The script threads of a core. They start when they are first needed.
//!
//! An interpreter stops a script at its time limit, but it may look at the time late. So the executor gives up a task that
//! is overdue, and lets another thread take its place. The stuck thread is used again when it returns.
//!
//! While all running scripts are slow, a further thread gives each waiting task a **trial** with small limits. So short scripts
//! pass any number of long ones. A task that is not short waits on.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::io;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use net::resp::Value;
use net::transport::runtime;
use script::Stop;

use super::Driver;
use super::gateway::run_scripts;
use super::storage_threads::must_be_there;
use crate::core::Core;
use crate::host::{SCRIPT_THREADS_MAX, SCRIPTS_RUNNING_MAX, background};
use crate::scripting::{Control, Done, Runner, Task};
use crate::width::usize_of;

/// Pause between two looks at the running tasks, and the time after which `SCRIPT KILL` may stop one.
const LOOK: Duration = Duration::from_millis(50);
/// Percentages of the request timeout after which a script is stopped, and its thread given up. Its client must still
/// get the error in time.
const STOP_PERCENT: u64 = 80;
const ABANDON_PERCENT: u64 = 90;

const NO_THREAD: &str =
    "BUSY no script thread is available on the shard's leader; the script was not executed";

/// The executor's access to the threads.
#[derive(Default)]
pub(super) struct ScriptThreads {
    threads: RefCell<Vec<Thread>>,
    /// At most one task of each shard: a new one replaces that of an ended leadership. True if it has had its trial.
    waiting: RefCell<VecDeque<(Task, bool)>>,
    is_watched: Cell<bool>,
}

struct Thread {
    tasks: flume::Sender<Task>,
    state: State,
    is_for_trials: bool,
}

/// The result of a task, or the task itself if it was too long for a trial.
type Outcome = Result<Done, Box<Task>>;

enum State {
    Idle,
    Working { shard: u32, first_version: u64, control: Arc<Control>, since: Instant },
    Stuck,
}

impl Driver {
    /// Passes the core's new tasks to the threads.
    #[inline]
    pub(super) fn start_scripts(self: &Rc<Self>, core: &mut Core) {
        let mut is_any_new = false;
        for task in core.take_script_tasks() {
            let mut waiting = self.scripts.waiting.borrow_mut();
            waiting.retain(|(other, _)| other.shard != task.shard);
            waiting.push_back((task, false));
            is_any_new = true;
        }
        if is_any_new {
            self.feed_script_threads(core);
        }
    }

    fn feed_script_threads(self: &Rc<Self>, core: &mut Core) {
        let (mut threads, mut waiting) =
            (self.scripts.threads.borrow_mut(), self.scripts.waiting.borrow_mut());
        loop {
            let begun = threads.iter().filter_map(|thread| match thread.state {
                State::Working { since, .. } if !thread.is_for_trials => Some(since),
                _ => None,
            });
            let (working, last_begun) = (begun.clone().count(), begun.max());
            if waiting.is_empty() {
                return;
            }
            let idle = if working < SCRIPTS_RUNNING_MAX {
                self.idle_script_thread(&mut threads, false)
            } else {
                None
            };
            if idle.is_none() {
                if last_begun.is_none_or(|since| since.elapsed() >= LOOK)
                    && let Some(place) = waiting.iter().position(|(_, was_tried)| !was_tried)
                    && let Some(idle) = self.idle_script_thread(&mut threads, true)
                {
                    self.start_script(&mut threads[idle], waiting.remove(place).expect("just seen").0);
                }
                if threads.iter().any(|thread| matches!(thread.state, State::Working { .. })) {
                    return;
                }
            }
            let (task, _) = waiting.pop_front().expect("just seen");
            if let Some(idle) = idle {
                self.start_script(&mut threads[idle], task);
            } else {
                core.on_scripts_done(Done::abandoned(
                    task.shard,
                    task.first_version,
                    0,
                    Value::error(NO_THREAD),
                ));
                self.inbox.tick();
            }
        }
    }

    /// Returns the number of an idle thread of one kind, which it starts if necessary.
    fn idle_script_thread(self: &Rc<Self>, threads: &mut Vec<Thread>, is_for_trials: bool) -> Option<usize> {
        let is_of_kind = |thread: &Thread| thread.is_for_trials == is_for_trials;
        let idle =
            threads.iter().position(|thread| is_of_kind(thread) && matches!(thread.state, State::Idle));
        let count_max = if is_for_trials { 1 } else { SCRIPT_THREADS_MAX };
        if idle.is_some() || threads.iter().filter(|thread| is_of_kind(thread)).count() >= count_max {
            return idle;
        }
        let tasks = self.spawn_script_thread(threads.len(), is_for_trials).inspect_err(|error| {
            tracing::warn!(%error, "cannot start a script thread; check the limit on threads");
        });
        threads.push(Thread { tasks: tasks.ok()?, state: State::Idle, is_for_trials });
        Some(threads.len() - 1)
    }

    fn start_script(self: &Rc<Self>, thread: &mut Thread, task: Task) {
        let (shard, first_version, control) = (task.shard, task.first_version, task.control.clone());
        thread.state = State::Working { shard, first_version, control, since: Instant::now() };
        must_be_there(thread.tasks.send(task).is_ok(), "script");
        if !self.scripts.is_watched.replace(true) {
            runtime::spawn(self.clone().watch_script_threads()).detach();
        }
    }

    fn part_of_timeout(&self, percent: u64) -> Duration {
        Duration::from_millis(self.config.limits.request_timeout_ms.saturating_mul(percent) / 100)
    }

    fn spawn_script_thread(
        self: &Rc<Self>,
        number: usize,
        is_for_trials: bool,
    ) -> io::Result<flume::Sender<Task>> {
        // A thread has one task at a time.
        let ((tasks, queue), (done, results)) = (flume::unbounded::<Task>(), flume::unbounded());
        let (time_limit, hub) = (self.part_of_timeout(STOP_PERCENT), self.mesh.node.messages.clone());
        let memory_bytes = usize_of(self.config.script_bytes_max());
        let work = move || {
            // An endless script must not share the CPU to which the executor is pinned.
            background::give_way(0);
            let subscriptions = hub.clone();
            let receivers = Box::new(move |channel: &[u8], is_sharded| hub.receivers(channel, is_sharded));
            let mut runner = match is_for_trials {
                true => Runner::for_trials(receivers),
                false => Runner::new(time_limit, memory_bytes, receivers),
            };
            runner.use_subscriptions(subscriptions);
            while let Ok(task) = queue.recv() {
                let begun = Instant::now();
                if done.send(run_scripts(task, |task| runner.try_run(task, &|| begun.elapsed()))).is_err() {
                    return;
                }
            }
        };
        let name = format!("script-{}-{number}", self.mesh.core);
        std::thread::Builder::new().name(name).stack_size(script::STACK_BYTES).spawn(work)?;
        self.spawn_receiver(self.clone().receive_from_script_thread(number, results));
        Ok(tasks)
    }

    async fn receive_from_script_thread(self: Rc<Self>, number: usize, results: flume::Receiver<Outcome>) {
        while let Ok(outcome) = results.recv_async().await {
            let state = std::mem::replace(&mut self.scripts.threads.borrow_mut()[number].state, State::Idle);
            let mut core = self.core.borrow_mut();
            match outcome {
                // The core ignores the result of a task that was given up.
                Ok(done) => core.on_scripts_done(done),
                Err(task) => {
                    let mut waiting = self.scripts.waiting.borrow_mut();
                    if !matches!(state, State::Stuck) && waiting.iter().all(|(it, _)| it.shard != task.shard)
                    {
                        // Tasks are tried in their order, so this is its former place.
                        let place = waiting.iter().take_while(|(_, was_tried)| *was_tried).count();
                        waiting.insert(place, (*task, true));
                    }
                }
            }
            self.feed_script_threads(&mut core);
            self.inbox.tick();
        }
        must_be_there(false, "script");
    }

    /// Looks at the running tasks, as long as there are any.
    async fn watch_script_threads(self: Rc<Self>) {
        // A task starts at once, while its caller borrows the core. If the thread loses its CPU, a sleep may not wait either.
        runtime::yield_now().await;
        let limit = self.part_of_timeout(ABANDON_PERCENT);
        loop {
            runtime::sleep(LOOK).await;
            let (mut core, mut is_any_working) = (self.core.borrow_mut(), false);
            for thread in self.scripts.threads.borrow_mut().iter_mut() {
                let State::Working { shard, first_version, ref control, since } = thread.state else {
                    continue;
                };
                is_any_working = true;
                if since.elapsed() >= LOOK {
                    control.note_slow();
                }
                if since.elapsed() >= limit {
                    tracing::warn!(
                        shard,
                        "a script did not stop at its time limit; another thread takes over"
                    );
                    core.on_scripts_done(Done::abandoned(
                        shard,
                        first_version,
                        control.abandon(),
                        Stop::Time.reply(),
                    ));
                    thread.state = State::Stuck;
                    self.inbox.tick();
                }
            }
            if !is_any_working {
                return self.scripts.is_watched.set(false);
            }
            self.feed_script_threads(&mut core);
        }
    }
}
