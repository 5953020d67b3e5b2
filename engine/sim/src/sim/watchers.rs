//! In some runs, watchers run the shipped [`Watch`], and a lister the shipped [`Listing`]. They ask for small answers, and
//! continue from printed positions. Some watchers are slow, and some cores keep so few changes that gaps are frequent.
//!
//! `calls` is their client. `mirror` and `listed` compare what they get with `oracle::key_changes`, and `isolation` checks
//! their leaders. `followers` use the same client to replay the writes of a Redis server.

mod calls;
mod followers;
mod isolation;
mod listed;
mod mirror;

use std::collections::BTreeMap;

use bytes::Bytes;
use net::ClientError;
use net::keys::changes::{CHANGES, Changes, Event, Filter, Mark, Poll};
use net::keys::list::{LIST, List, Page};
use net::keys::listing::Listing;
use net::keys::watch::{Start, Ticket, Watch};
use net::keys::{self, Database, Range};
use net::protocol::{Answer, ClusterIdentity, Expected, Mutation, Op, ReadConsistency, Reply};
use raft::mutation::Mutation as Fault;

use super::client::shard_of;
use super::oracle::{Verdict, violated};
use super::plan::{MS, Plan, SECOND};
use super::rng::Rng;
use super::trace::note;
use super::world::{Happening, World};
use crate::width::u64_of;
pub use calls::CONNECTIONS;
use calls::{Caller, Client};
use listed::Listed;
use mirror::Mirror;

const WATCHERS: usize = 5;
/// Time between two wake-ups of the watchers.
const TICK: u64 = 25 * MS;
/// Time that they have to reach a recovered cluster.
const BOUND: u64 = 60 * SECOND;
const READABLE: &str = "clients can read answers and positions";

/// An event of the watchers.
pub enum Step {
    Tick,
    /// A reply arrives at their client.
    Reply(Box<Reply>),
}

/// The watchers and the lister of a run.
pub struct Watchers {
    /// False in a run without them, and after their last check.
    is_running: bool,
    /// True if a core has room for only three chunks of changes.
    pub has_small_buffers: bool,
    rng: Rng,
    all: Vec<Watcher>,
    lister: Option<(Listing, Listed)>,
    followers: followers::Followers,
    client: Client,
    /// By node and shard: see `isolation`.
    deposed: BTreeMap<(usize, u32), u32>,
}

struct Watcher {
    watch: Watch,
    mirror: Mirror,
    /// Limit on its answers and pages.
    bytes: u32,
    /// The mean pause of a slow watcher after some events, and the end of the present one.
    pause: u64,
    paused_until: u64,
    /// The events that [`Fault::ChildOvertakesParent`] delays until the next answer of their feed.
    delayed: Option<(Ticket, Vec<Event>)>,
}

impl Watchers {
    /// Decides whether a seed has watchers. If so, it gets frequent splits, moves and changes of leaders.
    pub fn draw(seed: u64, plan: &mut Plan) -> Watchers {
        let is_running = super::Feature::Watchers.is_in(seed);
        let mut rng = Rng::new(seed, "watchers");
        if is_running {
            // No watch can begin before the upgrade is complete.
            plan.upgrades &= rng.below(4) == 0;
            (plan.members.split, plan.members.change) = (6 * SECOND, rng.between(3, 12) * SECOND);
            plan.members.transfer = rng.between(1, 8) * SECOND;
        }
        Watchers {
            is_running,
            has_small_buffers: is_running && rng.below(3) == 0,
            rng,
            all: Vec::new(),
            lister: None,
            followers: Default::default(),
            client: Client::default(),
            deposed: BTreeMap::new(),
        }
    }
}

impl Watcher {
    /// Returns the answer that the watch gets if it has the bug [`Fault::ChildOvertakesParent`].
    fn delay_parent(&mut self, ticket: Ticket, answer: Answer) -> Answer {
        let Some(Changes::Found { mut events, next, split }) = Changes::decode(answer.clone()) else {
            return answer;
        };
        events.splice(..0, self.delayed.take_if(|(of, _)| *of == ticket).into_iter().flat_map(|it| it.1));
        if split.is_some() {
            self.delayed = Some((ticket, std::mem::take(&mut events)));
        }
        let replies = Some(Changes::Found { events, next, split }.encode());
        Answer::Executed { index: next.index, replies, freshness: None }
    }
}

fn identity() -> ClusterIdentity {
    ClusterIdentity::new(1, 0, [1])
}

impl World {
    pub(super) fn begin_watchers(&mut self) {
        if self.watchers.is_running {
            self.oracle.shared.key_changes.is_kept = true;
            self.watchers.all = (0..WATCHERS).map(|_| self.new_watcher()).collect();
            self.after(TICK, Happening::Watchers(Step::Tick));
        }
    }

    pub(super) fn on_watchers_step(&mut self, step: Step) -> Verdict {
        match step {
            _ if !self.watchers.is_running => Ok(()),
            Step::Tick => self.tick_watchers(),
            Step::Reply(reply) => self.on_read_reply(*reply),
        }
    }

    fn tick_watchers(&mut self) -> Verdict {
        self.after(TICK, Happening::Watchers(Step::Tick));
        if !self.healed && self.watchers.rng.chance(10_000) {
            let number = self.watchers.rng.index(WATCHERS);
            self.watchers.all[number] = self.new_watcher();
            self.watchers.client.forget_calls(number);
        }
        if !self.healed && !self.workload.resting && self.watchers.rng.chance(50_000) {
            self.assign_undone_write();
            self.begin_listing()?;
        }
        self.tick_followers();
        self.repeat_reads()?;
        (0..WATCHERS).try_for_each(|number| self.continue_watcher(number))
    }

    /// Lets a client send a put together with a swap that fails, except the first time.
    fn assign_undone_write(&mut self) {
        let shard = 1 + self.watchers.rng.below_u32(self.workload.shards);
        let (name, (_, value)) = (self.workload.some_name(shard), self.workload.new_value());
        let [key, other] = [b"}u", b"}v"].map(|end| Bytes::from([b"{", &name[..], end].concat()));
        let swap = Mutation::CompareAndSwap { key: other, expected: Expected::Absent, new: Some(name) };
        let write =
            self.workload.write(shard, vec![Mutation::Put { key, value, ttl_ms: None }, swap], Vec::new());
        self.workload.assigned.push(write);
    }

    /// Draws a key or a prefix of the plain workload, or of an application.
    fn draw_keys(&mut self) -> (Database, Filter) {
        let rng = &mut self.watchers.rng;
        let name = self.workload.some_name(1 + rng.below_u32(self.workload.shards));
        let (database, tag) = match self.queues.some_place(rng) {
            Some(place) if rng.chance(300_000) => place,
            _ => (Database::default(), format!("{{{}}}", name.escape_ascii())),
        };
        let (key, is_prefix) = match rng.below(10) {
            0 if database == Database::default() => (name, false),
            0..=1 => (format!("{tag}{}", rng.pick(&["n", "e"])).into(), false),
            2..=3 => (tag.into(), true),
            4..=5 if database == Database::default() => (Bytes::from(*rng.pick(&["k", "k1", "{"])), true),
            _ => (Bytes::new(), true),
        };
        (database, Filter { key, is_prefix, has_values: rng.coin(), has_notifications: false })
    }

    fn new_watcher(&mut self) -> Watcher {
        let ((database, filter), rng) = (self.draw_keys(), &mut self.watchers.rng);
        let map = self.nodes[rng.index(self.nodes.len())].map.as_deref().unwrap_or(&self.setup.map);
        let start = if rng.coin() { Start::Initial } else { Start::Now };
        let watch = Watch::new(database, filter.clone(), &start, &identity(), &keys::first_slots(map));
        Watcher {
            watch: watch.expect("only a position can be wrong"),
            mirror: Mirror::new(database, filter),
            bytes: *rng.pick(&[1, 400, 4_000, u32::MAX, u32::MAX]),
            pause: *rng.pick(&[0, 0, 100 * MS, SECOND, 4 * SECOND]),
            paused_until: 0,
            delayed: None,
        }
    }

    fn on_watch_result(
        &mut self,
        number: usize,
        ticket: Ticket,
        mut result: Result<Answer, ClientError>,
    ) -> Verdict {
        let watcher = &mut self.watchers.all[number];
        if Fault::ChildOvertakesParent.is_active() {
            result = result.map(|answer| watcher.delay_parent(ticket, answer));
        }
        let was_located = watcher.watch.is_located();
        if let Err(error @ ClientError::UnexpectedAnswer) = watcher.watch.on_result(ticket, result) {
            return violated(READABLE, error.to_string());
        }
        if !was_located && watcher.watch.is_located() {
            note!(self.now, 0, number, "watch is located");
            watcher.mirror.on_located(&self.oracle.shared.key_changes);
        }
        self.continue_watcher(number)
    }

    /// Takes some events, sometimes continues from the position after one of them, and sends the requests that are due.
    fn continue_watcher(&mut self, number: usize) -> Verdict {
        let (Watchers { all, rng, client, .. }, changes) =
            (&mut self.watchers, &self.oracle.shared.key_changes);
        let Watcher { watch, mirror, pause, paused_until, .. } = &mut all[number];
        mirror.follow(changes);
        while (self.healed || self.now >= *paused_until)
            && let Some(event) = watch.next_event()
        {
            note!(self.now, 0, number, event.name(), version = event.item().map_or(0, |item| item.version));
            self.counts.watch_events += 1;
            self.counts.watch_resets += u64::from(event == Event::Reset);
            mirror.on_event(event, changes)?;
            if rng.chance(30_000) {
                *paused_until = self.now + rng.around(*pause);
            }
            // A position from before `Synced` leads to another reset.
            if rng.chance(if mirror.is_syncing { 2_000 } else { 20_000 }) {
                note!(self.now, 0, number, "watch resumes");
                match Watch::new(
                    mirror.database,
                    mirror.filter.clone(),
                    &Start::After(watch.position()),
                    &identity(),
                    &[],
                ) {
                    Ok(resumed) => *watch = resumed,
                    Err(error) => return violated(READABLE, error.to_string()),
                }
                mirror.listed = None;
                client.forget_calls(number);
            }
        }
        let moves_marks = mirror.listed.is_some() && Fault::InitialListsFirst.is_active();
        while let Some((ticket, op)) = self.watchers.all[number].watch.next_request() {
            self.send_for_watcher(number, ticket, &op, moves_marks)?;
        }
        Ok(())
    }

    /// Sends a request of a watch, with the watcher's limit on its answer.
    fn send_for_watcher(&mut self, number: usize, ticket: Ticket, op: &Op, moves_mark: bool) -> Verdict {
        let Op::Execute { program, .. } = op else { unreachable!("polls and pages are programs") };
        let present = moves_mark.then(|| self.oracle.committed(shard_of(self.newest_map(), program.slot)));
        let (Watcher { mirror, bytes, .. }, changes) =
            (&mut self.watchers.all[number], &self.oracle.shared.key_changes);
        let database = mirror.database;
        let op = if let Some(list) = keys::arguments(program, LIST).and_then(List::decode) {
            mirror.on_list(changes);
            List { bytes: list.bytes.min(*bytes), ..list }.op(database, ReadConsistency::Linearizable)
        } else {
            let poll = keys::arguments(program, CHANGES).and_then(Poll::decode).expect("a poll");
            mirror.listed.take().map_or(Ok(()), |listed| listed.on_end(changes))?;
            let after = present.map(Mark::through).or(poll.after);
            Poll { bytes: poll.bytes.min(*bytes), after, ..poll }.op(database, program.slot)
        };
        self.send_read(Caller::Watcher(number, ticket), database, op);
        Ok(())
    }

    fn begin_listing(&mut self) -> Verdict {
        if self.watchers.lister.is_some() {
            return Ok(());
        }
        let ((database, filter), rng) = (self.draw_keys(), &mut self.watchers.rng);
        let (from, to) = (*rng.pick(&["", "", "", "k2", "{k1"]), *rng.pick(&["", "", "", "k5", "{k3"]));
        let first = List {
            limit: *rng.pick(&[1, 3, 1_000]),
            bytes: *rng.pick(&[40, 2_000, 1 << 20]),
            is_sorted: rng.coin(),
            has_values: filter.has_values,
            ..List::of(filter.range().within(Range { from: from.into(), to: to.into() }))
        };
        let listing = Listing::new(first.clone(), None, 1 + rng.index(4));
        self.watchers.lister = Some((listing, Listed::new(database, first, &self.oracle.shared.key_changes)));
        self.continue_listing()
    }

    fn on_page(&mut self, answer: Answer) -> Verdict {
        let Some(page) = Page::decode(answer) else { return violated(READABLE, "a page".to_owned()) };
        note!(self.now, 0, 0, "page", items = u64_of(page.items.len()), last_slot = page.last_slot);
        self.watchers.lister.as_mut().expect("it has asked").0.on_page(page);
        self.continue_listing()
    }

    /// Takes the items, sometimes continues from the place after one of them, and asks for the next page.
    fn continue_listing(&mut self) -> Verdict {
        let (Watchers { lister, rng, .. }, changes) = (&mut self.watchers, &self.oracle.shared.key_changes);
        let (listing, listed) = lister.as_mut().expect("it has begun");
        while let Some(item) = listing.pop() {
            self.counts.keys_listed += 1;
            listed.on_item(&item, changes)?;
            if let Some(place) = listing.place().cloned().filter(|_| rng.chance(50_000)) {
                *listing = Listing::new(listed.first.clone(), Some(place), 1);
            }
        }
        let Some(list) = listing.request() else {
            return lister.take().map_or(Ok(()), |(_, listed)| listed.on_end(changes));
        };
        let consistency = *rng.pick(&[ReadConsistency::Linearizable, ReadConsistency::Follower]);
        let database = listed.database;
        self.send_read(Caller::Lister, database, list.op(database, consistency));
        Ok(())
    }

    /// Waits until the watchers have reached the recovered cluster, also after the isolation of a leader, and ends them.
    pub(super) fn await_watchers(&mut self) -> Verdict {
        if !self.watchers.is_running {
            return Ok(());
        }
        self.await_mirrors()?;
        if self.setup.plan.hibernate {
            self.isolate_watched_leader()?;
            self.await_mirrors()?;
        }
        self.watchers.is_running = false;
        self.oracle.shared.key_changes.is_kept = false;
        Ok(())
    }

    fn await_mirrors(&mut self) -> Verdict {
        let deadline = self.now + BOUND;
        let listing =
            |world: &World| world.watchers.lister.as_ref().map(|(listing, _)| format!("{listing:?}"));
        self.run_until_solved(deadline, 250 * MS, "a listing ends", listing)?;
        self.run_until_solved(deadline, 250 * MS, "a follower ends its hold", World::open_follower)?;
        self.run_until_solved(deadline, 250 * MS, "a watcher's mirror equals the store", |world| {
            world.watchers.all.iter().find_map(|Watcher { watch, mirror, .. }| {
                let missing = mirror.missing(&world.oracle.shared.key_changes);
                (missing.is_some() || mirror.is_syncing || !watch.is_located())
                    .then(|| format!("{watch:?} lacks {missing:?}"))
            })
        })
    }
}
