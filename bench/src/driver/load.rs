//! Writes every key once before the measurement.
//!
//! Invariant: after success, every key of this thread's share exists.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context, Result};

use super::Worker;
use crate::runtime::{self, Task};
use crate::target::Target;

/// Requests in flight while loading, over all clients of the run.
pub const LOAD_IN_FLIGHT_MAX: usize = 256;

/// Number of attempts to write a key. The load must survive an election or a short overload, beyond the
/// client's own retries.
const ATTEMPTS_MAX: u32 = 5;
const RETRY_REST: Duration = Duration::from_millis(200);

struct Share {
    worker: Rc<Worker>,
    /// The next key of this thread. It starts with the thread's number, and every `threads`-th key follows.
    next: Cell<u64>,
    failed: Cell<bool>,
}

/// Writes this thread's share of the keys.
///
/// # Errors
/// If a key could not be written, after several attempts.
pub async fn load(worker: &Rc<Worker>, targets: &[Target]) -> Result<()> {
    let clients = usize::try_from(worker.plan.clients).expect("usize has 64 bits here");
    let places_each = (LOAD_IN_FLIGHT_MAX / clients).max(1);
    let share = Rc::new(Share {
        worker: worker.clone(),
        next: Cell::new(u64::from(worker.thread)),
        failed: Cell::new(false),
    });
    let mut places: Vec<Task<Result<()>>> = Vec::new();
    for target in targets {
        for _ in 0..places_each {
            places.push(runtime::spawn(share.clone().place(target.clone())));
        }
    }
    let mut result = Ok(());
    for place in places {
        result = result.and(place.join().await);
    }
    result
}

impl Share {
    async fn place(self: Rc<Self>, target: Target) -> Result<()> {
        while let Some(key_number) = self.take() {
            let written = self.write(&target, key_number).await;
            if written.is_err() {
                self.failed.set(true);
                return written;
            }
            self.worker.control.count_loaded();
        }
        Ok(())
    }

    fn take(&self) -> Option<u64> {
        let key_number = self.next.get();
        let plan = &self.worker.plan;
        if key_number >= plan.keys || self.failed.get() || self.worker.control.is_stopped() {
            return None;
        }
        self.next.set(key_number + u64::from(plan.threads));
        Some(key_number)
    }

    async fn write(&self, target: &Target, key_number: u64) -> Result<()> {
        let mut attempt = 1;
        loop {
            let key = || self.worker.keys.borrow_mut().key(key_number);
            let value = || self.worker.value(key_number);
            match target.write(key, value).await {
                Ok(_) => return Ok(()),
                Err(source) if attempt == ATTEMPTS_MAX => {
                    return Err(source).context(format!("cannot write key number {key_number}"));
                }
                Err(_) => {}
            }
            attempt += 1;
            runtime::sleep(RETRY_REST).await;
        }
    }
}
