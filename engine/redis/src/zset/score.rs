//! Scores as text, and as bytes that sort like the numbers.

use bytes::Bytes;

use crate::arguments::{Halt, complaint, word};

pub(crate) const BYTES: usize = 8;
const SIGN: u64 = 1 << 63;

/// Returns a number that orders like the score. Both zeros give the same.
pub(crate) fn order(score: f64) -> u64 {
    let bits = (score + 0.0).to_bits();
    if bits & SIGN == 0 { bits | SIGN } else { !bits }
}

/// Returns the score whose [`order`] begins these bytes.
pub(crate) fn decode(bytes: &[u8]) -> Option<f64> {
    let order = u64::from_be_bytes(*bytes.first_chunk()?);
    Some(f64::from_bits(if order & SIGN == 0 { !order } else { order ^ SIGN }))
}

/// Returns a short text that [`parse`] reads as the same score.
pub(crate) fn exact_text(score: f64) -> Bytes {
    format!("{score:?}").into()
}

/// Parses a score, a weight or a coordinate. Numbers that are too large or too small for a double are refused.
pub(crate) fn parse(text: &[u8]) -> Option<f64> {
    number(text).filter(|&(_, is_in_range)| is_in_range).map(|(number, _)| number)
}

/// Like [`parse`], but returns the client's error for other text.
pub(crate) fn argument(text: &[u8]) -> Result<f64, Halt> {
    parse(text).ok_or(complaint("ERR value is not a valid float"))
}

/// Parses the end of a range, for which Redis accepts all that C's `strtod` consumes, also an empty text.
pub(crate) fn parse_loosely(text: &[u8]) -> Option<f64> {
    let text = word(text);
    let spaces = text.iter().take_while(|byte| matches!(byte, b' ' | b'\t'..=b'\r')).count();
    if text.is_empty() { Some(0.0) } else { number(&text[spaces..]).map(|(number, _)| number) }
}

/// Returns a number other than NaN, and false if it was rounded to zero or infinity.
fn number(text: &[u8]) -> Option<(f64, bool)> {
    let text = str::from_utf8(text).ok()?;
    let unsigned = text.strip_prefix(['+', '-']).unwrap_or(text);
    let (number, digits, exponent) = match unsigned.strip_prefix("0x").or(unsigned.strip_prefix("0X")) {
        Some(digits) => {
            (hexadecimal(digits)? * if text.starts_with('-') { -1.0 } else { 1.0 }, digits, ['p', 'P'])
        }
        None => (text.parse::<f64>().ok().filter(|number| !number.is_nan())?, unsigned, ['e', 'E']),
    };
    let is_in_range = if number == 0.0 {
        digits.split(exponent).next()?.bytes().all(|digit| matches!(digit, b'0' | b'.'))
    } else {
        number.is_finite() || unsigned.starts_with(['i', 'I'])
    };
    Some((number, is_in_range))
}

fn hexadecimal(text: &str) -> Option<f64> {
    let (digits, exponent) = text.split_once(['p', 'P']).unwrap_or((text, "0"));
    let (whole, fraction) = digits.split_once('.').unwrap_or((digits, ""));
    let mut exponent = i64::from(exponent.parse::<i32>().ok()?) - 4 * fraction.len() as i64;
    let mut mantissa = 0_u64;
    for digit in whole.chars().chain(fraction.chars()) {
        let digit = u64::from(digit.to_digit(16)?);
        if mantissa >> 60 == 0 {
            mantissa = mantissa << 4 | digit;
        } else {
            // Further digits matter only for rounding.
            mantissa |= u64::from(digit != 0);
            exponent += 4;
        }
    }
    let has_digits = !whole.is_empty() || !fraction.is_empty();
    has_digits.then(|| libm::scalbn(mantissa as f64, exponent.clamp(-5000, 5000) as i32))
}
