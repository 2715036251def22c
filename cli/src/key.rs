//! Keys as text, in arguments and in output.
//!
//! | text | key |
//! | --- | --- |
//! | `("order", {"alice"}, 7)` | that tuple key |
//! | `\("order", 7)` | the plain key `("order", 7)`: one backslash is removed |
//! | `("order", alice)` | an error, because it begins like a tuple |
//! | anything else | the text itself |

use crate::render::{bytes_field, visible};
use crate::value::Encoding;
use bytes::Bytes;
use fulcrum_client::{IntoBytes, TupleKey};
use serde_json::Value;

/// Whether the text is a tuple or begins like one, after any backslashes.
pub(crate) fn resembles_tuple(text: &str) -> bool {
    let text = text.trim_start_matches('\\');
    text.starts_with("(\"") || text.starts_with("({") || (text.starts_with('(') && text.parse::<TupleKey>().is_ok())
}

/// Decodes a key, a prefix or a bound.
pub fn parse_key(text: &str, encoding: Encoding) -> Result<Bytes, String> {
    if encoding != Encoding::Text || !resembles_tuple(text) {
        return encoding.decode(text).map(Bytes::from);
    }
    if let Some(plain) = text.strip_prefix('\\') {
        return Ok(plain.into_bytes());
    }

    match text.parse::<TupleKey>() {
        Ok(tuple) => Ok(tuple.into_bytes()),
        Err(_) => Err(r#"not a tuple such as ("order", {"alice"}, 7); for a plain key, put \ before it"#.into()),
    }
}

/// Formats a key as one line, which [`parse_key`] accepts unless it needs escape sequences.
#[must_use]
pub fn show_key(key: &[u8]) -> String {
    match TupleKey::decode(key) {
        Some(tuple) => visible(tuple.to_string().as_bytes()),
        None if str::from_utf8(key).is_ok_and(resembles_tuple) => format!("\\{}", visible(key)),
        None => visible(key),
    }
}

/// Adds the exact bytes of a key to a JSON object. A tuple key also gets its readable form, as `key_tuple`.
pub fn key_fields(object: &mut Value, key: &[u8]) {
    bytes_field(object, "key", key, Encoding::Text);
    if let Some(tuple) = TupleKey::decode(key) {
        object["key_tuple"] = tuple.to_string().into();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use fulcrum_client::Partition;

    #[test]
    fn tuples_and_plain_keys_that_resemble_them_stay_apart() {
        for (key, text) in [
            (("order", Partition("alice"), 7).into_bytes(), r#"("order", {"alice"}, 7)"#),
            ((7,).into_bytes(), "(7)"),
            ("(7)".into(), r"\(7)"),
            (r"\(7)".into(), r"\\(7)"),
            (r#"("open"#.into(), r#"\("open"#),
            ("(555) 123".into(), "(555) 123"),
            (r"\a".into(), r"\a"),
        ] {
            assert_eq!(show_key(&key), text);
            assert_eq!(parse_key(text, Encoding::Text), Ok(key));
        }
        assert!(parse_key(r#"("order", alice)"#, Encoding::Text).is_err());
    }
}
