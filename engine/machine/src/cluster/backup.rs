//! The backup of a cluster, as its map records it. [`wire`] has the requests of a backup process.
//!
//! The record makes leaders keep their logs, and it fences earlier backup
//! processes: the epoch in which a process has registered is its **owner** number.

pub mod wire;

use net::map::{BackupRecord, ClusterMap, SettingChange};
use net::protocol::{Assignment, ClusterOp, Refusal};
use serde::{Deserialize, Serialize};

use super::topology::ChangeKind;

/// The name under which a registration is assigned.
pub const NAME: &str = "backup";
const OFF: &str = "off";
/// The prefix of a value that only changes the record of the present owner.
const UPDATE: &str = "update ";

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Mode {
    /// `ringkv backup run`.
    Continuous,
    /// `ringkv backup create`, while it runs.
    Once,
    /// The same after its end.
    Ended,
}

/// The last backup process of a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Registration {
    pub mode: Mode,
    /// Random ids of the backup, and of the process.
    pub backup: u64,
    pub process: u64,
    /// The last restorable instant when it was written, in milliseconds since 1970; 0 if there was none.
    pub restorable_ms: u64,
    /// A command waits for an instant after this time. The process then stores one even if the cluster is idle, and checks it.
    #[serde(default)]
    pub asked_ms: u64,
    /// The last instant whose objects the process has found in the store; `None` if its version, or that of the nodes, cannot say.
    #[serde(default)]
    pub checked_ms: Option<u64>,
}

impl Registration {
    pub fn new(mode: Mode, backup: u64, process: u64) -> Registration {
        Registration { mode, backup, process, restorable_ms: 0, asked_ms: 0, checked_ms: Some(0) }
    }

    /// Returns the registration in a map, and its owner number.
    pub fn of(map: &ClusterMap) -> Option<(Registration, u64)> {
        let record = map.settings.backup.as_ref()?;
        Some((serde_json::from_str(&record.registration).ok()?, record.owner))
    }

    /// Returns the owner number of the process for which leaders keep their logs.
    pub fn owner(map: &ClusterMap) -> Option<u64> {
        Registration::of(map).filter(|(it, _)| it.mode != Mode::Ended).map(|(_, owner)| owner)
    }

    /// Returns the request that stores a registration, or removes it.
    pub fn op(registration: Option<Registration>) -> ClusterOp {
        Assignment::new(NAME, registration.map_or_else(|| OFF.to_owned(), Registration::text)).op()
    }

    /// Returns a request that is refused like the registration, but changes nothing.
    pub fn trial(self) -> ClusterOp {
        Assignment { dry_run: true, ..Assignment::new(NAME, self.text()) }.op()
    }

    /// Returns the request that stores a new mode or instant, unless this process was fenced.
    pub fn update(self) -> ClusterOp {
        Assignment::new(NAME, format!("{UPDATE}{}", self.text())).op()
    }

    fn text(self) -> String {
        serde_json::to_string(&self).expect("plain data can be written")
    }
}

/// Returns the change of the map that an assignment of [`NAME`] causes, if any.
pub(super) fn change(map: &ClusterMap, value: &str) -> Result<Option<ChangeKind>, Refusal> {
    let entry = |record| Some(ChangeKind::Set(SettingChange::Backup(record)));
    if value == OFF {
        return Ok(entry(None).filter(|_| map.settings.backup.is_some()));
    }
    let update = value.strip_prefix(UPDATE);
    let Ok(mut new) = serde_json::from_str::<Registration>(update.unwrap_or(value)) else {
        return Err(Refusal::Invalid { why: "use `ringkv backup` to start or stop a backup".to_owned() });
    };
    let (known, owner) = Registration::of(map).unzip();
    // A backup to a new location may fail, and the last one is still there.
    new.restorable_ms = new.restorable_ms.max(known.map_or(0, |it| it.restorable_ms));
    if let Some((known, owner)) = known.zip(owner).filter(|(it, _)| it.process == new.process) {
        // The process and the commands that wait for it send updates at the same time.
        (new.asked_ms, new.checked_ms) =
            (new.asked_ms.max(known.asked_ms), new.checked_ms.max(known.checked_ms));
        return Ok(entry(Some(BackupRecord { owner, registration: new.text() })).filter(|_| known != new));
    }
    let why = match (known, new.mode) {
        _ if update.is_some() => return Ok(None),
        (Some(Registration { mode: Mode::Continuous, .. }), Mode::Once) => {
            "the cluster has a continuous backup; name an instant of it with `ringkv backup mark`, or end it with \
             `ringkv backup stop`"
        }
        (Some(Registration { mode: Mode::Continuous, backup, .. }), _) if backup != new.backup => {
            "the cluster has a continuous backup to another location; end that with `ringkv backup stop` first"
        }
        _ => return Ok(entry(Some(BackupRecord { owner: map.epoch + 1, registration: new.text() }))),
    };
    Err(Refusal::Conflict { why: why.to_owned() })
}

/// The state of the backup, as a node knows it. Only the leaders of shards hear from a running process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupStatus {
    pub mode: Mode,
    /// The last restorable instant, in milliseconds since 1970, and its age; `None` if the node knows of none.
    pub restorable_ms: Option<u64>,
    pub age_ms: Option<u64>,
}

impl BackupStatus {
    /// Returns `None` if the cluster has no backup. `reported` has owner numbers, each with the instant that it has reported.
    pub fn of(
        map: &ClusterMap,
        reported: impl Iterator<Item = (u64, u64)>,
        now_ms: u64,
    ) -> Option<BackupStatus> {
        let (registration, owner) = Registration::of(map)?;
        let reported = reported.filter(|(by, _)| *by == owner).map(|(_, ms)| ms);
        let restorable_ms = Some(reported.fold(registration.restorable_ms, u64::max)).filter(|ms| *ms > 0);
        // After a jump of the clocks, an instant in the future must not look fresh.
        let age_ms = restorable_ms.map(|ms| now_ms.abs_diff(ms));
        Some(BackupStatus { mode: registration.mode, restorable_ms, age_ms })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::level::FLOOR;
    use crate::cluster::settings;
    use crate::cluster::topology::Change;
    use crate::cluster::topology::samples::founding;

    fn process(mode: Mode, backup: u64, process: u64) -> Option<Registration> {
        Some(Registration { restorable_ms: 500, ..Registration::new(mode, backup, process) })
    }

    /// Returns the owner afterwards, counted from the first epoch.
    fn register(map: &mut ClusterMap, registration: Option<Registration>) -> Result<Option<u64>, String> {
        send(map, &Registration::op(registration))
    }

    fn send(map: &mut ClusterMap, op: &ClusterOp) -> Result<Option<u64>, String> {
        let ClusterOp::Set(request) = op else { panic!("an assignment") };
        if let Some(what) = settings::change(request, map, 3).map_err(|refusal| refusal.to_string())? {
            Change { epoch: map.epoch + 1, what }.apply(map).unwrap();
        }
        Ok(Registration::owner(map).map(|owner| owner - founding().epoch))
    }

    #[test]
    fn continuous_backup_gives_way_only_to_its_own_successor() {
        let map = &mut ClusterMap { level: FLOOR, ..founding() };
        assert_eq!(register(map, process(Mode::Continuous, 1, 10)), Ok(Some(1)));
        assert_eq!(register(map, process(Mode::Continuous, 1, 10)), Ok(Some(1)), "a retry");
        assert_eq!(register(map, process(Mode::Continuous, 1, 11)), Ok(Some(2)));
        assert!(register(map, process(Mode::Continuous, 2, 12)).unwrap_err().contains("another location"));
        assert!(register(map, process(Mode::Once, 1, 12)).unwrap_err().contains("backup mark"));
        let later =
            |id| Registration { restorable_ms: id, ..process(Mode::Continuous, 1, id - 600).unwrap() };
        assert_eq!([611, 610].map(|id| send(map, &later(id).update())), [Ok(Some(2)), Ok(Some(2))]);
        assert_eq!(Registration::of(map).unwrap().0, later(611), "the other process is fenced");
        assert_eq!(register(map, None), Ok(None));
        assert!(map.entries().is_empty());
    }

    #[test]
    fn ended_backup_keeps_no_log_but_has_an_age() {
        let map = &mut ClusterMap { level: FLOOR, ..founding() };
        let age = |map: &ClusterMap, reported| BackupStatus::of(map, [reported].into_iter(), 900)?.age_ms;
        assert_eq!(age(map, (0, 0)), None);
        assert_eq!(register(map, process(Mode::Once, 1, 10)), Ok(Some(1)));
        assert_eq!([age(map, (map.epoch, 800)), age(map, (map.epoch - 1, 800))], [Some(100), Some(400)]);
        assert_eq!(age(map, (map.epoch, 1600)), Some(700));
        assert_eq!(register(map, process(Mode::Ended, 1, 10)), Ok(None));
        assert_eq!(age(map, (0, 0)), Some(400));
    }
}
