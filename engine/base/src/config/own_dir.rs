//! Paths that follow a configuration when its directory is moved or copied.
//!
//! `ringkv serve --data` and `ringkv demo` keep the configuration and the data in one directory. The file has whole paths, and
//! a comment that records where the directory was. Taken literally, the file of a copy would lead commands to the original.

use std::path::{Component, Path, PathBuf};

use super::data_dir::has_data;

/// Returns the comment that records the directory of a file, as the parent of `data`. Earlier releases wrote the same text.
pub fn note(data: &Path) -> String {
    format!("# While data_dir is {data:?}, it follows the directory of this file.")
}

/// If `path` lies in the directory that the configuration `text` records, returns that directory and the rest of the path.
pub fn split<'a>(text: &str, path: &'a Path) -> Option<(&'a Path, &'a Path)> {
    let recorded =
        path.ancestors().find(|dir| dir.is_absolute() && text.contains(&note(&dir.join("data"))))?;
    let rest = path.strip_prefix(recorded).ok()?;
    rest.components().all(|part| part != Component::ParentDir).then_some((recorded, rest))
}

/// Returns the new place of `path`, if it lies in the recorded directory, and `file` is in another directory now.
pub(super) fn follow(text: &str, file: &Path, path: &Path) -> Option<PathBuf> {
    let (recorded, rest) = split(text, path)?;
    // A pipe has no directory.
    let real = file.canonicalize().ok().filter(|real| real.is_file())?;
    let is_recorded =
        |dir: &Path| recorded.canonicalize().is_ok_and(|it| dir.canonicalize().is_ok_and(|dir| dir == it));
    // The two directories differ if the file is a symbolic link.
    let named = std::path::absolute(file).ok()?;
    let dir =
        named.parent().filter(|dir| is_recorded(dir) || has_data(&dir.join("data"))).or(real.parent())?;
    (!is_recorded(dir)).then(|| dir.join(rest))
}

/// Returns the data directory that `typed` means in `file`, or what to correct.
pub(super) fn data_dir(text: &str, file: &Path, typed: &Path) -> Result<PathBuf, String> {
    match follow(text, file, typed) {
        // Only the file was copied. Its node must neither begin empty, nor use the data of another node.
        // An unmounted volume leaves an empty directory, so that counts too.
        Some(moved)
            if !moved.exists() && split(text, typed).is_some_and(|(recorded, _)| recorded.exists()) =>
        {
            Err(format!(
                "this file was copied without its data, so it may mean {0} or {1}; create {0} to use that, or delete the \
                 comment `# While data_dir is …` to use {1}",
                moved.display(),
                typed.display()
            ))
        }
        moved => Ok(moved.unwrap_or_else(|| typed.to_owned())),
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::config::Config;

    /// Writes the directory `dir`, with the configuration that was made for the directory `recorded`.
    fn write(dir: &Path, recorded: &Path, data: &Path) -> PathBuf {
        let text = format!(
            "# While data_dir is {:?}, it follows the directory of this file.\n\
             node = {{ id = 1, data_dir = {data:?} }}\n\
             listen = {{ binary = \"127.0.0.1:1\", peer = \"127.0.0.1:2\" }}\n\
             resp = {{ password_file = {:?} }}\n\
             [cluster]\nid = \"c\"\n\
             nodes = [{{ id = 1, binary = \"127.0.0.1:1\", peer = \"127.0.0.1:2\" }}]\n",
            recorded.join("data"),
            recorded.join("password")
        );
        fs::create_dir_all(dir.join("data/core-0")).unwrap();
        fs::write(dir.join("password"), dir.to_str().unwrap()).unwrap();
        fs::write(dir.join("ringkv.toml"), text).unwrap();
        dir.join("ringkv.toml")
    }

    #[test]
    fn copied_and_moved_directories_use_their_own_files() {
        let top = tempfile::tempdir().unwrap();
        let [original, copy] = ["original", "copy"].map(|name| top.path().join(name));
        let uses = |file: &Path, dir: &Path| {
            let config = Config::load(file).unwrap();
            assert_eq!(
                config.node.data_dir.canonicalize().unwrap(),
                dir.join("data").canonicalize().unwrap()
            );
            assert_eq!(config.resp.password.0, dir.to_str().unwrap());
        };
        let [first, second] = [&original, &copy].map(|dir| write(dir, &original, &original.join("data")));
        uses(&first, &original);
        uses(&second, &copy);
        let link = top.path().join("link.toml");
        std::os::unix::fs::symlink(&second, &link).unwrap();
        fs::create_dir(top.path().join("data")).unwrap();
        uses(&link, &copy);
        fs::remove_dir_all(&original).unwrap();
        uses(&second, &copy);
    }

    #[test]
    fn data_outside_the_directory_stays() {
        let top = tempfile::tempdir().unwrap();
        let original = top.path().join("a");
        for data in [top.path().join("a2/data"), original.join("../disk")] {
            let file = write(&top.path().join("copy"), &original, &data);
            assert_eq!(Config::load(&file).unwrap().node.data_dir, data);
        }
    }

    #[test]
    fn file_without_its_data_is_refused() {
        let top = tempfile::tempdir().unwrap();
        let (original, alone) = (top.path().join("a"), top.path().join("ringkv.toml"));
        fs::copy(write(&original, &original, &original.join("data")), &alone).unwrap();
        let with_data = Config::load(&alone).unwrap_err().to_string();
        fs::remove_dir_all(original.join("data")).unwrap();
        for error in [with_data, Config::load(&alone).unwrap_err().to_string()] {
            assert!(error.contains("copied without its data"), "{error}");
        }
    }
}
