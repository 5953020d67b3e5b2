//! `ringkv manual-pages`: writes the help of every command as a manual page, for `tools/package`.

use std::path::Path;
use std::process::ExitCode;

use anyhow::{Context, Result};
use clap::CommandFactory;

/// Writes `ringkv.1`, `ringkv-get.1` and so on into a directory, which is created if it is missing.
pub(super) fn run(dir: &Path) -> Result<ExitCode> {
    std::fs::create_dir_all(dir)
        .and_then(|()| clap_mangen::generate_to(super::Arguments::command(), dir))
        .with_context(|| format!("cannot write the manual pages into {}", dir.display()))?;
    Ok(ExitCode::SUCCESS)
}
