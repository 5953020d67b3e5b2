//! Clients that make transfers, check their sum, and use lists, until a test stops them.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use super::cluster::Cluster;
use super::deadline::until;
use super::failure::{Failure, Outcome};
use super::transactions::{Lists, Transactor, await_no_locks, insist};

const SOON: Duration = Duration::from_secs(60);
const PAUSE_AFTER_FAILURE: Duration = Duration::from_millis(10);

/// The running clients. They stop when this is dropped.
pub struct TransactionLoad {
    shared: Arc<Shared>,
    threads: Vec<JoinHandle<()>>,
}

struct Shared {
    lists: Lists,
    is_stopped: AtomicBool,
    transfers: AtomicU64,
    /// The number of failures by the first word of their text.
    failures: Mutex<BTreeMap<String, u64>>,
    /// The first invalid answer.
    absurd: Mutex<Option<String>>,
}

impl TransactionLoad {
    /// Starts clients of these plain Redis ports.
    pub fn start(addresses: &[SocketAddr], clients: u64) -> TransactionLoad {
        let shared = Arc::new(Shared {
            lists: Lists::start(),
            is_stopped: AtomicBool::new(false),
            transfers: AtomicU64::new(0),
            failures: Mutex::default(),
            absurd: Mutex::default(),
        });
        let start = |seed| {
            let (shared, client) = (Arc::clone(&shared), Transactor::new(addresses.to_vec(), seed));
            thread::spawn(move || shared.run(client))
        };
        TransactionLoad { threads: (0..clients).map(start).collect(), shared }
    }

    /// Returns the history of the lists.
    pub fn lists(&self) -> &Lists {
        &self.shared.lists
    }

    /// Returns the number of committed transfers.
    pub fn transfers(&self) -> u64 {
        self.shared.transfers.load(Ordering::Relaxed)
    }

    /// Waits until so many more transfers are committed.
    #[track_caller]
    pub fn wait_for_transfers(&self, count: u64) {
        let wanted = self.transfers() + count;
        until("transfers", SOON, || match self.transfers() {
            done if done >= wanted => Ok(()),
            done => Err(format!("{done} of {wanted}; failures: {:?}", self.shared.failures)),
        });
    }

    /// Stops the clients. Checks their answers, the data, and that no lock or decision remains.
    #[track_caller]
    pub fn finish(mut self, cluster: &Cluster) {
        self.shared.is_stopped.store(true, Ordering::Relaxed);
        self.threads.drain(..).for_each(|thread| thread.join().expect("no client panics"));
        println!("{} transfers; failures: {:?}", self.transfers(), self.shared.failures);
        assert_eq!(*self.shared.absurd.lock().expect("not poisoned"), None);
        assert_eq!(await_no_locks(cluster), Ok(()));
        let mut client = Transactor::of(cluster, 0);
        assert!(insist(|| client.audit()).expect("the sum is 0") > 0, "all accounts are empty");
        insist(|| self.lists().read_all(&mut client)).expect("the lists can be read");
        if let Err(anomaly) = self.lists().check() {
            panic!("{anomaly}");
        }
    }
}

impl Drop for TransactionLoad {
    fn drop(&mut self) {
        self.shared.is_stopped.store(true, Ordering::Relaxed);
    }
}

impl Shared {
    fn run(&self, mut client: Transactor) {
        for step in (0_u64..).take_while(|_| !self.is_stopped.load(Ordering::Relaxed)) {
            let outcome: Outcome<()> = match step % 8 {
                0 | 3 | 6 => client.transfer().map(|is_done| {
                    self.transfers.fetch_add(is_done.into(), Ordering::Relaxed);
                }),
                7 => client.audit().map(drop),
                _ => self.lists.use_some(&mut client).map(drop),
            };
            match outcome {
                Ok(()) => {}
                Err(Failure::Absurd(what)) => {
                    self.absurd.lock().expect("not poisoned").get_or_insert(what);
                }
                Err(Failure::Refused(text) | Failure::Unknown(text)) => {
                    let code = text.split(' ').next().unwrap_or_default().to_owned();
                    *self.failures.lock().expect("not poisoned").entry(code).or_default() += 1;
                    thread::sleep(PAUSE_AFTER_FAILURE);
                }
            }
        }
    }
}
