//! The limits of the control groups of this process, in versions 1 and 2. Containers and systemd units set them, and
//! `/proc/meminfo` and the CPU affinity do not show them.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

/// The lowest limits of the process's groups and their ancestors. `None` means no limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Limits {
    /// Memory at which the kernel ends or throttles the process.
    pub memory_bytes: Option<u64>,
    /// CPU time, in thousandths of one CPU.
    pub cpu_millis: Option<u64>,
}

/// Version 1 shows "no limit" as a number just below 2^63.
const UNLIMITED: u64 = 1 << 62;

impl Limits {
    /// Reads the limits of this process.
    pub fn read() -> Limits {
        let groups = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
        Limits::read_in(Path::new("/sys/fs/cgroup"), &groups)
    }

    fn read_in(root: &Path, groups: &str) -> Limits {
        let (mut memory, mut cpu) = (Vec::new(), Vec::new());
        for group in directories(root, groups, &["memory", "cpu"]) {
            let number = |file: &str, word: usize| {
                let text = fs::read_to_string(group.join(file)).ok()?;
                text.split_whitespace().nth(word)?.parse::<u64>().ok().filter(|it| *it < UNLIMITED)
            };
            let share =
                |quota: Option<u64>, period: Option<u64>| quota?.saturating_mul(1000).checked_div(period?);
            memory.extend(["memory.max", "memory.high", "memory.limit_in_bytes"].map(|it| number(it, 0)));
            cpu.push(share(number("cpu.max", 0), number("cpu.max", 1)));
            cpu.push(share(number("cpu.cfs_quota_us", 0), number("cpu.cfs_period_us", 0)));
        }
        Limits {
            memory_bytes: memory.into_iter().flatten().min(),
            cpu_millis: cpu.into_iter().flatten().min(),
        }
    }
}

/// Returns the microseconds for which a CPU limit has stopped the process's group, or one of its ancestors.
pub fn throttled_us() -> u64 {
    static FILES: LazyLock<Vec<PathBuf>> = LazyLock::new(|| {
        cpu_stat_files(
            Path::new("/sys/fs/cgroup"),
            &fs::read_to_string("/proc/self/cgroup").unwrap_or_default(),
        )
    });
    throttled_us_in(&FILES)
}

/// Returns the statistics of the groups that can have a CPU limit.
fn cpu_stat_files(root: &Path, groups: &str) -> Vec<PathBuf> {
    let has_limit =
        |group: &PathBuf| ["cpu.max", "cpu.cfs_quota_us"].iter().any(|file| group.join(file).exists());
    directories(root, groups, &["cpu"])
        .into_iter()
        .filter(has_limit)
        .map(|group| group.join("cpu.stat"))
        .collect()
}

fn throttled_us_in(files: &[PathBuf]) -> u64 {
    let of_line = |line: &str| match line.split_once(' ')? {
        ("throttled_usec", us) => us.parse::<u64>().ok(),
        ("throttled_time", ns) => Some(ns.parse::<u64>().ok()? / 1000),
        _ => None,
    };
    files
        .iter()
        .filter_map(|file| fs::read_to_string(file).ok()?.lines().find_map(of_line))
        .max()
        .unwrap_or(0)
}

/// Returns the directories that may have limits of the `wanted` controllers, from the text of `/proc/self/cgroup`.
fn directories(root: &Path, groups: &str, wanted: &[&str]) -> Vec<PathBuf> {
    let mut all = Vec::new();
    for line in groups.lines() {
        let [_, controllers, path] = line.splitn(3, ':').collect::<Vec<_>>()[..] else { continue };
        // Version 2 has no list of controllers.
        for controller in controllers.split(',').filter(|name| name.is_empty() || wanted.contains(name)) {
            all.extend(group_and_ancestors(&root.join(controller), path));
        }
    }
    all
}

/// Returns the directories of a group and its ancestors. A container may have only a part of the hierarchy at `mount`,
/// although `path` begins at the top; then only an end of the path exists there.
fn group_and_ancestors(mount: &Path, path: &str) -> Vec<PathBuf> {
    let names: Vec<&str> = path.split('/').filter(|name| !["", ".."].contains(name)).collect();
    let mut ends = (0..=names.len()).map(|first| mount.join(names[first..].join("/")));
    let Some(group) = ends.find(|group| group.is_dir()) else { return Vec::new() };
    group.ancestors().take_while(|group| group.starts_with(mount)).map(Path::to_owned).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hierarchy(files: &[(&str, &str)]) -> tempfile::TempDir {
        let root = tempfile::tempdir().unwrap();
        for (name, text) in files {
            let path = root.path().join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, format!("{text}\n")).unwrap();
        }
        root
    }

    fn limits(groups: &str, files: &[(&str, &str)]) -> (Option<u64>, Option<u64>) {
        let limits = Limits::read_in(hierarchy(files).path(), groups);
        (limits.memory_bytes, limits.cpu_millis)
    }

    #[test]
    fn throttling_is_found_in_both_versions() {
        let root = hierarchy(&[
            ("a/cpu.max", "50000 100000"),
            ("a/cpu.stat", "nr_throttled 3\nthrottled_usec 7000"),
            ("a/b/cpu.max", "max 100000"),
            ("a/b/cpu.stat", "throttled_usec 0"),
            ("cpu/cpu.cfs_quota_us", "50000"),
            ("cpu/cpu.stat", "nr_throttled 3\nthrottled_time 9000000"),
        ]);
        let throttled = |groups| throttled_us_in(&cpu_stat_files(root.path(), groups));
        assert_eq!(["0::/a/b\n", "3:cpu,cpuacct:/docker/abc\n", "0::/\n"].map(throttled), [7000, 9000, 0]);
    }

    #[test]
    fn the_lowest_limit_of_all_ancestors_counts() {
        let files = [
            ("a/memory.max", "1000"),
            ("a/cpu.max", "max 100000"),
            ("a/b/memory.max", "max"),
            ("a/b/cpu.max", "150000 100000"),
            ("a/c/memory.high", "500"),
            ("b/memory.max", "1"),
        ];
        assert_eq!(limits("0::/a/b\n", &files), (Some(1000), Some(1500)));
        assert_eq!(limits("0::/a/c\n", &files), (Some(500), None));
        assert_eq!(limits("0::/\n", &files), (None, None));
    }

    #[test]
    fn a_container_with_version_1_sees_its_group_at_the_top() {
        let groups = "4:memory:/docker/abc\n3:cpu,cpuacct:/docker/abc\n1:name=systemd:/docker/abc\n0::/\n";
        let files = |memory, quota| {
            [
                ("memory/memory.limit_in_bytes", memory),
                ("cpu/cpu.cfs_quota_us", quota),
                ("cpu/cpu.cfs_period_us", "100000"),
            ]
        };
        assert_eq!(limits(groups, &files("4096", "50000")), (Some(4096), Some(500)));
        assert_eq!(limits(groups, &files("9223372036854771712", "-1")), (None, None));
    }
}
