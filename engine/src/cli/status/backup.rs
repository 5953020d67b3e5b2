//! The age of the cluster's backup. A late backup is no fault, because runbooks wait for the exit code of the status.

use engine_node::cluster::backup::{BackupStatus, Mode};
use serde::Deserialize;
use serde_json::{Value, json};

use super::{Report, field};
use crate::cli::backup::time::instant;
use crate::cli::text::span;

/// Ages above which a continuous backup and any other one are late, as in the alerts and on the status page.
const CONTINUOUS_AGE_MS_MAX: u64 = 5 * 60_000;
const AGE_MS_MAX: u64 = 2 * 86_400_000;

impl Report {
    /// Returns null if the cluster has no backup.
    pub(super) fn backup_json(&self) -> Value {
        let Some(backup) = self.backup() else { return Value::Null };
        let mut document = json!(backup);
        document["late"] = is_late(backup).into();
        document
    }

    /// Describes the backup, unless no node can say whether there is one.
    pub(super) fn backup_line(&self) -> Option<String> {
        let Some(backup) = self.backup() else {
            let is_known =
                self.nodes.values().flat_map(|(_, status)| status).any(|it| it.get("backup").is_some());
            return is_known.then(|| "the cluster has no backup; see docs/backup.md".to_owned());
        };
        let (name, alert) = match backup.mode {
            Mode::Continuous => ("continuous backup", "ringkvbackupbehind"),
            Mode::Once => ("unfinished backup", "ringkvbackupold"),
            Mode::Ended => ("backup", "ringkvbackupold"),
        };
        let Some((ms, age_ms)) = backup.restorable_ms.zip(backup.age_ms) else {
            return Some(format!("{name}: nothing is restorable yet"));
        };
        let line = format!("{name}: the last restorable instant is {} old ({})", span(age_ms), instant(ms));
        Some(if is_late(backup) { format!("{line}; see docs/monitoring.md#{alert}") } else { line })
    }

    /// Returns the mode in the newest map, and the newest instant of all nodes: only leaders hear from a running backup.
    fn backup(&self) -> Option<BackupStatus> {
        let statuses = self.nodes.values().filter_map(|(_, status)| status.as_ref().ok());
        // Nodes of earlier releases lack the field.
        let statuses = Vec::from_iter(statuses.filter(|status| status.get("backup").is_some()));
        let mode = backup_of(statuses.iter().copied().max_by_key(|status| field(status, "epoch"))?)?.mode;
        let newest = statuses.into_iter().filter_map(backup_of).max_by_key(|it| it.restorable_ms)?;
        Some(BackupStatus { mode, ..newest })
    }
}

fn backup_of(status: &Value) -> Option<BackupStatus> {
    BackupStatus::deserialize(&status["backup"]).ok()
}

fn is_late(backup: BackupStatus) -> bool {
    let age_ms_max = if backup.mode == Mode::Continuous { CONTINUOUS_AGE_MS_MAX } else { AGE_MS_MAX };
    backup.age_ms.is_some_and(|ms| ms > age_ms_max)
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW_MS: u64 = 10 * 86_400_000;

    fn node(epoch: u64, mode: Mode, age_s: Option<u64>) -> Value {
        let age_ms = age_s.map(|seconds| seconds * 1_000);
        let backup = BackupStatus { mode, restorable_ms: age_ms.map(|ms| NOW_MS - ms), age_ms };
        json!({"epoch": epoch, "backup": backup})
    }

    fn report(statuses: Vec<Value>) -> Report {
        let nodes = statuses.into_iter().map(|status| (String::new(), Ok(status)));
        Report::new(Vec::new(), (1..).zip(nodes).collect())
    }

    #[test]
    fn newest_instant_of_all_nodes_counts() {
        let nodes = [(2, None), (1, Some(3)), (2, Some(900))];
        let mut statuses = Vec::from(nodes.map(|(epoch, age_s)| node(epoch, Mode::Continuous, age_s)));
        statuses.push(json!({"epoch": 3}));
        let report = report(statuses);
        assert_eq!(
            report.backup_line().unwrap(),
            "continuous backup: the last restorable instant is 3 s old (1970-01-10T23:59:57.000Z)"
        );
        assert_eq!(
            report.json()["backup"],
            json!({"mode": "continuous", "restorable_ms": NOW_MS - 3_000, "age_ms": 3_000, "late": false})
        );
    }

    #[test]
    fn missing_backup_is_named() {
        let report = report(vec![json!({"epoch": 2, "backup": null}), node(1, Mode::Continuous, Some(3))]);
        assert!(report.backup_line().unwrap().contains("no backup") && report.backup_json().is_null());
    }

    #[test]
    fn late_backup_is_named_but_no_fault() {
        for (mode, age_s, part, late) in [
            (Mode::Continuous, None, "nothing is restorable yet", false),
            (Mode::Continuous, Some(301), "#ringkvbackupbehind", true),
            (Mode::Ended, Some(86_400), "24 h old", false),
            (Mode::Once, Some(3 * 86_400), "#ringkvbackupold", true),
        ] {
            let report = report(vec![node(1, mode, age_s)]);
            let line = report.backup_line().unwrap();
            assert!(line.contains(part) && report.is_well(), "{line}");
            assert_eq!(report.backup_json()["late"], late, "{line}");
        }
    }
}
