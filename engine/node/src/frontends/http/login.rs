//! Parses the `Authorization` header.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;

/// Returns the user and the password of `Basic BASE64` or `Bearer USER:PASSWORD`; `None` for anything else.
pub fn parse(header: &[u8]) -> Option<(Vec<u8>, Vec<u8>)> {
    let (scheme, token) = split_at(header, b' ')?;
    let both = match scheme.to_ascii_lowercase().as_slice() {
        b"basic" => STANDARD.decode(token.trim_ascii()).ok()?,
        b"bearer" => token.trim_ascii().to_vec(),
        _ => return None,
    };
    split_at(&both, b':').map(|(user, password)| (user.to_vec(), password.to_vec()))
}

fn split_at(bytes: &[u8], separator: u8) -> Option<(&[u8], &[u8])> {
    let position = bytes.iter().position(|byte| *byte == separator)?;
    Some((&bytes[..position], &bytes[position + 1..]))
}
