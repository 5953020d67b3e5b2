//! Text files and paths as people save and type them.

use std::io;
use std::path::{Path, PathBuf};

use encoding_rs::UTF_8;

/// Reads a text file, without its byte order mark. It is UTF-8, unless the mark says UTF-16, as from Windows PowerShell.
///
/// # Errors
/// If the file cannot be read, or has another encoding.
pub fn read_text(path: &Path) -> io::Result<String> {
    decode_text(&std::fs::read(path)?).map_err(|why| io::Error::new(io::ErrorKind::InvalidData, why))
}

/// Like [`read_text`], for the bytes of a file.
///
/// # Errors
/// The first line that is not text.
pub fn decode_text(bytes: &[u8]) -> Result<String, String> {
    let (text, _, is_malformed) = UTF_8.decode(bytes);
    // UTF-16 without a mark may be valid UTF-8, but has zeros.
    match text.find(|it| it == '\0' || (is_malformed && it == char::REPLACEMENT_CHARACTER)) {
        Some(at) => {
            Err(format!("line {} is not UTF-8; save the file as UTF-8", line_at(text.as_bytes(), at)))
        }
        // An editor may have added a second mark.
        None => Ok(text.trim_start_matches('\u{feff}').to_owned()),
    }
}

/// Returns the number of the line that has the byte at `offset`. The first line is 1.
#[must_use]
pub fn line_at(text: &[u8], offset: usize) -> usize {
    1 + text.iter().take(offset).filter(|byte| **byte == b'\n').count()
}

/// Returns the path that a person means: `~` is the home directory, and a relative path begins at `dir`.
///
/// # Errors
/// What to write instead, if the path was probably meant for a shell, or has blanks at an end.
pub fn meant_path(dir: &Path, typed: &Path) -> Result<PathBuf, String> {
    let text = typed.to_string_lossy();
    if text.trim() != text {
        return Err(format!("the path {text:?} begins or ends with a blank; remove it"));
    }
    if text.split('/').any(|part| part.starts_with('$')) {
        return Err(format!(
            "the path {text:?} has a variable, which is not expanded; write its value, or `~`"
        ));
    }
    match typed.strip_prefix("~") {
        Ok(rest) => std::env::home_dir().map(|home| home.join(rest)).ok_or_else(|| {
            format!("the path {text:?} needs a home directory; set HOME, or write the whole path")
        }),
        Err(_) if text.starts_with('~') => Err(format!(
            "the path {text:?} names the home directory of a user; write the whole path, or `~/`"
        )),
        Err(_) => Ok(dir.join(typed)),
    }
}

/// Like [`meant_path`], for a path that must exist. If it does as it was typed, that is what the person means.
///
/// # Errors
/// As for [`meant_path`].
pub fn existing_path(dir: &Path, typed: &Path) -> Result<PathBuf, String> {
    let literal = dir.join(typed);
    if literal.exists() { Ok(literal) } else { meant_path(dir, typed) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encodings_give_the_same_text() {
        let text = "key = \"é\"\r\n";
        let marked = format!("\u{feff}{text}");
        let little: Vec<u8> = marked.encode_utf16().flat_map(u16::to_le_bytes).collect();
        let big: Vec<u8> = marked.encode_utf16().flat_map(u16::to_be_bytes).collect();
        for bytes in [text.as_bytes(), marked.as_bytes(), &little, &big] {
            assert_eq!(decode_text(bytes).as_deref(), Ok(text), "{bytes:?}");
        }
    }

    #[test]
    fn other_encodings_are_refused_with_their_line() {
        assert_eq!(decode_text(b"a\n# \xe9\n").unwrap_err(), "line 2 is not UTF-8; save the file as UTF-8");
        assert!(decode_text(b"\xff\xfe\0\0a\0\0\0").unwrap_err().starts_with("line 1 "), "UTF-32");
        assert!(decode_text(b"a\0b\0").unwrap_err().starts_with("line 1 "), "UTF-16 without a mark");
    }

    #[test]
    fn paths_are_expanded_or_explained() {
        let meant = |typed: &str| meant_path(Path::new("/etc/kv"), Path::new(typed));
        assert_eq!(meant("~/a"), Ok(std::env::home_dir().unwrap().join("a")));
        assert_eq!(meant("a/~"), Ok("/etc/kv/a/~".into()));
        assert_eq!(meant("/a$b"), Ok("/a$b".into()));
        for (typed, cause) in
            [("/a ", "blank"), ("$HOME/a", "variable"), ("/a/${B}", "variable"), ("~bo/a", "user")]
        {
            assert!(meant(typed).unwrap_err().contains(cause), "{typed}");
        }
    }
}
