//! The current cluster map of a core, in a form for lookups by requests. It contains only the decided part of
//! the map; the leaders and members of shards are known only to the core.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;

use net::map::{ClusterMap, NodeInfo};
use raft::ConfState;

use crate::cluster::level::Level;
use crate::cluster::moves::Moves;
use crate::cluster::placement;
use crate::cluster::topology::ChangeKind;
use crate::core::MapNews;

/// The map of one core. All clones share the same map.
#[derive(Clone)]
pub(super) struct CurrentMap(Rc<RefCell<Known>>);

struct Known {
    map: Arc<ClusterMap>,
    moves: Moves,
    /// The map with the addresses of `moves`, if there are any.
    moved: Option<Arc<ClusterMap>>,
    /// The first slot and the number of each user shard, in slot order.
    slots: Vec<(u16, u32)>,
    /// The numbers of cores that nodes have told. They count instead of those in the map, unless they are 0.
    told_cores: BTreeMap<u64, u32>,
}

impl Known {
    fn of(map: Arc<ClusterMap>) -> Known {
        let slots = slots(&map);
        Known { map, moves: Moves::default(), moved: None, slots, told_cores: BTreeMap::new() }
    }

    fn follow_moves(&mut self) {
        self.moves.follow(&self.map);
        self.moved = (!self.moves.is_empty()).then(|| Arc::new(self.moves.apply((*self.map).clone())));
    }

    fn shown(&self) -> &Arc<ClusterMap> {
        self.moved.as_ref().unwrap_or(&self.map)
    }
}

fn slots(map: &ClusterMap) -> Vec<(u16, u32)> {
    let mut slots: Vec<(u16, u32)> =
        map.shards.iter().filter_map(|shard| Some((shard.slots?.first, shard.id))).collect();
    slots.sort_unstable();
    slots
}

impl CurrentMap {
    pub fn new(map: Arc<ClusterMap>) -> CurrentMap {
        CurrentMap(Rc::new(RefCell::new(Known::of(map))))
    }

    /// Uses the new addresses of nodes that have moved, until the map has them.
    pub fn with(self, moves: Moves) -> CurrentMap {
        self.0.borrow_mut().moves = moves;
        self.0.borrow_mut().follow_moves();
        self
    }

    /// Takes over a new map, or changes, from this core.
    pub fn follow(&self, news: MapNews) {
        let mut known = self.0.borrow_mut();
        match news {
            MapNews::Whole(map) => (known.slots, known.map) = (slots(&map), map),
            MapNews::Changes(changes) => {
                // Users of the previous map keep a copy.
                let map = Arc::make_mut(&mut known.map);
                for change in &*changes {
                    change.apply(map).expect("the machine applied it to the same map");
                }
                if changes.iter().any(|change| matches!(change.what, ChangeKind::EndSplit { .. })) {
                    known.slots = slots(&known.map);
                }
            }
        }
        known.follow_moves();
    }

    pub fn tell_cores(&self, node: u64, cores: u32) {
        self.0.borrow_mut().told_cores.insert(node, cores);
    }

    /// Returns the map.
    pub fn get(&self) -> Arc<ClusterMap> {
        self.0.borrow().shown().clone()
    }

    pub fn epoch(&self) -> u64 {
        self.0.borrow().map.epoch
    }

    /// Returns the feature level of the cluster.
    pub fn level(&self) -> Level {
        self.0.borrow().map.level_in_use()
    }

    /// Returns a node of the cluster.
    pub fn node(&self, id: u64) -> Option<NodeInfo> {
        self.0.borrow().shown().node(id).cloned()
    }

    /// Returns the number of cores of a node.
    pub fn cores_of(&self, id: u64) -> Option<u32> {
        let known = self.0.borrow();
        known
            .map
            .node(id)
            .map(|node| known.told_cores.get(&id).copied().filter(|told| *told > 0).unwrap_or(node.cores))
    }

    /// Returns the shard that owns a slot.
    pub fn shard_of_slot(&self, slot: u16) -> u32 {
        let slots = &self.0.borrow().slots;
        // Every slot belongs to a shard.
        slots[slots.partition_point(|(first, _)| *first <= slot) - 1].1
    }

    /// Returns the founding members of a shard's group.
    pub fn founders(&self, shard: u32) -> ConfState {
        placement::founders(&self.0.borrow().map, shard)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use net::map::{ShardInfo, SlotRange};

    #[test]
    fn a_slot_is_found_whatever_the_order_of_the_shards() {
        let shard = |id, first, last| ShardInfo {
            id,
            slots: Some(SlotRange { first, last }),
            ..ShardInfo::default()
        };
        let meta = ShardInfo::default();
        // Shard 3 is a child of shard 1.
        let shards = vec![meta, shard(1, 0, 99), shard(2, 200, 16383), shard(3, 100, 199)];
        let map = CurrentMap::new(Arc::new(ClusterMap {
            epoch: 2,
            nodes: Vec::new(),
            shards,
            ..ClusterMap::default()
        }));
        let found = [0, 99, 100, 199, 200, 16383].map(|slot| map.shard_of_slot(slot));
        assert_eq!(found, [1, 1, 3, 3, 2, 2]);
        assert!(map.founders(9).voters.is_empty(), "a shard that the map does not know yet");
    }

    #[test]
    fn changes_make_the_map_that_the_machine_has() {
        use crate::cluster::topology::Change;
        use crate::cluster::topology::samples::founding;
        let map = CurrentMap::new(Arc::new(founding()));
        let before = map.get();
        let split = net::map::Split { at: 9000, into: 3 };
        let changes = [
            Change { epoch: 2, what: ChangeKind::BeginSplit { shard: 2, split } },
            Change { epoch: 3, what: ChangeKind::EndSplit { shard: 2, nodes: Vec::new() } },
        ];
        map.follow(MapNews::Changes(Arc::new(changes)));
        assert_eq!((before.epoch, map.epoch()), (1, 3), "who looks at a map sees that map");
        assert_eq!([0, 8192, 8999, 9000].map(|slot| map.shard_of_slot(slot)), [1, 2, 2, 3]);
        map.follow(MapNews::Whole(before));
        assert_eq!(map.shard_of_slot(9000), 2);
    }
}
