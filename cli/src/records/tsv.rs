//! Tab-separated format: `key<TAB>value`.
//!
//! Bytes are stored unchanged, except that backslashes and control characters are escaped. A value that expires has a
//! third field: `expires_at_ms=` and the time in milliseconds since the Unix epoch.
//!
//! A tuple key has its readable form, without further escapes. A plain key that resembles one begins with `\x28`.
//!
//! A table of two columns resembles this format, but its backslashes are text. An export has no CR and is sorted by
//! key, which reveals most tables. No rule can tell a header from the first record of an export.

use super::KeyValueRecord;
use super::copy_rows::{USE_COPY, is_marker};
use super::lines::START_BYTES;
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

    KeyValueRecord::checked(parse_key(key)?, unescape(value)?, expires_at_ms)
}

fn parse_key(field: &[u8]) -> anyhow::Result<Vec<u8>> {
    match tuple_text(field) {
        Some(text) => parse_tuple(text).map_err(|why| anyhow!("the key is {why}; in a plain key, write ( as \\x28")),
        None => Ok(unescape(field)?),
    }
}

/// Returns whether a line has no data. Spaces before a tab are a key.
pub(super) fn is_blank(line: &[u8]) -> bool {
    line.trim_ascii().is_empty() && !(line.contains(&b' ') && line.contains(&b'\t'))
}

/// Fails if the first bytes of the input show a table that would be misread as an export.
pub(super) fn check_start(start: &[u8]) -> anyhow::Result<()> {
    check_line_ends(start)?;
    let lines = start.split(|byte| *byte == b'\n').filter(|line| !is_blank(line));
    let rows = Vec::from_iter(lines.map(|line| Vec::from_iter(fields(line))).filter(|row| row.len() > 1));
    let keys = Vec::from_iter(rows.iter().filter_map(|row| parse_key(row[0]).ok()));

    // The last line can end inside an escape sequence.
    let whole_rows = &rows[..rows.len().saturating_sub(usize::from(start.len() >= START_BYTES))];
    let mut escaped = whole_rows.iter().map(|row| row[1]).filter(|value| value.contains(&b'\\') && !is_marker(value));
    if !keys.is_sorted() && escaped.clone().next().is_some() {
        return Err(not_an_export("it has backslashes, and its keys are not sorted"));
    }
    if escaped.any(|value| unescape(value).is_err()) {
        return Err(not_an_export("it has a backslash that begins no escape sequence"));
    }
    Ok(())
}

/// Fails if the text has a CR, which an export escapes.
pub(super) fn check_line_ends(text: &[u8]) -> anyhow::Result<()> {
    if text.contains(&b'\r') { Err(not_an_export("it has CRLF or CR as a line end")) } else { Ok(()) }
}

fn not_an_export(why: &str) -> anyhow::Error {
    anyhow!(
        "the file can be a table or an export: {why}; for a table, add `--key-column NAME --value-column NAME`, or \
         `--no-header --key-column 1 --value-column 2`; for key<TAB>value with escape sequences, add \
         `--format tsv-export`"
    )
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
        line.splice(..1, hexadecimal(first));
    }
}

/// Appends a key or value, with its backslashes and control characters escaped.
fn escape(mut field: &[u8], line: &mut Vec<u8>) {
    while let Some(at) = field.iter().position(|byte| *byte == b'\\' || byte.is_ascii_control()) {
        line.extend_from_slice(&field[..at]);
        match field[at] {
            b'\\' => line.extend_from_slice(b"\\\\"),
            b'\t' => line.extend_from_slice(b"\\t"),
            b'\n' => line.extend_from_slice(b"\\n"),
            b'\r' => line.extend_from_slice(b"\\r"),
            control => line.extend_from_slice(&hexadecimal(control)),
        }
        field = &field[at + 1..];
    }
    line.extend_from_slice(field);
}

/// Returns the escape sequence of any byte. `format!` would take half of the time of an export of binary values.
fn hexadecimal(byte: u8) -> [u8; 4] {
    let digit = |number: u8| b"0123456789abcdef"[usize::from(number)];
    [b'\\', b'x', digit(byte >> 4), digit(byte & 15)]
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::records::tests::describe;
    use crate::records::{InputFormat, Layout};

    #[test]
    fn a_table_of_two_columns_is_not_read_as_an_export() {
        for (text, why) in [
            ("a\t1\r\n", "CRLF"),
            ("a\t1\rb\t2\r", "CR as a line end"),
            ("2\tC:\\temp\n1\tD:\n", "not sorted"),
            ("code\tfolder\nde\tC:\\Users", "no escape sequence"),
        ] {
            let rows = describe(text, None, Layout::default());
            let names_all = [why, "--key-column", "--format tsv-export"].iter().all(|part| rows[0].contains(part));
            assert!(rows.len() == 1 && names_all, "{rows:?}");
        }
        let export = Layout { format: Some(InputFormat::TsvExport), ..Layout::default() };
        assert_eq!(describe("key\tvalue\r\na\t\\x41\r\n", None, export), ["key = value", "a = A"]);
        assert_eq!(describe(" \t\nid\tname\nz\t\\x41\n", None, Layout::default()), ["b\" \" = ", "id = name", "z = A"]);
    }

    #[test]
    fn a_first_record_can_resemble_a_header() {
        assert_eq!(describe("key\tvalue\nz\t1\n", None, Layout::default()), ["key = value", "z = 1"]);
    }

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
