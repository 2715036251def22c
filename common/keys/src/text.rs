//! The readable form of keys.
//!
//! | text | key |
//! | --- | --- |
//! | `("order", {"alice"}, 7)` | that tuple key |
//! | `b"-a\n\xff"` | the bytes between the quotes, which can have escape sequences |
//! | `("order", alice)` or `b"a` | an error, because it begins like one of these forms |
//! | anything else | the text itself |

use crate::{IntoBytes, InvalidTuple, Partition, TupleKey};
use bytes::Bytes;
use fulcrum_types::InvalidInput;
use memchr::memchr;
use unicode_properties::{GeneralCategoryGroup, UnicodeGeneralCategory};
use unicode_width::UnicodeWidthChar;

/// The start of a key in quotes.
const OPENING: &str = "b\"";

/// Whether the text is a tuple or begins like one.
#[must_use]
pub fn resembles_tuple(text: &str) -> bool {
    text.starts_with("(\"") || text.starts_with("({") || (text.starts_with('(') && text.parse::<TupleKey>().is_ok())
}

/// Whether [`parse_key`] returns the text itself.
#[must_use]
pub fn is_literal(text: &str) -> bool {
    !text.starts_with(OPENING) && !resembles_tuple(text)
}

/// Decodes the readable form of a tuple key.
pub fn parse_tuple(text: &str) -> Result<Vec<u8>, &'static str> {
    let tuple: TupleKey = text.parse().map_err(|InvalidTuple(reason)| reason)?;
    Ok(tuple.into_bytes().into())
}

/// Decodes a key, a prefix or a bound.
pub fn parse_key(text: &str) -> Result<Bytes, InvalidInput> {
    if is_literal(text) {
        return Ok(text.into_bytes());
    }
    let Some(quoted) = text.strip_prefix(OPENING) else {
        return parse_tuple(text)
            .map(Bytes::from)
            .map_err(|why| InvalidInput(format!(r#"{why}; enclose a plain key in b"...""#)));
    };

    let escaped =
        quoted.strip_suffix('"').ok_or_else(|| InvalidInput::new(r#"incomplete: b" needs a closing quote"#))?;
    unescape(escaped.as_bytes()).map(Bytes::from).map_err(|why| InvalidInput(format!("malformed: {why}")))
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

/// Whether the text would look like another key or a flag, or has no visible start and end.
fn needs_quotes(text: &str) -> bool {
    let first_width = text.chars().next().and_then(UnicodeWidthChar::width).unwrap_or(0);
    let has_unclear_start = first_width == 0 || text.starts_with([' ', '-']);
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
        // Unlike `escape_debug`, this keeps the vowel signs of scripts such as Thai.
        _ => matches!(letter.general_category_group(), GeneralCategoryGroup::Other | GeneralCategoryGroup::Separator),
    }
}

/// Replaces the escape sequences `\\`, `\t`, `\n`, `\r` and `\x7f` with their bytes.
pub fn unescape(mut text: &[u8]) -> Result<Vec<u8>, InvalidInput> {
    let mut plain = Vec::with_capacity(text.len());
    while let Some(backslash) = memchr(b'\\', text) {
        plain.extend_from_slice(&text[..backslash]);

        let mut bytes = text[backslash + 1..].iter();
        plain.push(match bytes.next() {
            Some(b'\\') => b'\\',
            Some(b't') => b'\t',
            Some(b'n') => b'\n',
            Some(b'r') => b'\r',
            Some(b'x') => hexadecimal([bytes.next(), bytes.next()])?,
            Some(other) => {
                let found = other.escape_ascii();
                let message = format!("unknown escape '\\{found}': use \\\\, \\t, \\n, \\r or a form such as \\x7f");
                return Err(InvalidInput(message));
            }
            None => return Err(InvalidInput::new("a backslash at the end: write it as \\\\")),
        });
        text = bytes.as_slice();
    }
    plain.extend_from_slice(text);
    Ok(plain)
}

/// Decodes the two hexadecimal digits after `\x`.
fn hexadecimal(digits: [Option<&u8>; 2]) -> Result<u8, InvalidInput> {
    let digit = |digit: Option<&u8>| char::from(*digit?).to_digit(16);
    match digits.map(digit) {
        [Some(high), Some(low)] => Ok((high * 16 + low) as u8),
        _ => Err(InvalidInput::new("\\x needs two hexadecimal digits, as in \\x7f")),
    }
}

/// Returns the prefixes of the tuple keys that a plain text could mean.
#[must_use]
pub fn tuple_prefixes(text: &str) -> Vec<Bytes> {
    if text.is_empty() || !is_literal(text) {
        return Vec::new();
    }

    // Without the bytes that end it, a part also matches longer texts.
    let plain = (text,).into_bytes();
    let partition = (Partition(text),).into_bytes();
    let mut prefixes = vec![plain.slice(..plain.len() - 1), partition.slice(..partition.len() - 2)];

    prefixes.extend(text.split_once(['/', ':', ',']).map(|(first, _)| (first,).into_bytes()));
    prefixes.extend(text.parse::<i64>().ok().map(|number| (number,).into_bytes()));
    // Python prints a tuple with single quotes.
    prefixes.extend(parse_tuple(&text.replace('\'', "\"")).ok().map(Bytes::from));
    prefixes
}

/// Returns the first part of a tuple key, as a prefix.
#[must_use]
pub fn first_part(key: &[u8]) -> Option<Bytes> {
    let first = TupleKey::decode(key)?.first()?.clone();
    Some(TupleKey::checked(vec![first])?.into_bytes())
}
