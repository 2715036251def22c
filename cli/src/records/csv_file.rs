//! CSV format (RFC 4180) with a header. The crate `csv` splits and quotes the fields.
//!
//! An export has the columns of [`HEADER`]. For any other file, a [`CsvLayout`] names the column of the key. Keys have
//! the same forms as in arguments.

use super::{KeyValueRecord, MAX_LINE_BYTES, ParsedRecord};
use crate::key::{is_literal, parse_key, show_key};
use crate::value::Encoding;
use csv::{ByteRecord, ReaderBuilder, StringRecord, WriterBuilder};
use memchr::{memchr, memchr_iter};
use serde::Serializer;
use std::collections::BTreeSet;
use std::io::{self, BufRead, Read, Take};

/// The first line of an export.
pub(super) const HEADER: &str = "key,value,value_base64,expires_at_ms";

/// Describes a CSV file. The default describes an export.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CsvLayout {
    /// The name of the column that has the key.
    pub key_column: Option<String>,
    /// The name of the column that has the value. Without it, the value is the row as a JSON object.
    pub value_column: Option<String>,
    /// The separator of fields, if it is not a comma.
    pub delimiter: Option<u8>,
}

/// Where a row has its value.
enum ValueSource {
    Export,
    Column(usize),
    WholeRow,
}

/// Reads the rows of a file as records.
pub(super) struct CsvReader {
    rows: csv::Reader<LineFeeder>,
    header: StringRecord,
    key_column: usize,
    value: ValueSource,
}

impl CsvReader {
    /// Reads the header, and finds the columns of the layout in it.
    pub(super) fn open(input: Box<dyn BufRead + Send>, layout: &CsvLayout) -> io::Result<Self> {
        let mut builder = ReaderBuilder::new();
        builder.has_headers(false).flexible(true).delimiter(layout.delimiter.unwrap_or(b','));
        let rows = builder.from_reader(LineFeeder::new(input));
        let mut reader = CsvReader { rows, header: StringRecord::new(), key_column: 0, value: ValueSource::Export };

        if let Some((_, header)) = reader.next_row()? {
            reader.header = text_of(header).map_err(io::Error::other)?;
            reader.select_columns(layout).map_err(io::Error::other)?;
        }
        Ok(reader)
    }

    fn select_columns(&mut self, layout: &CsvLayout) -> Result<(), String> {
        let selected = [layout.key_column.as_deref(), layout.value_column.as_deref()];
        let mut used =
            self.header.iter().filter(|name| layout.value_column.is_none() || selected.contains(&Some(*name)));
        let mut seen = BTreeSet::new();
        if let Some(name) = used.find(|name| !seen.insert(*name)) {
            return Err(format!("the header has two columns with the name {name:?}; rename one"));
        }

        let names: Vec<&str> = self.header.iter().collect();
        let find = |wanted: &str| {
            let index = names.iter().position(|name| *name == wanted);
            index.ok_or_else(|| format!("no column {wanted:?} among {names:?}; check the name and --delimiter"))
        };
        self.key_column = match &layout.key_column {
            Some(name) => find(name)?,
            None if self.header.iter().eq(HEADER.split(',')) => return Ok(()),
            None => return Err(format!("the key column is unknown; add --key-column with one of {names:?}")),
        };
        self.value = match &layout.value_column {
            Some(name) => ValueSource::Column(find(name)?),
            None => ValueSource::WholeRow,
        };
        Ok(())
    }

    /// Returns the next record and the number of its first line.
    pub(super) fn next_record(&mut self) -> io::Result<Option<(u64, ParsedRecord)>> {
        Ok(self.next_row()?.map(|(line, row)| (line, self.parse(row))))
    }

    fn next_row(&mut self) -> io::Result<Option<(u64, ByteRecord)>> {
        let mut row = ByteRecord::new();
        self.rows.get_mut().input.set_limit(MAX_LINE_BYTES as u64);
        let has_row = self.rows.read_byte_record(&mut row)?;

        let feeder = self.rows.get_ref();
        if !feeder.has_ended {
            let line_breaks = memchr_iter(b'\n', row.as_slice()).count() as u64;
            return Ok(Some((feeder.line.saturating_sub(line_breaks), row)));
        }
        if has_row || feeder.input.limit() == 0 {
            let why = format!("the next row lacks a closing quote, or is longer than {MAX_LINE_BYTES} bytes");
            return Err(io::Error::other(why));
        }
        Ok(None)
    }

    fn parse(&self, row: ByteRecord) -> ParsedRecord {
        if row.len() != self.header.len() {
            return Err(format!("the header has {} fields, but this row has {}", self.header.len(), row.len()));
        }

        let row = text_of(row)?;
        let key = parse_key(&row[self.key_column], Encoding::Text).map_err(|why| format!("the key is {why}"))?;
        let value = match self.value {
            ValueSource::Export => return parse_exported(key.into(), &row),
            ValueSource::Column(index) => row[index].into(),
            ValueSource::WholeRow => {
                let mut json = serde_json::Serializer::new(Vec::new());
                json.collect_map(self.header.iter().zip(&row)).map_err(|error| error.to_string())?;
                json.into_inner()
            }
        };
        KeyValueRecord::checked(key.into(), value, 0)
    }
}

fn text_of(row: ByteRecord) -> Result<StringRecord, String> {
    StringRecord::from_byte_record(row).map_err(|error| {
        let field = error.utf8_error().field() + 1;
        format!("field {field} is not UTF-8; convert the file, for example with `iconv -f WINDOWS-1252 -t UTF-8`")
    })
}

/// Parses a row with the columns of [`HEADER`].
fn parse_exported(key: Vec<u8>, row: &StringRecord) -> ParsedRecord {
    let value = match (&row[1], &row[2]) {
        (text, "") => text.into(),
        ("", base64) => Encoding::Base64.decode(base64).map_err(|why| format!("value_base64: {why}"))?,
        _ => return Err("both value and value_base64 are set; use only one of them".to_owned()),
    };
    let expires_at_ms = match &row[3] {
        "" => 0,
        number => number.parse().map_err(|error| format!("expires_at_ms: {error}"))?,
    };
    KeyValueRecord::checked(key, value, expires_at_ms)
}

/// Appends a record to `line`, without a final line break. The header precedes the first record.
pub(super) fn write(record: &KeyValueRecord, is_first: bool, line: &mut Vec<u8>) -> io::Result<()> {
    let mut writer = WriterBuilder::new().from_writer(line);
    if is_first {
        writer.write_record(HEADER.split(','))?;
    }

    let key = as_text(&record.key).filter(|text| is_literal(text));
    writer.write_field(key.map_or_else(|| show_key(&record.key), str::to_owned))?;
    let value = as_text(&record.value);
    writer.write_field(value.unwrap_or_default())?;
    writer.write_field(if value.is_some() { String::new() } else { Encoding::Base64.encode(&record.value) })?;
    writer.write_field(if record.expires_at_ms == 0 { String::new() } else { record.expires_at_ms.to_string() })?;
    writer.flush()
}

/// Returns the bytes if they are text whose only control characters are tabs and line feeds. No tuple key is.
fn as_text(bytes: &[u8]) -> Option<&str> {
    let is_binary = |letter: char| letter.is_control() && !matches!(letter, '\t' | '\n');
    str::from_utf8(bytes).ok().filter(|text| !text.contains(is_binary))
}

/// Passes the input to the parser line by line, and limits the size of a row.
///
/// The parser accepts a quote that is never closed, and would store the rest of the file as one field. The feeder
/// appends a line break, so that only such a row reaches the end of the input. It also counts lines, because the
/// positions of the parser are wrong after CRLF and empty lines.
struct LineFeeder {
    input: Take<Box<dyn BufRead + Send>>,
    /// Number of the last line that the parser has received.
    line: u64,
    is_at_line_start: bool,
    /// Whether the parser has reached the end of the input, or the limit of a row.
    has_ended: bool,
}

impl LineFeeder {
    fn new(input: Box<dyn BufRead + Send>) -> Self {
        let input: Box<dyn BufRead + Send> = Box::new(input.chain(&b"\n"[..]));
        LineFeeder { input: input.take(0), line: 0, is_at_line_start: true, has_ended: false }
    }
}

impl Read for LineFeeder {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let available = self.input.fill_buf()?;
        let mut line = memchr(b'\n', available).map_or(available, |end| &available[..=end]);
        let count = line.read(buffer)?;
        self.input.consume(count);

        self.line += u64::from(self.is_at_line_start);
        self.is_at_line_start = buffer[..count].ends_with(b"\n");
        self.has_ended = count == 0;
        Ok(count)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::records::{Format, ReadError, RecordReader};

    fn by_id() -> CsvLayout {
        CsvLayout { key_column: Some("id".into()), ..CsvLayout::default() }
    }

    /// Describes each record and each malformed row.
    fn read(input: impl Read + Send + 'static, layout: CsvLayout) -> Result<Vec<String>, ReadError> {
        let rows = RecordReader::open(input, Some(Format::Csv(layout)))?.map(|row| match row? {
            Ok(record) => Ok(format!("{} = {}", show_key(&record.key), String::from_utf8_lossy(&record.value))),
            Err(error) => Ok(error.to_string()),
        });
        rows.collect()
    }

    #[test]
    fn the_value_is_the_row_or_one_column() {
        let rows = read("\u{feff}name,id\r\n\"a, \"\"b\"\"\nc\",007\r\n,\"8\"".as_bytes(), by_id()).unwrap();
        assert_eq!(rows, [r#"007 = {"name":"a, \"b\"\nc","id":"007"}"#, r#"8 = {"name":"","id":"8"}"#]);

        let layout = CsvLayout { value_column: Some("price".into()), delimiter: Some(b';'), ..by_id() };
        assert_eq!(read(&b"id;price;;\r(\"tea\", 7);1,50;;\r"[..], layout).unwrap(), [r#"("tea", 7) = 1,50"#]);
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
            ("id,v\n1,a\n", CsvLayout::default(), r#"--key-column with one of ["id", "v"]"#),
            ("id;v\n1;a\n", by_id(), "--delimiter"),
            ("id,v,v\n1,a,b\n", by_id(), "two columns"),
            ("id,v\n1,a\n2,\"b\n3,c\n", by_id(), "after line 2: the next row lacks a closing quote"),
        ] {
            let error = read(text.as_bytes(), layout).unwrap_err().to_string();
            assert!(error.contains(why), "{error}");
        }
        let endless = b"id,v\n1,\"".chain(io::repeat(b'x'));
        assert!(read(endless, by_id()).unwrap_err().to_string().contains("longer than"));
    }
}
