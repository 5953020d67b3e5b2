//! Finds the directory that `node.data_dir` means.
//!
//! A relative path begins at the directory of the configuration, so that it does not matter where the node is started. Earlier
//! releases could keep the data under the working directory instead. Such a node must not begin empty.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use net::credentials::meant_path;

/// Returns the directory for `typed`, or what to correct. `base` is the directory of the configuration, and `working` that of
/// the process; both are absolute.
pub(super) fn find(typed: &Path, base: &Path, working: &Path) -> Result<PathBuf, String> {
    let beside = base.join(typed);
    // The path of existing data may look like a mistake.
    let meant =
        meant_path(base, typed).or_else(|why| if has_data(&beside) { Ok(beside) } else { Err(why) })?;
    // The node may have been started elsewhere before, most likely above its configuration.
    let former = base.ancestors().filter(|_| !meant.exists());
    let is_other = |dir: &PathBuf| has_data(dir) && dir.canonicalize().ok() != meant.canonicalize().ok();
    if let Some(other) = std::iter::once(working).chain(former).map(|dir| dir.join(typed)).find(is_other) {
        let (meant, other) = (meant.display(), other.display());
        return Err(format!(
            "{typed:?} may mean {meant} or {other}, which has data of a node; write the whole path of the right one"
        ));
    }
    // The working directory may be the new volume of a container, whose other files do not last.
    let device = |dir: &Path| dir.metadata().map(|about| about.dev()).ok();
    let is_volume = working.parent().is_some_and(|parent| device(parent) != device(working));
    if is_volume
        && typed.is_relative()
        && !typed.starts_with("~")
        && !meant.exists()
        && device(working) != device(base)
    {
        return Err(format!(
            "{typed:?} means {}, which is not on the volume {} in which the node is started; write the whole path",
            meant.display(),
            working.display()
        ));
    }
    Ok(meant)
}

/// True if a node has used the directory.
pub(super) fn has_data(dir: &Path) -> bool {
    ["LOCK", "IDENTITY", "core-0"].iter().any(|name| dir.join(name).exists())
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    /// Returns the choice of a node that is started in `working`, with the configuration in `etc`, if these directories exist.
    fn choice(typed: &str, working: &str, dirs: &[&str]) -> Result<PathBuf, String> {
        let top = tempfile::tempdir().unwrap();
        let at = |dir: &str| top.path().join(dir);
        ["work", "etc"].iter().chain(dirs).for_each(|dir| fs::create_dir_all(at(dir)).unwrap());
        let dir = find(Path::new(typed), &at("etc"), &at(working))?;
        Ok(dir.strip_prefix(top.path()).unwrap_or(&dir).to_owned())
    }

    #[test]
    fn a_relative_path_begins_at_the_configuration() {
        for dirs in [&[][..], &["work/d"], &["etc/d", "work/d"], &["etc/d/core-0", "work/d"]] {
            assert_eq!(choice("d", "work", dirs), Ok("etc/d".into()), "{dirs:?}");
        }
        assert_eq!(choice("d", "work/../etc", &["etc/d/core-0"]), Ok("etc/d".into()));
        assert_eq!(choice("/no/such", "work", &[]), Ok("/no/such".into()));
        let home = std::env::home_dir().unwrap().join("no-such");
        assert_eq!(choice("~/no-such", "work", &["work/~/no-such"]), Ok(home));
    }

    #[test]
    fn a_strange_path_is_accepted_only_with_data() {
        assert_eq!(choice("$A/d", "etc", &["etc/$A/d/core-0"]), Ok("etc/$A/d".into()));
        assert!(choice("$A/d", "etc", &["etc/$A/d"]).unwrap_err().contains("variable"));
    }

    #[test]
    fn a_new_node_that_is_started_in_another_volume_needs_a_whole_path() {
        // This is a mount point on every Linux host.
        assert!(choice("d", "/proc", &[]).unwrap_err().contains("not on the volume /proc"));
        assert_eq!(choice("d", "/proc", &["etc/d"]), Ok("etc/d".into()));
    }

    #[test]
    fn data_above_the_configuration_stop_the_start() {
        assert!(choice("d", "work", &["d/core-0"]).unwrap_err().contains("which has data of a node"));
        assert_eq!(choice("d", "work", &["d/core-0", "etc/d"]), Ok("etc/d".into()));
    }

    #[test]
    fn data_under_the_working_directory_stop_the_start() {
        let cases: [(&str, &[&str]); 5] = [
            ("d", &["work/d/core-0"]),
            ("d", &["work/d/core-0", "etc/d"]),
            ("d", &["work/d/core-0", "etc/d/core-0"]),
            (".", &["work/core-0"]),
            ("~/no-such", &["work/~/no-such/core-0"]),
        ];
        for (typed, dirs) in cases {
            let error = choice(typed, "work", dirs).unwrap_err();
            assert!(error.contains("which has data of a node"), "{error}");
        }
        assert!(choice("$A/d", "work", &["work/$A/d/core-0"]).is_err());
    }
}
