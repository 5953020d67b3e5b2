//! Writes every key once before the measurement.
//!
//! Invariant: after success, every key of this thread's share exists.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context, Result, anyhow};

use super::{Client, Worker};
use crate::cli::Load;
use crate::runtime::{self, Task};

/// Requests in flight while loading, over all clients of the run. A Redis load uses its own places in flight.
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
pub async fn load(worker: &Rc<Worker>, clients: &[Client]) -> Result<()> {
    let places_each = match worker.plan.load {
        Load::Redis(_) => worker.plan.pipeline.try_into()?,
        _ => (LOAD_IN_FLIGHT_MAX / usize::try_from(worker.plan.clients)?).max(1),
    };
    let share = Rc::new(Share {
        worker: worker.clone(),
        next: Cell::new(u64::from(worker.thread)),
        failed: Cell::new(false),
    });
    let mut places: Vec<Task<Result<()>>> = Vec::new();
    for client in clients {
        for _ in 0..places_each {
            places.push(runtime::spawn(share.clone().place(client.clone())));
        }
    }
    let mut result = Ok(());
    for place in places {
        result = result.and(place.await);
    }
    result
}

impl Share {
    async fn place(self: Rc<Self>, client: Client) -> Result<()> {
        while let Some(key_number) = self.take() {
            let written = self.write(&client, key_number).await;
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

    async fn write(&self, client: &Client, key_number: u64) -> Result<()> {
        let mut attempt = 1;
        loop {
            match self.write_once(client, key_number).await {
                Ok(()) => return Ok(()),
                Err(source) if attempt == ATTEMPTS_MAX => {
                    return Err(source).context(format!("cannot write key number {key_number}"));
                }
                Err(_) => {}
            }
            attempt += 1;
            runtime::sleep(RETRY_REST).await;
        }
    }

    async fn write_once(&self, client: &Client, key_number: u64) -> Result<()> {
        let Worker { keys, values, workload, .. } = &*self.worker;
        match client {
            Client::Library(target) => {
                target.write(|| keys.borrow_mut().key(key_number), || self.worker.value(key_number)).await?;
            }
            Client::Redis(client) => {
                let request =
                    client.load().fill(key_number, &values.borrow(), workload.borrow_mut().random());
                client.call(&request).await.map_err(|(_, text)| anyhow!(text))?;
            }
        }
        Ok(())
    }
}
