use super::*;

const NONE: Evidence = Evidence {
    is_lone_founder: false,
    is_copy: false,
    is_outdated: false,
    has_caught_up: false,
    was_called: true,
};

fn card(node: u64, ids: &[u64], epoch: u64, members: &[u64]) -> Card {
    let members = members.iter().map(|node| (*node, String::new())).collect();
    Card { node, ids: ids.iter().copied().collect(), epoch, members, ..Card::default() }
}

fn settled_at(settled_ms: u64, card: Card) -> Card {
    Card { history: History { settled_ms, ..History::default() }, ..card }
}

#[test]
fn only_a_recovery_of_this_cluster_supersedes_it() {
    let (own, timeline) = (card(1, &[10], 5, &[1, 2, 3]), Timeline::FIRST.next(7));
    let recovered = Card { timeline, ..card(3, &[10, timeline.0], 6, &[1, 2, 3]) };
    let superseded = Verdict::Superseded(Superseded::Recovered { witness: 3, timeline });
    assert_eq!(judge(&own, &recovered, NONE), superseded);
    assert_eq!(judge(&recovered, &own, NONE), Verdict::Foreign);
    assert_eq!(judge(&own, &Card { ids: [99].into(), ..recovered.clone() }, NONE), Verdict::Foreign);
    assert_eq!(judge(&own, &recovered, Evidence { was_called: false, ..NONE }), Verdict::Foreign);
    let history = History { undone: [timeline].into(), ..History::default() };
    assert_eq!(judge(&Card { history, ..own }, &recovered, NONE), Verdict::Foreign);

    let apart = Card { timeline: Timeline::FIRST.next(8).next(9), ..card(2, &[10], 7, &[1, 2, 3]) };
    assert_eq!(judge(&recovered, &apart, NONE), Verdict::Foreign);
}

#[test]
fn only_an_older_cluster_claims_a_lone_founder() {
    let (own, lone) = (settled_at(200, card(1, &[11], 2, &[1])), Evidence { is_lone_founder: true, ..NONE });
    let other = |settled_ms| settled_at(settled_ms, card(2, &[10], 9, &[1, 2, 3]));
    assert_eq!(judge(&own, &other(100), lone), Verdict::Superseded(Superseded::Claimed { witness: 2 }));
    assert_eq!(judge(&own, &other(300), lone), Verdict::Foreign);
    assert_eq!(judge(&own, &other(100), NONE), Verdict::Foreign);
    assert_eq!(judge(&settled_at(200, card(1, &[11], 4, &[1, 4])), &other(100), lone), Verdict::Foreign);
}

#[test]
fn single_node_that_has_forgotten_its_members_is_set_back() {
    let (own, joined) = (card(1, &[10], 5, &[1]), card(2, &[10], 6, &[1, 2]));
    let sure = Evidence { has_caught_up: true, ..NONE };
    assert_eq!(judge(&own, &joined, sure), Verdict::Superseded(Superseded::SetBack { witness: 2 }));
    assert_eq!(judge(&own, &joined, NONE), Verdict::Behind, "its log may have the change");
    assert_eq!(judge(&own, &Card { epoch: 4, ..joined }, sure), Verdict::Member, "node 2 was removed");
}

#[test]
fn old_copy_of_an_only_replica_is_set_back() {
    let own = Card { alone: [1].into(), ..card(1, &[10], 5, &[1, 2]) };
    let (theirs, old) = (card(2, &[10], 6, &[1, 2]), Evidence { is_outdated: true, ..NONE });
    assert_eq!(judge(&own, &theirs, old), Verdict::Superseded(Superseded::SetBack { witness: 2 }));
    assert_eq!(judge(&own, &theirs, Evidence { is_copy: true, ..NONE }), Verdict::Member, "it was moved");
    assert_eq!(judge(&own, &Card { alone: [1].into(), ..theirs }, old), Verdict::Member);
}

#[test]
fn only_a_copy_is_set_back_by_later_voters() {
    let own = card(1, &[10], 5, &[1, 2]);
    let theirs = Card { has_later_voters: true, ..card(2, &[10], 5, &[1, 2]) };
    for old in [Evidence { is_copy: true, ..NONE }, Evidence { is_outdated: true, ..NONE }] {
        assert_eq!(judge(&own, &theirs, old), Verdict::Superseded(Superseded::SetBack { witness: 2 }));
    }
    assert_eq!(judge(&own, &theirs, NONE), Verdict::Member);
}

#[test]
fn sole_voter_awaits_the_members_of_the_newest_map() {
    let own = card(1, &[10], 5, &[1, 2, 3]);
    assert!(awaited(&own, &BTreeMap::new()).is_empty(), "its replicas need other voters anyway");
    let own = Card { sole: [(1, 9)].into(), ..own };
    let mut cards = BTreeMap::from([((5, false), card(5, &[99], 8, &[1, 5]))]);
    assert_eq!(awaited(&own, &cards), [2, 3]);
    // Node 4 has replaced node 3. Its own call does not answer the question.
    cards.insert((4, false), card(4, &[10], 7, &[1, 2, 4]));
    cards.insert((2, true), card(2, &[10], 5, &[1, 2, 3]));
    assert_eq!(awaited(&own, &cards), [4]);
}
