//! Scripts that write nothing.

use super::*;

#[test]
fn script_that_only_reads_waits_for_a_majority_and_needs_no_entry() {
    let mut scene = Scene::new();
    scene.plain(&["SET", "n", "7"]);
    let log_end = scene.log_end();
    assert_eq!(scene.call(eval(READ)), [Value::bulk("7")]);
    scene.cluster.cut.push(scene.leader);
    let id = scene.ask(eval(READ));
    assert_eq!(scene.run_all(), 1);
    assert_eq!(scene.answer(id), None);
    scene.cluster.cut.clear();
    scene.cluster.pass(200);
    assert_eq!(scene.replies(id), [Value::bulk("7")]);
    assert_eq!(scene.log_end(), log_end);
}

#[test]
fn deposed_leader_refuses_a_script_that_it_has_run() {
    let mut scene = Scene::new();
    scene.cluster.cut.push(scene.leader);
    let id = scene.ask(eval(READ));
    assert_eq!(scene.run_all(), 1);
    scene.cluster.pass(1_500);
    assert!(matches!(scene.answer(id), Some(Err(Refusal::NotLeader { .. }))));
}

#[test]
fn unconfirmed_replies_hold_further_scripts_back() {
    let mut scene = Scene::new();
    scene.cluster.cut.push(scene.leader);
    let long = scene.ask(eval("return string.rep('x', 10000)"));
    assert_eq!(scene.run_all(), 1);
    let next = scene.ask(eval(READ));
    assert_eq!(scene.run_all(), 0);
    scene.cluster.cut.clear();
    scene.cluster.pass(200);
    assert_eq!(scene.run_all(), 1);
    assert_eq!([long, next].map(|id| scene.replies(id).len()), [1, 1]);
}
