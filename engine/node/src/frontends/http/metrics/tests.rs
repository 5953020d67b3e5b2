//! Compares the list in `docs/metrics.md` with the metrics that a node renders.

use std::{env, fs};

use super::*;
use crate::driver::Protocol;
use crate::driver::meter::{Meter, Operation, PerCore};

/// The page's list begins after this line, and goes to its end.
const MARK: &str = "<!-- The rest of this page is generated: RINGKV_REWRITE=1 tools/test metrics_page -->\n";

/// Renders a node with one of everything.
fn everything() -> String {
    let shard = ShardStatus {
        shard: 1,
        role: "leader".to_owned(),
        leader: 1,
        term: 1,
        last_index: 1,
        committed: 1,
        flushed: 1,
        applied: 1,
        applied_durable: 1,
        first_index: 1,
        members: vec![1],
        asleep: false,
        halted: false,
        damaged: false,
        differing: Vec::new(),
    };
    let core = CoreStatus { shards: vec![shard], ..CoreStatus::default() };
    let facts = NodeFacts { expiry_s: Some((1, 1)), ..NodeFacts::default() };
    let (requests, meters) = (Requests::default(), PerCore::<Meter>::default());
    requests.record("/get", 200, Duration::ZERO);
    meters.add().record(Protocol::Redis, Operation::Get, 1, None);
    render(&facts, &[core], &[(1, StoreStats::default())].into(), &requests)
        + &render_cpu(&Cpu { loops: [(0, Default::default())].into(), ..Cpu::default() })
        + &render_client_memory(0, 0)
        + &render_slowed(&SlowedWrites::default())
        + &render_backlog(&Backlog::default())
        + &render_backup(None)
        + &render_locks(&[ShardLocks::default()])
        + &render_links(&[Link { node: 2, reachable: true, relay: None }], 1)
        + &render_values(&ValueFileStats::default())
        + &render_clients(&meters.totals(), &[ShardLoad::default()])
}

/// Returns a table with one row for each family, ordered by name.
fn table_of(text: &str) -> String {
    let row = |family: &str| {
        let mut lines = family.lines();
        let (name, help) = lines.next().and_then(|line| line.split_once(' ')).expect("a name and its help");
        let kind = lines.next().and_then(|line| line.rsplit(' ').next()).expect("a type");
        let sample = lines.next().unwrap_or_else(|| panic!("`everything` has no sample of {name}"));
        let pairs = sample.split_once('{').map_or("", |(_, pairs)| pairs).split(',');
        let labels = pairs.filter_map(|pair| pair.split_once('=')).filter(|(label, _)| *label != "le");
        let labels: Vec<String> = labels.map(|(label, _)| format!("`{label}`")).collect();
        format!("| `{name}` | {kind} | {} | {help} |\n", labels.join(", "))
    };
    let mut rows: Vec<String> = text.split("# HELP ").skip(1).map(row).collect();
    rows.sort_unstable();
    format!("\n| metric | type | labels | meaning |\n|---|---|---|---|\n{}", rows.concat())
}

#[test]
fn backlog_is_in_seconds_and_names_the_causes() {
    let text =
        render_backlog(&Backlog { ms: 2_500, behind_ms: Some(2_500), slowed_by: ["apply".into()].into() });
    for line in [
        "ringkv_backlog_seconds 2.5",
        "ringkv_behind 1",
        "ringkv_slowing_writes{cause=\"apply\"} 1",
        "ringkv_slowing_writes{cause=\"expiry\"} 0",
    ] {
        assert!(text.lines().any(|it| it == line), "{text}");
    }
}

#[test]
fn backup_has_one_mode_and_an_instant_in_seconds() {
    let values = |backup: Option<BackupStatus>| {
        let text = render_backup(backup);
        let samples = text.lines().filter(|line| !line.starts_with('#'));
        Vec::from_iter(samples.filter_map(|line| line.rsplit(' ').next())).join(" ")
    };
    assert_eq!(values(None), "0 0 0 0");
    let backup = BackupStatus { mode: Mode::Continuous, restorable_ms: Some(2_500), age_ms: Some(1) };
    assert_eq!(values(Some(backup)), "1 0 0 2.5");
}

#[test]
fn metrics_page_lists_all_metrics() {
    let path = "../../docs/metrics.md";
    let read = || fs::read_to_string(path).expect("the page is in the repository");
    let page = read();
    let (written, _) = page.split_once(MARK).expect("the page marks its generated part");
    let current = format!("{written}{MARK}{}", table_of(&everything()));
    if env::var_os("RINGKV_REWRITE").is_some() {
        fs::write(path, &current).expect("the file is writable");
    }
    assert!(read() == current, "docs/metrics.md is outdated; run RINGKV_REWRITE=1 tools/test metrics_page");
}
