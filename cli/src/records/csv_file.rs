//! An export in CSV (RFC 4180). It has the columns of [`HEADER`], and its keys have the same forms as in arguments.
//!
//! No cell begins a formula of a spreadsheet. Such a key has the form `b"..."`, and such a value is in base64. Base64
//! that begins with `+` follows an apostrophe.

use super::{KeyValueRecord, ParsedRecord};
use crate::key::{is_literal, show_key};
use crate::value::Encoding;
use anyhow::{anyhow, bail};

/// The first line of an export.
pub(super) const HEADER: &str = "key,value,value_base64,expires_at_ms";

/// Parses a row with the columns of [`HEADER`].
pub(super) fn parse_exported(key: Vec<u8>, value: &str, base64: &str, expiry: &str) -> ParsedRecord {
    let value = match (value, base64) {
        (text, "") => text.into(),
        ("", base64) => {
            Encoding::Base64.decode(base64.trim_start_matches('\'')).map_err(|why| anyhow!("value_base64: {why}"))?
        }
        _ => bail!("both value and value_base64 are set; use only one of them"),
    };
    let expires_at_ms = match expiry {
        "" => 0,
        number => number.parse().map_err(|error| anyhow!("expires_at_ms: {error}"))?,
    };
    KeyValueRecord::checked(key, value, expires_at_ms)
}

/// Appends a record to `line`, without a final line break. The header precedes the first record.
pub(super) fn write(record: &KeyValueRecord, is_first: bool, line: &mut Vec<u8>) {
    if is_first {
        line.extend_from_slice(format!("{HEADER}\n").as_bytes());
    }

    let key = as_text(&record.key).filter(|text| is_literal(text));
    let key = key.map_or_else(|| show_key(&record.key), str::to_owned);
    let value = as_text(&record.value).filter(|text| !has_formula(text));
    let fields = [
        quoted(&if has_formula(&key) { as_bytes(&record.key) } else { key }),
        quoted(value.unwrap_or_default()),
        if value.is_some() { String::new() } else { as_base64(&record.value) },
        if record.expires_at_ms == 0 { String::new() } else { record.expires_at_ms.to_string() },
    ];
    line.extend_from_slice(fields.join(",").as_bytes());
}

/// Returns whether a spreadsheet could find a formula in a field. In many languages, it begins a cell after each
/// semicolon and line break, because it then does not recognise the quotes of the field.
fn has_formula(text: &str) -> bool {
    text.split([';', '\t', '\n']).any(|cell| {
        let cell = cell.trim_start_matches(|letter: char| letter.is_whitespace() || letter == '"');
        let digits = cell.strip_prefix(['+', '-']).unwrap_or_default().replacen('.', "", 1);
        let is_number = !digits.is_empty() && digits.bytes().all(|byte| byte.is_ascii_digit());
        cell.starts_with(['=', '+', '-', '@', '＝', '＋', '－', '＠']) && !is_number
    })
}

/// Returns a key in the form `b"..."`, without a character that could end its cell.
fn as_bytes(key: &[u8]) -> String {
    let spell = |byte: &u8| match byte {
        b' '..=b'~' if !b"\\\";".contains(byte) => char::from(*byte).to_string(),
        _ => format!("\\x{byte:02x}"),
    };
    format!("b\"{}\"", String::from_iter(key.iter().map(spell)))
}

fn as_base64(value: &[u8]) -> String {
    let base64 = Encoding::Base64.encode(value);
    if base64.starts_with('+') { format!("'{base64}") } else { base64 }
}

/// Encloses a field in quotes if it needs them.
fn quoted(text: &str) -> String {
    if text.contains(['"', ',', '\n']) { format!("\"{}\"", text.replace('"', "\"\"")) } else { text.to_owned() }
}

/// Returns the bytes if they are text whose only control characters are tabs and line feeds. No tuple key is.
fn as_text(bytes: &[u8]) -> Option<&str> {
    let is_binary = |letter: char| letter.is_control() && !matches!(letter, '\t' | '\n');
    str::from_utf8(bytes).ok().filter(|text| !text.contains(is_binary))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::records::tests::keyed;
    use crate::records::{InputFormat, Layout, Quoting, ReadError, RecordReader};
    use std::io::{self, Read};

    fn by_id() -> Layout {
        keyed("<id>")
    }

    /// Describes each record and each malformed row.
    fn read(input: impl Read + Send + 'static, layout: Layout) -> Result<Vec<String>, ReadError> {
        let rows = RecordReader::open(input, Some(InputFormat::Csv), layout)?.map(|row| match row? {
            Ok(record) => Ok(format!("{} = {}", show_key(&record.key), String::from_utf8_lossy(&record.value))),
            Err(error) => Ok(format!("line {}: {}", error.line, error.reason)),
        });
        rows.collect()
    }

    #[test]
    fn the_value_is_the_row_or_one_column() {
        let rows = read("\u{feff}name,id\r\n\"a, \"\"b\"\"\nc\",007\r\n,\"8\"".as_bytes(), by_id()).unwrap();
        assert_eq!(rows, [r#"007 = {"name":"a, \"b\"\nc","id":"007"}"#, r#"8 = {"name":"","id":"8"}"#]);

        let layout = Layout { value_column: Some("price".into()), delimiter: Some(b';'), ..by_id() };
        assert_eq!(read(&b"id;price;;\r\"(\"\"tea\"\", 7)\";1,50;;\r"[..], layout).unwrap(), [r#"("tea", 7) = 1,50"#]);
        assert!(read(io::empty(), by_id()).unwrap().is_empty());
    }

    #[test]
    fn a_malformed_row_is_reported_with_its_first_line() {
        let lines: [&[u8]; 8] = [b"id,v", b"1", b"", b",\"a", b"b\"", b"2,\xe9", b"3,a,b", b"4,ok"];
        let expected =
            ["line 2: the header", "line 4: the key is empty", "line 6: field 2", "line 7: the header", "4 ="];
        for line_break in ["\n", "\r\n"] {
            let rows = read(io::Cursor::new(lines.join(line_break.as_bytes())), by_id()).unwrap();
            assert_eq!(rows.len(), expected.len());
            assert!(rows.iter().zip(expected).all(|(row, start)| row.starts_with(start)), "{rows:?}");
        }
    }

    #[test]
    fn a_wrong_header_or_an_open_quote_ends_the_input() {
        for (text, layout, why) in [
            ("id,v\n1,a\n", Layout::default(), r#"the columns are "id", "v""#),
            ("id|v\n1|a\n", by_id(), "--delimiter"),
            ("id,v,v\n1,a,b\n", by_id(), "two columns"),
            ("id,v\n1,a\n2,\"b\n3,c\n", by_id(), "the quote on line 3 lacks its closing quote"),
            ("id,v\r1,\"a\r2,b\r3,\"c\"\r", by_id(), "the quote on line 2 ends in the middle of a field on line 4"),
            ("id,v\n1,\"a\n2,\"b\n", by_id(), "the quote on line 2 ends"),
            ("id,v\n\"1\n\",\"a", by_id(), "the quote on line 3 lacks"),
            ("id,\"v\"w\n", by_id(), "closing quote on line 1"),
        ] {
            let error = read(text.as_bytes(), layout).unwrap_err().to_string();
            assert!(error.contains(why), "{error}");
        }
        let endless = b"id,v\n1,\"".chain(io::repeat(b'x'));
        assert!(read(endless, by_id()).unwrap_err().to_string().contains("the quote on line 2 lacks"));
    }

    #[test]
    fn misplaced_quotes_are_malformed_unless_quotes_are_text() {
        let values = Layout { value_column: Some("v".into()), ..by_id() };
        for field in [r#""a"b"#, r#""a" "#, r#" "a""#, r#"a""#, r#""a "b" c""#, r#""a\"b""#] {
            let text = io::Cursor::new(format!("id,v\n1,{field}\n2,ok"));
            let rows = read(text.clone(), values.clone()).unwrap();
            assert!(rows[0].starts_with("line 2: ") && rows[0].contains("quote") && rows[1] == "2 = ok", "{rows:?}");
            let literal = Layout { quoting: Some(Quoting::None), ..values.clone() };
            assert_eq!(read(text, literal).unwrap()[0], format!("1 = {field}"));
        }
        let tabs = Layout { delimiter: Some(b'\t'), ..values };
        assert_eq!(read(&b"id\tv\n1\t5\" disk"[..], tabs).unwrap(), ["1 = 5\" disk"]);
    }

    #[test]
    fn inner_quotes_can_be_text_beside_quoted_fields() {
        let text = &b"id,v\n1,5\" disk\n2,\"a, b\""[..];
        assert!(read(text, by_id()).unwrap()[0].contains("--quoting inner"));
        let inner = Layout { value_column: Some("v".into()), quoting: Some(Quoting::Inner), ..by_id() };
        assert_eq!(read(text, inner).unwrap(), ["1 = 5\" disk", "2 = a, b"]);
    }

    #[test]
    fn two_stray_quotes_that_enclose_rows_are_reported() {
        let file = |inner: &str| io::Cursor::new(format!("id,title,price\n1,\"Tea, black,5\n{inner}9,Pipe 12\",5\n"));
        let many = file(&"2,Item,5\r\n".repeat(8));
        assert!(read(many.clone(), by_id()).unwrap_err().to_string().contains("from line 2 to line 11"));
        assert_eq!(read(many, Layout { quoting: Some(Quoting::Multiline), ..by_id() }).unwrap().len(), 1);

        for (inner, is_suspect) in [("", true), ("2,Item,5\n", true), ("ordinary text\n", false)] {
            assert_eq!(read(file(inner), by_id()).is_err(), is_suspect, "{inner}");
        }
        assert_eq!(read(&b"id,address\n1,\"5 Elm St, Flat 2\nLeeds, UK\"\n"[..], by_id()).unwrap().len(), 1);
    }
}
