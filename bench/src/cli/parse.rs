//! Parsers for the values of options.

use std::time::Duration;

use net::notation;

/// Largest value the command line accepts, in bytes: the largest a cluster takes by default.
const VALUE_BYTES_MAX: u32 = 16 * 1024 * 1024;
/// The same for Redis loads, some of which edit a longer string in place.
const STRING_BYTES_MAX: u32 = 64 * 1024 * 1024;
/// Longest measurement, and longest warm-up, in seconds.
const SECONDS_MAX: f64 = 86_400.0;

/// Checks that a list has addresses, and nothing else.
pub fn parse_endpoints(list: &str) -> Result<String, String> {
    let entries = notation::endpoint_list(&[list.to_owned()]);
    entries.iter().try_for_each(|entry| notation::endpoint(entry).map(drop))?;
    Ok(notation::usable_endpoints(&entries, |_| {})?.join(","))
}

/// Returns a value as the command line spells it. The reports use the same names.
pub fn name_of(value: &impl clap::ValueEnum) -> String {
    value.to_possible_value().expect("no value is skipped").get_name().to_owned()
}

fn parse_number(text: &str) -> Result<f64, String> {
    text.parse::<f64>().ok().filter(|number| number.is_finite()).ok_or_else(|| "not a number".to_owned())
}

pub fn parse_seconds(text: &str) -> Result<Duration, String> {
    parse_time(text, 0.001)
}

pub fn parse_warmup(text: &str) -> Result<Duration, String> {
    parse_time(text, 0.0)
}

/// Parses seconds, which may be a fraction, or a time with a unit.
fn parse_time(text: &str, low_s: f64) -> Result<Duration, String> {
    let with_unit = |_| notation::duration(text, Duration::from_secs(1)).map(|time| time.as_secs_f64());
    between(parse_number(text).or_else(with_unit)?, low_s, SECONDS_MAX).map(Duration::from_secs_f64)
}

pub fn parse_timeout_ms(text: &str) -> Result<u64, String> {
    between(notation::time_in(text, Duration::from_millis(1))?, 1, 600_000)
}

pub fn parse_value_size(text: &str) -> Result<u32, String> {
    between(u32::try_from(notation::size_bytes(text)?).unwrap_or(u32::MAX), 0, VALUE_BYTES_MAX)
}

pub fn parse_string_size(text: &str) -> Result<u32, String> {
    between(u32::try_from(notation::size_bytes(text)?).unwrap_or(u32::MAX), 0, STRING_BYTES_MAX)
}

pub fn parse_ratio(text: &str) -> Result<f64, String> {
    between(parse_number(text)?, 0.0, 1.0)
}

pub fn parse_exponent(text: &str) -> Result<f64, String> {
    between(parse_number(text)?, 0.0, 10.0)
}

fn between<T: Copy + PartialOrd + std::fmt::Display>(number: T, low: T, high: T) -> Result<T, String> {
    if (low..=high).contains(&number) { Ok(number) } else { Err(format!("must be from {low} to {high}")) }
}

/// Hides an option from the help of `redis` if only the loads of the binary protocol have it.
pub(super) fn hide_native(option: clap::Arg) -> clap::Arg {
    let names = ["namespace", "key_size", "consistency", "verify", "runtime"];
    let is_native = names.contains(&option.get_id().as_str());
    option.hide(is_native)
}
