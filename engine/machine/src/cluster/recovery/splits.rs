//! Finds out which slots each shard has, if the known cluster map is older than the replicas.
//!
//! A split gives the upper part of a shard's slots to a new shard, which gets the next id. So a shard keeps its
//! first slot forever, and if two shards claim a slot, the one with the higher id got it later.

use std::collections::BTreeMap;

use net::map::{ClusterMap, META_SHARD, ShardInfo, SlotRange};
use net::slot::SLOT_COUNT;

use crate::width::usize_of;

/// Adds the splits that `map` lacks to it. `known` has the slots of the most advanced replica that is left of each
/// shard. Slots that no known shard claims go to new shards: of those that had them, nothing is left.
pub(super) fn follow(map: &mut ClusterMap, known: &BTreeMap<u32, SlotRange>) {
    let before = map.shards.clone();
    let listed = before.iter().filter_map(|info| Some((info.id, info.slots?)));
    let mut claims: BTreeMap<u32, SlotRange> = known.clone();
    for (shard, slots) in listed {
        let last = known.get(&shard).map_or(slots.last, |known| known.last.min(slots.last));
        claims.insert(shard, SlotRange { first: slots.first, last });
    }
    claims
        .retain(|shard, slots| *shard != META_SHARD && slots.first <= slots.last && slots.last < SLOT_COUNT);
    let mut owned: BTreeMap<u32, SlotRange> = BTreeMap::new();
    let mut rest: Vec<SlotRange> = Vec::new();
    for (owner, slots) in runs(&claims) {
        match owner {
            Some(shard) if claims[&shard].first == slots.first => drop(owned.insert(shard, slots)),
            _ => rest.push(slots),
        }
    }
    // Ids are consecutive, so the missing ones come first.
    let end = claims.keys().last().map_or(1, |last| last + 1);
    for shard in 1.. {
        if owned.contains_key(&shard) {
            continue;
        }
        let slots = match rest.pop() {
            Some(slots) => slots,
            None if shard < end => take_slot(&mut owned),
            None => break,
        };
        owned.insert(shard, slots);
    }
    let info = |(id, slots): (u32, SlotRange)| {
        let has_first =
            |info: &&ShardInfo| info.slots.is_some_and(|old| (old.first..=old.last).contains(&slots.first));
        let parent = before.iter().find(has_first).cloned().unwrap_or_default();
        ShardInfo { id, slots: Some(slots), ..before.get(usize_of(id)).cloned().unwrap_or(parent) }
    };
    map.shards.truncate(1);
    map.shards.extend(owned.into_iter().map(info));
}

/// Returns all slots in order, grouped by the shard that claims them.
fn runs(claims: &BTreeMap<u32, SlotRange>) -> Vec<(Option<u32>, SlotRange)> {
    let mut owners = vec![None; usize::from(SLOT_COUNT)];
    for (shard, slots) in claims {
        owners[usize::from(slots.first)..=usize::from(slots.last)].fill(Some(*shard));
    }
    let mut first = 0;
    let runs = owners.chunk_by(|one, next| one == next).map(|run| {
        let last = first + (u16::try_from(run.len()).expect("at most all slots") - 1);
        let slots = SlotRange { first, last };
        first = last + 1;
        (run[0], slots)
    });
    runs.collect()
}

/// Takes the last slot of the largest shard.
fn take_slot(owned: &mut BTreeMap<u32, SlotRange>) -> SlotRange {
    let largest =
        owned.values_mut().max_by_key(|slots| slots.last - slots.first).expect("every slot has a shard");
    let last = largest.last;
    largest.last -= 1;
    SlotRange { first: last, last }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::topology::samples::founding;
    use crate::cluster::topology::sound;

    const LAST: u16 = SLOT_COUNT - 1;

    fn range(first: u16, last: u16) -> SlotRange {
        SlotRange { first, last }
    }

    /// Returns the slots of the user shards, if the map knows a single one.
    fn followed(known: &[(u32, SlotRange)]) -> Vec<(u16, u16)> {
        let mut map = founding();
        map.shards.truncate(2);
        map.shards[1].slots = Some(range(0, LAST));
        follow(&mut map, &known.iter().copied().collect());
        assert_eq!(sound::check(&map), Ok(()));
        map.shards[1..].iter().filter_map(|info| info.slots).map(|slots| (slots.first, slots.last)).collect()
    }

    #[test]
    fn a_map_that_is_up_to_date_stays_as_it_is() {
        let map = founding();
        let known = map.shards.iter().filter_map(|info| Some((info.id, info.slots?))).collect();
        for known in [known, BTreeMap::new()] {
            let mut followed = map.clone();
            follow(&mut followed, &known);
            assert_eq!(followed, map);
        }
    }

    #[test]
    fn any_number_of_splits_is_followed() {
        assert_eq!(followed(&[(1, range(0, 99)), (2, range(100, LAST))]), [(0, 99), (100, LAST)]);
        // Shard 1 was split twice, then shard 2.
        let known = [(1, range(0, 49)), (2, range(100, 199)), (3, range(50, 99)), (4, range(200, LAST))];
        assert_eq!(followed(&known), [(0, 49), (100, 199), (50, 99), (200, LAST)]);
    }

    #[test]
    fn replicas_from_before_a_split_do_not_claim_the_slots_of_the_child() {
        assert_eq!(followed(&[(1, range(0, LAST)), (2, range(100, LAST))]), [(0, 99), (100, LAST)]);
        // Shard 2 is lost, but the old replica of shard 1 still has its keys. Any slot will do for its id.
        let known = [(1, range(0, LAST)), (3, range(200, LAST))];
        assert_eq!(followed(&known), [(0, 199), (LAST, LAST), (200, LAST - 1)]);
        let known = [(1, range(0, LAST)), (2, range(100, 199))];
        assert_eq!(followed(&known), [(0, 99), (100, 199), (200, LAST)]);
    }

    #[test]
    fn slots_of_lost_shards_go_to_new_ones() {
        assert_eq!(followed(&[(1, range(0, 99))]), [(0, 99), (100, LAST)]);
        let known = [(1, range(0, 49)), (3, range(50, 99))];
        assert_eq!(followed(&known), [(0, 49), (100, LAST), (50, 99)]);
    }
}
