use super::*;

fn map(epoch: u64, users: &[(&str, u64)]) -> ClusterMap {
    let user = |(name, created): &(&str, u64)| {
        ((*name).to_owned(), UserInfo { created: *created, rules: "on".to_owned() })
    };
    let (users, settings) = net::map::Settings::split(users.iter().map(user).collect());
    ClusterMap { epoch, users: Arc::new(users), settings: Arc::new(settings), ..ClusterMap::default() }
}

/// Returns a node that starts with the users of a map.
fn start(map: &ClusterMap) -> (UserWatch, Guard) {
    let guard = Guard::new(Protection::None);
    guard.follow(map);
    (UserWatch::new(Protection::None, map), guard)
}

#[test]
fn only_new_users_revoke_nothing() {
    let before = map(5, &[("app", 2)]).users;
    assert!(!revokes(&before, &before) && !revokes(&before, &map(6, &[("app", 2), ("new", 3)]).users));
    for after in [&[][..], &[("app", 4)], &[("app", 2), (DEFAULT, 0)]] {
        assert!(revokes(&before, &map(6, after).users), "{after:?}");
    }
}

#[test]
fn open_cluster_needs_no_confirmation() {
    for open in [map(5, &[]), map(5, &[(":split-bytes", 0)])] {
        let (mut watch, guard) = start(&open);
        assert_eq!(watch.step(&guard, &open, false, 0).ask_ms, None);
        doubt(&guard, Protection::None, &open);
        assert!(guard.is_current(|| 1 << 40) && guard.is_confirmed());
    }
}

#[test]
fn removed_user_is_refused_before_the_users_are_current() {
    let (old, new) = (map(5, &[("app", 2), ("gone", 3)]), map(6, &[("app", 2)]));
    let (mut watch, guard) = start(&old);
    let validity = guard.validity();
    assert_eq!(watch.step(&guard, &old, true, 0).ask_ms, Some(ASK_MS_MAX));
    watch.on_answer(6);
    // The leader has answered, so the time limit no longer counts.
    assert_eq!(watch.step(&guard, &old, true, 9_000), Next { ask_ms: None, pause_ms: LOOK_MS });
    assert_eq!(watch.step(&guard, &new, true, 9_010).pause_ms, REFUSE_MS);
    assert!(!guard.is_current(|| 9_010) && guard.validity().is_none() && guard.user(b"gone").is_none());
    watch.step(&guard, &new, true, 9_310);
    assert!(guard.is_current(|| 9_310) && guard.validity() > validity);
}

#[test]
fn standstill_and_lost_contact_need_a_new_answer() {
    let map = map(5, &[("app", 2)]);
    let (mut watch, guard) = start(&map);
    watch.step(&guard, &map, true, 0);
    watch.on_answer(5);
    watch.step(&guard, &map, true, 10);
    assert_eq!(watch.step(&guard, &map, true, 210).ask_ms, None);
    assert_eq!(watch.step(&guard, &map, true, 210 + CURRENT_MS).ask_ms, Some(ASK_MS_MAX));
    watch.on_answer(5);
    watch.step(&guard, &map, false, 3_000);
    assert_eq!(watch.step(&guard, &map, true, 3_010).ask_ms, Some(ASK_MS_MAX));
    assert!(!guard.is_current(|| 3_010));
}

#[test]
fn only_known_users_become_current_without_a_leader() {
    let map = map(5, &[("app", 2)]);
    let (watch, guard) = start(&map);
    let without_disk = (UserWatch::new(Protection::None, &map), Guard::new(Protection::None));
    for ((mut watch, guard), knows_users) in [((watch, guard), true), (without_disk, false)] {
        for now_ms in [0, LEADER_WAIT_MS_MAX - 1] {
            assert!(watch.step(&guard, &map, true, now_ms).ask_ms.is_some());
        }
        watch.step(&guard, &map, true, LEADER_WAIT_MS_MAX);
        assert_eq!(guard.is_current(|| LEADER_WAIT_MS_MAX), knows_users);
    }
}

#[test]
fn starting_node_accepts_no_login_without_the_leader() {
    let (old, new) = (map(5, &[("app", 2), ("gone", 3)]), map(6, &[("app", 2)]));
    let (mut watch, guard) = start(&old);
    for now_ms in (0..10).map(|second| second * 1_000) {
        assert!(watch.step(&guard, &old, true, now_ms).ask_ms.is_some() && !guard.is_confirmed());
    }
    assert!(guard.is_current(|| 9_000), "it executes the requests that other nodes forward");
    watch.on_answer(6);
    watch.step(&guard, &old, true, 9_010);
    assert!(!guard.is_confirmed());
    watch.step(&guard, &new, true, 9_020);
    assert!(guard.is_confirmed() && guard.user(b"gone").is_none());
}
