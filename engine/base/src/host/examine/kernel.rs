//! The version of the kernel, and its settings in /proc and /sys. linux-tuning/apply changes the settings.

use std::ffi::CStr;
use std::fs;

use super::Finding;

/// The oldest version that `tools/verify/kernels` tests.
const TESTED: (u32, u32) = (5, 10);
/// From this version on, rings do not count towards the limit on locked memory.
const BETTER: (u32, u32) = (5, 12);

pub(super) fn version() -> Finding {
    // SAFETY: all-zero is a valid value of the structure, and uname(2) writes only to it.
    let (result, names) = unsafe {
        let mut names: libc::utsname = std::mem::zeroed();
        (libc::uname(&raw mut names), names)
    };
    if result != 0 {
        return Finding::unknown("kernel", "the version cannot be read");
    }
    // SAFETY: the kernel ends each name with a zero byte.
    judge_version(&unsafe { CStr::from_ptr(names.release.as_ptr()) }.to_string_lossy())
}

fn judge_version(release: &str) -> Finding {
    let mut numbers = release.split(|c: char| !c.is_ascii_digit()).map(str::parse::<u32>);
    let (Some(Ok(major)), Some(Ok(minor))) = (numbers.next(), numbers.next()) else {
        return Finding::unknown("kernel", release);
    };
    let found = format!("Linux {release}");
    if (major, minor) < TESTED {
        return Finding::advice(
            "kernel",
            found,
            "install Linux 5.10 or newer; older versions are not tested",
        );
    }
    if (major, minor) < BETTER {
        return Finding::advice("kernel", found, "io_uring needs less locked memory from Linux 5.12 on");
    }
    Finding::good("kernel", found)
}

/// Checks the settings for clock, memory and disk.
pub(super) fn settings() -> Vec<Finding> {
    let setting = |path, judge: fn(&str) -> Finding| read(path).map(|value| judge(&value));
    let all = [
        setting("/proc/sys/kernel/io_uring_disabled", io_uring_disabled),
        setting("/sys/devices/system/clocksource/clocksource0/current_clocksource", clock_source),
        Some(clock_synchronised(clock_state())),
        setting("/sys/kernel/mm/transparent_hugepage/enabled", huge_pages),
        setting("/proc/sys/vm/swappiness", swappiness),
        setting("/proc/swaps", swap),
        setting("/proc/sys/net/core/somaxconn", waiting_connections),
    ];
    all.into_iter().flatten().collect()
}

fn read(path: &str) -> Option<String> {
    fs::read_to_string(path).ok().map(|text| text.trim().to_owned())
}

fn io_uring_disabled(value: &str) -> Finding {
    let found = format!("kernel.io_uring_disabled = {value}");
    match value {
        "0" => Finding::good("io_uring setting", found),
        _ => Finding::advice(
            "io_uring setting",
            found,
            "sysctl kernel.io_uring_disabled=0 allows io_uring for every process",
        ),
    }
}

fn clock_source(value: &str) -> Finding {
    match value {
        "tsc" | "kvm-clock" | "hyperv_clocksource_tsc_page" | "arch_sys_counter" => {
            Finding::good("clock source", value)
        }
        slow => Finding::advice(
            "clock source",
            format!("{slow}: reading the clock is slow"),
            "echo tsc > /sys/devices/system/clocksource/clocksource0/current_clocksource, if the TSC of the CPU is \
             stable",
        ),
    }
}

/// Returns the clock state from adjtimex(2); negative if the call fails.
fn clock_state() -> libc::c_int {
    // SAFETY: all-zero is a valid value of the structure, and asks for nothing to be changed.
    let mut state: libc::timex = unsafe { std::mem::zeroed() };
    // SAFETY: adjtimex writes only the structure it is given.
    unsafe { libc::adjtimex(&mut state) }
}

fn clock_synchronised(state: libc::c_int) -> Finding {
    match state {
        libc::TIME_ERROR => Finding::advice(
            "clock",
            "not synchronised; EXPIREAT and the times in the log depend on it",
            "run chrony or systemd-timesyncd",
        ),
        0.. => Finding::good("clock", "synchronised"),
        _ => Finding::unknown("clock", "the system does not report whether it is synchronised"),
    }
}

fn huge_pages(value: &str) -> Finding {
    if value.contains("[always]") {
        let remedy = "echo madvise > /sys/kernel/mm/transparent_hugepage/enabled";
        return Finding::advice("huge pages", "transparent: always; page faults can be slow", remedy);
    }
    Finding::good("huge pages", format!("transparent: {value}"))
}

fn swappiness(value: &str) -> Finding {
    let found = format!("vm.swappiness = {value}");
    match value.parse::<u32>() {
        Ok(0..=10) => Finding::good("swappiness", found),
        _ => Finding::advice(
            "swappiness",
            found,
            "sysctl vm.swappiness=1: one page in swap can stop a whole core",
        ),
    }
}

fn swap(table: &str) -> Finding {
    match table.lines().count().saturating_sub(1) {
        0 => Finding::good("swap", "none"),
        count => Finding::advice(
            "swap",
            format!("{count} in use"),
            "swapoff -a: one page in swap can stop a whole core",
        ),
    }
}

fn waiting_connections(value: &str) -> Finding {
    let found = format!("net.core.somaxconn = {value}");
    match value.parse::<u32>() {
        Ok(1024..) => Finding::good("new connections", found),
        _ => Finding::advice(
            "new connections",
            found,
            "sysctl net.core.somaxconn=4096: if more clients connect at the same time, some wait for a second",
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::super::Verdict::{Advice, Good, Unknown};
    use super::*;

    #[test]
    fn kernels_are_judged_by_their_numbers() {
        for (release, verdict) in [
            ("6.18.5-generic", Good),
            ("5.12.0", Good),
            ("5.10.0-28-amd64", Advice),
            ("4.19.0", Advice),
            ("10.0.1", Good),
            ("unknown", Unknown),
        ] {
            assert_eq!(judge_version(release).verdict, verdict, "{release}");
        }
        let is_untested = |release| judge_version(release).remedy.is_some_and(|it| it.contains("not tested"));
        assert!(is_untested("5.9.16") && !is_untested("5.10.0"));
    }

    #[test]
    fn slow_settings_are_reported_with_a_remedy() {
        let swaps = "Filename Type Size Used Priority\n/dev/sda2 partition 1 0 -2";
        let bad = [
            io_uring_disabled("1"),
            clock_source("hpet"),
            clock_synchronised(libc::TIME_ERROR),
            huge_pages("[always] madvise never"),
            swappiness("60"),
            swap(swaps),
            waiting_connections("128"),
        ];
        for finding in bad {
            assert_eq!(finding.verdict, Advice, "{finding:?}");
            assert!(finding.remedy.is_some(), "{finding:?}");
        }
        let good = [
            io_uring_disabled("0"),
            clock_source("tsc"),
            clock_synchronised(libc::TIME_OK),
            huge_pages("always [madvise] never"),
            swappiness("1"),
            swap("Filename Type Size Used Priority"),
            waiting_connections("4096"),
        ];
        assert!(good.iter().all(|finding| finding.verdict == Good), "{good:?}");
        assert_eq!(clock_synchronised(-1).verdict, Unknown);
    }
}
