//! Decodes a stream into the forms of `RINGKV.XRESTORE`.

use bytes::Bytes;

use super::{Decoder, STREAM, STREAM_3, STREAM_4, STREAM_5};
use crate::arguments::decimal;
use crate::rdb::input::Fault;
use crate::rdb::packed::{Format, Packed};
use crate::rdb::{Dialect, Unsupported};
use crate::stream::id::Id;
use crate::stream::transfer::{CONSUMERS, ENTRIES, ESTIMATE, GROUP, PENDING, STATE};

const DELETED: i64 = 1;
/// The entry has the fields of the first one in its listpack, and holds only values.
const SAME_FIELDS: i64 = 2;
/// Limit on the pending entries of one group. They precede their consumers, so they are kept: 32 bytes each.
const PENDING_MAX: u64 = 1 << 22;
const TOO_MANY_PENDING: Unsupported = Unsupported::FixedLimit("4,194,304 pending entries in a group");
/// Limit on the fields of one entry, each of which takes far more memory than in the input.
const FIELDS_MAX: u64 = 1 << 19;
const TOO_MANY_FIELDS: Unsupported = Unsupported::FixedLimit("524,288 fields in an entry of a stream");
/// The memory of a name or value in growing vectors, and the number of them that counts as part of a piece.
const FIELD_BYTES: usize = 192;
const FREE_FIELDS: u64 = 1024;

/// The entries that have been read.
#[derive(Default)]
struct Seen {
    count: u64,
    last: Id,
    /// The most names and values that were in memory at once.
    fields_peak: u64,
}

impl Decoder<'_, '_> {
    pub(super) fn stream(&mut self, code: u8) -> Result<(), Fault> {
        self.begin(ENTRIES, None)?;
        let mut seen = Seen::default();
        for _ in 0..self.input.length()? {
            let base = self.input.string(Id::BYTES)?.and_then(|bytes| Id::of_key(&bytes));
            let base = base.ok_or(Fault::Damaged("a node of a stream has no id"))?;
            if let Some(packed) = self.packed(Format::Listpack)? {
                self.node(base, packed, &mut seen)?;
            }
        }
        let (length, last) = (self.input.length()?, self.id()?);
        let (mut deleted, mut added) = (Id::MIN, seen.count);
        if code != STREAM {
            let _first = self.id()?;
            (deleted, added) = (self.id()?, self.input.length()?);
        }
        // Redis loads a stream with wrong counters, and some of its versions have written them.
        let is_strict = self.dialect == Dialect::Level6 && self.problem.is_none();
        if is_strict && (length != seen.count || last < seen.last) {
            return Err(Fault::Damaged("the length or last id of a stream does not match its entries"));
        }
        self.begin(STATE, None)?;
        self.push([last.max(seen.last).text(), decimal(added.cast_signed()), deleted.text()])?;
        (0..self.input.length()?).try_for_each(|_| self.group(code))?;
        if code >= STREAM_4 { self.skip_producers() } else { Ok(()) }
    }

    /// Skips the state of `XADD IDMP`, which RingKV does not have.
    fn skip_producers(&mut self) -> Result<(), Fault> {
        let _duration_and_size = (self.input.length()?, self.input.length()?);
        for _ in 0..self.input.length()? {
            let _producer = self.input.string(0)?;
            for _ in 0..self.input.length()? {
                let _name_and_id = (self.input.string(0)?, self.id()?);
            }
        }
        let _added_and_repeated = (self.input.length()?, self.input.length()?);
        Ok(())
    }

    /// Ends the current piece, and continues with another form.
    fn begin(&mut self, form: &'static str, group: Option<&Bytes>) -> Result<(), Fault> {
        self.flush()?;
        self.prefix = [Bytes::from(form)].into_iter().chain(group.cloned()).collect();
        Ok(())
    }

    fn id(&mut self) -> Result<Id, Fault> {
        Ok(Id::new(self.input.length()?, self.input.length()?))
    }

    /// Asks for the memory of this many names and values. Those of earlier entries are freed, so only a new peak counts.
    fn reserve_fields(&self, fields: u64, seen: &mut Seen) -> Result<(), Fault> {
        let more = fields.saturating_sub(seen.fields_peak.max(FREE_FIELDS));
        seen.fields_peak = seen.fields_peak.max(fields);
        self.input.reserve(more as usize * FIELD_BYTES)
    }

    fn node(&mut self, base: Id, mut packed: Packed, seen: &mut Seen) -> Result<(), Fault> {
        let entries = packed.count()? + packed.count()?;
        let shared = packed.count()?;
        if shared > FIELDS_MAX {
            self.problem = Some(TOO_MANY_FIELDS);
            return Ok(());
        }
        self.reserve_fields(shared, seen)?;
        let shared = (0..shared).map(|_| packed.element()).collect::<Result<Vec<_>, _>>()?;
        let _end_of_fields = packed.integer()?;
        for _ in 0..entries {
            let flags = packed.integer()?;
            let ms = base.ms().wrapping_add_signed(packed.integer()?);
            let id = Id::new(ms, base.sequence().wrapping_add_signed(packed.integer()?));
            let fields = if flags & SAME_FIELDS == 0 { packed.count()? } else { shared.len() as u64 };
            if fields > FIELDS_MAX {
                self.problem = Some(TOO_MANY_FIELDS);
                return Ok(());
            }
            self.reserve_fields(shared.len() as u64 + 2 * fields, seen)?;
            let mut args = vec![id.text(), decimal(fields.cast_signed())];
            let mut names = shared.iter().filter(|_| flags & SAME_FIELDS != 0).cloned();
            for _ in 0..fields {
                args.push(names.next().map_or_else(|| packed.element(), Ok)?);
                args.push(packed.element()?);
            }
            let _elements_of_entry = packed.integer()?;
            if flags & DELETED == 0 {
                if id <= seen.last || fields == 0 {
                    return Err(Fault::Damaged("an entry of a stream is empty or out of order"));
                }
                (seen.count, seen.last) = (seen.count + 1, id);
                self.push(args)?;
            }
        }
        match packed.next()? {
            None => Ok(()),
            Some(_) => Err(Fault::Damaged("a node of a stream has more entries than it states")),
        }
    }

    fn group(&mut self, code: u8) -> Result<(), Fault> {
        const MISMATCH: Fault = Fault::Damaged("the pending entries of a group and of its consumers differ");
        let (name, last) = (self.string()?, self.id()?);
        let read = if code == STREAM { ESTIMATE.into() } else { decimal(self.input.length()?.cast_signed()) };
        self.begin(GROUP, Some(&name))?;
        self.push([last.text(), read])?;
        let stated = self.input.length()?;
        let mut pending = Vec::new();
        for _ in 0..stated {
            let entry = (Id::of_bytes(self.input.array()?), self.input.time()?, self.input.length()?);
            if stated > PENDING_MAX {
                self.problem = Some(TOO_MANY_PENDING);
            } else {
                pending.push(entry);
            }
        }
        let mut is_owned = vec![false; pending.len()];
        for _ in 0..self.input.length()? {
            let (consumer, seen_ms) = (self.string()?, self.input.time()?);
            if code >= STREAM_3 {
                let _active_ms = self.input.time()?;
            }
            self.begin(CONSUMERS, Some(&name))?;
            self.push([consumer.clone(), decimal(seen_ms)])?;
            self.begin(PENDING, Some(&name))?;
            for _ in 0..self.input.length()? {
                let id = Id::of_bytes(self.input.array()?);
                if self.problem.is_some() {
                    continue;
                }
                let place = pending.binary_search_by_key(&id, |entry| entry.0).map_err(|_| MISMATCH)?;
                if std::mem::replace(&mut is_owned[place], true) {
                    return Err(MISMATCH);
                }
                self.push_pending(pending[place], &consumer)?;
            }
        }
        if code >= STREAM_5 {
            for _ in 0..self.input.length()? {
                let _released = self.input.array::<{ Id::BYTES }>()?;
            }
        }
        if self.problem.is_some() || !is_owned.contains(&false) {
            return Ok(());
        }
        if self.dialect == Dialect::Level6 {
            return Err(MISMATCH);
        }
        // Redis shows an entry without an owner under the empty name too.
        self.begin(PENDING, Some(&name))?;
        let mut released = pending.into_iter().zip(is_owned).filter(|(_, is_owned)| !is_owned);
        released.try_for_each(|(entry, _)| self.push_pending(entry, &Bytes::new()))
    }

    fn push_pending(
        &mut self,
        (id, time_ms, deliveries): (Id, i64, u64),
        consumer: &Bytes,
    ) -> Result<(), Fault> {
        self.push([id.text(), consumer.clone(), decimal(time_ms), decimal(deliveries.cast_signed())])
    }
}
