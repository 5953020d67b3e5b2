//! Instants as people type and read them. Numbers are milliseconds since 1970.

use std::ops::RangeInclusive;
use std::time::Duration;

use chrono::format::{self, Parsed, StrftimeItems};
use chrono::{DateTime, Datelike, FixedOffset, Local, NaiveDate, NaiveDateTime, TimeZone, Utc};
use engine_backup::catalog::Catalog;

const FORMS: &str =
    "write for example `10 minutes ago`, `14:30`, `yesterday 14:30` or `2026-03-01 14:30:05 UTC`";
/// The forms of a date before a time of day: none, those of ISO 8601, and those of `journalctl` and `date`.
const DATES: [&str; 8] =
    ["", "%Y-%m-%d ", "%Y-%m-%dT", "%A %Y-%m-%d ", "%B %d ", "%A %B %d ", "%A %d %B ", "%A %d %B %Y "];
const CLOCKS: [&str; 4] = ["%H:%M", "%H:%M:%S%.f", "%I:%M %p", "%I:%M:%S%.f %p"];
const ZONE_ADVICE: &str =
    "write the zone as UTC or as an offset, such as +01:00, or leave it out for that of this machine";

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

pub(in crate::cli) fn now_ms() -> u64 {
    Utc::now().timestamp_millis().try_into().unwrap_or(0)
}

pub(super) fn interval(interval: &RangeInclusive<u64>) -> String {
    match interval.start() == interval.end() {
        true => instant(*interval.start()),
        false => format!("{} to {}", instant(*interval.start()), instant(*interval.end())),
    }
}

/// Names the last few restorable intervals.
pub(super) fn intervals(all: &[RangeInclusive<u64>]) -> String {
    const NAMED: usize = 3;
    let (earlier, last) = all.split_at(all.len().saturating_sub(NAMED));
    let mut texts = Vec::from_iter(last.iter().map(interval));
    texts.extend((!earlier.is_empty()).then(|| "earlier times, which `ringkv backup list` shows".to_owned()));
    if texts.is_empty() { "nothing".to_owned() } else { texts.join(", and ") }
}

/// Explains that a backup has no cut for a time, or none at all.
pub(super) fn unrestorable(catalog: &Catalog, until_ms: Option<u64>) -> String {
    let Some(ms) = until_ms else { return "nothing in the backup is restorable yet".to_owned() };
    format!(
        "the backup does not have {}; restorable with --until: {}",
        instant(ms),
        intervals(&catalog.intervals())
    )
}

/// Parses an instant. Without a zone, it is in that of this machine. The error says what to write.
pub(in crate::cli) fn parse(text: &str) -> Result<u64, String> {
    parse_at(text, &Local::now(), local_zone_name)
}

/// Returns the abbreviation of this machine's zone at an instant, as `date` prints it.
fn local_zone_name(ms: i64) -> String {
    let (seconds, mut name) = (ms.div_euclid(1000), [0_u8; 32]);
    // SAFETY: zeros are a valid `tm`, and `strftime` writes at most the given number of bytes.
    let length = unsafe {
        let mut time = std::mem::zeroed();
        libc::localtime_r(&raw const seconds, &raw mut time);
        libc::strftime(name.as_mut_ptr().cast(), name.len(), c"%Z".as_ptr(), &raw const time)
    };
    String::from_utf8_lossy(&name[..length]).into_owned()
}

fn parse_at<Z: TimeZone>(
    typed: &str,
    now: &DateTime<Z>,
    zone_name: fn(i64) -> String,
) -> Result<u64, String> {
    let today = now.date_naive();
    // `date` has a comma after the day of the week, or before a fraction.
    let text = (typed.trim().to_uppercase().replace(", ", " ").replace(',', "."))
        .replace("TODAY", &today.to_string())
        .replace("YESTERDAY", &today.pred_opt().unwrap_or(today).to_string());
    let unknown = || format!("`{typed}` is not a time; {FORMS}");
    let ambiguous = |why: &str| format!("`{typed}` is ambiguous: {why}");
    let length = |text: &str| humantime::parse_duration(&text.to_lowercase()).ok();
    let ms = if let Some(ago) = text.strip_suffix("AGO").or_else(|| text.strip_prefix('-')) {
        let ago_ms = length(ago).and_then(|ago| i64::try_from(ago.as_millis()).ok()).ok_or_else(unknown)?;
        now.timestamp_millis().saturating_sub(ago_ms)
    } else if let Some(seconds) = text.strip_prefix('@') {
        DateTime::parse_from_str(seconds, "%s%.f").map_err(|_| unknown())?.timestamp_millis()
    } else if let Some((time, zone)) = split(&text, today) {
        let local = now.timezone().from_local_datetime(&time).map(|time| time.timestamp_millis());
        if zone.is_empty() {
            let why = "the clocks were changed then; add the zone, as in UTC or +01:00";
            local.single().ok_or_else(|| ambiguous(why))?
        } else if let Some(offset) = offset_of(zone) {
            time.and_local_timezone(offset).single().ok_or_else(unknown)?.timestamp_millis()
        } else {
            // The same abbreviation has different offsets around the world, so only this machine's are known.
            let mut times = [local.earliest(), local.latest()].into_iter().flatten();
            let foreign = || format!("`{typed}` names a zone that ringkv does not know; {ZONE_ADVICE}");
            times.find(|ms| zone_name(*ms).eq_ignore_ascii_case(zone)).ok_or_else(foreign)?
        }
    } else if length(&text).is_some() {
        return Err(ambiguous(&format!("for a time before now, write `{} ago`", typed.trim())));
    } else if text.contains('/') || text.parse::<NaiveDate>().is_ok() {
        return Err(ambiguous("write the date as YEAR-MONTH-DAY, followed by the time of day"));
    } else {
        return Err(unknown());
    };
    u64::try_from(ms).map_err(|_| format!("`{typed}` is before 1970"))
}

/// Returns the date and the time of day in a text, and its zone, which may be empty. A date without a year is the last such
/// day. A day of the week must be right.
fn split(text: &str, today: NaiveDate) -> Option<(NaiveDateTime, &str)> {
    let read = |form: String| {
        let mut fields = Parsed::new();
        let rest = format::parse_and_remainder(&mut fields, text, StrftimeItems::new(&form)).ok()?;
        Some((fields, rest))
    };
    let forms = DATES.iter().flat_map(|date| CLOCKS.map(|clock| format!("{date}{clock}")));
    let (mut fields, rest) = forms.filter_map(read).min_by_key(|(_, rest)| rest.len())?;
    // `date` puts the year after the zone.
    let (zone, year) = rest.trim().split_once(' ').unwrap_or((rest.trim(), ""));
    if !year.is_empty() {
        format::parse(&mut fields, year, StrftimeItems::new("%Y")).ok()?;
    }
    let in_year = |year: i32| {
        let mut fields = fields.clone();
        fields.set_year(year.into()).and_then(|()| fields.to_naive_date()).ok()
    };
    let date = match (fields.day(), fields.year()) {
        (None, None) => today,
        (_, None) => {
            [today.year(), today.year() - 1].into_iter().filter_map(in_year).find(|it| *it <= today)?
        }
        (_, Some(_)) => fields.to_naive_date().ok()?,
    };
    Some((date.and_time(fields.to_naive_time().ok()?), zone))
}

/// Parses a zone such as `Z`, `UTC`, `+01:00`, `-0500` or `+03`.
fn offset_of(zone: &str) -> Option<FixedOffset> {
    let (mut fields, zone) = (Parsed::new(), if matches!(zone, "UTC" | "GMT") { "Z" } else { zone });
    format::parse(&mut fields, zone, StrftimeItems::new("%#z")).and_then(|()| fields.to_fixed_offset()).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(text: &str) -> Result<String, String> {
        parse_at(text, &DateTime::parse_from_rfc3339("2026-03-01T15:00:00+01:00").unwrap(), |_| {
            "CET".to_owned()
        })
        .map(instant)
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
            "today 14:30:00",
            "13:30 UTC",
            "2026-03-01 14:30",
            "2026-3-1  14:30",
            "2026-03-01T13:30:00.000Z",
            "2026-03-01 13:30:00,000 GMT",
            "2026-03-01T08:30:00-05:00",
            "2026-03-01 15:30 +0200",
            "@1772371800",
            "2:30 pm",
            "2026-03-01 19:00 +05:30",
            // `date` in several locales and zones, `date -R`, and `journalctl`.
            "Sun Mar  1 13:30:00 UTC 2026",
            "Sun Mar  1 14:30:00 CET 2026",
            "Sun Mar  1 16:30:00 +03 2026",
            "Sun Mar  1 01:30:00 PM UTC 2026",
            "Sun  1 Mar 13:30:00 GMT 2026",
            "Sun 01 Mar 2026 01:30:00 PM UTC",
            "Sun, 01 Mar 2026 08:30:00 -0500",
            "Mar 01 14:30:00",
            "Mar 01 14:30:00.000000",
            "Sun 2026-03-01 13:30:00 UTC",
            "Sun 2026-03-01 14:30:00 CET",
            "2026-03-01T13:30:00+0000",
        ] {
            assert_eq!(parsed(text).as_deref(), Ok("2026-03-01T13:30:00.000Z"), "{text}");
        }
        for (text, time) in [
            ("Yesterday 14:30:05.25", "2026-02-28T13:30:05.250Z"),
            ("1 hour ago", "2026-03-01T13:00:00.000Z"),
            ("1 day ago", "2026-02-28T14:00:00.000Z"),
            ("10ms ago", "2026-03-01T13:59:59.990Z"),
            ("1 week ago", "2026-02-22T14:00:00.000Z"),
            ("Dec 31 23:59:59", "2025-12-31T22:59:59.000Z"),
            ("Sun 01 Mar 2026 12:05:00 AM UTC", "2026-03-01T00:05:00.000Z"),
        ] {
            assert_eq!(parsed(text).as_deref(), Ok(time), "{text}");
        }
    }

    #[test]
    fn ambiguous_and_impossible_times_are_refused_with_advice() {
        for (text, advice) in [
            ("01/02/2026 14:30", "YEAR-MONTH-DAY"),
            ("10m", "`10m ago`"),
            ("2026-03-01", "time of day"),
            ("2026-03-01 14:30 CST", "offset"),
            ("Sun Mar  1 14:30:00 CEST 2026", "offset"),
            ("2026-03-01 14:30 Europe/Athens", "offset"),
            ("14:30 America/Port-au-Prince", "offset"),
            ("Mon Mar  1 13:30:00 UTC 2026", "not a time"),
            ("14:30 pm", "offset"),
            ("14:30 +25", "offset"),
            ("15:30 UTC+2", "offset"),
            ("14:30 +01:00 +02:00", "not a time"),
            ("99999999999999 weeks ago", "not a time"),
            ("26-03-01 14:30", "before 1970"),
            ("2026-02-30 14:30", "not a time"),
            ("25:00", "not a time"),
            ("10 ago", "not a time"),
            ("an hour ago", "not a time"),
            ("", "not a time"),
            ("99999 days ago", "before 1970"),
        ] {
            assert!(parsed(text).is_err_and(|why| why.contains(advice)), "{text}: {:?}", parsed(text));
        }
    }
}
