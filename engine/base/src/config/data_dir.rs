//! Finds the directory that `node.data_dir` means.
//!
//! A relative path begins at the directory of the configuration, so that it does not matter where the node is started. Nodes of
//! earlier releases took it literally, from their working directory. They must find their data, and a node that may have
//! data elsewhere must not begin empty: if all nodes did, they would found a new cluster.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use net::credentials::meant_path;

/// The data directory, and what the operator should know about the choice.
pub(super) type Found = (PathBuf, Option<String>);

/// Returns the directory for `typed`, or what to correct. `base` is the directory of the configuration, and `working` that of
/// the process; both are absolute.
pub(super) fn find(typed: &Path, base: &Path, working: &Path) -> Result<Found, String> {
    let literal = working.join(typed);
    let remark = |meant: &str| {
        let found = literal.display();
        Some(format!(
            "node.data_dir is taken literally, as {found}, because that exists; write this whole path, {meant}"
        ))
    };
    let meant = match meant_path(base, typed) {
        Ok(meant) => meant,
        Err(_) if has_data(&literal) => return Ok((literal.clone(), remark("or move the data"))),
        Err(why) => return Err(why),
    };
    if typed.is_absolute()
        || meant.canonicalize().is_ok_and(|meant| literal.canonicalize().is_ok_and(|it| it == meant))
    {
        return Ok((meant, None));
    }
    let ambiguous = |other: &Path, why: &str| {
        let (meant, other) = (meant.display(), other.display());
        Err(format!("{typed:?} may mean {meant} or {other}, {why}; write the whole path of the right one"))
    };
    let is_in_home = typed.starts_with("~");
    let uses_literal = match (has_data(&meant), has_data(&literal)) {
        (true, true) => return ambiguous(&literal, "and both have data of a node"),
        (true, false) => false,
        (false, true) => true,
        // An empty directory was made for the node: it may be a volume, or have been emptied.
        (false, false) if is_in_home || !literal.exists() => false,
        // `.` always exists in both places. Only an empty working directory can have been made for the node.
        (false, false) if is_empty(&literal) && !is_empty(&meant) => true,
        (false, false) if meant.exists() => return ambiguous(&literal, "and both exist"),
        (false, false) => true,
    };
    if uses_literal {
        let meant = format!(
            "or move the data to {}, where the node looks from every working directory",
            meant.display()
        );
        return Ok((literal.clone(), remark(&meant)));
    }
    // `ringkv init --out` advises to start nodes from a directory above their configurations.
    let mut former = base.ancestors().map(|dir| dir.join(typed)).filter(|_| !meant.exists());
    match former.find(|dir| has_data(dir)) {
        Some(former) => ambiguous(&former, "which has data of a node"),
        None if is_in_home || meant.exists() || meant == literal => Ok((meant, None)),
        None => {
            // The working directory may be the volume of a container, whose other files do not last.
            let device = |dir: &Path| dir.metadata().map(|about| about.dev()).ok();
            let has_parent = literal.parent().is_some_and(|parent| parent != working && parent.exists());
            if !has_parent && device(working) == device(base) {
                return Ok((meant, None));
            }
            let remark = format!(
                "node.data_dir does not exist yet, and is taken as {}, not as {}; write the whole path",
                literal.display(),
                meant.display()
            );
            Ok((literal.clone(), Some(remark)))
        }
    }
}

/// True if a node has used the directory.
pub(super) fn has_data(dir: &Path) -> bool {
    ["LOCK", "IDENTITY", "core-0"].iter().any(|name| dir.join(name).exists())
}

/// True if the directory exists, and contains no more than a new file system does.
fn is_empty(dir: &Path) -> bool {
    dir.read_dir()
        .is_ok_and(|mut entries| entries.all(|it| it.is_ok_and(|it| it.file_name() == "lost+found")))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    /// Returns the choice of a node that is started in `work`, with the configuration in `etc/node`, if these directories
    /// exist: the directory and whether there is a remark, or the error.
    fn choice(typed: &str, dirs: &[&str]) -> Result<(String, bool), String> {
        let top = tempfile::tempdir().unwrap();
        let at = |dir: &str| top.path().join(dir);
        ["work", "etc/node"].iter().chain(dirs).for_each(|dir| fs::create_dir_all(at(dir)).unwrap());
        let (dir, remark) = find(Path::new(typed), &at("etc/node"), &at("work"))?;
        Ok((dir.strip_prefix(top.path()).unwrap_or(&dir).display().to_string(), remark.is_some()))
    }

    #[test]
    fn new_nodes_use_the_directory_of_the_configuration() {
        for dirs in [&["etc/node/d/core-0", "work/d"][..], &["etc/node/d", "etc/d/core-0"]] {
            assert_eq!(choice("d", dirs), Ok(("etc/node/d".to_owned(), false)), "{dirs:?}");
        }
        assert_eq!(choice("d", &[]), Ok(("etc/node/d".to_owned(), false)));
        assert_eq!(choice("d/1", &["work/d"]), Ok(("work/d/1".to_owned(), true)), "a prepared volume");
        assert_eq!(choice("/no/such", &[]), Ok(("/no/such".to_owned(), false)));
        let home = std::env::home_dir().unwrap().join("no-such").display().to_string();
        assert_eq!(choice("~/no-such", &["work/~/no-such"]), Ok((home, false)));
    }

    #[test]
    fn existing_nodes_find_their_data() {
        for typed in ["d", "~/no-such", "$HOME/d", "d "] {
            let dir = format!("work/{typed}");
            assert_eq!(choice(typed, &[&format!("{dir}/core-0")]), Ok((dir, true)));
        }
        assert_eq!(choice("d", &["work/d"]), Ok(("work/d".to_owned(), true)), "an empty volume");
    }

    #[test]
    fn a_dot_means_an_empty_working_directory() {
        for dirs in [&["etc/node/certificates"][..], &["etc/node/certificates", "work/lost+found"]] {
            assert_eq!(choice(".", dirs), Ok(("work".to_owned(), true)), "{dirs:?}");
        }
    }

    #[test]
    fn data_above_the_configuration_are_noticed_from_its_own_directory() {
        let top = tempfile::tempdir().unwrap();
        let base = top.path().join("shop/node-1");
        fs::create_dir_all(&base).unwrap();
        assert_eq!(find(Path::new("d"), &base, &base), Ok((base.join("d"), None)));
        fs::create_dir_all(top.path().join("d/core-0")).unwrap();
        let error = find(Path::new("d"), &base, &base).unwrap_err();
        assert!(error.contains("which has data"), "{error}");
    }

    #[test]
    fn doubt_is_an_error() {
        let cases: [(&str, &[&str], &str); 5] = [
            ("d", &["work/d/core-0", "etc/node/d/core-0"], "both have data"),
            ("d", &["work/d", "etc/node/d"], "both exist"),
            (".", &["etc/node/certificates", "work/other"], "both exist"),
            ("d", &["etc/d/core-0"], "etc/d, which has data"),
            ("$HOME/d", &[], "variable"),
        ];
        for (typed, dirs, cause) in cases {
            let error = choice(typed, dirs).unwrap_err();
            assert!(error.contains(cause), "{error}");
        }
    }
}
