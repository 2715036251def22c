//! Creates tuple keys from input that can be invalid: a list of parts, or the readable form.
//!
//! The readable form is `("order", {"alice"}, 7, 0x00ff)`. Text in it is a JSON string.

use crate::tuple_key::{Part, TupleKey};
use std::str::FromStr;

/// The reason why parts or a text form no tuple key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct InvalidTuple(&'static str);

impl TupleKey {
    /// Creates a key from parts that are known only at run time.
    ///
    /// # Errors
    /// Fails without parts, or with more than one partition key.
    pub fn new(parts: Vec<Part>) -> Result<Self, InvalidTuple> {
        let reason = "a tuple key needs at least one part, and has at most one partition key";
        Self::checked(parts).ok_or(InvalidTuple(reason))
    }
}

impl FromStr for TupleKey {
    type Err = InvalidTuple;

    fn from_str(text: &str) -> Result<Self, InvalidTuple> {
        let reason = r#"not a tuple key; use the form ("text", {"partition key"}, 7, 0x00ff)"#;
        Self::new(parse_parts(text).ok_or(InvalidTuple(reason))?)
    }
}

fn parse_parts(text: &str) -> Option<Vec<Part>> {
    let mut rest = text.strip_prefix('(')?.strip_suffix(')')?.trim();
    let mut parts = Vec::new();
    loop {
        if let Some(mut inside) = rest.strip_prefix('{') {
            parts.push(Part::Partition(Box::new(take_plain_part(&mut inside)?)));
            rest = inside.strip_prefix('}')?;
        } else {
            parts.push(take_plain_part(&mut rest)?);
        }

        // Python and Rust write a tuple of one part with a comma at its end.
        if matches!(rest, "" | ",") {
            return Some(parts);
        }
        rest = rest.trim_start().strip_prefix(',')?.trim_start();
    }
}

/// Removes bytes, text or an integer from the start of `rest`.
fn take_plain_part(rest: &mut &str) -> Option<Part> {
    if rest.starts_with('"') {
        let mut strings = serde_json::Deserializer::from_str(rest).into_iter();
        let text = strings.next()?.ok()?;
        *rest = rest.get(strings.byte_offset()..)?;
        return Some(Part::Text(text));
    }

    let (word, after) = rest.split_at(rest.find([',', '}', ' ']).unwrap_or(rest.len()));
    *rest = after;
    if let Some(digits) = word.strip_prefix("0x") {
        return Some(Part::Bytes(hex::decode(digits).ok()?.into()));
    }
    // `007` is probably meant as text.
    word.parse().ok().filter(|number: &i64| number.to_string() == word).map(Part::Integer)
}
