//! Parameters of a URL or a form: `name=value` pairs joined by `&`. Values are bytes, not text.

use bytes::Bytes;
use percent_encoding::percent_decode;

use super::reply::Problem;

/// Maximum number of parameters in one request.
const PARAMETERS_MAX: usize = 16;

/// The parameters of a request. Each has a known name and occurs once.
#[derive(Debug, Default)]
pub struct Query {
    pairs: Vec<(String, Bytes)>,
}

impl Query {
    /// Parses parameters. Rejects names that are not in `known`, because a misspelled parameter would be
    /// silently ignored.
    pub fn parse(text: &[u8], known: &[&str]) -> Result<Query, Problem> {
        let mut pairs: Vec<(String, Bytes)> = Vec::new();
        for pair in text.split(|byte| *byte == b'&').filter(|pair| !pair.is_empty()) {
            let end = pair.iter().position(|byte| *byte == b'=').unwrap_or(pair.len());
            let name = String::from_utf8_lossy(&decode(&pair[..end])).into_owned();
            // Web libraries add this one, with a new value each time, to bypass caches.
            if name == "_" {
                continue;
            }
            if !known.contains(&name.as_str()) {
                let known = if known.is_empty() { "none".to_owned() } else { known.join(", ") };
                return Err(Problem::invalid(format!(
                    "unknown parameter `{name}`; parameters of this route: {known}"
                )));
            }
            if pairs.len() == PARAMETERS_MAX || pairs.iter().any(|(other, _)| *other == name) {
                return Err(Problem::invalid(format!("parameter `{name}` is given twice")));
            }
            let value = pair.get(end + 1..).unwrap_or_default();
            pairs.push((name, decode(value).into()));
        }
        Ok(Query { pairs })
    }

    /// Returns the value of a parameter.
    pub fn get(&self, name: &str) -> Option<&Bytes> {
        self.pairs.iter().find(|(other, _)| other == name).map(|(_, value)| value)
    }

    /// Returns the value of a required parameter.
    pub fn need(&self, name: &str) -> Result<&Bytes, Problem> {
        self.get(name).ok_or_else(|| Problem::invalid(format!("parameter `{name}` is missing")))
    }

    /// Returns a parameter as text.
    pub fn text(&self, name: &str) -> Result<Option<&str>, Problem> {
        let text = |value| {
            std::str::from_utf8(value).map_err(|_| Problem::invalid(format!("`{name}` is not UTF-8 text")))
        };
        self.get(name).map(|value| text(value)).transpose()
    }

    /// Returns a parameter that is `true` or `false`.
    pub(super) fn flag(&self, name: &str) -> Result<Option<bool>, Problem> {
        let parse = |text: &str| {
            text.parse().map_err(|_| Problem::invalid(format!("`{name}` must be true or false")))
        };
        self.text(name)?.map(parse).transpose()
    }

    /// Returns a parameter as a number within a range.
    pub fn number(&self, name: &str, range: std::ops::RangeInclusive<u32>) -> Result<Option<u32>, Problem> {
        let Some(text) = self.text(name)? else { return Ok(None) };
        let number = text.parse().ok().filter(|number| range.contains(number)).ok_or_else(|| {
            Problem::invalid(format!("`{name}` must be a number from {} to {}", range.start(), range.end()))
        })?;
        Ok(Some(number))
    }
}

/// Decodes percent-encoding and `+`.
fn decode(text: &[u8]) -> Vec<u8> {
    let spaced: Vec<u8> = text.iter().map(|byte| if *byte == b'+' { b' ' } else { *byte }).collect();
    percent_decode(&spaced).collect()
}
