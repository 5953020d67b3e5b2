//! Cases that take longer than a run of the simulator, which tests all others.

use bytes::Bytes;
use engine_core::core::views::Position;
use engine_machine::cluster::topology::samples::founding;
use engine_machine::machine::ScanPosition;
use net::map::SlotRange;

use super::*;
use crate::catalog::Catalog;
use crate::header::Base;
use crate::names::BaseName;

/// Returns the shipper of one shard whose base has this age, in a cluster without writes.
fn shipper(parents: Vec<(u32, u64)>, age_ms: u64) -> Shipper {
    let name = BaseName { sequence: 1, owner: 1, number: 1 };
    let chain =
        Chain { base: Base { name, index: 1, parts: 1, bytes: 1, wall_ms: 0, log_bytes: 0 }, parents };
    let shards = vec![Shard { last: Some(5), chain: Some(chain), ..Shard::default() }];
    let last = Some(Header { shards, ..Header::default() });
    let start = Start { owner: 1, map: founding(), sequence: 1, follows: 0, last, restorable_ms: age_ms };
    Shipper::new(Settings::STANDARD, start, 0)
}

#[test]
fn child_gets_its_own_base_soon() {
    let is_renewed = |parents, age_ms| {
        let effects = shipper(parents, age_ms).settle(0);
        effects.iter().any(|it| matches!(it, Effect::Call(Call { id: CallId::Base(_), .. })))
    };
    let soon_ms = Settings::STANDARD.renewal_ms.0;
    assert!(is_renewed(vec![(2, 3)], soon_ms));
    assert!(!is_renewed(vec![(2, 3)], soon_ms - 1) && !is_renewed(Vec::new(), soon_ms));
}

#[test]
fn larger_cluster_renews_more_bases_at_once() {
    let renewals = |nodes: usize| {
        let mut shipper = shipper(Vec::new(), Settings::STANDARD.renewal_ms.1);
        let (node, info) = (shipper.map.nodes[0].clone(), shipper.map.shards[1].clone());
        shipper.map.nodes = vec![node; nodes];
        shipper.map.shards = (0..=20).map(|id| net::map::ShardInfo { id, ..info.clone() }).collect();
        shipper.header.shards = vec![shipper.header.shards[0].clone(); 20];
        shipper.tails = (0..20).map(|_| Tail::after(Some(5))).collect();
        (0..20).for_each(|now| drop(shipper.settle(now)));
        shipper.jobs.len()
    };
    assert_eq!([3, 12, 90].map(renewals), [1, 4, 10]);
}

#[test]
fn rate_also_holds_between_small_bases() {
    let mut shipper = shipper(Vec::new(), Settings::STANDARD.renewal_ms.1);
    shipper.settings.base_bytes_per_s = Some(1000);
    shipper.header.shards.push(Shard { last: Some(5), ..Shard::default() });
    shipper.tails.push(Tail::after(Some(5)));
    let has_base = |effects: Vec<Effect>| {
        effects.iter().any(|it| matches!(it, Effect::Call(Call { id: CallId::Base(_), .. })))
    };
    assert!(has_base(shipper.settle(0)));
    let start = ScanPosition { slot: 0, key: Bytes::new() };
    let next = Some(Position { node: 1, shard: 2, view: 1, last_slot: 0, namespace: 0, start }.wire());
    shipper.on_reply(CallId::Base(1), Ok(Answer::Scan { items: Vec::new(), next, freshness: None }), 0);
    let rows = vec![("k".into(), vec![0; 1991].into())];
    shipper.on_reply(CallId::Base(1), Ok(Told::Rows { rows, index: 5, more: false }.answer()), 0);
    shipper.on_stored(PutId::Part(1));
    assert_eq!([1999, 2000].map(|now| has_base(shipper.settle(now))), [false, true]);
}

#[test]
fn view_stays_in_use_while_uploads_delay_its_next_page() {
    let mut shipper = shipper(Vec::new(), Settings::STANDARD.renewal_ms.1);
    shipper.settings.part_bytes = 1;
    let asks_view = |shipper: &mut Shipper, now| {
        shipper.settle(now).into_iter().find_map(|effect| match effect {
            Effect::Call(Call { id, route: Route::Node(1), op: Op::Scan { limit: 1.., .. } }) => Some(id),
            _ => None,
        })
    };
    assert_eq!(asks_view(&mut shipper, 0), None);
    let start = ScanPosition { slot: 0, key: Bytes::new() };
    let next = Some(Position { node: 1, shard: 1, view: 1, last_slot: 0, namespace: 0, start }.wire());
    shipper.on_reply(CallId::Base(1), Ok(Answer::Scan { items: Vec::new(), next, freshness: None }), 0);
    for now in [0, 10] {
        assert_eq!(asks_view(&mut shipper, now), Some(CallId::Base(1)));
        let rows = vec![("k".into(), "v".into())];
        shipper.on_reply(CallId::Base(1), Ok(Told::Rows { rows, index: 5, more: true }.answer()), now);
    }
    let asked = [2000, 2010, 2020, 4010].map(|now| asks_view(&mut shipper, now));
    assert_eq!(asked, [None, Some(CallId::Close), None, Some(CallId::Close)]);
    shipper.on_stored(PutId::Part(1));
    assert_eq!(asks_view(&mut shipper, 4020), Some(CallId::Base(1)));
}

#[test]
fn listed_times_are_near_a_cut_after_a_long_outage_of_the_store() {
    for (hours, is_continuous) in [(1, true), (12, false)] {
        let (mut shipper, mut names, mut times) = (shipper(Vec::new(), 1), Vec::new(), Vec::new());
        let end_ms = hours * 3_600_000;
        for wall_ms in (1000..=end_ms).step_by(1000) {
            shipper.add_cut(cut(wall_ms, 5), wall_ms);
            assert!(shipper.cuts.len() <= CUTS_MAX);
        }
        while !shipper.cuts.is_empty() {
            let puts = shipper.settle(end_ms).into_iter().filter_map(|effect| match effect {
                Effect::Put { id, object } => Some((id, object)),
                _ => None,
            });
            let [(id, Object { name, sections })] =
                <[_; 1]>::try_from(Vec::from_iter(puts)).expect("it is due");
            let Section::Header(header) = &sections[0].1 else { panic!("{name} has no header") };
            times.extend(header.cuts.iter().map(|cut| cut.wall_ms));
            names.push((name, 0));
            shipper.on_stored(id);
        }
        let intervals = Catalog::of(names).intervals();
        assert_eq!(intervals == [1000..=end_ms], is_continuous);
        for pair in times.windows(2) {
            let is_listed = intervals.iter().any(|it| it.contains(&(pair[1] - 1)));
            assert_eq!(is_listed, pair[1] - pair[0] <= PAUSE_MS_MAX, "{pair:?}");
        }
    }
}

fn cut(wall_ms: u64, index: u64) -> Cut {
    Cut { wall_ms, shards: vec![(index, SlotRange { first: 0, last: 16383 })] }
}

/// Gives a shipper a cut in each of these seconds, and returns the number of objects that it stores.
fn idle(shipper: &mut Shipper, seconds: std::ops::Range<u64>) -> usize {
    let mut objects = 0;
    for now in seconds.map(|second| second * 1000) {
        shipper.add_cut(cut(now, 5), now);
        for effect in shipper.settle(now) {
            if let Effect::Put { id, .. } = effect {
                shipper.on_stored(id);
                objects += 1;
            }
        }
    }
    objects
}

#[test]
fn idle_cluster_gets_two_objects_a_minute_unless_a_command_waits() {
    let mut shipper = shipper(Vec::new(), 1);
    assert_eq!(idle(&mut shipper, 1..2), 1);
    assert_eq!(idle(&mut shipper, 2..602), 17);
    shipper.asked_ms = 603_000;
    assert_eq!([602..610, 610..630].map(|seconds| idle(&mut shipper, seconds)), [2, 0]);
}

#[test]
fn other_history_is_noticed_by_the_anchor_or_by_a_lower_cut() {
    let is_refused =
        |effects: &[Effect]| effects.iter().any(|it| matches!(it, Effect::Notice(Notice::OtherHistory(1))));
    for (data, is_other) in [("ours", false), ("theirs", true)] {
        let mut shipper = shipper(Vec::new(), 1);
        shipper.header.shards[0].anchor = Some((4, crc32c::crc32c(b"ours")));
        assert_eq!(idle(&mut shipper, 1..3), 0, "a cut must wait for the comparison");
        let (term, kind, checksum) = (raft::Term(1), EntryKind::Normal, raft::Checksum::UNKNOWN);
        let entries = Some(vec![Entry { term, index: raft::Index(4), kind, data: data.into(), checksum }]);
        shipper.on_reply(CallId::Log(1), Ok(Told::Log { entries, committed: 5, epoch: 0 }.answer()), 2000);
        let effects = shipper.settle(2000);
        let is_stored = effects.iter().any(|it| matches!(it, Effect::Put { .. }));
        assert_eq!((is_refused(&effects), is_stored), (is_other, !is_other));
    }
    let mut shipper = shipper(Vec::new(), 1);
    shipper.settle(0);
    shipper.add_cut(cut(1000, 4), 1000);
    assert!(is_refused(&shipper.settle(1000)));
}
