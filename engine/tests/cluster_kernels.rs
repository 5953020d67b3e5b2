//! One case of `tools/verify/kernels`: three nodes on Debian 12's kernel, in QEMU.

use crate::harness::RINGKV;
use std::path::Path;
use std::process::Command;

#[test]
fn nodes_on_debian_12_restart_and_survive_a_kill_of_the_machine() {
    let repository = crate::harness::repository();
    let kernels = |option: &str| {
        let mut command = Command::new(repository.join("tools/verify/kernels"));
        command.args(["--only", "bookworm,virtio,xfs,kill", option]);
        command
    };
    if !kernels("--install").status().expect("the script starts").success() {
        return eprintln!("SKIPPED: tools/verify/kernels cannot get QEMU and the kernel");
    }
    let programs = Path::new(RINGKV).parent().expect("the program is in a directory");
    let output = kernels("--programs").arg(programs).output().expect("the script starts");
    let [table, errors] = [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes));
    assert!(output.status.success() && table.contains("\n1 passed, 0 failed"), "{table}\n{errors}");
}
