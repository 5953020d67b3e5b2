//! What the committed entries have done to the keys, for the checkers of watches and listings. It is the difference between
//! the reference's keys before and after each entry, so it does not depend on the changes that a state machine reports.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use net::keys::{Database, Item, Range};
use raft::Entry;

use super::reference::is_visible;
use super::writes::Writes;
use crate::machine::command::{KEYS_RANGE, STORED_KEY_PREFIX_BYTES, StoredKey};
use crate::machine::directive::{COMPUTED, Space};
use crate::machine::names::{BATCH, RECORD};
use crate::machine::redis::{Kind, head};
use crate::machine::transaction::{self, Open, Step};
use crate::machine::{Machine, visible};
use crate::store::values::stand_in::Beyond;

/// The effect of one entry on one key.
#[derive(Debug)]
pub struct Change {
    /// Its position among all changes, in the order of their commits.
    pub number: usize,
    pub shard: u32,
    /// The version of its entry: the index, plus the lead that loads have given the shard. The same holds below.
    pub index: u64,
    pub database: Database,
    pub key: Bytes,
    /// The key afterwards; `None` if it was removed.
    item: Option<Item>,
    expiry_ms: u64,
    /// True if the key had a value whose time to live had ended.
    pub had_expired: bool,
    /// True if it had a hash with such a field, which a purge may have removed before the entry.
    pub had_expired_field: bool,
}

/// The changes of all shards.
#[derive(Default)]
pub struct KeyChanges {
    /// Only runs with watchers keep them.
    pub is_kept: bool,
    pub all: Vec<Change>,
    /// The numbers of each key's changes, in all databases.
    by_key: BTreeMap<Bytes, Vec<usize>>,
    /// By shard: the stored keys with their records, after its last entry.
    records: BTreeMap<u32, Vec<(Bytes, Bytes)>>,
    /// By shard: its transactions after that entry.
    open: BTreeMap<u32, Open>,
    /// The keys that an entry may have changed several times, with its index.
    rewritten: BTreeSet<(u64, Bytes)>,
    /// The keys that it has in several mutations, or that a pipeline names. Each write gives an event.
    repeated: BTreeSet<(u64, Bytes)>,
    /// By child: its parent, and the index of the split.
    splits: BTreeMap<u32, (u32, u64)>,
    /// By shard: the lead of its versions, after its last entry.
    leads: BTreeMap<u32, u64>,
    /// The removals and purges before an entry have its version with the former lead. By that version and the key: the raised one.
    raised: BTreeMap<(u64, Bytes), u64>,
    /// The latest clock of any shard.
    clock_ms: u64,
}

impl Change {
    /// Returns the key afterwards, as a watch or a listing shows it.
    pub fn item(&self, has_values: bool) -> Option<Item> {
        let mut item = self.item.clone()?;
        item.value = item.value.filter(|_| has_values);
        Some(item)
    }
}

impl KeyChanges {
    /// Records an entry that the reference has just applied. `child` is the shard that it splits off.
    pub(super) fn record(&mut self, shard: u32, entry: &Entry, child: Option<u32>, machine: &Machine) {
        let page = machine.engine().scan(&KEYS_RANGE.0, &KEYS_RANGE.1, usize::MAX, usize::MAX);
        let lead = machine.times().version_lead;
        let (index, after) = (entry.index.0 + lead, page.expect("nothing is damaged").items);
        let unraised = entry.index.0 + self.leads.insert(shard, lead).unwrap_or(lead);
        self.leads.extend(child.map(|child| (child, lead)));
        let before = self.records.remove(&shard).unwrap_or_default();
        self.splits.extend(child.map(|child| (child, (shard, index))));
        self.records.extend(child.map(|child| (child, before.clone())));
        self.clock_ms = self.clock_ms.max(machine.clock_ms());
        self.note_rewritten(entry, index, shard, machine);
        let removed = before.iter().filter(|(key, _)| find(&after, key).is_none());
        let written = after.iter().filter(|(key, record)| find(&before, key) != Some(record));
        for (stored, _) in removed.chain(written) {
            let key = StoredKey::parse(stored).expect("a stored key");
            if machine.domain().is_some_and(|own| !own.slots.contains(key.owner_slot())) {
                continue;
            }
            let database =
                Database { namespace: key.namespace(), is_one_shard: key.space() == Space::OneShard };
            let (number, key) = (self.all.len(), Bytes::copy_from_slice(key.user_key()));
            let (item, expiry_ms) =
                find(&after, stored).map(|record| item_in(&key, &whole(machine, stored, record))).unzip();
            self.raised.extend((unraised < index).then(|| ((unraised, key.clone()), index)));
            let (item, expiry_ms) = (item.map(|item| self.canonical(item)), expiry_ms.unwrap_or(0));
            let had_expired = find(&before, stored).is_some_and(|old| !is_visible(old, machine.clock_ms()));
            let had_expired_field =
                find(&before, stored).is_some_and(|old| has_expired_field(old, machine.clock_ms()));
            self.by_key.entry(key.clone()).or_default().push(number);
            self.all.push(Change {
                number,
                shard,
                index,
                database,
                key,
                item,
                expiry_ms,
                had_expired,
                had_expired_field,
            });
        }
        self.records.insert(shard, after);
    }

    /// Takes note of the arguments of a program, and of the keys that a command has twice.
    fn note_rewritten(&mut self, entry: &Entry, index: u64, shard: u32, machine: &Machine) {
        // A finish has the commands of its part.
        let step = Writes::of(&entry.data).program.and_then(|it| Step::logged(&it));
        let open = Open::load(machine.engine().as_ref()).expect("nothing is damaged");
        let before = self.open.insert(shard, open).unwrap_or_default();
        let part = step
            .filter(|it| it.kind == transaction::Kind::Finish)
            .and_then(|it| before.parts.get(&it.attempt.id));
        let writes = Writes::of(part.map_or(&entry.data, |it| &it.payload));
        let commands = Vec::from_iter(writes.program.into_iter().flat_map(|program| program.commands()));
        let is_pipeline = |(_, args): &(u8, Vec<&[u8]>)| args[0] == BATCH.as_bytes() || args[0] == COMPUTED;
        let has_steps = commands.iter().any(is_pipeline);
        let pairs = writes.all.iter().flat_map(|write| {
            let keys = Vec::from_iter(write.ops.iter().map(|op| op.key().user_key()));
            (1..keys.len()).filter_map(move |at| keys[..at].contains(&keys[at]).then_some(keys[at]))
        });
        let keys = commands.iter().flat_map(|(_, args)| match args[..] {
            [name, key, ..] if name == RECORD.as_bytes() => vec![&key[STORED_KEY_PREFIX_BYTES..]],
            _ => args.clone(),
        });
        let keys = keys.map(Bytes::copy_from_slice);
        self.repeated.extend(keys.clone().filter(|_| has_steps).map(|key| (index, key)));
        self.repeated.extend(pairs.map(|key| (index, Bytes::copy_from_slice(key))));
        self.rewritten.extend(keys.map(|key| (index, key)));
    }

    /// Returns an item with the one version by which the checkers know its entry.
    pub(crate) fn canonical(&self, mut item: Item) -> Item {
        item.version = self.raised.get(&(item.version, item.key.clone())).copied().unwrap_or(item.version);
        item
    }

    /// Returns the changes of a key, oldest first.
    pub fn of_key(&self, database: Database, key: &[u8]) -> Vec<&Change> {
        let changes = self.by_key.get(key).into_iter().flatten().map(|number| &self.all[*number]);
        changes.filter(|change| change.database == database).collect()
    }

    /// Returns the changes of each key of a range that has any.
    pub fn of_range(&self, database: Database, range: &Range) -> impl Iterator<Item = Vec<&Change>> {
        let keys = self.by_key.keys().filter(|key| range.contains(key));
        keys.map(move |key| self.of_key(database, key)).filter(|changes| !changes.is_empty())
    }

    /// True if an entry with this index may have removed the key, although the difference does not show it.
    pub(crate) fn is_rewritten(&self, index: u64, key: &Bytes) -> bool {
        self.rewritten.contains(&(index, key.clone())) || self.is_repeated(index, key)
    }

    pub fn is_repeated(&self, index: u64, key: &Bytes) -> bool {
        self.repeated.contains(&(index, key.clone()))
    }

    /// True if a change has left a value that no shard can consider expired yet.
    pub fn is_alive(&self, change: &Change) -> bool {
        change.item.is_some() && !(1..=self.clock_ms).contains(&change.expiry_ms)
    }

    /// True if `earlier` is in an earlier entry of the log of `later`, which begins with that of its parent.
    pub fn precedes(&self, earlier: &Change, later: &Change) -> bool {
        let start = Some((later.shard, later.index - 1));
        let mut logs = std::iter::successors(start, |(shard, _)| self.splits.get(shard).copied());
        logs.any(|(shard, last)| shard == earlier.shard && earlier.index <= last)
    }
}

fn find<'a>(records: &'a [(Bytes, Bytes)], key: &Bytes) -> Option<&'a Bytes> {
    records.binary_search_by(|(other, _)| other.cmp(key)).ok().map(|at| &records[at].1)
}

pub(super) fn has_expired_field(record: &Bytes, clock_ms: u64) -> bool {
    let value = visible(record.clone(), 0).ok().flatten().and_then(|it| it.expand().ok()).expect("a record");
    value.kind() == Kind::Hash && (1..=clock_ms).contains(&head::field_expiry_in(&value.data))
}

/// Returns a record as a watcher sees it.
fn whole(machine: &Machine, key: &[u8], record: &Bytes) -> Bytes {
    let assembled =
        crate::machine::whole::of_key((machine.engine().as_ref(), &Beyond::None), key, record.clone());
    assembled.ok().flatten().expect("the reference is intact, and does not change meanwhile")
}

/// Returns the item in a record, and its expiry.
fn item_in(key: &Bytes, record: &Bytes) -> (Item, u64) {
    let value = visible(record.clone(), 0).ok().flatten().and_then(|it| it.expand().ok()).expect("a record");
    let mut item = Item::new(key.clone(), value.version);
    match value.kind() {
        Kind::String => item.value = Some(value.data),
        kind => item.collection = Some(kind.name().to_owned()),
    }
    (item, value.expiry_ms)
}
