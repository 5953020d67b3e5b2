//! Reads the keys of a run of entries from the disk, many at a time.
//!
//! A lookup first tries memory, so keys that are there cost nothing more. At a miss, the key and those that the entries name
//! after it, a *window*, are looked up together. The commands then find the results here, without a second lookup.
//!
//! Invariants:
//! - The results are those of the engine before the run, so they end with it. The writes of the run hide them.
//! - A key without a result is looked up alone. Only that lookup reports an error.
//! - A run does not read the entries again that a window of an earlier run has covered. Runs may be as short as one entry,
//!   and the engine's cache may refuse values.

use std::cmp::Reverse;

use bytes::Bytes;
use raft::EntryKind;

use crate::host::ring::AHEAD_RESULT_BYTES;
use crate::machine::MachineEntry;
use crate::machine::command::{Expected, Lengths, Op, StoredKey, StoredKeyBuf, decode};
use crate::machine::directive::Space;
use crate::machine::read::{header_in, record_in};
use crate::machine::redis::table;
use crate::store::young::Key;
use crate::store::{Lookup, Need, ReadTier, StorageEngine, StoreError};

/// Limit on the keys of a window.
pub(crate) const WINDOW_KEYS_MAX: usize = 256;
/// A longer key, or one after this many arguments of its command, is not read ahead.
const KEY_BYTES_MAX: usize = 512;
const ARGS_MAX: usize = 2048;
/// Limit on the values that are kept. The others are only in the engine's cache.
const VALUES_BYTES_MAX: usize = 192 << 10;
/// Memory of a key in the lists of a window, besides its bytes.
const OVERHEAD_BYTES: usize = 512;
const _: () = assert!(
    WINDOW_KEYS_MAX * (KEY_BYTES_MAX + OVERHEAD_BYTES) + ARGS_MAX * size_of::<Bytes>() + VALUES_BYTES_MAX
        <= AHEAD_RESULT_BYTES
);

/// The keys that entries read, in order, each with the index of its entry.
type Upcoming<'a> = Box<dyn Iterator<Item = (u64, (Key, Need))> + 'a>;

/// The stored state below a run of entries.
#[derive(Default)]
pub(in crate::machine) struct Fetched<'a> {
    /// The entry that is being applied, and those after it.
    pub entries: &'a [MachineEntry],
    /// The keys after the window. One entry may fill many windows, and is decoded only once for them.
    upcoming: Option<Upcoming<'a>>,
    /// The index of the first entry whose keys the windows have not covered completely.
    pub end_index: u64,
    /// The keys of the window, sorted, and their results in the form of [`crate::store::EngineValueFiles::get_start`].
    keys: Vec<(Key, Need)>,
    results: Vec<(Lookup, usize)>,
}

impl<'a> Fetched<'a> {
    /// Returns the stored state below one entry.
    pub fn of(entry: &'a MachineEntry) -> Fetched<'a> {
        Fetched { entries: std::slice::from_ref(entry), ..Fetched::default() }
    }

    /// Returns the stored value of a key.
    pub fn get(&mut self, engine: &dyn StorageEngine, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        self.find(engine, key, true).map(|(found, _)| record_in(found))
    }

    /// Like [`header_of`](crate::machine::header_of), from memory or disk.
    pub fn header(
        &mut self,
        engine: &dyn StorageEngine,
        key: &[u8],
    ) -> Result<(Option<Bytes>, Option<Lengths>), StoreError> {
        let (found, lengths) = header_in(self.find(engine, key, false)?);
        Ok((record_in(found), lengths))
    }

    /// Reads the next window, unless the present one reaches beyond the current entry. Returns the number of entries whose
    /// keys have been read, but at least 1.
    pub fn cover(&mut self, engine: &dyn StorageEngine) -> usize {
        self.advance(engine, None);
        self.entries.partition_point(|entry| entry.index < self.end_index).max(1)
    }

    /// Makes these keys the window. There must be at most [`WINDOW_KEYS_MAX`].
    pub fn read(&mut self, engine: &dyn StorageEngine, wanted: impl Iterator<Item = (Key, Need)>) {
        let Fetched { keys, results, .. } = self;
        keys.clear();
        keys.extend(wanted);
        // A key that occurs twice keeps its greater need.
        keys.sort_unstable_by(|one, other| (&one.0, Reverse(one.1)).cmp(&(&other.0, Reverse(other.1))));
        keys.dedup_by(|next, first| next.0 == first.0);
        results.clear();
        results.resize(keys.len(), (Lookup::NotInMemory, 0));
        let mut room_bytes = VALUES_BYTES_MAX;
        engine.get_many(keys, &mut |position, result| {
            let bytes = if let Lookup::Found(value) = &result.0 { value.len() } else { 0 };
            if bytes <= room_bytes {
                room_bytes -= bytes;
                results[position] = result;
            }
        });
    }

    fn find(
        &mut self,
        engine: &dyn StorageEngine,
        key: &[u8],
        is_whole: bool,
    ) -> Result<(Lookup, usize), StoreError> {
        let look = |tier| match is_whole {
            true => engine.get(key, tier).map(|found| (found, 0)),
            false => engine.get_start(key, tier),
        };
        let mut result = self.result(key, is_whole);
        if result.is_none() {
            let in_memory = look(ReadTier::Memory)?;
            if !matches!(in_memory.0, Lookup::NotInMemory) {
                return Ok(in_memory);
            }
            // No window has a long key or one of the machine's own records. A search for it would skip all keys of the entry.
            if key.len() <= KEY_BYTES_MAX && StoredKey::parse(key).is_ok() {
                self.advance(engine, Some(key));
                result = self.result(key, is_whole);
            }
        }
        match result {
            None | Some((Lookup::NotInMemory, _)) => look(ReadTier::All),
            Some(result) => Ok(result),
        }
    }

    /// Returns the result for a key of the window, unless that lacks bytes that the caller needs.
    fn result(&self, key: &[u8], is_whole: bool) -> Option<(Lookup, usize)> {
        let position = self.keys.binary_search_by(|(known, _)| known[..].cmp(key)).ok()?;
        Some(&self.results[position]).filter(|(_, left_out)| !is_whole || *left_out == 0).cloned()
    }

    /// Reads the window that begins with the `missed` key of the current entry, or with its next one. Does nothing if the
    /// present window reaches beyond that entry.
    fn advance(&mut self, engine: &dyn StorageEngine, missed: Option<&[u8]>) {
        let entries = self.entries;
        let (Some(first), Some(last)) = (entries.first(), entries.last()) else { return };
        let current = first.index;
        if current < self.end_index {
            return;
        }
        let mut upcoming = match self.upcoming.take() {
            Some(upcoming) if current == self.end_index => upcoming,
            _ => upcoming_in(entries),
        };
        let mut last_index = current;
        let wanted = (&mut upcoming)
            .skip_while(|(index, (key, _))| *index == current && missed.is_some_and(|it| key[..] != *it))
            .take(WINDOW_KEYS_MAX)
            .map(|(index, wanted)| {
                last_index = index;
                wanted
            });
        let wanted = Vec::from_iter(wanted);
        self.end_index = if wanted.len() == WINDOW_KEYS_MAX { last_index } else { last.index + 1 };
        self.upcoming = Some(upcoming);
        self.read(engine, wanted.into_iter());
    }
}

fn upcoming_in(entries: &[MachineEntry]) -> Upcoming<'_> {
    Box::new(entries.iter().flat_map(|entry| keys_in(entry).map(move |wanted| (entry.index, wanted))))
}

/// Returns the stored keys that an entry reads, in order.
fn keys_in(entry: &MachineEntry) -> impl Iterator<Item = (Key, Need)> {
    let command = decode(&entry.payload).ok().filter(|_| entry.kind == EntryKind::Normal);
    let program = command.as_ref().and_then(|command| command.program);
    let of_ops = command.into_iter().flat_map(|command| command.ops()).filter_map(|op| match op {
        Op::Put { .. } => None,
        Op::CompareAndSwap { key, expected: Expected::Value(_), .. } => if_short(key.as_bytes(), Need::Whole),
        Op::CompareAndSwap { key, .. } | Op::Delete { key } => if_short(key.as_bytes(), Need::Start),
    });
    let watched = program.into_iter().flat_map(|program| program.watched());
    let mut space = Space::Sharded;
    let commands = program.into_iter().flat_map(|program| program.commands());
    let of_commands = commands.flat_map(move |(namespace, args)| {
        space = Space::named(args[0]).unwrap_or(space);
        let args = Vec::from_iter(args.iter().take(ARGS_MAX).map(|arg| entry.payload.slice_ref(arg)));
        keys_read_by(space, namespace, args)
    });
    of_ops.chain(watched.filter_map(|it| if_short(it.key.as_bytes(), Need::Start))).chain(of_commands)
}

/// Returns the stored keys that a command reads, or that it passes to a script.
pub(crate) fn keys_read_by<A: AsRef<[Bytes]>>(
    space: Space,
    namespace: u8,
    args: A,
) -> impl Iterator<Item = (Key, Need)> {
    let all: &[Bytes] = args.as_ref();
    let spec = all.first().and_then(|name| table::lookup(name));
    let need = spec.and_then(|spec| need_of(&spec.name, all));
    let positions = spec.filter(|_| need.is_some()).and_then(|spec| spec.keys_at(all).ok());
    positions.into_iter().flatten().filter_map(move |position| {
        let key = StoredKeyBuf::in_space(space, namespace, args.as_ref().get(position)?);
        if_short(key.as_bytes(), need?)
    })
}

/// Returns how much a command reads of its keys; `None` if it does not read them. A wrong answer costs only time.
fn need_of(name: &str, args: &[Bytes]) -> Option<Need> {
    let has = |option: &str| args.iter().skip(3).any(|arg| arg.eq_ignore_ascii_case(option.as_bytes()));
    match name {
        "set" if has("get") || has("ifeq") => Some(Need::Whole),
        "set" if has("nx") || has("xx") || has("keepttl") => Some(Need::Start),
        "set" | "setex" | "psetex" | "mset" | "spublish" | "ringkv.batch" => None,
        "setnx" | "msetnx" | "del" | "unlink" | "exists" | "touch" | "type" | "strlen" | "ttl" | "pttl"
        | "expiretime" | "pexpiretime" | "restore" | "ringkv.version" | "ringkv.watch" => Some(Need::Start),
        "expire" | "pexpire" | "expireat" | "pexpireat" | "persist" | "rename" | "renamenx" | "move"
        | "object" | "memory" => Some(Need::Head),
        _ => Some(Need::Whole),
    }
}

/// Returns a key for a window, unless it is too long.
pub(in crate::machine) fn if_short(key: &[u8], need: Need) -> Option<(Key, Need)> {
    (key.len() <= KEY_BYTES_MAX).then(|| (Key::from_slice(key), need))
}
