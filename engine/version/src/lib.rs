//! The text of `--version`: the version of the package and the commit of its source.
//!
//! This is a macro, because a build script that reruns after a commit makes cargo compile every target of its package
//! again. With the macro, only the programs that call it depend on the state of the repository.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use proc_macro::TokenStream;

/// `git archive` replaces the placeholder in this file by the commit; see `.gitattributes`.
const ARCHIVED: &str = "engine/version/commit";
const DIGITS: usize = 10;

/// Expands to a `&'static str` such as `0.1.0 (0123456789)`, with `-dirty` after the commit if tracked files were changed.
/// Call it from a package directly below the root of the repository.
#[proc_macro]
pub fn text(_: TokenStream) -> TokenStream {
    let variable = |name| std::env::var(name).expect("cargo sets this variable");
    let root = Path::new(&variable("CARGO_MANIFEST_DIR")).join("..");
    let commit = commit(&root).unwrap_or_else(|| "unknown commit".to_owned());
    let text = format!("{} ({commit})", variable("CARGO_PKG_VERSION"));
    // Cargo compiles the caller again when an included file changes. Unused constants take no space in the program.
    let include = |file: &PathBuf| format!("const _: &[u8] = include_bytes!({file:?});");
    let watched: String = head_files(&root).iter().map(include).collect();
    format!("{{ {watched} {text:?} }}").parse().expect("the block is valid Rust")
}

/// Returns the commit of a source archive or a checkout.
fn commit(root: &Path) -> Option<String> {
    let abbreviate = |hash: &str| {
        let short = hash.get(..DIGITS)?;
        short.bytes().all(|byte| byte.is_ascii_hexdigit()).then(|| short.to_owned())
    };
    if let Some(archived) = abbreviate(&fs::read_to_string(root.join(ARCHIVED)).unwrap_or_default()) {
        return Some(archived);
    }
    let head = abbreviate(&git(root, &["rev-parse", "HEAD"])?)?;
    let is_clean = git(root, &["status", "--porcelain", "--untracked-files=no"])?.is_empty();
    Some(if is_clean { head } else { format!("{head}-dirty") })
}

/// Returns the files that change when another commit is made or checked out.
fn head_files(root: &Path) -> Vec<PathBuf> {
    let Some(directory) = git(root, &["rev-parse", "--absolute-git-dir"]) else { return Vec::new() };
    let files = ["HEAD", "logs/HEAD"].map(|name| Path::new(&directory).join(name));
    files.into_iter().filter(|file| file.is_file()).collect()
}

fn git(root: &Path, arguments: &[&str]) -> Option<String> {
    let mut command = Command::new("git");
    // Without --git-dir, a copy of the source inside another repository would get the commit of that one.
    command.current_dir(root).args(["--git-dir=.git", "--no-optional-locks"]).args(arguments);
    let output = command.output().ok().filter(|output| output.status.success())?;
    Some(String::from_utf8(output.stdout).ok()?.trim().to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shell(directory: &Path, script: &str) {
        let mut command = Command::new("sh");
        command.env_clear().env("PATH", std::env::var_os("PATH").unwrap()).current_dir(directory);
        let output = command.args(["-ec", script]).output().unwrap();
        assert!(output.status.success(), "{script}: {output:?}");
    }

    /// A temporary directory. With `tempfile` as a dependency of a macro, cargo would compile RocksDB once more for the tests.
    struct Folder(PathBuf);

    impl Drop for Folder {
        fn drop(&mut self) {
            drop(fs::remove_dir_all(&self.0));
        }
    }

    /// Returns a repository with the two files that concern the version, and its abbreviated commit.
    fn repository(name: &str) -> (Folder, String) {
        let folder = Folder(std::env::temp_dir().join(format!("ringkv-{name}-{}", std::process::id())));
        let root = &folder.0;
        fs::create_dir_all(root.join("engine/version")).unwrap();
        fs::write(root.join(ARCHIVED), "$Format:%H$\n").unwrap();
        fs::write(root.join(".gitattributes"), include_str!("../../../.gitattributes")).unwrap();
        shell(root, "git init; git config user.name test; git config user.email test@localhost");
        shell(root, "git add .; git commit -m first");
        let head = git(root, &["rev-parse", "HEAD"]).unwrap()[..DIGITS].to_owned();
        (folder, head)
    }

    #[test]
    fn checkout_names_its_commit_and_changes() {
        let (folder, head) = repository("checkout");
        shell(&folder.0, "touch untracked");
        assert_eq!(commit(&folder.0), Some(head.clone()));
        shell(&folder.0, "echo >>.gitattributes");
        assert_eq!(commit(&folder.0), Some(format!("{head}-dirty")));
    }

    #[test]
    fn archive_names_its_commit_and_plain_copy_none() {
        let (folder, head) = repository("archive");
        shell(&folder.0, "git archive --prefix=archive/ HEAD | tar x; mkdir copy; cp -r engine copy");
        shell(&folder.0, "git commit --allow-empty -m second");
        assert_eq!(commit(&folder.0.join("archive")), Some(head));
        assert_eq!(commit(&folder.0.join("copy")), None);
    }

    #[test]
    fn head_files_change_with_a_commit_in_a_worktree() {
        let (folder, _) = repository("worktree");
        shell(&folder.0, "git worktree add second");
        let tree = folder.0.join("second");
        let contents = || head_files(&tree).iter().map(|file| fs::read(file).unwrap()).collect::<Vec<_>>();
        let before = contents();
        shell(&tree, "git commit --allow-empty -m second");
        assert_ne!(contents(), before);
    }
}
