//! Keys as text, in arguments and in output.
//!
//! | text | key |
//! | --- | --- |
//! | `("order", {"alice"}, 7)` | that tuple key |
//! | `b"-a\n\xff"` | the bytes between the quotes, which can have escape sequences |
//! | `("order", alice)` or `b"a` | an error, because it begins like one of these forms |
//! | anything else | the text itself |

#[cfg(test)]
pub(crate) mod tests;

use crate::render::{bytes_field, width};
use crate::value::{Encoding, unescape};
use bytes::Bytes;
use fulcrum_client::{IntoBytes, TupleKey};
use serde_json::Value;

/// The start of a key in quotes.
const OPENING: &str = "b\"";

/// Whether the text is a tuple or begins like one.
pub(crate) fn resembles_tuple(text: &str) -> bool {
    text.starts_with("(\"") || text.starts_with("({") || (text.starts_with('(') && text.parse::<TupleKey>().is_ok())
}

/// Whether [`parse_key`] returns the text itself.
pub(crate) fn is_literal(text: &str) -> bool {
    !text.starts_with(OPENING) && !resembles_tuple(text)
}

/// Decodes the readable form of a tuple key.
pub(crate) fn parse_tuple(text: &str) -> Result<Vec<u8>, &'static str> {
    let tuple: TupleKey = text.parse().map_err(|_| r#"not a tuple such as ("order", {"alice"}, 7)"#)?;
    Ok(tuple.into_bytes().into())
}

/// Decodes a key, a prefix or a bound.
pub fn parse_key(text: &str, encoding: Encoding) -> Result<Bytes, String> {
    if encoding != Encoding::Text || is_literal(text) {
        return encoding.decode(text).map(Bytes::from);
    }
    let Some(quoted) = text.strip_prefix(OPENING) else {
        return parse_tuple(text).map(Bytes::from).map_err(|why| format!(r#"{why}; enclose a plain key in b"...""#));
    };

    let escaped = quoted.strip_suffix('"').ok_or(r#"incomplete: b" needs a closing quote"#)?;
    unescape(escaped.as_bytes()).map(Bytes::from).map_err(|why| format!("malformed: {why}"))
}

/// Formats a key as one line. Every command accepts that line as the key, between the single quotes of a shell.
#[must_use]
pub fn show_key(key: &[u8]) -> String {
    if let Some(tuple) = TupleKey::decode(key) {
        return show_tuple(&tuple);
    }
    match str::from_utf8(key) {
        Ok(text) if !needs_quotes(text) => text.to_owned(),
        _ => show_quoted(key),
    }
}

/// Formats a key as one word of a shell command.
pub(crate) fn shell_word(key: &[u8]) -> String {
    let text = show_key(key);
    let is_bare = text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"/._:+-@".contains(&byte));
    if is_bare { text } else { format!("'{text}'") }
}

/// Whether the text would look like another key or a flag, or has no visible start and end.
fn needs_quotes(text: &str) -> bool {
    let first = text.chars().next().map(String::from).unwrap_or_default();
    let has_unclear_start = width(&first) == 0 || text.starts_with([' ', '-']);
    // `fulcrum watch` prints ` = ` after a key.
    let has_unclear_end = text.ends_with(' ') || text.contains(" =");
    let has_escapes = text.char_indices().any(|(index, letter)| needs_escape(letter, &text[..index]));
    has_unclear_start || has_unclear_end || has_escapes || !is_literal(text)
}

/// The characters that need an escape occur only in the strings of a tuple, which have the syntax of JSON.
fn show_tuple(tuple: &TupleKey) -> String {
    let mut text = String::new();
    for letter in tuple.to_string().chars() {
        if needs_escape(letter, &text) {
            text.extend(letter.encode_utf16(&mut [0; 2]).iter().map(|unit| format!("\\u{unit:04x}")));
        } else {
            text.push(letter);
        }
    }
    text
}

fn show_quoted(key: &[u8]) -> String {
    let escape = |byte: u8| format!("\\x{byte:02x}");
    let mut text = OPENING.to_owned();
    for chunk in key.utf8_chunks() {
        for letter in chunk.valid().chars() {
            match letter {
                '\\' | '\t' | '\n' | '\r' => text.extend(letter.escape_default()),
                _ if letter == '"' || needs_escape(letter, &text) => {
                    text.extend(letter.to_string().bytes().map(escape))
                }
                _ => text.push(letter),
            }
        }
        text.extend(chunk.invalid().iter().copied().map(escape));
    }
    text + "\""
}

/// Whether a character after the text `before` cannot be copied reliably from a terminal into a command.
fn needs_escape(letter: char, before: &str) -> bool {
    match letter {
        // It would end the quotes of the shell.
        '\'' => true,
        // Two spaces separate the columns of a table.
        ' ' => before.ends_with(' '),
        _ if letter.is_ascii() => letter.is_ascii_control(),
        // A terminal can merge accents and variation selectors into the preceding character.
        '\u{300}'..='\u{36f}' | '\u{180b}'..='\u{180f}' | '\u{fe00}'..='\u{fe0f}' | '\u{e0100}'..='\u{e01ef}' => true,
        // These count as printable, but are blank.
        '\u{115f}' | '\u{1160}' | '\u{17b4}' | '\u{17b5}' | '\u{2800}' | '\u{3164}' | '\u{ffa0}' => true,
        // Rust escapes unprintable characters. After a letter, it keeps the vowel signs of scripts such as Thai.
        _ => format!("a{letter}").escape_debug().nth(1) != Some(letter),
    }
}

/// Adds the exact bytes of a key to a JSON object. A tuple key also gets its readable form, as `key_tuple`.
pub fn key_fields(object: &mut Value, key: &[u8]) {
    bytes_field(object, "key", key, Encoding::Text);
    if let Some(tuple) = TupleKey::decode(key) {
        object["key_tuple"] = tuple.to_string().into();
    }
}
