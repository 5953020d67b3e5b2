//! Formats keys and values for people and as JSON. They need not be text.

use std::fmt::Write;

use chrono::{DateTime, Utc};
use engine_node::host::logging::is_invisible;
use serde_json::{Map, Value};

/// Formats bytes on one line. Backslashes and characters that cannot be printed are escaped.
pub(super) fn printable(bytes: &[u8]) -> String {
    let mut line = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        for character in chunk.valid().chars() {
            match character {
                '\\' => line.push_str("\\\\"),
                '\n' => line.push_str("\\n"),
                '\r' => line.push_str("\\r"),
                '\t' => line.push_str("\\t"),
                control if control.is_control() || is_invisible(control) => {
                    for byte in control.encode_utf8(&mut [0; 4]).bytes() {
                        escape(&mut line, byte);
                    }
                }
                other => line.push(other),
            }
        }
        chunk.invalid().iter().for_each(|byte| escape(&mut line, *byte));
    }
    line
}

fn escape(line: &mut String, byte: u8) {
    write!(line, "\\x{byte:02x}").expect("a string takes everything");
}

/// Formats the counts that are not 0, each after a comma and with the singular or the plural of its words.
pub(super) fn further_counts(counts: &[(u64, &str, &str)]) -> String {
    let listed = counts.iter().filter(|(count, ..)| *count > 0);
    listed.map(|(count, one, many)| format!(", {count} {}", if *count == 1 { one } else { many })).collect()
}

/// Formats a time, given in milliseconds since 1970, in UTC and without fractions of a second.
pub(super) fn utc(ms: u64) -> String {
    let time = i64::try_from(ms).ok().and_then(DateTime::from_timestamp_millis);
    time.unwrap_or(DateTime::<Utc>::MAX_UTC).format("%Y-%m-%d %H:%M:%S").to_string()
}

/// Formats a duration in its largest suitable unit.
pub(super) fn span(ms: u64) -> String {
    match ms / 1000 {
        seconds @ 0..120 => format!("{seconds} s"),
        seconds @ 120..7200 => format!("{} min", seconds / 60),
        seconds => format!("{} h", seconds / 3600),
    }
}

/// Adds bytes to a JSON object: as `name` if they are UTF-8, otherwise in hexadecimal as `name_hex`.
pub(super) fn insert(object: &mut Map<String, Value>, name: &str, bytes: &[u8]) {
    match std::str::from_utf8(bytes) {
        Ok(text) => object.insert(name.to_owned(), text.into()),
        Err(_) => object.insert(format!("{name}_hex"), hex::encode(bytes).into()),
    };
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unprintable_bytes_are_escaped() {
        assert_eq!(printable("naïve ✓".as_bytes()), "naïve ✓");
        assert_eq!(printable(b"a\tb\nc\\d\x00\xffe"), "a\\tb\\nc\\\\d\\x00\\xffe");
        assert_eq!(printable("\u{85}".as_bytes()), "\\xc2\\x85");
    }

    #[test]
    fn invisible_characters_are_escaped() {
        assert_eq!(printable("a\u{202e}b".as_bytes()), "a\\xe2\\x80\\xaeb");
        let hidden = "\u{9b}\u{61c}\u{200b}\u{200f}\u{2028}\u{202a}\u{2066}\u{feff}\u{e0041}";
        let json = crate::output::visible(Value::from(hidden).to_string());
        assert!(printable(hidden.as_bytes()).is_ascii() && json.is_ascii(), "{json}");
        assert_eq!(serde_json::from_str::<String>(&json).unwrap(), hidden);
        let joined = "می\u{200c}رود 👩\u{200d}💻";
        assert_eq!(printable(joined.as_bytes()), joined);
    }

    #[test]
    fn times_have_the_right_date() {
        let dates = [
            (0, "1970-01-01 00:00:00"),
            (951_782_399_999, "2000-02-28 23:59:59"),
            (951_782_400_000, "2000-02-29 00:00:00"),
            (1_709_251_199_000, "2024-02-29 23:59:59"),
            (1_798_761_600_000, "2027-01-01 00:00:00"),
            (4_107_542_400_000, "2100-03-01 00:00:00"),
        ];
        for (ms, date) in dates {
            assert_eq!(utc(ms), date);
        }
    }

    #[test]
    fn json_distinguishes_text_and_bytes() {
        let mut object = Map::new();
        insert(&mut object, "key", b"text");
        insert(&mut object, "value", b"\xff\x01");
        assert_eq!(Value::from(object).to_string(), r#"{"key":"text","value_hex":"ff01"}"#);
    }
}
