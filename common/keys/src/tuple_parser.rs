//! Creates tuple keys from input that can be invalid: a list of parts, or the readable form.
//!
//! The readable form is `("order", {"alice"}, 7, 0x00ff)`. Text in it is a JSON string. The other kinds are a string
//! with a type, such as `"9.5"::float`. Without that type, `(9.5)` and `(true)` are plain keys.

use crate::tuple_key::{Part, TupleKey};
use std::str::FromStr;

const MALFORMED: InvalidTuple = InvalidTuple(
    r#"not a tuple such as ("order", {"alice"}, 7, "9.5"::float), whose other types are ::bool, ::uuid and ::time"#,
);

/// The reason why parts or a text form no tuple key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct InvalidTuple(pub(crate) &'static str);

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
        Self::checked(parse_parts(text)?).ok_or(InvalidTuple("not a tuple key: only one part can have braces"))
    }
}

fn parse_parts(text: &str) -> Result<Vec<Part>, InvalidTuple> {
    let mut rest = text.strip_circumfix('(', ')').ok_or(MALFORMED)?.trim();
    let mut parts = Vec::new();
    loop {
        if let Some(mut inside) = rest.strip_prefix('{') {
            parts.push(Part::Partition(Box::new(take_plain_part(&mut inside)?)));
            rest = inside.strip_prefix('}').ok_or(MALFORMED)?;
        } else {
            parts.push(take_plain_part(&mut rest)?);
        }

        // Python and Rust write a tuple of one part with a comma at its end.
        if matches!(rest, "" | ",") {
            return Ok(parts);
        }
        rest = rest.trim_start().strip_prefix(',').ok_or(MALFORMED)?.trim_start();
    }
}

/// Removes a part without braces from the start of `rest`.
fn take_plain_part(rest: &mut &str) -> Result<Part, InvalidTuple> {
    if rest.starts_with('"') {
        let mut strings = serde_json::Deserializer::from_str(rest).into_iter();
        let text: String = strings.next().and_then(Result::ok).ok_or(MALFORMED)?;
        *rest = rest.get(strings.byte_offset()..).ok_or(MALFORMED)?;
        return if rest.starts_with(':') { convert(&text, take_word(rest)) } else { Ok(Part::Text(text)) };
    }

    let word = take_word(rest);
    if let Some(digits) = word.strip_prefix("0x") {
        return Ok(Part::Bytes(hex::decode(digits).map_err(|_| MALFORMED)?.into()));
    }
    // `007` is probably meant as text.
    word.parse().ok().filter(|number: &i64| number.to_string() == word).map(Part::Integer).ok_or(MALFORMED)
}

fn take_word<'a>(rest: &mut &'a str) -> &'a str {
    let (word, after) = rest.split_at(rest.find([',', '}', ' ']).unwrap_or(rest.len()));
    *rest = after;
    word
}

/// Converts a string to the type in the `suffix` after its closing quote.
fn convert(text: &str, suffix: &str) -> Result<Part, InvalidTuple> {
    match suffix {
        "::float" => text.parse().map(Part::Float),
        "::uuid" => text.parse().map(Part::Uuid),
        "::time" => text.parse().map(Part::Time),
        // The exports of other databases have the short forms.
        "::bool" => match text.to_ascii_lowercase().as_str() {
            "true" | "t" | "1" => Ok(Part::Bool(true)),
            "false" | "f" | "0" => Ok(Part::Bool(false)),
            _ => Err(InvalidTuple(r#"not a tuple key: write a boolean as "true"::bool or "false"::bool"#)),
        },
        _ => Err(MALFORMED),
    }
}
