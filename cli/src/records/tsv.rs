//! Tab-separated format: `key<TAB>value`.
//!
//! Bytes are stored unchanged, except that backslashes and control characters are escaped. A value that expires has a
//! third field: `expires_at_ms=` and the time in milliseconds since the Unix epoch.

use super::KeyValueRecord;
use memchr::{memchr, memchr_iter};

/// The start of the third field.
const EXPIRY: &str = "expires_at_ms=";

/// Parses a line without its line break.
pub(super) fn parse(line: &[u8]) -> Result<KeyValueRecord, String> {
    let mut fields = fields(line);
    let key = fields.next().unwrap_or_default();
    let value = fields.next().ok_or("no tab: expected key<TAB>value")?;

    let expires_at_ms = match fields.next() {
        Some(field) => parse_expiry(field).ok_or_else(too_many_tabs)?,
        None => 0,
    };
    if fields.next().is_some() {
        return Err(too_many_tabs());
    }

    KeyValueRecord::checked(unescape(key)?, unescape(value)?, expires_at_ms)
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

fn too_many_tabs() -> String {
    format!("more than one tab: a tab inside a key or value must be escaped as \\t; a third field must be {EXPIRY}N")
}

fn parse_expiry(field: &[u8]) -> Option<u64> {
    let number = std::str::from_utf8(field).ok()?.strip_prefix(EXPIRY)?;
    number.parse().ok()
}

/// Reverses [`escape`].
fn unescape(mut field: &[u8]) -> Result<Vec<u8>, String> {
    let mut plain = Vec::with_capacity(field.len());
    while let Some(backslash) = memchr(b'\\', field) {
        plain.extend_from_slice(&field[..backslash]);

        let mut bytes = field[backslash + 1..].iter();
        plain.push(match bytes.next() {
            Some(b'\\') => b'\\',
            Some(b't') => b'\t',
            Some(b'n') => b'\n',
            Some(b'r') => b'\r',
            Some(b'x') => hexadecimal([bytes.next(), bytes.next()])?,
            Some(other) => {
                let found = other.escape_ascii();
                return Err(format!("unknown escape '\\{found}': use \\\\, \\t, \\n, \\r or a form such as \\x7f"));
            }
            None => return Err("a backslash at the end of a field: write it as \\\\".to_owned()),
        });
        field = bytes.as_slice();
    }
    plain.extend_from_slice(field);
    Ok(plain)
}

/// Decodes the two hexadecimal digits after `\x`.
fn hexadecimal(digits: [Option<&u8>; 2]) -> Result<u8, String> {
    let digit = |digit: Option<&u8>| char::from(*digit?).to_digit(16);
    match digits.map(digit) {
        [Some(high), Some(low)] => Ok((high * 16 + low) as u8),
        _ => Err("\\x needs two hexadecimal digits, as in \\x7f".to_owned()),
    }
}

/// Appends a record to `line`, without a line break.
pub(super) fn write(record: &KeyValueRecord, line: &mut Vec<u8>) {
    escape(&record.key, line);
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
            (b"\tvalue", "the key is empty"),
            (b"a\tb\tc", "more than one tab"),
            (b"a\tb\t42", "more than one tab"),
            (b"a\tb\texpires_at_ms=soon", "more than one tab"),
            (b"a\tb\texpires_at_ms=1\t", "more than one tab"),
            (b"a\tb\\q", "unknown escape '\\q'"),
            (b"a\tb\\x7", "two hexadecimal digits"),
            (b"a\tb\\", "a backslash at the end"),
        ] {
            let error = parse(line).unwrap_err();
            assert!(error.contains(why), "{error}");
        }
    }
}
