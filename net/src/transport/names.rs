//! Host names on an executor that must not block.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Mutex;
use std::thread;
use std::time::{Duration, Instant};

use crate::client::core::LOOKUP_PENDING;
#[cfg(test)]
use tests::system;

/// Time for which a result is used after its first use. Afterwards the name is looked up again, because its
/// addresses may have changed.
const USED_RESULT_MAX: Duration = Duration::from_secs(1);
/// Time for which a result is kept that nobody has used yet. A caller that did not wait for a slow resolver may
/// try many other names before it returns to this one.
const UNUSED_RESULT_MAX: Duration = Duration::from_secs(30);
/// Longest pause between two checks whether the resolver has answered.
const CHECK_PAUSE_MAX: Duration = Duration::from_millis(50);

type Found = Result<Vec<SocketAddr>, String>;
/// Results of lookups; `None` while one is in progress.
type Lookups = Mutex<BTreeMap<String, Option<Lookup>>>;

/// A lookup that has ended.
struct Lookup {
    found: Found,
    ended: Instant,
    first_used: Option<Instant>,
}

impl Lookup {
    fn is_recent(&self) -> bool {
        match self.first_used {
            Some(first_used) => first_used.elapsed() < USED_RESULT_MAX,
            None => self.ended.elapsed() < UNUSED_RESULT_MAX,
        }
    }
}

/// The names that this process has looked up, each by at most one thread at a time.
static LOOKUPS: Lookups = Mutex::new(BTreeMap::new());

/// Returns all addresses of `HOST:PORT`; at least one. The lookup runs on a thread of its own, so that a slow
/// resolver blocks neither the executor nor other blocking work. A result that comes after `patience` is kept
/// for the next call.
///
/// # Errors
/// The reason why there is no address, as text.
#[cfg(feature = "glommio")]
pub async fn resolve(address: &str, patience: Duration) -> Result<Vec<SocketAddr>, String> {
    resolve_with(address, patience, super::runtime::sleep).await.map_err(|why| format!("{address}: {why}"))
}

/// Like `resolve`, with the timer of any runtime. An error does not repeat the address.
pub(super) async fn resolve_with<S: Future>(
    address: &str,
    patience: Duration,
    sleep: impl Fn(Duration) -> S,
) -> Found {
    if let Ok(address) = address.parse() {
        return Ok(vec![address]);
    }
    let begun = Instant::now();
    let mut pause = Duration::from_millis(1);
    loop {
        if let Some(found) = look_up(address, system) {
            return found;
        }
        if begun.elapsed() >= patience {
            return Err(LOOKUP_PENDING.to_owned());
        }
        sleep(pause).await;
        pause = (pause * 2).min(CHECK_PAUSE_MAX);
    }
}

#[cfg(not(test))]
fn system(address: &str) -> Found {
    let found = std::net::ToSocketAddrs::to_socket_addrs(address).map_err(|error| error.to_string())?;
    let found: Vec<SocketAddr> = found.collect();
    if found.is_empty() { Err("the lookup of the host name found no address".to_owned()) } else { Ok(found) }
}

/// Returns a recent result of the resolver; otherwise starts a lookup, unless one is in progress.
fn look_up(address: &str, resolver: fn(&str) -> Found) -> Option<Found> {
    let mut lookups = LOOKUPS.lock().expect("nothing panics while holding it");
    match lookups.get_mut(address) {
        Some(None) => return None,
        Some(Some(lookup)) if lookup.is_recent() => {
            lookup.first_used.get_or_insert_with(Instant::now);
            return Some(lookup.found.clone());
        }
        Some(Some(_)) | None => {}
    }
    lookups.retain(|_, lookup| lookup.as_ref().is_none_or(Lookup::is_recent));
    let name = address.to_owned();
    let run = move || {
        unpin();
        let found = resolver(&name);
        let mut lookups = LOOKUPS.lock().expect("nothing panics while holding it");
        lookups.insert(name, Some(Lookup { found, ended: Instant::now(), first_used: None }));
    };
    match thread::Builder::new().name("resolve".to_owned()).spawn(run) {
        Ok(_runs) => {
            lookups.insert(address.to_owned(), None);
            None
        }
        Err(error) => Some(Err(format!("cannot start a thread for the lookup of the host name: {error}"))),
    }
}

/// Gives the calling thread the CPUs of the process's first thread: its parent may be a pinned executor.
fn unpin() {
    #[cfg(target_os = "linux")]
    // SAFETY: the calls use only this set, for which zeroes are a valid value.
    unsafe {
        let mut cpus: libc::cpu_set_t = std::mem::zeroed();
        if libc::sched_getaffinity(libc::getpid(), size_of_val(&cpus), &raw mut cpus) == 0 {
            libc::sched_setaffinity(0, size_of_val(&cpus), &raw const cpus);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{ClientConfig, ConnectError};

    /// Replaces the system's resolver: `slow` is a name of the loopback address, and other lookups never end.
    pub(super) fn system(address: &str) -> Found {
        let Some(port) = address.strip_prefix("slow:") else {
            loop {
                thread::park();
            }
        };
        thread::sleep(Duration::from_millis(400));
        Ok(vec![SocketAddr::from(([127, 0, 0, 1], port.parse().unwrap()))])
    }

    /// Checks a client with that resolver. One of its attempts is shorter than a lookup.
    fn check_client(connect: impl Fn(ClientConfig) -> ConnectError) {
        let config = |endpoint: String, request_ms| ClientConfig {
            connect_timeout: Duration::from_millis(200),
            request_timeout: Duration::from_millis(request_ms),
            ..ClientConfig::new(vec![endpoint])
        };
        // The first search ends during its first attempt.
        for request_ms in [100, 500] {
            let error = connect(config("silent".to_owned(), request_ms)).to_string();
            assert!(error.ends_with(&format!("silent:7051: {LOOKUP_PENDING}")), "{error}");
        }
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        listener.set_nonblocking(true).unwrap();
        let endpoint = format!("slow:{}", listener.local_addr().unwrap().port());
        let is_reached = (0..20).any(|_| {
            connect(config(endpoint.clone(), 600));
            listener.accept().is_ok()
        });
        assert!(is_reached, "each attempt has discarded the lookup of the one before");
        let error = connect(config("http://a:1".to_owned(), 3_600_000)).to_string();
        assert!(error.contains("a URL"), "{error}");
    }

    #[test]
    #[cfg(feature = "glommio")]
    fn the_glommio_client_outwaits_a_slow_resolver() {
        let executor = glommio::LocalExecutor::default();
        check_client(|config| executor.run(crate::Client::connect(config)).unwrap_err());
    }

    /// The blocking client runs the one for tokio.
    #[test]
    #[cfg(feature = "blocking")]
    fn the_tokio_client_outwaits_a_slow_resolver() {
        check_client(|config| crate::blocking::Client::connect(config).unwrap_err());
    }

    /// [`slow`] answers only while no test holds this.
    static GATE: Mutex<()> = Mutex::new(());

    fn slow(_: &str) -> Found {
        drop(GATE.lock().unwrap());
        Ok(vec![SocketAddr::from(([127, 0, 0, 1], 7)), SocketAddr::from(([127, 0, 0, 2], 7))])
    }

    fn never_asked(name: &str) -> Found {
        panic!("{name} is being looked up, or was just now")
    }

    #[test]
    fn a_slow_lookup_does_not_block_and_is_not_repeated() {
        let closed = GATE.lock().unwrap();
        assert_eq!(look_up("slow:7", slow), None);
        assert_eq!(look_up("slow:7", never_asked), None);
        drop(closed);
        while LOOKUPS.lock().unwrap()["slow:7"].is_none() {
            thread::sleep(Duration::from_millis(10));
        }
        thread::sleep(USED_RESULT_MAX);
        let found = look_up("slow:7", never_asked);
        assert_eq!(found, Some(slow("slow:7")), "an unused result is kept for longer");
        assert_eq!(look_up("slow:7", never_asked), found, "other callers get it, too");
        thread::sleep(USED_RESULT_MAX);
        assert_eq!(look_up("slow:7", slow), None, "the addresses may have changed");
    }
}
