//! Bytes in the JSON files of a recovery.

use std::borrow::Borrow;

use serde::{Deserialize, Serialize};

/// Bytes that are written as hexadecimal text.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub struct Hex(pub Vec<u8>);

impl From<Hex> for String {
    fn from(bytes: Hex) -> String {
        ::hex::encode(bytes.0)
    }
}

impl TryFrom<String> for Hex {
    type Error = ::hex::FromHexError;

    fn try_from(text: String) -> Result<Hex, Self::Error> {
        ::hex::decode(text).map(Hex)
    }
}

impl Borrow<[u8]> for Hex {
    fn borrow(&self) -> &[u8] {
        &self.0
    }
}
