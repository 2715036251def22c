//! Keys in arguments and in output. [`fulcrum_keys::text`] defines their readable form.

#[cfg(test)]
pub(crate) mod tests;

use crate::render::{bytes_field, shell_quote};
use crate::value::Encoding;
use bytes::Bytes;
use fulcrum_client::TupleKey;
use serde_json::Value;

pub use fulcrum_keys::text::show_key;
pub(crate) use fulcrum_keys::text::{is_literal, parse_tuple, resembles_tuple};

/// Decodes a key, a prefix or a bound.
pub fn parse_key(text: &str, encoding: Encoding) -> anyhow::Result<Bytes> {
    match encoding {
        Encoding::Text => Ok(fulcrum_keys::text::parse_key(text)?),
        _ => encoding.decode(text).map(Bytes::from),
    }
}

/// Formats a key as one word of a shell command.
pub(crate) fn shell_word(key: &[u8]) -> String {
    shell_quote(show_key(key))
}

/// Adds the exact bytes of a key to a JSON object. A tuple key also gets its readable form, as `key_tuple`.
pub fn key_fields(object: &mut Value, key: &[u8]) {
    bytes_field(object, "key", key, Encoding::Text);
    if let Some(tuple) = TupleKey::decode(key) {
        object["key_tuple"] = tuple.to_string().into();
    }
}
