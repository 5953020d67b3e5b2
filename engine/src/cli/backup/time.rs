//! Instants as people type and read them. Numbers are milliseconds since 1970.

use std::ops::RangeInclusive;
use std::time::Duration;

use chrono::{DateTime, Datelike, FixedOffset, Local, MappedLocalTime, NaiveDate, NaiveTime, TimeZone, Utc};
use engine_backup::catalog::{Catalog, Unrestorable};
use net::notation;

const FORMS: &str =
    "write for example `10 minutes ago`, `14:30`, `yesterday 14:30` or `2026-03-01 14:30:05 UTC`";
const UNITS: [(&str, &str); 5] =
    [("seconds", "s"), ("minutes", "m"), ("hours", "h"), ("hrs", "h"), ("days", "d")];

/// Formats an instant so that [`parse`] reads it back.
pub(in crate::cli) fn instant(ms: u64) -> String {
    let time =
        i64::try_from(ms).ok().and_then(DateTime::from_timestamp_millis).filter(|it| it.year() <= 9999);
    time.map_or_else(
        || format!("@{}.{:03}", ms / 1000, ms % 1000),
        |time| time.format("%Y-%m-%dT%H:%M:%S%.3fZ").to_string(),
    )
}

/// Returns the time by which an instant is after this machine's clock.
pub(super) fn ahead(ms: u64) -> Duration {
    Duration::from_millis(ms.saturating_sub(now_ms()))
}

pub(super) fn now_ms() -> u64 {
    Utc::now().timestamp_millis().try_into().unwrap_or(0)
}

pub(super) fn interval(interval: &RangeInclusive<u64>) -> String {
    match interval.start() == interval.end() {
        true => instant(*interval.start()),
        false => format!("{} to {}", instant(*interval.start()), instant(*interval.end())),
    }
}

/// Names the last few restorable intervals.
pub(super) fn intervals(catalog: &Catalog) -> String {
    const NAMED: usize = 3;
    let all = catalog.intervals();
    let (earlier, last) = all.split_at(all.len().saturating_sub(NAMED));
    let mut texts = Vec::from_iter(last.iter().map(interval));
    texts.extend((!earlier.is_empty()).then(|| "earlier times, which `ringkv backup list` shows".to_owned()));
    if texts.is_empty() { "nothing".to_owned() } else { texts.join(", and ") }
}

/// Explains why a time, or else the end of a backup, cannot be restored.
pub(in crate::cli) fn unrestorable(catalog: &Catalog, until_ms: Option<u64>, why: Unrestorable) -> String {
    let time = until_ms.map_or_else(|| "its newest instant".to_owned(), instant);
    let why = match why {
        Unrestorable::Lacks(sequence) => format!(
            "the backup needs the object log/{sequence:012}-… for {time}, but that is missing or was pruned"
        ),
        Unrestorable::Outside if until_ms.is_none() => {
            return "nothing in the backup is restorable yet".to_owned();
        }
        Unrestorable::Outside => format!("the backup does not have {time}"),
    };
    format!("{why}; restorable with --until: {}", intervals(catalog))
}

/// Parses an instant. Without a zone, it is in that of this machine. The error says what to write.
pub(in crate::cli) fn parse(text: &str) -> Result<u64, String> {
    parse_at(text, &Local::now())
}

fn parse_at<Z: TimeZone>(typed: &str, now: &DateTime<Z>) -> Result<u64, String> {
    let text = typed.trim().to_lowercase().replace('−', "-");
    let unknown = || format!("`{typed}` is not a time; {FORMS}");
    let ms = if let Some(length) = text.strip_suffix("ago").or_else(|| text.strip_prefix('-')) {
        now.timestamp_millis().checked_sub(length_ms(length).ok_or_else(unknown)?)
    } else if let Some(seconds) = text.strip_prefix('@') {
        Some(DateTime::parse_from_str(seconds, "%s%.f").map_err(|_| unknown())?.timestamp_millis())
    } else {
        let ambiguous = |why: &str| format!("`{typed}` is ambiguous: {why}");
        let (text, zone) = split_zone(&text);
        let time = match zone {
            Some(zone) => on_clock(text, &now.with_timezone(&zone)),
            None => on_clock(text, now),
        };
        match time {
            Some(MappedLocalTime::Single(ms)) => Some(ms),
            Some(_) => {
                return Err(ambiguous("the clocks were changed then; add the zone, as in UTC or +01:00"));
            }
            None if text.contains('/') => return Err(ambiguous("write the date as YEAR-MONTH-DAY")),
            None if length_ms(text).is_some() => {
                return Err(ambiguous(&format!("for a time before now, write `{text} ago`")));
            }
            None if NaiveDate::parse_from_str(text, "%Y-%m-%d").is_ok() => {
                return Err(ambiguous("add the time of day"));
            }
            None if text.contains(':') && text.ends_with(char::is_alphabetic) => {
                return Err(ambiguous(
                    "use 24 hours, and write the zone as UTC or as an offset, such as +01:00",
                ));
            }
            None => return Err(unknown()),
        }
    };
    ms.and_then(|ms| u64::try_from(ms).ok()).ok_or_else(|| format!("`{typed}` is before 1970"))
}

/// Parses a length such as `10m`, `10 minutes` or `1h 30m`.
fn length_ms(text: &str) -> Option<i64> {
    let text: String = text.split_whitespace().collect();
    let (mut rest, mut sum) = (text.as_str(), None::<Duration>);
    while !rest.is_empty() {
        let (number, after) = rest.split_at(rest.find(|it: char| !it.is_ascii_digit())?);
        let unit;
        (unit, rest) = after.split_at(after.find(|it: char| it.is_ascii_digit()).unwrap_or(after.len()));
        let is_named = |name: &str| {
            name.starts_with(unit)
                || unit.strip_suffix('s').is_some_and(|it| it.len() > 2 && name.starts_with(it))
        };
        let (_, short) = UNITS.iter().find(|(name, _)| is_named(name))?;
        let length = notation::duration(&format!("{number}{short}"), Duration::ZERO).ok()?;
        sum = Some(sum.unwrap_or_default().checked_add(length)?);
    }
    sum?.as_millis().try_into().ok()
}

/// Removes a zone such as `z`, `utc`, `+01:00` or `-0500` from the end.
fn split_zone(text: &str) -> (&str, Option<FixedOffset>) {
    let is_after_clock = |at: &usize| text[..*at].contains(':');
    if let Some(at) = text.rfind(['+', '-']).filter(is_after_clock) {
        let offset = &text[at..];
        let zone = offset.parse().or_else(|_| format!("{offset}:00").parse()).ok();
        return zone.map_or((text, None), |zone| (split_zone(text[..at].trim_end()).0, Some(zone)));
    }
    let rest = ["z", "utc", "gmt"].iter().find_map(|name| text.strip_suffix(name));
    rest.map_or((text, None), |rest| (rest.trim_end(), FixedOffset::east_opt(0)))
}

/// Parses a time of day, alone or after a date, `today` or `yesterday`.
fn on_clock<Z: TimeZone>(text: &str, now: &DateTime<Z>) -> Option<MappedLocalTime<i64>> {
    let (day, clock) = text.rsplit_once([' ', 't', '_']).unwrap_or(("today", text));
    let day = match day.trim_end().trim_end_matches(" at") {
        "today" => now.date_naive(),
        "yesterday" => now.date_naive().pred_opt()?,
        // A year of two digits could be a day.
        date => NaiveDate::parse_from_str(date, "%Y-%m-%d").ok().filter(|_| date.find('-') == Some(4))?,
    };
    let clock = ["%H:%M:%S%.f", "%H:%M"]
        .iter()
        .find_map(|form| NaiveTime::parse_from_str(&clock.replace(',', "."), form).ok())?;
    Some(
        now.timezone()
            .from_local_datetime(&day.and_time(clock))
            .map(|time| time.with_timezone(&Utc).timestamp_millis()),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(text: &str) -> Result<String, String> {
        parse_at(text, &DateTime::parse_from_rfc3339("2026-03-01T15:00:00+01:00").unwrap()).map(instant)
    }

    #[test]
    fn times_are_read_as_people_type_them() {
        for text in [
            "30 minutes ago",
            " 30m ago\r\n",
            "30 mins ago",
            "-30min",
            "0h 29m 60s ago",
            "14:30",
            "today at 14:30:00",
            "13:30 UTC",
            "2026-03-01 14:30",
            "2026-3-1  14:30",
            "2026-03-01T13:30:00.000Z",
            "2026-03-01 13:30:00,000 GMT",
            "2026-03-01T08:30:00-05:00",
            "2026-03-01 15:30 +0200",
            "2026-03-01 15:30 UTC+02",
            "@1772371800",
        ] {
            assert_eq!(parsed(text).as_deref(), Ok("2026-03-01T13:30:00.000Z"), "{text}");
        }
        assert_eq!(parsed("Yesterday 14:30:05.25").as_deref(), Ok("2026-02-28T13:30:05.250Z"));
    }

    #[test]
    fn ambiguous_and_impossible_times_are_refused_with_advice() {
        for (text, advice) in [
            ("01/02/2026 14:30", "YEAR-MONTH-DAY"),
            ("10m", "`10m ago`"),
            ("2026-03-01", "time of day"),
            ("2026-03-01 14:30 CST", "offset"),
            ("2:30 pm", "24 hours"),
            ("26-03-01 14:30", "not a time"),
            ("2026-02-30 14:30", "not a time"),
            ("25:00", "not a time"),
            ("10 ago", "not a time"),
            ("1 month ago", "not a time"),
            ("10ms ago", "not a time"),
            ("", "not a time"),
            ("99999 days ago", "before 1970"),
        ] {
            assert!(parsed(text).is_err_and(|why| why.contains(advice)), "{text}: {:?}", parsed(text));
        }
    }
}
