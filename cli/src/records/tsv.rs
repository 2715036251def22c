//! Tab-separated format: `key<TAB>value`.
//!
//! Bytes are stored unchanged, except that backslashes and control characters are escaped. A value that expires has a
//! third field: `expires_at_ms=` and the time in milliseconds since the Unix epoch.
//!
//! A tuple key has its readable form, without further escapes. A plain key that resembles one begins with `\x28`.

use super::KeyValueRecord;
use super::copy_rows::{USE_COPY, is_marker};
use crate::key::{parse_tuple, resembles_tuple};
use anyhow::{Context, anyhow, bail};
use fulcrum_client::TupleKey;
use fulcrum_keys::text::unescape;
use memchr::memchr_iter;

/// The start of the third field.
const EXPIRY: &str = "expires_at_ms=";

/// Parses a line without its line break.
pub(super) fn parse(line: &[u8]) -> anyhow::Result<KeyValueRecord> {
    split(line).or_else(|error| {
        if fields(line).any(is_marker) {
            bail!(r"a field is \N or \.; {USE_COPY} and --key");
        }
        Err(error)
    })
}

fn split(line: &[u8]) -> anyhow::Result<KeyValueRecord> {
    let mut fields = fields(line);
    let key = fields.next().unwrap_or_default();
    let value = fields.next().context("no tab: expected key<TAB>value; for a table, add --key")?;

    let expires_at_ms = match fields.next() {
        Some(field) => parse_expiry(field).ok_or_else(too_many_tabs)?,
        None => 0,
    };
    if fields.next().is_some() {
        return Err(too_many_tabs());
    }

    let key = match tuple_text(key) {
        Some(text) => parse_tuple(text).map_err(|why| anyhow!("the key is {why}; in a plain key, write ( as \\x28"))?,
        None => unescape(key)?,
    };
    KeyValueRecord::checked(key, unescape(value)?, expires_at_ms)
}

/// Returns the field of a key as text, if it stands for a tuple.
fn tuple_text(field: &[u8]) -> Option<&str> {
    str::from_utf8(field).ok().filter(|text| resembles_tuple(text))
}

/// Splits a line at its tabs.
fn fields(line: &[u8]) -> impl Iterator<Item = &[u8]> {
    let mut start = 0;
    let ends = memchr_iter(b'\t', line).chain([line.len()]);
    ends.map(move |end| {
        let field = &line[start..end];
        start = end + 1;
        field
    })
}

fn too_many_tabs() -> anyhow::Error {
    anyhow!("more than one tab: a third field must be {EXPIRY}N; write a tab as \\t, or add --key for a table")
}

fn parse_expiry(field: &[u8]) -> Option<u64> {
    let number = std::str::from_utf8(field).ok()?.strip_prefix(EXPIRY)?;
    number.parse().ok()
}

/// Writes a record into the empty `line`, without a line break.
pub(super) fn write(record: &KeyValueRecord, line: &mut Vec<u8>) {
    if let Some(tuple) = TupleKey::decode(&record.key) {
        line.extend_from_slice(tuple.to_string().as_bytes());
    } else {
        escape(&record.key, line);
        if tuple_text(line).is_some() {
            escape_first(line);
        }
    }

    line.push(b'\t');
    escape(&record.value, line);
    if record.expires_at_ms != 0 {
        line.extend_from_slice(format!("\t{EXPIRY}{}", record.expires_at_ms).as_bytes());
    }
}

/// Escapes the first byte of a line.
pub(super) fn escape_first(line: &mut Vec<u8>) {
    if let Some(first) = line.first().copied() {
        line.splice(..1, format!("\\x{first:02x}").into_bytes());
    }
}

/// Appends a key or value, with its backslashes and control characters escaped.
fn escape(field: &[u8], line: &mut Vec<u8>) {
    for byte in field {
        match byte {
            b'\\' => line.extend_from_slice(b"\\\\"),
            b'\t' => line.extend_from_slice(b"\\t"),
            b'\n' => line.extend_from_slice(b"\\n"),
            b'\r' => line.extend_from_slice(b"\\r"),
            control if control.is_ascii_control() => line.extend_from_slice(format!("\\x{control:02x}").as_bytes()),
            other => line.push(*other),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn escape_sequences_and_expiry_times_are_parsed() {
        let record = parse(b"a\\tb\tx\\\\y\\nz\\r").unwrap();
        assert_eq!((&record.key[..], &record.value[..]), (&b"a\tb"[..], &b"x\\y\nz\r"[..]));
        assert_eq!(parse(b"key\t").unwrap().value, "");
        assert_eq!(parse(b"\\xefk\t\\x7B").unwrap().value, "{");
        let expiring = parse(b"k\tv\texpires_at_ms=1766000000123").unwrap();
        assert_eq!((&expiring.value[..], expiring.expires_at_ms), (&b"v"[..], 1_766_000_000_123));
    }

    #[test]
    fn errors_explain_malformed_lines() {
        for (line, why) in [
            (&b"key"[..], "no tab"),
            (b"", "no tab"),
            (b"(\"order\", x)\tv", "not a tuple"),
            (b"\tvalue", "the key is empty"),
            (b"a\tb\tc", "more than one tab"),
            (b"a\tb\t42", "more than one tab"),
            (b"a\tb\texpires_at_ms=soon", "more than one tab"),
            (b"a\tb\texpires_at_ms=1\t", "more than one tab"),
            (b"a\tb\\q", "unknown escape '\\q'"),
            (b"a\tb\\x7", "two hexadecimal digits"),
            (b"a\tb\\", "a backslash at the end"),
        ] {
            let error = parse(line).unwrap_err().to_string();
            assert!(error.contains(why), "{error}");
        }
    }
}
