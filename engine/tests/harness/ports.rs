//! Finds loopback ports for nodes that are killed and restarted.
//!
//! While a node is down, a client could take a port from the kernel's range for outgoing connections. So the
//! search uses ports below that range. Each slot has its own part of them (see `turn`), and the search starts at a
//! different port in each process.

use std::fs;
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::sync::atomic::{AtomicU32, Ordering};

use super::turn::{SLOTS, slot};

/// The ports below are for the real Redis servers of tests (`tools/verify/redis/reference.py`), and for `tests/cli.rs`.
const FIRST: u16 = 13_000;
/// Limit on the ports tried.
const LOOKS_MAX: u16 = 1_000;

/// Number of ports tried so far. The next search continues from there, so that a node that is down keeps its
/// ports.
static LOOKED: AtomicU32 = AtomicU32::new(0);

/// Returns `count` free loopback addresses that were not returned before.
pub fn free(count: usize) -> Vec<SocketAddr> {
    let range =
        fs::read_to_string("/proc/sys/net/ipv4/ip_local_port_range").expect("Linux reports its port range");
    let low: u16 =
        range.split_whitespace().next().and_then(|low| low.parse().ok()).expect("two port numbers");
    let span = low.saturating_sub(FIRST) / SLOTS;
    let first = FIRST + slot() * span;
    assert!(span > LOOKS_MAX, "there are too few ports below {low}, where outgoing connections begin");
    let process = std::process::id() % u32::from(span);
    let port = |look: u32| first + u16::try_from((process + look) % u32::from(span)).expect("below a u16");
    let begin = LOOKED.load(Ordering::Relaxed);
    // Keep the listeners open until all ports are found, so that none is found twice.
    let held: Vec<(u32, TcpListener)> = (begin..begin + u32::from(LOOKS_MAX))
        .filter_map(|look| Some((look, TcpListener::bind((Ipv4Addr::LOCALHOST, port(look))).ok()?)))
        .take(count)
        .collect();
    assert_eq!(held.len(), count, "not enough free ports on loopback");
    LOOKED.store(held.last().map_or(begin, |(look, _)| look + 1), Ordering::Relaxed);
    let address = |listener: &TcpListener| listener.local_addr().expect("a bound listener has an address");
    held.iter().map(|(_, listener)| address(listener)).collect()
}
