//! The time that the work of a large cluster takes. Each core has a CPU, and each node one disk and one network link.
//!
//! `docs/internals/sizing.md` says how these costs were measured.

use net::peer::{GroupBody, GroupMessage, PeerEntry};

use crate::core::{Effect, Event};
use crate::machine::command::bundled_puts;
use crate::width::u64_of;

/// CPU time in nanoseconds: to wake an idle executor; to send or receive a frame; to write a batch; for a put on its leader,
/// and on a follower.
pub(crate) const WAKE: u64 = 19_000;
const FRAME: u64 = 2_900;
const LOG_WRITE: u64 = 8_000;
const LED_PUT: u64 = 1_250;
const FOLLOWED_PUT: u64 = 650;
/// The time of a synced write, and the least time between the starts of two.
pub(crate) const DISK_LATENCY: u64 = 100_000;
const DISK_PAUSE: u64 = 12_000;
/// The rate of the disk, and that of the link in each direction.
const BYTES_PER_US: u64 = 3_600;
/// The time of a frame on its way.
pub(crate) const LINK_DELAY: u64 = 30_000;
/// The size of a message without entries, and of a client's request or answer.
const MESSAGE_BYTES: u64 = 100;

/// The times at which the devices of a node are free again.
#[derive(Clone, Copy, Default)]
pub struct Devices {
    disk: u64,
    link: u64,
}

impl Devices {
    /// Queues a write, and returns the time at which it begins.
    pub fn write(&mut self, bytes: usize, now: u64) -> u64 {
        self.disk = self.disk.max(now) + DISK_PAUSE.max(u64_of(bytes) * 1_000 / BYTES_PER_US);
        self.disk
    }

    /// Queues a frame, and returns the time at which it has left. A node receives as much as it sends.
    pub fn send(&mut self, messages: &[GroupMessage], now: u64) -> u64 {
        let entries = messages.iter().flat_map(entries_in).map(|entry| u64_of(entry.data.len())).sum::<u64>();
        let bytes = entries + MESSAGE_BYTES * u64_of(messages.len().max(1));
        self.link = self.link.max(now) + bytes * 1_000 / BYTES_PER_US;
        self.link
    }
}

fn entries_in(message: &GroupMessage) -> &[PeerEntry] {
    if let GroupBody::Append { entries, .. } = &message.body { entries } else { &[] }
}

/// Returns the CPU time of an event. That of a put includes its apply and its answer.
pub(crate) fn time_of_event(event: &Event) -> u64 {
    match event {
        Event::Request { .. } => LED_PUT,
        Event::Peer { messages, .. } => {
            let puts =
                messages.iter().flat_map(entries_in).map(|entry| bundled_puts(&entry.data).unwrap_or(1));
            FRAME + FOLLOWED_PUT * u64_of(puts.sum())
        }
        _ => 0,
    }
}

pub(crate) fn time_of_effect(effect: &Effect) -> u64 {
    match effect {
        Effect::Send { .. } => FRAME,
        Effect::WriteWal(_) => LOG_WRITE,
        _ => 0,
    }
}
