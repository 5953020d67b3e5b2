//! Sizes and times in the file: a number in the unit that ends the name of its key, or a text with a unit of its own.

use std::fmt;
use std::time::Duration;

use net::notation;
use serde::Deserializer;
use serde::de::{Error, Unexpected, Visitor};

pub(super) fn bytes<'de, D: Deserializer<'de>>(from: D) -> Result<u64, D::Error> {
    from.deserialize_any(Quantity::Size)
}

pub(super) fn us<'de, D: Deserializer<'de>>(from: D) -> Result<u64, D::Error> {
    from.deserialize_any(Quantity::Time(Duration::from_micros(1)))
}

pub(super) fn ms<'de, D: Deserializer<'de>>(from: D) -> Result<u64, D::Error> {
    from.deserialize_any(Quantity::Time(Duration::from_millis(1)))
}

pub(super) fn s<'de, D: Deserializer<'de>>(from: D) -> Result<u64, D::Error> {
    from.deserialize_any(Quantity::Time(Duration::from_secs(1)))
}

enum Quantity {
    Size,
    /// A time that counts in this unit.
    Time(Duration),
}

impl Visitor<'_> for Quantity {
    type Value = u64;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let example = if matches!(self, Quantity::Size) { "512MiB" } else { "30s" };
        write!(f, "a whole number from 0, or one with a unit in quotes, such as \"{example}\"")
    }

    fn visit_u64<E: Error>(self, number: u64) -> Result<u64, E> {
        Ok(number)
    }

    fn visit_i64<E: Error>(self, number: i64) -> Result<u64, E> {
        u64::try_from(number).map_err(|_| E::invalid_value(Unexpected::Signed(number), &self))
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<u64, E> {
        match self {
            Quantity::Size => notation::size_bytes(text).map_err(E::custom),
            Quantity::Time(unit) => notation::time_in(text, unit).map_err(E::custom),
        }
    }
}
