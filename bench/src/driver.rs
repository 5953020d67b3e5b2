//! One thread of load on its own executor: its clients, their requests in flight, its recorder.
//!
//! ```text
//!  connect --> load keys --> ready ...(all threads)... start --> warm-up, window --> drain --> done
//! ```
//!
//! Each client has `pipeline` places in flight. Each place is a task that sends one request, waits for its
//! answer, and continues. In a closed loop a place is ready to send as soon as it has its answer, and the
//! next latency counts from there. In an open loop the requests come from the schedule.
//!
//! Invariant: no `RefCell` is borrowed across an await.

mod arrivals;
mod load;

use std::cell::{Cell, RefCell};
use std::io;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::mpsc::Sender;
use std::thread::JoinHandle;
use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use futures_lite::future;
use net::client::ClientError;

pub use load::LOAD_IN_FLIGHT_MAX;

use crate::cli::{Load, Plan};
use crate::clock::{Control, NEVER, Start};
use crate::keys::Keys;
use crate::redis;
use crate::runtime::{self, Runtime, Task};
use crate::sample::{Failure, Finished, Recorder, Sample};
use crate::schedule::Schedule;
use crate::target::{self, Target};
use crate::values::Values;
use crate::workload::{Action, Kind, Workload};
use crate::ycsb::Mix;
use arrivals::{Arrival, Arrivals};

/// Interval at which a thread closes seconds and checks the clock.
const TICK: Duration = Duration::from_millis(50);
/// Interval at which a ready thread checks for the start.
const START_POLL: Duration = Duration::from_millis(1);
/// Pause of a closed-loop place after a failure. Without it, a cluster that refuses at once would get
/// requests as fast as the loop can run, from a generator that takes CPU time away from it.
const FAILURE_REST: Duration = Duration::from_millis(10);
/// Time for which a request is waited for after its own timeout.
const DRAIN_GRACE: Duration = Duration::from_secs(5);

/// Messages from a load thread to the main thread.
#[derive(Debug)]
pub enum Event {
    /// The thread is connected, has loaded its keys, and waits for the start.
    Ready,
    /// A period is over.
    Sample(Box<Sample>),
    /// The first failure of its kind on this thread, as text.
    Example(Failure, String),
    /// The thread has ended, successfully or not: its result can be joined.
    Ended,
}

/// A running thread. Its result is the number of requests of an open loop that were due in the window, but never sent.
pub type Handle = JoinHandle<Result<u64>>;

/// Starts thread number `thread` of the plan. The thread sends [`Event::Ready`] unless it fails before, and
/// [`Event::Ended`] in any case.
///
/// # Errors
/// If the thread could not be created.
pub fn spawn(
    runtime: Runtime,
    plan: Arc<Plan>,
    control: Arc<Control>,
    thread: u32,
    events: Sender<Event>,
) -> Result<Handle> {
    let guard = SendEnded(events.clone());
    let run = move || {
        let _guard = guard;
        runtime.block_on(Worker::new(plan, control, thread, events).run()).map_err(not_started)?
    };
    std::thread::Builder::new().name(format!("ringkv-bench-{}", thread + 1)).spawn(run).map_err(not_started)
}

/// The kernel has refused a thread, an event descriptor or an io_uring, most likely because of a limit.
fn not_started(error: io::Error) -> anyhow::Error {
    anyhow!(
        "cannot start a load thread: {error}; check the limits on locked memory (`ulimit -l`) and open files (`ulimit -n`)"
    )
}

/// Sends [`Event::Ended`] when it is dropped, even if the executor could not be created.
struct SendEnded(Sender<Event>);

impl Drop for SendEnded {
    fn drop(&mut self) {
        drop(self.0.send(Event::Ended));
    }
}

/// One client of the run.
#[derive(Clone)]
enum Client {
    Library(Target),
    Redis(Rc<redis::Client>),
}

struct Worker {
    plan: Arc<Plan>,
    control: Arc<Control>,
    thread: u32,
    events: Sender<Event>,
    workload: RefCell<Workload>,
    keys: RefCell<Keys>,
    values: RefCell<Values>,
    /// Kinds of failure for which an example was sent, as bits.
    exemplified: Cell<u32>,
}

/// State that the places in flight share during the load.
struct Measurement {
    worker: Rc<Worker>,
    start: Start,
    recorder: RefCell<Recorder>,
    arrivals: Option<Arrivals>,
    /// Requests in flight that were due in the window: reads, writes.
    in_flight: [Cell<u64>; 2],
}

impl Worker {
    fn new(plan: Arc<Plan>, control: Arc<Control>, thread: u32, events: Sender<Event>) -> Self {
        // Each thread starts with a different counter, so that stamps are unique.
        let first_counter = u64::from(thread) << 40;
        let value_bytes = match plan.load {
            Load::Redis(load) => load.part_bytes(plan.value_bytes),
            _ => plan.value_bytes,
        };
        Self {
            workload: RefCell::new(Workload::new(&plan, thread, &control.inserts)),
            keys: RefCell::new(Keys::new(plan.key_bytes)),
            values: RefCell::new(match plan.content.clone() {
                Some(content) => Values::of_content(content, value_bytes, first_counter),
                None => Values::new(value_bytes, first_counter),
            }),
            exemplified: Cell::new(0),
            plan,
            control,
            thread,
            events,
        }
    }

    async fn run(self) -> Result<u64> {
        let clients = self.connect().await.context("cannot connect to the cluster")?;
        let worker = Rc::new(self);
        if worker.plan.preload {
            load::load(&worker, &clients).await?;
        }
        worker.send(Event::Ready);
        let Some(start) = worker.wait_for_start().await else {
            return Ok(0);
        };
        Ok(Measurement::new(worker, start).run(clients).await)
    }

    async fn connect(&self) -> Result<Vec<Client>> {
        let redis = match self.plan.load {
            Load::Redis(load) => Some(redis::Cluster::connect(&self.plan, load).await?),
            _ => None,
        };
        let mut clients = Vec::new();
        let step = usize::try_from(self.plan.threads).expect("usize has 64 bits here");
        for index in (self.thread..self.plan.clients).step_by(step) {
            clients.push(match &redis {
                Some(cluster) => Client::Redis(Rc::new(cluster.client(index.try_into()?))),
                None => Client::Library(Target::connect(&self.plan, index).await?),
            });
        }
        Ok(clients)
    }

    fn send(&self, event: Event) {
        // The receiver outlives every thread unless the main thread has given up, and then the event does not
        // matter.
        drop(self.events.send(event));
    }

    async fn wait_for_start(&self) -> Option<Start> {
        while !self.control.is_stopped() {
            if let Some(start) = self.control.start() {
                let wait = start.load.since(self.control.now());
                runtime::sleep(wait).await;
                return Some(start);
            }
            runtime::sleep(START_POLL).await;
        }
        None
    }

    /// Sends one request. Returns the number of value bytes transferred.
    async fn perform(&self, target: &Target, action: Action) -> Result<u64, Failure> {
        let key = move || self.keys.borrow_mut().key(action.key_number);
        match action.kind {
            Kind::Write => {
                let mut read_bytes = 0;
                if self.plan.load == Load::Ycsb(Mix::F) {
                    let old = target.read(key).await.map_err(|error| self.failure(&error))?;
                    read_bytes = self.judge(action.key_number, old.as_deref())?;
                }
                let value = move || self.value(action.key_number);
                let written = target.write(key, value).await;
                if self.plan.load == Load::Ycsb(Mix::D) {
                    self.control.inserts.finish(action.key_number - self.plan.keys, written.is_ok());
                }
                written.map_err(|error| self.failure(&error))?;
                Ok(read_bytes + self.plan.value_bytes as u64)
            }
            Kind::Read => {
                let value = target.read(key).await.map_err(|error| self.failure(&error))?;
                self.judge(action.key_number, value.as_deref())
            }
        }
    }

    /// Sends one Redis command. Returns the number of value bytes transferred.
    async fn command(&self, client: &redis::Client, action: Action) -> Result<u64, Failure> {
        let request = {
            let (values, mut workload) = (self.values.borrow(), self.workload.borrow_mut());
            client.load().request((action, self.plan.keys), &client.script(), &values, workload.random())
        };
        let reply = client.perform(&request).await.map_err(|(failure, text)| {
            self.exemplify(failure, || text);
            failure
        })?;
        request.judge(&reply).map_or_else(|| self.judge(action.key_number, None), Ok)
    }

    fn value(&self, key_number: u64) -> bytes::Bytes {
        let mut workload = self.workload.borrow_mut();
        let mut values = self.values.borrow_mut();
        if self.plan.verify {
            values.stamped(key_number, workload.random())
        } else {
            values.plain(workload.random())
        }
    }

    fn judge(&self, key_number: u64, value: Option<&[u8]>) -> Result<u64, Failure> {
        let Some(value) = value else {
            if self.plan.allow_missing {
                return Ok(0);
            }
            self.exemplify(Failure::MissingKey, || format!("key number {key_number} does not exist"));
            return Err(Failure::MissingKey);
        };
        if self.plan.verify
            && let Err(mismatch) = self.values.borrow().check(key_number, value)
        {
            self.exemplify(Failure::WrongValue, || format!("key number {key_number}: {mismatch}"));
            return Err(Failure::WrongValue);
        }
        Ok(value.len() as u64)
    }

    fn failure(&self, error: &ClientError) -> Failure {
        let failure = target::classify(error);
        self.exemplify(failure, || error.to_string());
        failure
    }

    fn exemplify(&self, failure: Failure, words: impl FnOnce() -> String) {
        let bit = 1 << failure as u32;
        if self.exemplified.get() & bit == 0 {
            self.exemplified.set(self.exemplified.get() | bit);
            self.send(Event::Example(failure, words()));
        }
    }
}

impl Measurement {
    fn new(worker: Rc<Worker>, start: Start) -> Self {
        let arrivals = worker.plan.rate.map(|rate| {
            let schedule = Schedule::new(start.load, rate, worker.thread, worker.plan.threads);
            Arrivals::new(worker.control.clone(), schedule)
        });
        Self {
            recorder: RefCell::new(Recorder::new(start.window)),
            arrivals,
            in_flight: Default::default(),
            start,
            worker,
        }
    }

    async fn run(self, clients: Vec<Client>) -> u64 {
        let this = Rc::new(self);
        let pacer = this.clone();
        let pacer = runtime::spawn(async move {
            match &pacer.arrivals {
                Some(arrivals) => arrivals.pace().await,
                // Only a schedule needs exact timers.
                None => runtime::wait_directly().await,
            }
        });
        let (plan, mut places) = (&this.worker.plan, Vec::<Task<()>>::new());
        let pipeline = usize::try_from(plan.pipeline).expect("usize has 64 bits here");
        for place in 0..clients.len() * pipeline {
            // An open loop uses the places in this order. A Redis connection answers in order, so it must get no bursts.
            let client =
                if matches!(plan.load, Load::Redis(_)) { place % clients.len() } else { place / pipeline };
            places.push(runtime::spawn(this.clone().place(clients[client].clone())));
            // Tens of thousands of places take seconds to create, and the first ones must work meanwhile.
            if place % 1024 == 1023 {
                future::yield_now().await;
            }
        }
        this.tick_until_the_end().await;
        drop(pacer);
        this.arrivals.iter().for_each(Arrivals::wake_all);
        let all = async {
            for place in places {
                place.await;
            }
            false
        };
        // Dropping the tasks at the timeout cancels the requests still in flight; `close` counts them.
        let grace = this.worker.plan.request_timeout + DRAIN_GRACE;
        let timeout = async {
            runtime::sleep(grace).await;
            true
        };
        let gave_up = future::or(all, timeout).await;
        this.close(gave_up)
    }

    /// Runs one place in flight of one client.
    async fn place(self: Rc<Self>, client: Client) {
        let control = &self.worker.control;
        let mut due = control.now();
        loop {
            let mut sent = None;
            match &self.arrivals {
                Some(arrivals) => match arrivals.next().await {
                    Some(Arrival { due: scheduled, sent: now }) => (due, sent) = (scheduled, Some(now)),
                    None => return,
                },
                None if due >= control.end() => return,
                None => {}
            }
            let (node, action) = match &client {
                Client::Library(_) => (None, self.worker.workload.borrow_mut().next_action()),
                Client::Redis(client) => {
                    let (node, action) = client.next_action(&mut self.worker.workload.borrow_mut());
                    (Some(node), action)
                }
            };
            let in_flight = (due >= self.start.window).then(|| &self.in_flight[action.kind as usize]);
            in_flight.inspect(|count| count.set(count.get() + 1));
            let outcome = match &client {
                Client::Library(target) => self.worker.perform(target, action).await,
                Client::Redis(client) => self.worker.command(client, action).await,
            };
            in_flight.inspect(|count| count.set(count.get() - 1));
            let at = control.now();
            let finished = Finished { kind: action.kind, node, due, sent, at, outcome };
            self.recorder.borrow_mut().record(finished, control.end());
            due = at;
            if outcome.is_err() && self.arrivals.is_none() {
                runtime::sleep(FAILURE_REST).await;
                due = control.now();
            }
        }
    }

    /// Passes on each second when it ends.
    async fn tick_until_the_end(&self) {
        loop {
            let (now, end) = (self.worker.control.now(), self.worker.control.end());
            if now >= end {
                return;
            }
            self.recorder.borrow_mut().roll(now);
            self.pass_on();
            runtime::sleep(end.since(now).min(TICK)).await;
        }
    }

    fn pass_on(&self) {
        let ready = self.recorder.borrow_mut().take_ready();
        ready.for_each(|sample| self.worker.send(Event::Sample(Box::new(sample))));
    }

    fn close(&self, gave_up: bool) -> u64 {
        self.pass_on();
        let mut recorder = self.recorder.replace(Recorder::new(NEVER));
        if gave_up {
            for kind in [Kind::Read, Kind::Write] {
                recorder.record_unfinished(kind, self.in_flight[kind as usize].get());
            }
        }
        let samples = recorder.finish(self.worker.control.end());
        samples.for_each(|sample| self.worker.send(Event::Sample(Box::new(sample))));
        self.arrivals.as_ref().map_or(0, |arrivals| arrivals.unsent(self.start.window))
    }
}
