//! Reads bases through views (`core::views`), and divides them into parts.

use std::mem::take;

use bytes::Bytes;
use engine_base::store::{APPLIED_KEY, IDENTITY_KEY};
use engine_base::width::u64_of;
use engine_core::core::views::{self, Position};
use engine_machine::cluster::backup::wire::Told;
use engine_machine::machine::LostKeys;
use engine_machine::machine::command::SESSION_RANGE;
use net::ClientError;
use net::protocol::{Answer, Op, ReadConsistency};
use raft::mutation::Mutation;

use super::{Call, CallId, Effect, Notice, PutId, Route, Settings};
use crate::header::Base;
use crate::section::{MAIN, Object, Row, Section, row_bytes};

/// Number of requests for one page after which its node counts as lost.
const ATTEMPTS_MAX: u32 = 4;
/// Limit on the parts of one base that are being stored.
const PUTS_MAX: u32 = 2;
/// Pause between two requests that only keep a view in use. A node may give it to another client after 5 idle seconds.
const KEEP_ALIVE_MS: u64 = 2000;

/// One base that is being read and stored.
#[derive(Debug)]
pub(super) struct Job {
    pub shard: u32,
    /// Until the first page arrives, its index is the lowest one that the stored entries can continue.
    pub base: Base,
    bytes_per_s: Option<u64>,
    view: Option<Position>,
    /// The first key of the next page; `None` after the last one.
    from: Option<Bytes>,
    /// The time of the next request; `None` while one is in flight.
    pub due_at: Option<u64>,
    /// The time of the last request to the view.
    used_at: u64,
    failures: u32,
    lost: LostKeys,
    rows: Vec<Row>,
    rows_bytes: u64,
    /// Number of parts that are being stored.
    pub puts: u32,
}

impl Job {
    /// Opens a view on any replica. It has all entries that were committed before.
    pub fn begin(shard: u32, first_slot: u16, base: Base, bytes_per_s: Option<u64>) -> (Job, Effect) {
        let (from, rows) = (Some(Bytes::new()), Vec::new());
        let job = Job {
            shard,
            base,
            bytes_per_s,
            view: None,
            from,
            due_at: None,
            used_at: 0,
            failures: 0,
            lost: LostKeys::default(),
            rows,
            rows_bytes: 0,
            puts: 0,
        };
        let op = scan(views::opening(first_slot), 0, ReadConsistency::Follower);
        (job, Effect::Call(Call { id: CallId::Base(base.name.number), route: Route::Shard(shard), op }))
    }

    /// Returns the request for the next page, if that is due. While the store or the rate delays it, keeps the view in use.
    pub fn poll(&mut self, settings: &Settings, now: u64) -> Option<Effect> {
        let (view, from) = self.view.as_ref().zip(self.from.clone())?;
        let (id, from, limit) = match self.due_at.take_if(|at| now >= *at && self.puts < PUTS_MAX) {
            Some(_) => (CallId::Base(self.base.name.number), from, settings.page_rows),
            None if self.due_at.is_none() || now < self.used_at + KEEP_ALIVE_MS => return None,
            // No row has such a key, and the answer is ignored like that to a close.
            None => (CallId::Close, Bytes::from_static(&[u8::MAX - 1]), 1),
        };
        self.used_at = now;
        let op = scan(view.rows_from(from), limit, ReadConsistency::Stale);
        Some(Effect::Call(Call { id, route: Route::Node(view.node), op }))
    }

    /// Fails with the reason if the base cannot be completed.
    pub fn on_reply(
        &mut self,
        reply: Result<Answer, ClientError>,
        settings: &Settings,
        now: u64,
        effects: &mut Vec<Effect>,
    ) -> Result<(), String> {
        self.due_at = Some(now);
        let answer = match reply {
            Err(ClientError::TimedOut { .. }) if self.view.is_some() && self.failures + 1 < ATTEMPTS_MAX => {
                self.failures += 1;
                return Ok(());
            }
            reply => reply.map_err(|error| error.to_string())?,
        };
        let unexpected = || ClientError::UnexpectedAnswer.to_string();
        if self.view.is_none() {
            let Answer::Scan { next: Some(next), .. } = answer else { return Err(unexpected()) };
            self.view = Some(Position::of_wire(&next).ok_or_else(unexpected)?);
            return Ok(());
        }
        let Some(Told::Rows { mut rows, index, more }) = Told::of(answer) else { return Err(unexpected()) };
        if index < self.base.index.max(1) {
            return Err(unexpected());
        }
        (self.base.index, self.failures) = (index, 0);
        self.from = rows.last().filter(|_| more).map(|(key, _)| [&key[..], &[0]].concat().into());
        rows.retain(|(key, _)| key[..] != APPLIED_KEY && key[..] != IDENTITY_KEY);
        if Mutation::BaseWithoutSessions.is_active() {
            rows.retain(|(key, _)| !(&SESSION_RANGE.0[..]..&SESSION_RANGE.1[..]).contains(&&key[..]));
        }
        let lost = rows.iter().filter_map(|(key, record)| self.lost.note(key, record));
        effects.extend(lost.map(|key| Effect::Notice(Notice::ValueLost(key))));
        let bytes = u64_of(rows.iter().map(row_bytes).sum());
        self.due_at = Some(now + self.bytes_per_s.map_or(0, |rate| bytes * 1000 / rate.max(1)));
        self.rows.append(&mut rows);
        self.rows_bytes += bytes;
        self.base.bytes += bytes;
        if self.rows_bytes >= settings.part_bytes || self.from.is_none() {
            let (name, rows) = (self.base.name.part(self.base.parts), Section::Rows(take(&mut self.rows)));
            let object = Object { name, sections: vec![(MAIN, rows)] };
            effects.push(Effect::Put { id: PutId::Part(self.base.name.number), object });
            (self.base.parts, self.puts, self.rows_bytes) = (self.base.parts + 1, self.puts + 1, 0);
        }
        if self.from.is_none() {
            effects.extend(self.close());
        }
        Ok(())
    }

    pub fn is_complete(&self) -> bool {
        self.from.is_none() && self.puts == 0
    }

    /// Returns the request that lets the node free the view. If that fails, the node does so after some idle minutes.
    pub fn close(&mut self) -> Option<Effect> {
        let view = self.view.take()?;
        let op = scan(view.rows_from(Bytes::new()), 0, ReadConsistency::Stale);
        Some(Effect::Call(Call { id: CallId::Close, route: Route::Node(view.node), op }))
    }
}

fn scan(start: Bytes, limit: u32, consistency: ReadConsistency) -> Op {
    Op::Scan { start, end: None, limit, consistency, keys_only: false }
}
