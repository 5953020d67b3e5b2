//! Host names on an executor that must not block.

use std::collections::BTreeMap;
use std::net::{SocketAddr, ToSocketAddrs};
use std::sync::Mutex;
use std::thread;
use std::time::{Duration, Instant};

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
pub async fn resolve(address: &str, patience: Duration) -> Result<Vec<SocketAddr>, String> {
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
            return Err(format!("{address}: the resolver has not answered yet"));
        }
        glommio::timer::sleep(pause).await;
        pause = (pause * 2).min(CHECK_PAUSE_MAX);
    }
}

fn system(address: &str) -> Found {
    let found: Vec<SocketAddr> =
        address.to_socket_addrs().map_err(|error| format!("{address}: {error}"))?.collect();
    if found.is_empty() { Err(format!("{address}: the host name has no address")) } else { Ok(found) }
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
    let name = address.to_owned();
    let run = move || {
        let found = resolver(&name);
        let mut lookups = LOOKUPS.lock().expect("nothing panics while holding it");
        lookups.insert(name, Some(Lookup { found, ended: Instant::now(), first_used: None }));
    };
    match thread::Builder::new().name("resolve".to_owned()).spawn(run) {
        Ok(_runs) => {
            lookups.insert(address.to_owned(), None);
            None
        }
        Err(error) => {
            Some(Err(format!("{address}: cannot start a thread to resolve the host name: {error}")))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn slow(_: &str) -> Found {
        thread::sleep(Duration::from_millis(300));
        Ok(vec![SocketAddr::from(([127, 0, 0, 1], 7)), SocketAddr::from(([127, 0, 0, 2], 7))])
    }

    fn never_asked(name: &str) -> Found {
        panic!("{name} is being looked up, or was just now")
    }

    #[test]
    fn a_slow_lookup_does_not_block_and_is_not_repeated() {
        let begun = Instant::now();
        assert_eq!(look_up("slow:7", slow), None);
        assert_eq!(look_up("slow:7", never_asked), None);
        assert!(begun.elapsed() < Duration::from_millis(200), "{:?}", begun.elapsed());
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
