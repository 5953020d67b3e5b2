//! Scans as JSON. The keys are sorted by slot, then by key. A cursor is a position in this order.

use base64::Engine;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use bytes::Bytes;
use net::keys::Item;
use net::slot::SLOT_COUNT;
use serde::ser::{Serialize, SerializeMap, Serializer};
use serde_json::{Map, Value};

use super::reply::Problem;

/// Encodes a position as a cursor for clients: the slot, big-endian, then the key.
pub fn cursor_of(slot: u16, key: &[u8]) -> String {
    URL_SAFE_NO_PAD.encode([&slot.to_be_bytes()[..], key].concat())
}

/// Decodes a cursor.
pub fn position_of(cursor: &[u8]) -> Result<(u16, Bytes), Problem> {
    let wrong = || Problem::invalid("`cursor` is not from an earlier scan; start again without it");
    let position = Bytes::from(URL_SAFE_NO_PAD.decode(cursor).map_err(|_| wrong())?);
    let (slot, _) = position.split_first_chunk::<2>().ok_or_else(wrong)?;
    let slot = u16::from_be_bytes(*slot);
    if slot >= SLOT_COUNT {
        return Err(wrong());
    }
    Ok((slot, position.slice(2..)))
}

/// Formats a key of a listing or an event.
pub(super) fn listed(item: &Item) -> impl Serialize {
    Listed(item)
}

struct Listed<'a>(&'a Item);

impl Serialize for Listed<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let Item { key, version, value, collection, .. } = self.0;
        let mut fields = serializer.serialize_map(None)?;
        for (name, bytes) in [("key", Some(key)), ("value", value.as_ref())] {
            match bytes.map(|bytes| std::str::from_utf8(bytes).map_err(|_| bytes)) {
                Some(Ok(text)) => fields.serialize_entry(name, text)?,
                Some(Err(bytes)) => {
                    fields.serialize_entry(&format!("{name}_base64"), &STANDARD.encode(bytes))?
                }
                None => {}
            }
        }
        collection.iter().try_for_each(|name| fields.serialize_entry("type", name))?;
        fields.serialize_entry("version", version)?;
        fields.end()
    }
}

/// Adds bytes to an object: as text if they are UTF-8, otherwise as base64 under the name with the suffix
/// `_base64`.
pub fn put_bytes(fields: &mut Map<String, Value>, name: &str, bytes: &[u8]) {
    match std::str::from_utf8(bytes) {
        Ok(text) => fields.insert(name.to_owned(), text.into()),
        Err(_) => fields.insert(format!("{name}_base64"), STANDARD.encode(bytes).into()),
    };
}
