//! Takes, transfers and installs snapshots, in place of the driver. A snapshot holds pointers and names of value files.
//! Its values are read at the end of a transfer, which is as late as a real sender may read them.

use std::path::PathBuf;
use std::sync::Arc;

use raft::testing::checker::Violation;
use raft::{Index, Nanos};

use super::oracle::Verdict;
use super::perform::Task;
use super::store::Image;
use super::trace::note;
use super::world::{Place, World, index_of};
use crate::cluster::replica_id::generation_of;
use crate::core::{Arrival, Engine, Event, Installed, ReceivedSnapshot, ReplicaId, SnapshotOffer, Transfer};
use crate::data_dir::roster::Roster;
use crate::store::StorageEngine;
use crate::width::usize_of;

impl World {
    pub(super) fn install(
        &mut self,
        place: Place,
        replica: ReplicaId,
        snapshot: &ReceivedSnapshot,
    ) -> Result<Event, Violation> {
        let image = self.nodes[place.node].received.remove(&snapshot.place);
        let fails = !self.healed && self.streams.store.chance(self.setup.plan.store.install_fails);
        let slot = &mut self.nodes[place.node].cores[place.core];
        if let Some(generation) = slot.absent.get(&replica).copied().filter(|_| image.is_some() && !fails) {
            slot.absent.remove(&replica);
            slot.engines.remove(&(replica.shard, generation));
            let engine =
                Engine(slot.host(&self.setup, replica, generation, &mut self.streams.store).engine.clone());
            self.push(place, Event::ReplicaCreated { replica, engine });
        }
        // Half of the failures are damage that shows only after the former data were replaced.
        if fails
            && image.as_ref().is_some_and(|image| image.applied().index % 2 == 0)
            && self.nodes[place.node].cores[place.core].hosted.contains_key(&replica)
            && !self.has_last_copy(place.node)
        {
            self.discard(place, replica)?;
        }
        let node = &mut self.nodes[place.node];
        let slot = &mut node.cores[place.core];
        let hosted = slot.hosted.get_mut(&replica);
        let (Some(image), Some(hosted), false) = (image, hosted, fails) else {
            return Ok(Event::SnapshotInstalled { replica, result: Err(()) });
        };
        note!(
            self.now,
            node.id,
            place.core,
            "install snapshot",
            shard = replica.shard,
            index = image.applied().index,
            term = image.applied().term
        );
        hosted.engine.install(&image);
        let shared: Arc<dyn StorageEngine> = hosted.engine.clone();
        hosted.machine =
            super::open_machine(shared, &snapshot.meta.conf_state, self.setup.plan.sessions.limits);
        slot.rosters.insert((replica.shard, hosted.generation), Roster::of(&hosted.machine));
        self.counts.snapshots_installed += 1;
        self.oracle.observe_snapshot(node.id, replica.shard, image.applied().index, hosted.engine.hash())?;
        let (times, domain) = (hosted.machine.times(), hosted.machine.domain());
        let topology = hosted.machine.topology().cloned().map(Box::new);
        let installed = Installed { applied: Index(image.applied().index), times, topology, domain };
        Ok(Event::SnapshotInstalled { replica, result: Ok(installed) })
    }

    /// Deletes the database of a replica that stays. The next start finds an empty one.
    pub(super) fn discard(&mut self, place: Place, replica: ReplicaId) -> Verdict {
        note!(self.now, self.nodes[place.node].id, place.core, "discard", shard = replica.shard);
        let slot = &mut self.nodes[place.node].cores[place.core];
        let hosted = slot.hosted.remove(&replica);
        slot.absent.extend(hosted.as_ref().map(|it| (replica, it.generation)));
        let held = (replica.shard, slot.absent[&replica]);
        slot.unopenable.remove(&held);
        slot.engines.insert(held, Arc::new(self.setup.new_engine(self.streams.store.fork())));
        let Some(hosted) = hosted else { return Ok(()) };
        self.check_deletion(replica.shard, &hosted.engine)?;
        hosted.engine.destroy().expect("it was there");
        Ok(())
    }

    /// True if a node has no room for a snapshot beside the database of its halted replica.
    fn lacks_room(&self, node: usize, offer: SnapshotOffer) -> bool {
        let engine = self.nodes[node].cores[self.nodes[node].core_of(offer.shard)]
            .engines
            .get(&(offer.shard, generation_of(offer.to)));
        self.setup.losses.has_small_disks
            && self.replica_on(node, offer.shard).is_some_and(|it| it.apply.halted_for(Nanos::ZERO).is_some())
            && engine.is_some_and(|it| it.applied().is_ok_and(|applied| applied.index > 0))
    }

    pub(super) fn take_snapshot(
        &mut self,
        place: Place,
        replica: ReplicaId,
    ) -> Result<Option<Arc<Image>>, Violation> {
        let node = &mut self.nodes[place.node];
        if node.is_full {
            return Ok(None);
        }
        let slot = &mut node.cores[place.core];
        let Some(hosted) = slot.hosted.get(&replica).filter(|it| it.engine.verify_all()) else {
            return Ok(None);
        };
        let image = Arc::new(hosted.engine.image());
        self.oracle.observe_snapshot(node.id, replica.shard, image.applied().index, image.hash())?;
        slot.snapshots.insert((replica.shard, hosted.generation), image.clone());
        Ok(Some(image))
    }

    pub(super) fn begin_transfer(
        &mut self,
        place: Place,
        replica: ReplicaId,
        offer: SnapshotOffer,
    ) -> Verdict {
        let slot = &self.nodes[place.node].cores[place.core];
        let kept = slot
            .hosted
            .get(&replica)
            .and_then(|hosted| slot.snapshots.get(&(replica.shard, hosted.generation)).cloned());
        let image = match kept.filter(|image| image.applied().index >= offer.index_min) {
            Some(image) => Some(image),
            None => self.take_snapshot(place, replica)?,
        };
        let mut image = image.filter(|image| image.applied().index >= offer.index_min);
        let receiver =
            self.place(index_of(offer.node), self.nodes[index_of(offer.node)].core_of(offer.shard));
        if image.take_if(|_| self.lacks_room(receiver.node, offer)).is_some() {
            self.push(receiver, Event::NoRoom { shard: offer.shard, short_bytes: 0 });
        }
        match image {
            Some(image) => {
                self.tell_receiver(offer, &image, Event::SnapshotOffered);
                self.transfer(place, receiver.node, Task::Arrive { replica, offer, image });
            }
            None => {
                self.push(place, Event::SnapshotSent { replica, to: offer.to, outcome: Transfer::Refused })
            }
        }
        Ok(())
    }

    /// Queues the start or the end of a transfer, which needs no turn of its own.
    fn tell_receiver(&mut self, offer: SnapshotOffer, image: &Image, input: fn(Arrival) -> Event) {
        let slot = self.nodes[index_of(offer.node)].cores.get_mut(usize_of(offer.core));
        if let Some(slot) = slot.filter(|slot| slot.running.is_some()) {
            slot.inbox.push_back(input(Arrival {
                shard: offer.shard,
                term: offer.term,
                index: image.applied().index,
            }));
        }
    }

    pub(super) fn on_arrival(
        &mut self,
        place: Place,
        replica: ReplicaId,
        offer: SnapshotOffer,
        image: &Arc<Image>,
    ) {
        let to = index_of(offer.node);
        let fails = !self.healed && self.streams.store.chance(self.setup.plan.store.transfer_fails);
        let has_core = offer.core < self.nodes[to].core_count();
        let arrives = self.nodes[to].up && has_core && !self.network.is_cut(place.node, to) && !fails;
        if arrives {
            let receiver = self.place(to, usize_of(offer.core));
            let name =
                format!("{}-{}-{}-{}", offer.to, image.applied().index, image.applied().term, self.now);
            let image = Arc::new(image.gather());
            let meta = image.meta(self.setup.founders(offer.shard));
            let snapshot = ReceivedSnapshot { shard: offer.shard, meta, place: PathBuf::from(name) };
            self.nodes[to].received.insert(snapshot.place.clone(), image);
            let event =
                Event::SnapshotReceived { from: offer.from, to: offer.to, term: offer.term, snapshot };
            self.push(receiver, event);
        }
        self.tell_receiver(offer, image, Event::SnapshotEnded);
        if self.is_current(place) {
            let outcome = match arrives {
                true => Transfer::Complete,
                false if fails => Transfer::Broken,
                false => Transfer::Refused,
            };
            self.push(place, Event::SnapshotSent { replica, to: offer.to, outcome });
        }
    }
}
