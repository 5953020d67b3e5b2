//! Commands over all keys of a namespace, executed page by page and shard by shard.

mod databases;
mod flush;
pub(super) mod invalidations;
mod keyspace;
mod prefixed;
mod readiness;
pub(super) mod scripts;
pub(super) mod transfer;

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use net::credentials::random_bytes;
use net::keys::list::{List, Page};
use net::keys::{ALL_SLOTS, Database, Range};
use net::map::{META_SHARD, SlotRange};
use net::protocol::{Answer, ClusterOp, Op, ReadConsistency, Refusal};
use net::resp::Value;
use net::slot::{SLOT_COUNT, slot_of};
use net::transport::runtime;

use super::answers::{failed, unexpected};
use super::{RedisServer, wall_us};
use crate::access::users;
use crate::access::watch::unconfirmed_in;
use crate::driver::executor;
use crate::driver::gateway::{GatewayError, Mode};
use crate::frontends::redis::action::Scan;
use crate::frontends::redis::leaderships::{KEYS_COVERS_US, SCAN_COVERS_US};
use crate::frontends::redis::values::number;
use crate::frontends::redis::{Port, Task};
use crate::machine::HashPosition;
use crate::machine::directive::Space;
use crate::machine::redis::glob;
use crate::width::usize_of;

pub(crate) use readiness::follow_readiness;

/// Number of keys per page.
const PAGE_KEYS: u32 = 1000;
/// Number of keys that `RANDOMKEY` reads from a random slot on.
const RANDOM_KEYS: u32 = 16;
/// Approximate number of keys that one request counts. The requests for all shards of a core wait for the same threads.
const COUNTED_KEYS_MAX: u64 = 100_000;
/// Size limit of the reply to `KEYS`.
const KEYS_BYTES_MAX: usize = 256 << 20;
/// Time limit for a change of users to reach this node, and the pause between two checks.
const USERS_WAIT_MAX: Duration = Duration::from_secs(1);
const USERS_PAUSE: Duration = Duration::from_millis(2);
/// Memory of a key in addition to its bytes.
const KEY_OVERHEAD_BYTES: usize = 64;
/// Limit on the pattern of `KEYS` and `SCAN`. One step of a match may read all of it.
const PATTERN_BYTES_MAX: usize = 128 << 10;
/// Work of matching between two pauses, less than a millisecond, and the length of a pause.
const MATCH_STEPS_MAX: usize = 256 << 10;
const MATCH_PAUSE: Duration = Duration::from_millis(1);

/// Runs a command that takes several steps, on behalf of `user`, and returns its reply.
pub(super) async fn run(
    server: Rc<RedisServer>,
    port: Port,
    task: Task,
    user: Option<String>,
    built_bytes: Rc<Cell<usize>>,
) -> Value {
    // A client flushes one node after the other, so a shard whose leadership moves could miss its turn.
    let cluster = port == Port::Cluster && !matches!(task, Task::Flush { .. });
    let led_since_us = match &task {
        Task::Keys { .. } => Some(wall_us().saturating_sub(KEYS_COVERS_US)),
        Task::Scan { scan, .. } => Some(scan.begun_us.unwrap_or_else(wall_us).saturating_sub(SCAN_COVERS_US)),
        _ => None,
    };
    let tasks = Tasks { server, cluster, led_since_us, built_bytes };
    let is_one_shard = port == Port::OneShard;
    let result = match task {
        Task::Keys { namespace, pattern, consistency } if is_one_shard => {
            tasks.keys(namespace, Walk::OneShard(Some(0)), &pattern, consistency).await
        }
        Task::Size { namespace, consistency } if is_one_shard => {
            tasks.database_size(namespace, consistency).await.map(number)
        }
        Task::Flush { namespace } if is_one_shard => Ok(tasks.flush_databases(namespace).await),
        Task::Keyspace { text } if is_one_shard => tasks.keyspace(Space::OneShard, text).await,
        Task::Keys { namespace, pattern, consistency } => {
            tasks.keys(namespace, Walk::Sharded(all_keys(ALL_SLOTS)), &pattern, consistency).await
        }
        Task::Scan { scan, any } => tasks.scan(scan, any).await,
        Task::Size { namespace, consistency } => tasks.size(namespace, consistency).await.map(number),
        Task::RandomKey { namespace, consistency } => tasks.random_key(namespace, consistency).await,
        Task::KeysInSlot { slot, count, consistency } => tasks.keys_in_slot(slot, count, consistency).await,
        Task::Flush { namespace } => Ok(tasks.flush(namespace).await),
        Task::Keyspace { text } => tasks.keyspace(Space::Sharded, text).await,
        Task::Users(ops) => tasks.change_users(ops, user).await,
        Task::Wait { .. } | Task::Keyless(_) | Task::Transfer(_) => {
            unreachable!("the connection knows what it has written")
        }
        Task::Sleep { ms } => {
            runtime::sleep(Duration::from_millis(ms)).await;
            Ok(Value::OK)
        }
        Task::Script(task) => Ok(scripts::run(tasks.server, tasks.cluster, task).await),
        Task::AwaitTracking(reply) => Ok(invalidations::await_watch(&tasks.server.registry, reply).await),
    };
    result.unwrap_or_else(|error| error)
}

#[derive(Clone)]
struct Tasks {
    server: Rc<RedisServer>,
    cluster: bool,
    /// In cluster mode, the command also covers the slots that this node has led since this time.
    led_since_us: Option<u64>,
    /// Size of the reply so far, which counts as memory of the connection.
    built_bytes: Rc<Cell<usize>>,
}

/// The progress of a command over the keys of a namespace.
#[derive(Clone)]
enum Walk {
    /// The request for the next page.
    Sharded(List),
    /// The cursor of `SCAN`, which reads a small database at one instant; `None` at the end.
    OneShard(Option<u64>),
}

impl Walk {
    fn is_over(&self) -> bool {
        match self {
            Walk::Sharded(list) => list.slots.first > list.slots.last,
            Walk::OneShard(cursor) => cursor.is_none(),
        }
    }
}

/// Returns the request for the first keys of these slots. Only the shard limits the size of its pages.
fn all_keys(slots: impl Into<SlotRange>) -> List {
    List { slots: slots.into(), bytes: u32::MAX, ..List::of(Range::default()) }
}

fn keys_of(page: Page) -> Vec<Bytes> {
    page.items.into_iter().map(|item| item.key).collect()
}

impl Tasks {
    /// Returns the shards to query, in slot order: all shards, or in cluster mode those led by this node.
    fn shards(&self) -> Vec<(u32, SlotRange)> {
        let mut shards = self.server.gateway.shards();
        let has_led =
            |slots| self.led_since_us.is_some_and(|us| self.server.registry.leaderships.has_led(slots, us));
        shards.retain(|(shard, slots)| {
            !self.cluster || self.server.gateway.is_local(*shard) || has_led(*slots)
        });
        shards
    }

    async fn ask(&self, namespace: u8, shard: u32, slot: u16, op: Op) -> Result<Answer, Value> {
        let mode = RedisServer::mode(self.cluster && self.led_since_us.is_none());
        let call = self.server.gateway.call(mode, namespace, shard, op);
        call.await.map_err(|error| failed(&error, slot, &self.server))
    }

    /// Returns the next keys of a walk, of one shard; `None` at its end. In cluster mode, skips the shards that other nodes lead.
    async fn next_keys(
        &self,
        namespace: u8,
        walk: &mut Walk,
        limit: u32,
        consistency: ReadConsistency,
    ) -> Result<Option<Vec<Bytes>>, Value> {
        if walk.is_over() {
            return Ok(None);
        }
        let list = match walk {
            Walk::Sharded(list) => list,
            Walk::OneShard(cursor) => return self.database_page(namespace, cursor, limit, consistency).await,
        };
        let (database, mut keys) = (Database { namespace, is_one_shard: false }, Vec::new());
        list.limit = limit;
        // A page covers a limited number of slots, so the few keys of a wide shard need several.
        while let Some(page) = self.list(database, list, consistency).await? {
            let ends_shard = self.shards().iter().any(|(_, slots)| slots.last == page.last_slot);
            let is_last = page.next.is_some() || ends_shard;
            list.limit = list.limit.saturating_sub(u32::try_from(page.items.len()).unwrap_or(u32::MAX));
            keys.extend(keys_of(page));
            if is_last || list.limit == 0 {
                break;
            }
        }
        Ok(Some(keys))
    }

    async fn keys(
        &self,
        namespace: u8,
        mut walk: Walk,
        pattern: &[u8],
        consistency: ReadConsistency,
    ) -> Result<Value, Value> {
        let (mut filter, mut found, mut bytes) = (Filter::new(pattern)?, Vec::new(), 0);
        let database = Database { namespace, is_one_shard: matches!(walk, Walk::OneShard(_)) };
        let mut prefixed = self.prefixed(pattern);
        while let Some(keys) = match &mut prefixed {
            Some(list) => self.list(database, list, consistency).await?.map(keys_of),
            None => self.next_keys(namespace, &mut walk, PAGE_KEYS, consistency).await?,
        } {
            for key in keys {
                if filter.accepts(&key).await {
                    bytes += key.len() + KEY_OVERHEAD_BYTES;
                    // The key is copied, because a slice would keep the whole page in memory.
                    found.push(Value::Bulk(Bytes::copy_from_slice(&key)));
                }
            }
            self.built_bytes.set(bytes);
            if bytes > KEYS_BYTES_MAX {
                return Err(Value::error("ERR too many keys for one reply, use SCAN"));
            }
        }
        Ok(Value::Array(found))
    }

    /// Returns the next keys after a cursor; none unless `any` is true.
    async fn scan(&self, scan: Scan, any: bool) -> Result<Value, Value> {
        let (cursor, keys) = match scan.pattern.as_ref().and_then(|pattern| self.prefixed(pattern)) {
            Some(list) => self.scan_prefixed(&scan, list).await?,
            None => self.scan_by_hash(&scan).await?,
        };
        let keys = keys.into_iter().filter(|_| any).map(Value::Bulk).collect();
        Ok(Value::Array(vec![Value::bulk(cursor.to_string()), Value::Array(keys)]))
    }

    /// Returns the next cursor and the keys. In the order of hashes, a shard names the next position at its end too, so a
    /// replica that lags behind a split repeats no key.
    async fn scan_by_hash(&self, scan: &Scan) -> Result<(u64, Vec<Bytes>), Value> {
        if scan.is_one_shard {
            return self.scan_database(scan).await;
        }
        let Scan { namespace, cursor, ref pattern, count, ref kind, consistency, .. } = *scan;
        let Some(mut at) = HashPosition::of_cursor(cursor) else {
            return Err(Value::error("ERR invalid cursor"));
        };
        let mut filter = Filter::new(pattern.as_deref().unwrap_or(b"*"))?;
        let mut keys = Vec::new();
        let mut left = count.min(PAGE_KEYS * 10);
        let cursor = loop {
            let found = self.shards().into_iter().find(|(_, slots)| slots.last >= at.slot);
            let Some((shard, slots)) = found else { break 0 };
            if left == 0 {
                break at.cursor();
            }
            if !slots.contains(at.slot) {
                at = HashPosition { slot: slots.first, hash: 0 };
            }
            // In the order of hashes, `end` selects a type.
            let op =
                Op::Scan { start: at.wire(), end: kind.clone(), limit: left, consistency, keys_only: true };
            let Answer::Scan { items, next, .. } = self.ask(namespace, shard, at.slot, op).await? else {
                return Err(unexpected());
            };
            let is_full = kind.is_some()
                && next
                    .as_ref()
                    .and_then(|next| HashPosition::of_wire(next))
                    .is_some_and(|next| slots.contains(next.slot));
            // Keys of other types count too, or one call would read the whole database.
            left =
                if is_full { 0 } else { left.saturating_sub(u32::try_from(items.len()).unwrap_or(u32::MAX)) };
            for item in items {
                if filter.accepts(&item.key).await {
                    keys.push(item.key);
                }
            }
            let Some(next) = next else { break 0 };
            at = HashPosition::of_wire(&next).ok_or_else(unexpected)?;
        };
        Ok((cursor, keys))
    }

    async fn size(&self, namespace: u8, consistency: ReadConsistency) -> Result<u64, Value> {
        loop {
            let before = self.shards();
            let size = self.size_of(namespace, &before, consistency).await?;
            // If a shard was split in the meantime, only half of it may have been counted.
            if self.shards().iter().map(|it| it.1).eq(before.iter().map(|it| it.1)) {
                return Ok(size);
            }
        }
    }

    /// Counts the keys of the shards, of all at the same time.
    async fn size_of(
        &self,
        namespace: u8,
        shards: &[(u32, SlotRange)],
        consistency: ReadConsistency,
    ) -> Result<u64, Value> {
        let count = |(shard, slots): (u32, SlotRange)| {
            let tasks = self.clone();
            runtime::spawn(async move {
                let mut sum = 0;
                for slots in tasks.counted_parts(slots) {
                    match tasks.ask(namespace, shard, slots.first, Op::Count { slots, consistency }).await? {
                        Answer::Counted { count } => sum += count,
                        _ => return Err(unexpected()),
                    }
                }
                Ok(sum)
            })
        };
        let counts: Vec<_> = shards.iter().copied().map(count).collect();
        let mut sum = 0;
        for count in counts {
            sum += count.await?;
        }
        Ok(sum)
    }

    /// Divides the slots of a shard into parts whose keys one request may count, so that it is answered in time.
    fn counted_parts(&self, whole: SlotRange) -> impl Iterator<Item = SlotRange> + use<> {
        let (keys, slots) = self.keys_here();
        // Without statistics, all slots of a shard are counted at once.
        let width = if slots == 0 { u64::MAX } else { COUNTED_KEYS_MAX * u64::from(slots) / keys.max(1) };
        // The shard remembers the number of keys of each part, so the parts must seldom change.
        let width = u16::try_from(width).unwrap_or(SLOT_COUNT).min(SLOT_COUNT).next_power_of_two();
        let part = move |first: u16| SlotRange { first, last: whole.last.min(first + width - 1) };
        (whole.first..=whole.last).step_by(width.into()).map(part)
    }

    /// Returns the estimated number of keys in the replicas of this node, and the number of their slots.
    fn keys_here(&self) -> (u64, u16) {
        let gateway = &self.server.gateway;
        let stats = gateway.store_stats();
        let mut sum = (0, 0);
        for (shard, slots) in gateway.shards() {
            if let Some(stats) = stats.get(&shard) {
                sum.0 += stats.keys_estimate;
                sum.1 += slots.last - slots.first + 1;
            }
        }
        sum
    }

    /// Returns one of the first keys from a random slot on, or of their last slot. The search continues to the
    /// last slot, and then from the first slot up to the random one.
    async fn random_key(&self, namespace: u8, consistency: ReadConsistency) -> Result<Value, Value> {
        let shards = self.shards();
        if shards.is_empty() {
            return Ok(Value::Null);
        }
        let random = u64::from_le_bytes(random_bytes());
        let chosen = usize::try_from(random % u64::try_from(shards.len()).expect("few")).expect("few");
        let slots = shards[chosen].1;
        let width = u64::from(slots.last - slots.first) + 1;
        let begun = slots.first + u16::try_from((random >> 32) % width).expect("a slot");
        let earlier = begun.checked_sub(1).map(|last| (0, last));
        for slots in std::iter::once((begun, SLOT_COUNT - 1)).chain(earlier) {
            let mut walk = Walk::Sharded(all_keys(slots));
            while let Some(mut keys) = self.next_keys(namespace, &mut walk, RANDOM_KEYS, consistency).await? {
                if let Some(last) = keys.last() {
                    // The page may end within a slot.
                    keys.extend(self.keys_of_slot(namespace, slot_of(last), consistency).await?);
                    return Ok(Value::Bulk(keys.swap_remove(usize_of(random >> 48) % keys.len())));
                }
            }
        }
        Ok(Value::Null)
    }

    /// Returns the keys of a slot; of a crowded one, those from a random cursor on.
    async fn keys_of_slot(
        &self,
        namespace: u8,
        slot: u16,
        consistency: ReadConsistency,
    ) -> Result<Vec<Bytes>, Value> {
        let mut walk = Walk::Sharded(all_keys((slot, slot)));
        let first = self.next_keys(namespace, &mut walk, PAGE_KEYS, consistency).await?.unwrap_or_default();
        // Only a crowded slot is worth a page in the order of hashes, which walks over all its keys.
        if walk.is_over() {
            return Ok(first);
        }
        // Such a page has an eighth of the slot. The first keys must be in as many pages as the others.
        let hashes = HashPosition { slot: 1, hash: 0 }.cursor();
        let hash = (u64::from_le_bytes(random_bytes()) % (hashes + hashes / 8)).saturating_sub(hashes / 8);
        let (cursor, count) = (HashPosition { slot, hash }.cursor(), RANDOM_KEYS);
        let scan = Scan {
            namespace,
            is_one_shard: false,
            cursor,
            pattern: None,
            count,
            kind: None,
            consistency,
            begun_us: None,
        };
        Ok(self.scan_by_hash(&scan).await?.1)
    }

    /// Returns the first keys of a slot.
    async fn keys_in_slot(
        &self,
        slot: u16,
        count: u32,
        consistency: ReadConsistency,
    ) -> Result<Value, Value> {
        let (mut list, mut found) = (all_keys((slot, slot)), Vec::new());
        while let Ok(left @ 1..) = u32::try_from(usize_of(count).saturating_sub(found.len())) {
            list.limit = left.min(PAGE_KEYS);
            let Some(page) = self.page(Database::default(), &mut list, consistency).await? else { break };
            found.extend(keys_of(page).into_iter().take(usize_of(left)).map(Value::Bulk));
        }
        Ok(Value::Array(found))
    }

    /// Asks the leader of the meta shard to change users or a setting. Waits until this node knows the change, so that the client's next
    /// command sees it.
    async fn change_users(&self, ops: Vec<ClusterOp>, by: Option<String>) -> Result<Value, Value> {
        let gateway = &self.server.gateway;
        let name = by.ok_or_else(|| Value::error("NOAUTH Authentication required."))?;
        // A client with the certificate of a node has a name that no user can have.
        if users::check_name(&name).is_ok() {
            self.confirm_user(&name).await?;
        }
        let removes = matches!(ops[0], ClusterOp::RemoveUser { .. });
        let is_setting = matches!(ops[0], ClusterOp::Set(_));
        let (mut changed, mut epoch, mut unconfirmed) = (0, 0, None);
        for op in ops {
            match gateway.call(Mode::Proxy, 0, META_SHARD, Op::Cluster(op)).await {
                Ok(Answer::Cluster(account)) => (changed, epoch) = (changed + 1, account.epoch),
                Ok(_) => return Err(unexpected()),
                // The user does not exist.
                Err(GatewayError::Refused(Refusal::Conflict { .. })) if removes => {}
                Err(error) => match unconfirmed_in(&error.to_string()) {
                    // The other users must be removed all the same.
                    Some(why) => unconfirmed = Some(format!("ERR {why}")),
                    None => return Err(failed(&error, 0, &self.server)),
                },
            }
        }
        if let Some(error) = unconfirmed {
            return Err(Value::Error(error));
        }
        self.wait_for_users(epoch).await;
        if is_setting {
            executor::within(USERS_WAIT_MAX, gateway.node_state().messages.notifying(epoch)).await;
        }
        Ok(if removes { number(changed) } else { Value::OK })
    }

    /// Fails unless the leader of the meta shard has this user as this node does. Nodes that were cut off together have
    /// missed the same changes, and a removed user must not add itself again when they return.
    async fn confirm_user(&self, name: &str) -> Result<(), Value> {
        let gateway = &self.server.gateway;
        let known = gateway.guard().user(name.as_bytes());
        let epoch = match gateway.call(Mode::Proxy, 0, META_SHARD, Op::Cluster(ClusterOp::Users)).await {
            Ok(Answer::Cluster(account)) => account.epoch,
            Ok(_) => return Err(unexpected()),
            Err(error) => return Err(failed(&error, 0, &self.server)),
        };
        match self.wait_for_users(epoch).await
            && known.is_some()
            && gateway.guard().user(name.as_bytes()) == known
        {
            true => Ok(()),
            false => Err(Value::error("TRYAGAIN this node had outdated users, so nothing was changed")),
        }
    }

    /// Waits until this node has the users of an epoch. Returns false if that takes too long.
    async fn wait_for_users(&self, epoch: u64) -> bool {
        executor::until(USERS_WAIT_MAX, USERS_PAUSE, || self.server.gateway.guard().epoch() >= epoch).await
    }
}

/// Matches keys against a pattern. That takes up to the product of their lengths, so it pauses in between, also within one
/// key: Raft and the other clients of the core must go on.
struct Filter<'a> {
    pattern: &'a [u8],
    steps_left: usize,
}

impl Filter<'_> {
    fn new(pattern: &[u8]) -> Result<Filter<'_>, Value> {
        if pattern.len() > PATTERN_BYTES_MAX {
            return Err(Value::error(format!("ERR a pattern may have at most {PATTERN_BYTES_MAX} bytes")));
        }
        Ok(Filter { pattern, steps_left: MATCH_STEPS_MAX })
    }

    async fn accepts(&mut self, key: &[u8]) -> bool {
        let mut matching = glob::Matching::new(self.pattern, key, false);
        loop {
            if let Some(is_match) = matching.advance(&mut self.steps_left) {
                return is_match;
            }
            // A timer, because a task that only yields runs again before the executor looks for input.
            runtime::sleep(MATCH_PAUSE).await;
            self.steps_left = MATCH_STEPS_MAX;
        }
    }
}
