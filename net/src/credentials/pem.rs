//! PEM files. rustls parses them, but names no line in an error, and skips a section that does not begin its line.

use std::path::Path;

use rustls::pki_types::pem::{Error, PemObject, SectionKind};

use super::{FileError, line_at};

const BEGIN: &str = "-----BEGIN ";
pub(super) const ENCRYPTED: &str = "the key is encrypted with a passphrase; decrypt it with `openssl pkey`";

/// Reads a PEM file, and checks each of its sections.
///
/// # Errors
/// [`FileError`] if the file cannot be read, is binary, or has a section that cannot be used.
pub fn read_pem(path: &Path) -> Result<String, FileError> {
    let bytes = std::fs::read(path).map_err(|error| FileError::new(path, error))?;
    checked(&bytes).map_err(|why| FileError::new(path, why))
}

fn checked(bytes: &[u8]) -> Result<String, String> {
    // A long ASN.1 sequence.
    if let [0x30, 0x80..=0x84, ..] = bytes {
        let advice = "convert it to PEM with `openssl x509`, `openssl pkey` or `openssl pkcs12`";
        return Err(format!("it is binary (DER or PKCS#12); {advice}"));
    }
    // Comments may have any encoding, and `cat` keeps the byte order mark of each file.
    let text = encoding_rs::UTF_8.decode(bytes).0.replace('\u{feff}', "");
    let wrong = |at: usize, why: &str| Err(format!("line {}: {why}", line_at(text.as_bytes(), at)));
    if let Some(at) = text.find('\0') {
        return wrong(at, "this is not UTF-8; save the file as UTF-8");
    }
    for (at, _) in text.match_indices(BEGIN) {
        let before = text[..at].rsplit(['\r', '\n']).next().unwrap_or_default();
        let section = &text[at..text[at + 1..].find(BEGIN).map_or(text.len(), |length| at + 1 + length)];
        let why = match <(SectionKind, Vec<u8>)>::from_pem_slice(section.as_bytes()) {
            _ if before.trim_start().starts_with('#') => continue,
            _ if !before.is_empty() => "-----BEGIN must be at the start of a line",
            Ok(_) | Err(Error::NoItemsFound) => continue,
            Err(_) if section.contains("ENCRYPTED") => ENCRYPTED,
            Err(_) => "the section that begins here is incomplete or damaged",
        };
        return wrong(at, why);
    }
    Ok(text)
}

#[cfg(test)]
mod tests {
    use rustls::pki_types::CertificateDer;

    use super::*;

    const SECTION: &str = "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n";

    #[test]
    fn joined_files_keep_all_sections() {
        let utf16 = format!("\u{feff}{SECTION}").encode_utf16().flat_map(u16::to_le_bytes).collect();
        let latin1 = [b"name: \xe9\n", SECTION.as_bytes()].concat();
        let texts = [
            format!("\u{feff}{SECTION}"),
            SECTION.replace('\n', " \r\n"),
            SECTION.replace('\n', "\r"),
            format!("# -----BEGIN CERTIFICATE-----\n{SECTION}"),
            format!("{}{SECTION}", SECTION.replace("CERTIFICATE", "EC PARAMETERS")),
        ];
        for bytes in texts.map(String::into_bytes).into_iter().chain([utf16, latin1]) {
            let text = checked(&bytes.repeat(2)).unwrap();
            assert_eq!(CertificateDer::pem_slice_iter(text.as_bytes()).flatten().count(), 2, "{text}");
        }
    }

    #[test]
    fn a_section_that_would_be_lost_is_refused_with_its_line() {
        for (second, begins) in [
            (format!("  {SECTION}"), "line 4: -----BEGIN must"),
            (SECTION.trim_end().repeat(2), "line 6: -----BEGIN must"),
            (SECTION.replace("AAAA", "A?AA"), "line 4: the section"),
            (format!("-----BEGIN CERTIFICATE-----\nAAAA\n{SECTION}"), "line 4: the section"),
            (SECTION.replace("AAAA", "Proc-Type: 4,ENCRYPTED\nAAAA"), "line 4: the key is encrypted"),
            ("-\0-\0".to_owned(), "line 4: this is not UTF-8"),
        ] {
            let why = checked(format!("{SECTION}{second}").as_bytes()).unwrap_err();
            assert!(why.starts_with(begins), "{second}: {why}");
        }
    }
}
