//! Text files and paths as people save and type them.

use std::io;
use std::path::{Path, PathBuf};

/// Reads a text file in UTF-8 or UTF-16, without its byte order mark. Windows PowerShell writes UTF-16 for `>`.
///
/// # Errors
/// If the file cannot be read, or has another encoding.
pub fn read_text(path: &Path) -> io::Result<String> {
    decode(&std::fs::read(path)?).map_err(|why| io::Error::new(io::ErrorKind::InvalidData, why))
}

pub(super) fn decode(bytes: &[u8]) -> Result<String, String> {
    let utf16 = |unit: fn([u8; 2]) -> u16| {
        let (pairs, rest) = bytes.as_chunks();
        let text = String::from_utf16(&pairs.iter().copied().map(unit).collect::<Vec<u16>>()).ok();
        let why = "it is neither UTF-8 nor valid UTF-16; save it as UTF-8";
        text.filter(|text| rest.is_empty() && !text.contains('\0')).ok_or_else(|| why.to_owned())
    };
    let text = match bytes {
        [0xff, 0xfe, ..] | [1..0x80, 0, 1..0x80, 0, ..] => utf16(u16::from_le_bytes)?,
        [0xfe, 0xff, ..] | [0, 1..0x80, 0, 1..0x80, ..] => utf16(u16::from_be_bytes)?,
        _ => String::from_utf8(bytes.to_vec()).map_err(|error| {
            let line = bytes[..error.utf8_error().valid_up_to()].split(|byte| *byte == b'\n').count();
            format!("line {line} is not UTF-8; save the file as UTF-8")
        })?,
    };
    Ok(text.trim_start_matches('\u{feff}').to_owned())
}

/// Returns the lines of a PEM file in the strict form, because the parser silently skips a section whose first line has
/// anything before its dashes. PEM is ASCII, so this also works if files with different encodings were concatenated.
pub(super) fn strict_pem(bytes: &[u8]) -> String {
    let ascii: String =
        bytes.iter().filter(|byte| (1..0x80).contains(*byte)).copied().map(char::from).collect();
    // `cat` joins two lines if the first file has no line break at its end.
    let ascii = ascii.replace("----------BEGIN ", "-----\n-----BEGIN ");
    ascii
        .split(['\r', '\n'])
        .map(str::trim)
        .filter(|line| !line.is_empty())
        .flat_map(|line| [line, "\n"])
        .collect()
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
        for marked in [text.to_owned(), format!("\u{feff}{text}")] {
            let little: Vec<u8> = marked.encode_utf16().flat_map(u16::to_le_bytes).collect();
            let big: Vec<u8> = marked.encode_utf16().flat_map(u16::to_be_bytes).collect();
            for bytes in [marked.as_bytes(), &little, &big] {
                assert_eq!(decode(bytes).as_deref(), Ok(text), "{bytes:?}");
            }
        }
        assert_eq!(decode(b"a\n# \xe9\n").unwrap_err(), "line 2 is not UTF-8; save the file as UTF-8");
        assert!(decode(b"\xff\xfe\0\0a\0\0\0").unwrap_err().contains("save it as UTF-8"), "UTF-32");
    }

    #[test]
    fn pem_sections_begin_their_lines() {
        let section = "-----BEGIN X-----\nAAAA\n-----END X-----\n";
        let utf16 = format!("\u{feff}{section}").encode_utf16().flat_map(u16::to_le_bytes).collect();
        let texts = [
            format!("\u{feff}{section}"),
            section.replace('\n', " \t\r\n"),
            section.replace('\n', "\r"),
            format!("    {}", section.replace('\n', "\n    ")),
            section.trim_end().to_owned(),
        ];
        for bytes in texts.map(String::into_bytes).into_iter().chain([utf16]) {
            assert_eq!(strict_pem(&bytes.repeat(2)), section.repeat(2), "{bytes:?}");
        }
        assert!(
            strict_pem(format!("# {section}").as_bytes()).starts_with('#'),
            "a disabled section stays so"
        );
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
