//! Moves a connection to the core that most of its commands need. A request for another core wakes two threads, and no read of it
//! is answered as it is parsed. That also holds on a node that forwards the request, because it uses the same core of the leader.
//!
//! Invariant: a connection moves only while no command is in progress, so the move cannot change their order.

use std::io;
use std::rc::Rc;

use bytes::BytesMut;
use net::resp::RequestDecoder;
use net::transport::Detached;

use super::{Connection, Node, Phase, Queue, RedisServer, Session, Written};
use crate::cluster::placement::core_of;
use crate::machine::directive::Space;

/// The lead with which a core gets a connection. It doubles with each move, because a move waits for the commands in progress.
const LEAD: u32 = 32;
const DOUBLINGS_MAX: u32 = 12;
/// What a request for another core takes from the lead. A core needs more than four of five requests.
const PENALTY: u32 = 4;
/// What a request adds on the one-shard port, where the next one nearly always has the same shard.
const ONE_SHARD_GAIN: u32 = 8;

/// The core that the latest requests of a connection have needed.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Affinity {
    core: u32,
    lead: u32,
    moves: u32,
    /// True if the connection starts no more commands on its present core.
    pub is_leaving: bool,
}

impl Affinity {
    fn note(&mut self, core: u32, gain: u32) {
        if self.lead == 0 {
            self.core = core;
        }
        self.lead = match core == self.core {
            true => (self.lead + gain).min(self.lead_needed()),
            false => self.lead.saturating_sub(PENALTY * gain),
        };
    }

    fn lead_needed(&self) -> u32 {
        LEAD << self.moves.min(DOUBLINGS_MAX)
    }

    fn choice(&self) -> Option<u32> {
        (self.lead == self.lead_needed()).then_some(self.core)
    }
}

/// A connection on its way. It keeps its descriptor, by which the registry can close it.
pub(super) struct Packed {
    stream: Detached,
    session: Session,
    decoder: RequestDecoder,
    input: (BytesMut, usize),
    ahead: Queue,
    output: Queue,
    written: Written,
    moves: u32,
}

impl Packed {
    pub fn unpack(self, server: Rc<RedisServer>) -> io::Result<Connection> {
        let Packed { stream, session, decoder, input: (input, input_bytes), ahead, output, written, moves } =
            self;
        let stream = stream.reattach().map_err(|(error, _socket)| {
            // Until now, the registry may use the descriptor.
            server.registry().leave(session.row.id);
            error
        })?;
        let (affinity, new) =
            (Affinity { moves, ..Affinity::default() }, Connection::new(server, stream, session));
        Ok(Connection {
            decoder,
            input,
            input_bytes,
            drained: false,
            ahead,
            output,
            written,
            affinity,
            ..new
        })
    }
}

impl Connection {
    /// Notes a request for a shard.
    #[inline]
    pub(super) fn note_shard(&mut self, shard: u32) {
        if self.cores > 1 {
            self.note_core(core_of(shard, self.cores));
        }
    }

    pub(super) fn note_core(&mut self, core: u32) {
        self.affinity.note(core, if self.session.space == Space::OneShard { ONE_SHARD_GAIN } else { 1 });
    }

    /// Decides whether the connection leaves. Subscriptions, tracking and commands that wait for long would have to move too.
    pub(super) fn consider_move(&mut self) {
        self.affinity.is_leaving =
            self.affinity.choice().is_some_and(|core| core != self.server.gateway.core())
                && self.phase == Phase::Open
                && self.session.is_authenticated()
                && self.waiting.is_none()
                && !self.is_stopped()
                && self.blocking.is_none()
                && self.subscribed.is_none()
                && self.session.tracking.is_none()
                && !self.session.is_monitor;
    }

    /// Returns the core to which the connection can move now.
    pub(super) fn destination(&self) -> Option<u32> {
        (self.affinity.is_leaving && self.phase == Phase::Open && self.under_way.is_empty())
            .then_some(self.affinity.core)
    }

    pub(super) fn pack(self) -> Packed {
        let Connection {
            stream, session, decoder, input, input_bytes, ahead, output, written, affinity, ..
        } = self;
        let (stream, input, moves) = (stream.release(), (input, input_bytes), affinity.moves + 1);
        Packed { stream, session, decoder, input, ahead, output, written, moves }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the number of requests, for these cores in turn, after which a core is chosen.
    fn requests(cores: &[u32], gain: u32, moves: u32) -> Option<usize> {
        let mut affinity = Affinity { moves, ..Affinity::default() };
        let chooses = |core: &u32| {
            affinity.note(*core, gain);
            affinity.choice().is_some()
        };
        cores.iter().cycle().take(10_000).position(chooses).map(|before| before + 1)
    }

    #[test]
    fn core_needs_most_requests_and_more_after_each_move() {
        assert_eq!(
            [requests(&[3], 1, 0), requests(&[3], ONE_SHARD_GAIN, 0), requests(&[3], 1, 2)],
            [32, 4, 128].map(Some)
        );
        assert_eq!(requests(&[3, 3, 3, 3, 1], 1, 0), None);
        assert!(requests(&[3, 3, 3, 3, 3, 3, 1], 1, 0).is_some());
    }
}
