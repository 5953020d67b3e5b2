//! Checks value files: every pointer leads to its value, and an idle node keeps no more files than the limit allows.
//!
//! Engines find most violations deep inside calls of the shipped code. They [report](report) them and continue with the
//! correct value, and the run ends after the current event.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::sync::Arc;

use raft::testing::checker::Violation;

use super::super::files::Names;
use super::super::plan::Values;
use super::super::store::{Item, SimEngine};
use super::Verdict;
use crate::store::values::{Extent, FileId};

/// The properties.
pub(crate) const LOGGED: &str = "a logged value is durable at its place";
pub const EXISTS: &str = "a value file exists while it is needed";
pub(crate) const INTACT: &str = "a value in a file has its checksum";
pub const CURRENT: &str = "a pointer leads to the value of its key";
pub(crate) const COLLECTED: &str = "an idle node frees its garbage";

thread_local! {
    static FOUND: RefCell<Option<Violation>> = const { RefCell::new(None) };
}

/// Records a violation, unless there is an earlier one.
pub fn report(property: &'static str, detail: String) {
    FOUND.with_borrow_mut(|found| {
        found.get_or_insert(Violation { property, detail });
    });
}

/// Takes the violation that was reported in this thread, if any.
pub fn verdict() -> Verdict {
    FOUND.take().map_or(Ok(()), Err)
}

/// Reads and verifies an extent. `user` says what needs it.
pub fn read(names: &Names, extent: Extent, user: &str) -> Option<Vec<u8>> {
    let data = names.get(&extent.file).map(|name| name.read(extent));
    match data {
        Some(data) if extent.is_intact(&data) => return Some(data),
        Some(_) => report(INTACT, format!("{user} finds other bytes at {extent:?}")),
        None => report(EXISTS, format!("{user} finds no file for {extent:?}")),
    }
    None
}

/// Checks that the pointer of an item, if it has one, leads to its value.
pub fn check(names: &Names, key: &[u8], item: &Item, user: &str) {
    // A renounced value is in no file.
    let Some(pointer) = item.pointer(key).filter(|it| it.extent.file != FileId::NONE) else { return };
    let Some(data) = read(names, pointer.extent, user) else { return };
    if item.value.strip_prefix(pointer.head) != Some(&data) {
        let key = key.escape_ascii();
        report(CURRENT, format!("{user} finds another value of {key} at {:?}", pointer.extent));
    }
}

/// A file, as the pointers of all replicas of a node use it.
#[derive(Default)]
struct Use {
    bytes: u64,
    live_bytes: u64,
    links: u64,
    replicas: u64,
}

/// Returns the garbage that the replicas of an idle node should not have. It trusts no ledger.
pub fn garbage(engines: &[Arc<SimEngine>], settings: &Values) -> Option<String> {
    let mut files = BTreeMap::<FileId, Use>::new();
    for engine in engines {
        let mut live = BTreeMap::<FileId, u64>::new();
        for extent in engine.extents() {
            *live.entry(extent.file).or_default() += u64::from(extent.bytes);
        }
        for (id, bytes, links) in engine.files() {
            let Some(live_bytes) = live.get(&id) else {
                return Some(format!("no pointer needs its name of {id:?}"));
            };
            let file = files.entry(id).or_insert(Use { bytes, links, ..Use::default() });
            file.live_bytes += live_bytes;
            file.replicas += 1;
        }
    }
    // Emptying a file frees nothing while the log or a snapshot has it.
    files.retain(|_, file| file.links == file.replicas);
    let is_over = |bytes: u64, live_bytes: u64| bytes * 100 > live_bytes * settings.space_percent;
    let bytes = files.values().map(|file| file.bytes).sum();
    let live_bytes = files.values().map(|file| file.live_bytes).sum();
    let is_sparse = |file: &Use| {
        is_over(file.bytes, file.live_bytes) && file.bytes >= file.live_bytes + settings.file_bytes
    };
    (is_over(bytes, live_bytes) && files.values().any(is_sparse))
        .then(|| format!("its value files have {bytes} bytes for {live_bytes} bytes of values"))
}
