//! Repair of damaged values with those of other replicas.
//!
//! Files differ between replicas, and a checksum does not identify a value. But all replicas are equal after the same entry.
//! So each side states the entries after which the key certainly had its value, and the values are the same if these
//! ranges overlap:
//!
//! ```text
//! damaged replica            first ├───────────────┤ applied
//! other replica      first ├───────────┤ stored         ▲ overwritten by a young value
//! ```
//!
//! A range begins at the entry that wrote the value. Rows of collections have none; their range begins at the last flush that pointed
//! into their file. It ends at the applied entry, or at the stored one if a young value hides the key. So a replica still has
//! the value that another one needs to apply the entry that has replaced it.
//!
//! Some pointers leave the version in the file, where it cannot be read any more. But then their checksum covers it, so that two
//! values of the key collide only by chance, even if each ends with its own checksum. Such a range is `OPEN`.
//!
//! A [young header](crate::store::young::headers) changes no data. So the damaged replica takes them with any header of its range.
//! A [young rename](crate::store::young::renames) can supply its value, but must be stored before it is repaired.
//!
//! Invariant: a repair changes where a value is, never the value. It is stored only while its key has the damaged pointer,
//! and only if it also has that pointer's checksum. The exception is the marker of a [lost] value.

use bytes::Bytes;
use net::peer::repair::VALUES_MAX;
pub use net::peer::repair::{Held, RECORDS_MAX, Span};
use raft::mutation::Mutation;

use super::ledger::Ledger;
use super::output::{self, Output};
use super::pointer::Pointer;
use super::{Extent, ValueStore, lost};
use crate::store::young::headers::{Header, with_header};
use crate::store::{
    HEADER_BYTES, Lookup, StoreError, VERSION_LEAD_KEY, is_users, lead_since, version_lead, version_of,
};

/// Limit on the keys and values of one message, unless it has only one.
const BYTES_MAX: usize = 1 << 20;
/// The beginning of a range in which only the checksum tells the versions apart.
const OPEN: u64 = 0;

/// The damaged values to ask for next.
#[derive(Debug, Default)]
pub struct Wanted {
    /// Their keys and ranges.
    pub values: Vec<Held>,
    /// The keys that were not reported before.
    pub new_keys: Vec<Bytes>,
}

/// The result of a step in rebuilding damaged tables.
#[derive(Debug, PartialEq, Eq)]
pub enum Rebuild {
    /// Nothing has changed.
    Waits,
    /// The engine needs these records from another replica.
    Wants(Box<Span>),
    /// The engine has all records. The replica must apply nothing during the next step.
    IsReady,
    HasEnded,
}

/// What a replica has under a key.
struct State {
    /// The stored value or pointer, with its range.
    stored: Option<Held>,
    /// The young write that hides it, and the applied index.
    young: Option<(Lookup, u64)>,
    /// Its young header, and the stored index.
    header: Option<(Header, u64)>,
}

impl State {
    fn of(store: &impl ValueStore, ledger: &Ledger, key: &Bytes) -> Result<State, StoreError> {
        let (young, header, applied) = store.young_value(key);
        let index = store.stored_index();
        let applied = applied.unwrap_or(index);
        let held = |value: Bytes| {
            let pointer = Pointer::parse(key, &value);
            let first = written_at(store, key, pointer.map_or(&value[..], |pointer| pointer.head))
                .or_else(|| {
                    pointer
                        .and_then(|it| if is_users(key) { Some(OPEN) } else { ledger.since(it.extent.file) })
                })
                .unwrap_or(index);
            Held { key: key.clone(), first, last: if young.is_some() { index } else { applied }, value }
        };
        let (stored, header) = (store.stored_value(key)?.map(held), header.map(|header| (header, index)));
        Ok(State { stored, young: young.map(|young| (young, applied)), header })
    }
}

/// Returns the entry that wrote a value. For a value from between two earlier raises of the versions it returns a later one, at
/// which the key still had the value. An earlier one would let the range overlap that of the value before.
fn written_at(store: &impl ValueStore, key: &[u8], start: &[u8]) -> Option<u64> {
    let version = version_of(key, start)?;
    let decode = |record: Option<Bytes>| (version_lead(record.clone()), lead_since(record));
    if let Some(Lookup::Found(record)) = store.young_value(&VERSION_LEAD_KEY).0
        && let (lead, since) = decode(Some(record))
        && version >= since + lead
    {
        return Some(version - lead);
    }
    let (lead, since) = decode(store.stored_value(&VERSION_LEAD_KEY).ok().flatten());
    let written = if version >= since + lead { version - lead } else { version.min(since) };
    // A raise that is not stored yet may have replaced another such raise, or the stored lead may be unreadable.
    Some(written.min(store.young_value(key).2.unwrap_or_else(|| store.stored_index())))
}

/// Returns an entry that is in both ranges.
fn common(own: &Held, other: &Held) -> Option<u64> {
    let first = own.first.max(other.first);
    let is_older = other.last < own.first && Mutation::RepairWithOlderValue.is_active();
    let is_newer = own.last < other.first && Mutation::RepairWithNewerValue.is_active();
    (first <= own.last.min(other.last) || is_older || is_newer).then_some(first)
}

/// Returns what is stored under the key of `wanted`, with its range, if that is the wanted value and no young write hides it.
pub(super) fn stored_in(
    store: &impl ValueStore,
    ledger: &Ledger,
    wanted: &Held,
) -> Result<Option<Held>, StoreError> {
    let State { stored, young, header } = State::of(store, ledger, &wanted.key)?;
    Ok(stored.filter(|own| young.is_none() && header.is_none() && common(own, wanted).is_some()))
}

/// True if this replica stores the `wanted` value in this extent.
pub(super) fn is_at(store: &impl ValueStore, wanted: &Held, extent: Extent) -> Result<bool, StoreError> {
    let own =
        State::of(store, &store.ledger(), &wanted.key)?.stored.filter(|own| common(own, wanted).is_some());
    Ok(own.is_some_and(|own| Pointer::parse(&own.key, &own.value).is_some_and(|it| it.extent == extent)))
}

/// Returns some of the damaged values. Forgets those that were overwritten or removed.
pub fn wanted(store: &impl ValueStore) -> Result<Wanted, StoreError> {
    let (mut wanted, mut bytes) = (Wanted::default(), 0);
    for finding in store.findings().next(VALUES_MAX) {
        let State { stored, young, .. } = State::of(store, &store.ledger(), &finding.key)?;
        let extent = |stored: &[u8]| Pointer::parse(&finding.key, stored).map(|it| it.extent);
        if let Some(Held { value, .. }) = &stored
            && *value != finding.pointer
            && extent(value) == extent(&finding.pointer)
        {
            // The pointer has got a new header.
            store.findings().note(&finding.key, value, false);
        }
        let Some(held) = stored.filter(|held| held.value == finding.pointer && young.is_none()) else {
            store.findings().remove(&finding.key, &finding.pointer, false);
            continue;
        };
        wanted.new_keys.extend(finding.is_new.then_some(finding.key));
        bytes += held.key.len();
        if bytes <= BYTES_MAX || wanted.values.is_empty() {
            wanted.values.push(Held { value: Bytes::new(), ..held });
        }
    }
    Ok(wanted)
}

/// Returns the first of the `wanted` values that this replica can read.
pub fn supply(store: &impl ValueStore, wanted: &[Held]) -> Result<Vec<Held>, StoreError> {
    let (mut values, mut bytes) = (Vec::new(), 0);
    for wanted in wanted {
        let held = match find(store, wanted) {
            Ok(Some(held)) => held,
            Ok(None) | Err(StoreError::Corrupt { .. }) => continue,
            Err(error) => return Err(error),
        };
        bytes += held.key.len() + held.value.len();
        if bytes > BYTES_MAX && !values.is_empty() {
            break;
        }
        values.push(held);
    }
    Ok(values)
}

/// Returns the value that a key had within the range of `wanted`, if this replica still has it.
pub fn find(store: &impl ValueStore, wanted: &Held) -> Result<Option<Held>, StoreError> {
    let (key, _lease) = (&wanted.key, store.leases().take());
    let State { stored, young, header } = State::of(store, &store.ledger(), key)?;
    // The records of the state machine itself may differ between versions.
    let fits = |held: &Held| common(wanted, held).is_some() && super::pointer::may_point(key);
    let young = match (young, store.renamed(key)) {
        (Some((Lookup::Found(value), last)), _) => Some((value, last)),
        // If it was renamed after the entry `last`, its range is empty.
        (Some((_, last)), Some(renamed)) => {
            read(store, key, renamed.pointer(key))?.map(|value| (value, last))
        }
        _ => None,
    };
    if let Some((value, last)) = young {
        let held =
            Held { key: key.clone(), first: written_at(store, key, &value).unwrap_or(last), last, value };
        if fits(&held) {
            return Ok(Some(held));
        }
    }
    let Some(stored) = stored else { return Ok(None) };
    let Some(pointer) = Pointer::parse(key, &stored.value) else { return Ok(Some(stored).filter(fits)) };
    let Some(value) = read(store, key, pointer)? else { return Ok(None) };
    let first = written_at(store, key, &value).unwrap_or(stored.first);
    let held = Held { first, value, ..stored };
    let Some((header, index)) = header else { return Ok(Some(held).filter(fits)) };
    let value = with_header(&held.value, &header);
    let newer = Held { first: written_at(store, key, &value).unwrap_or(held.last), value, ..held.clone() };
    Ok([newer, Held { last: index, ..held }].into_iter().find(fits))
}

/// Returns the value behind a pointer, or notes that it is damaged.
fn read(store: &impl ValueStore, key: &[u8], pointer: Pointer<'_>) -> Result<Option<Bytes>, StoreError> {
    let mut value = None;
    store.read(&[pointer.extent], &mut |_, data| {
        value = data.map(|data| pointer.value(data));
        Ok(())
    })?;
    if value.is_none() {
        store.note_damage(key, &pointer.stored());
    }
    Ok(value)
}

/// Stores those of `values` that are damaged here in a new file, durably. Returns their number.
pub fn restore<S: ValueStore>(store: &S, values: &[Held]) -> Result<usize, StoreError> {
    let mut ledger = store.ledger();
    let (mut output, mut restored, mut since, mut bytes) = (None::<Output<S>>, Vec::new(), 0, 0);
    for offered in values {
        let key = &offered.key;
        // A young value may hide the stored one by now. That stays right for the stored state.
        let State { mut stored, header, .. } = State::of(store, &ledger, key)?;
        if Mutation::RepairRevivesKey.is_active() {
            let finding = store.findings().next(usize::MAX).into_iter().find(|it| it.key == *key);
            stored = finding.map(|it| Held { value: it.pointer, ..offered.clone() });
        }
        let Some(own) = stored else { continue };
        let is_damaged = store.findings().contains(key, &own.value);
        let Some(Pointer { head, extent }) = Pointer::parse(key, &own.value).filter(|_| is_damaged) else {
            continue;
        };
        let is_same = |data: &&[u8]| {
            if own.first == OPEN { extent.is_intact(data) } else { store.is_same(extent, data) }
        };
        let start = if header.is_some() { HEADER_BYTES } else { 0 };
        let data =
            offered.value.get(start..).and_then(|rest| rest.strip_prefix(&head[start..])).filter(is_same);
        let (head, data, crc32c) = match lost::position_of(&offered.value) {
            Some(position) if position == own.last => {
                (&[][..], Some(&offered.value[..]), crc32c::crc32c(&offered.value))
            }
            // Unless it is a marker that is damaged here.
            Some(_) => (head, data.filter(|data| extent.is_intact(data)), extent.crc32c),
            None => (head, data, extent.crc32c),
        };
        let Some((data, index)) = data.zip(common(&own, offered)) else { continue };
        let extent = Output::append(&mut output, store, data, crc32c)?;
        (since, bytes) = (since.max(index), bytes + u64::from(extent.bytes));
        restored.push((key, own.value.clone(), Pointer { head, extent }.stored()));
    }
    let Some(output) = output else { return Ok(0) };
    let file = output.seal(store)?;
    ledger.add_copies(file, bytes, Some(since));
    ledger.note_change();
    output::sync_names(store)?;
    store.repoint(&Vec::from_iter(restored.iter().map(|(key, _, pointer)| (&key[..], &pointer[..]))))?;
    drop(ledger);
    restored.iter().for_each(|(key, damaged, _)| store.findings().remove(key, damaged, true));
    store.sync_stored().map(|()| restored.len())
}

/// Returns the value behind a damaged pointer that a key had after the entry `index`, if it was repaired since.
pub fn repaired(
    store: &impl ValueStore,
    key: &Bytes,
    pointer: Pointer<'_>,
    index: u64,
) -> Result<Option<Bytes>, StoreError> {
    let wanted = Held { key: key.clone(), first: index, last: index, value: Bytes::new() };
    let is_same =
        |value: &Bytes| value.strip_prefix(pointer.head).is_some_and(|it| pointer.extent.is_intact(it));
    Ok(find(store, &wanted)?.map(|held| held.value).filter(is_same))
}
