//! Reads records from a file or from standard input with limited memory. Decompresses gzip.
//!
//! The input passes through these layers: gzip and the decoding of text, the split into lines, rows or elements, and
//! the parser of the format. A malformed line is reported, and reading continues with the next one.

use super::json_array::ArrayReader;
use super::lines::{self, JOINED, MARK, Source, next_line, with_line_end};
use super::table::TableReader;
use super::{Input, InputFormat, KeyTemplate, KeyValueRecord, Layout, LineError, ParsedRecord};
use super::{csv_file, dump, json_lines, tsv};
use anyhow::{anyhow, bail};
use encoding_rs::Encoding;
use std::fmt;
use std::io::{self, Read};
use thiserror::Error;

/// What the numbers of the records count. All elements of an array can be on one line.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Unit {
    /// Lines of the file.
    #[default]
    Line,
    /// Elements of a JSON array.
    Element,
}

impl fmt::Display for Unit {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(if *self == Unit::Line { "line" } else { "element" })
    }
}

/// An error after which the input cannot be read any further.
#[derive(Debug, Error)]
#[error("cannot read {}: {source}", unread_part(*unit, *line))]
pub struct ReadError {
    /// What `line` counts.
    pub unit: Unit,
    /// Number of the last line or element that was read.
    pub line: u64,
    /// The I/O error.
    pub source: io::Error,
}

fn unread_part(unit: Unit, line: u64) -> String {
    if line == 0 { "the input".to_owned() } else { format!("the input after {unit} {line}") }
}

/// Iterator over the lines of the input. It returns records and malformed lines, and ends after a [`ReadError`].
pub struct RecordReader {
    parser: Parser,
    layout: Layout,
    /// Whether the file has a byte order mark.
    is_marked: bool,
    /// The first line whose key has kept a byte order mark.
    marked_key: Option<u64>,
    /// Number of the line on which the last record began, or of its element.
    line: u64,
    /// Whether the input has ended, or a read has failed.
    has_ended: bool,
}

enum Parser {
    Tsv(Input),
    JsonLines(Input),
    JsonArray(ArrayReader),
    Table(Box<TableReader>),
}

impl RecordReader {
    /// Opens the input. Detects gzip compression from the first bytes. The format is that of the layout, else
    /// `format`, else that of the first bytes.
    pub fn open(
        input: impl Read + Send + 'static,
        format: Option<InputFormat>,
        layout: Layout,
    ) -> Result<Self, ReadError> {
        let read_error = |source| ReadError { unit: Unit::Line, line: 0, source };
        let source = Source::open(input).map_err(read_error)?;
        let is_marked = source.mark.is_some();
        let format = layout.format.or(format).unwrap_or_else(|| detect_format(&source.start, &layout));
        let is_tabular = matches!(format, InputFormat::Tsv | InputFormat::Copy);
        let is_dump = layout.table.is_some() || (is_tabular && dump::is_dump(&source.start));
        let parser = match if is_dump { InputFormat::Copy } else { format } {
            InputFormat::Json if source.start.trim_ascii_start().starts_with(b"[") => {
                Parser::JsonArray(ArrayReader::new(source.input))
            }
            InputFormat::Json => Parser::JsonLines(source.input),
            InputFormat::TsvExport if layout.key().is_none() => Parser::Tsv(source.input),
            InputFormat::Tsv if layout.key().is_none() => {
                tsv::check_start(&source.start).map_err(io::Error::other).map_err(read_error)?;
                Parser::Tsv(source.input)
            }
            format => {
                let table = TableReader::open(source, format, is_dump, layout.clone()).map_err(read_error)?;
                Parser::Table(Box::new(table))
            }
        };
        Ok(RecordReader { parser, layout, is_marked, marked_key: None, line: 0, has_ended: false })
    }

    /// Returns the number of the line on which the last record began, or of its element.
    #[must_use]
    pub fn line(&self) -> u64 {
        self.line
    }

    /// Returns what [`Self::line`] counts.
    #[must_use]
    pub fn unit(&self) -> Unit {
        if matches!(self.parser, Parser::JsonArray(_)) { Unit::Element } else { Unit::Line }
    }

    /// Returns what to do if records have the same key, unless the input is an export.
    #[must_use]
    pub fn remedy_for_repeats(&self) -> Option<&'static str> {
        self.layout.key().map(KeyTemplate::remedy_for_repeats)
    }

    /// Returns whether the input has keys and values in TSV, and no option says whether it begins with a header.
    #[must_use]
    pub fn may_read_header(&self) -> bool {
        matches!(self.parser, Parser::Tsv(_)) && self.layout.format != Some(InputFormat::TsvExport)
    }

    /// Returns what the records may lack, or contain by mistake.
    #[must_use]
    pub fn warning(&self) -> Option<String> {
        if let Parser::Table(table) = &self.parser {
            return if self.has_ended { table.warning() } else { None };
        }
        let line = self.marked_key?;
        Some(format!(
            "the key on line {line} begins with a byte order mark; if files were joined, import each separately"
        ))
    }

    /// Returns the next record and its number.
    fn next_record(&mut self) -> io::Result<Option<(u64, ParsedRecord)>> {
        loop {
            let text = match &mut self.parser {
                Parser::Table(reader) => return reader.next_record(),
                Parser::JsonArray(reader) => reader.next_element()?,
                Parser::Tsv(input) | Parser::JsonLines(input) => next_line(input)?,
            };
            let Some(text) = text else { return Ok(None) };
            self.line += 1;
            let parsed = match (text, &self.parser) {
                (text, Parser::JsonArray(reader)) => text
                    .and_then(|text| self.parse_json(&text))
                    .map_err(|why| anyhow!("{why} (the element begins on line {})", reader.first_line)),
                (Err(reason), _) => Err(reason),
                (Ok(line), Parser::JsonLines(_)) if line.trim_ascii().is_empty() => continue,
                (Ok(line), Parser::JsonLines(_)) => self.parse_json(line.strip_prefix(MARK).unwrap_or(&line)),
                (Ok(line), _) if tsv::is_blank(&line) => continue,
                (Ok(line), _) => {
                    if self.layout.format != Some(InputFormat::TsvExport) {
                        tsv::check_line_ends(&line).map_err(io::Error::other)?;
                    }
                    self.parse_pair(&line).map_err(|why| with_line_end(why, &line))
                }
            };
            return Ok(Some((self.line, parsed)));
        }
    }

    fn parse_pair(&mut self, line: &[u8]) -> ParsedRecord {
        if line.starts_with(MARK) {
            if self.is_marked {
                bail!(JOINED);
            }
            // An export can have such a key.
            self.marked_key.get_or_insert(self.line);
        }
        tsv::parse(lines::complete(line)?)
    }

    fn parse_json(&self, text: &[u8]) -> ParsedRecord {
        let text = text.trim_ascii_end();
        let parsed = match self.layout.key() {
            Some(key) => json_lines::parse_by_name(text, key, self.layout.value_column.as_deref()),
            None => json_lines::parse(text),
        };
        parsed.map_err(|why| with_line_end(why, text))
    }
}

/// Returns whether `RecordReader` would accept input that starts with this line as tab-separated records.
pub(super) fn is_plain_tsv(start: &[u8]) -> bool {
    Encoding::for_bom(start).is_none() && detect_format(start, &Layout::default()) == InputFormat::Tsv
}

/// Detects the format from the first characters that are not white space. JSON starts with `{"`, `{}` or `[{`, which is
/// unlikely at the start of a tab-separated key. An export in CSV starts with its header. Any other table is
/// tab-separated if its first line has a tab.
fn detect_format(start: &[u8], layout: &Layout) -> InputFormat {
    let mut visible = start.iter().filter(|byte| !byte.is_ascii_whitespace());
    let mut first_line = start.trim_ascii_start().iter().take_while(|byte| !b"\r\n".contains(byte));
    let has_tabs = layout.delimiter.map_or_else(|| first_line.any(|byte| *byte == b'\t'), |byte| byte == b'\t');
    match (visible.next(), visible.next(), visible.next()) {
        (Some(b'{'), Some(b'"' | b'}'), _) | (Some(b'['), Some(b'{'), _) => InputFormat::Json,
        (Some(b'['), Some(b']'), None) => InputFormat::Json,
        _ if dump::is_dump(start) => InputFormat::Copy,
        _ if start.starts_with(csv_file::HEADER.as_bytes()) => InputFormat::Csv,
        _ if layout.key().is_some() && !has_tabs => InputFormat::Csv,
        _ => InputFormat::Tsv,
    }
}

impl Iterator for RecordReader {
    /// The outer error ends the input. The inner error affects only one line.
    type Item = Result<Result<KeyValueRecord, LineError>, ReadError>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.has_ended {
            return None;
        }

        let next = self.next_record();
        self.has_ended = !matches!(next, Ok(Some(_)));
        match next.transpose()? {
            Ok((line, parsed)) => {
                self.line = line;
                Some(Ok(parsed.map_err(|reason| LineError { line, reason: reason.to_string() })))
            }
            Err(source) => Some(Err(ReadError { unit: self.unit(), line: self.line, source })),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::records::MAX_LINE_BYTES;
    use crate::records::lines::{CUT_OFF, START_BYTES};
    use crate::records::tests::{describe, keyed};
    use bytes::Bytes;
    use fastrand::Rng;
    use flate2::{Compression, write::GzEncoder};
    use std::io::{Cursor, Write};

    fn read(bytes: Vec<u8>, format: Option<InputFormat>) -> Vec<Result<KeyValueRecord, LineError>> {
        let reader = RecordReader::open(Cursor::new(bytes), format, Layout::default()).unwrap();
        reader.map(|line| line.unwrap()).collect()
    }

    fn gzip(bytes: &[u8]) -> Vec<u8> {
        let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
        encoder.write_all(bytes).unwrap();
        encoder.finish().unwrap()
    }

    #[test]
    fn malformed_lines_are_reported_by_number_and_skipped() {
        let lines = read(b"a\t1\nbroken\n\nb\t2\n\t\n \nc\t3\n".to_vec(), None);
        let numbers: Vec<u64> = lines.iter().filter_map(|l| l.as_ref().err().map(|e| e.line)).collect();
        assert_eq!(numbers, [2]);
        let values: Vec<Bytes> = lines.into_iter().flatten().map(|record| record.value).collect();
        assert_eq!(values, ["1", "2", "3"]);
    }

    #[test]
    fn the_first_bytes_determine_compression_and_format() {
        let json = b"{\"key\":\"k\",\"value\":\"v\"}\n";
        assert_eq!(read(gzip(json), None), read(json.to_vec(), Some(InputFormat::Json)));
        assert_eq!(read(b"{tag}\tv\n".to_vec(), None)[0].as_ref().unwrap().key, "{tag}");
        assert!(read(Vec::new(), None).is_empty());
        assert!(read(gzip(b""), None).is_empty());
    }

    #[test]
    fn a_byte_order_mark_selects_the_encoding() {
        for text in ["\u{feff}中\tv\n", "\u{feff}{\"key\":\"中\",\"value\":\"v\"}\r\n"] {
            let wide = |unit: fn(u16) -> [u8; 2]| Vec::from_iter(text.encode_utf16().flat_map(unit));
            for bytes in [gzip(&wide(u16::to_le_bytes)), wide(u16::to_be_bytes), text.into()] {
                let record = KeyValueRecord { key: "中".into(), value: "v".into(), expires_at_ms: 0 };
                assert_eq!(read(bytes, None), [Ok(record)]);
            }
        }
    }

    #[test]
    fn input_with_zero_bytes_is_rejected_before_the_first_record() {
        for bytes in [&b"k\0\t\0v\0\n\0"[..], b"\xff\xfe\0\0k\0\0\0\t\0\0\0", b"PK\x03\x04\x14\0"] {
            let error = RecordReader::open(bytes, None, Layout::default()).err().unwrap();
            assert!(error.to_string().contains("zero bytes"), "{error}");
        }
    }

    #[test]
    fn appended_utf_16_is_malformed() {
        let bytes = [&b"k\tv\n".repeat(START_BYTES)[..], b"k\0\t\0v\0\n\0"].concat();
        assert_eq!(read(bytes, None).iter().flatten().count(), START_BYTES);
    }

    #[test]
    fn only_a_table_or_json_can_lack_its_last_line_end() {
        let copy = Layout { format: Some(InputFormat::Copy), ..keyed("<1>") };
        for (text, layout) in [
            ("a\t1\nb\t12", Layout::default()),
            ("a\t1\nb\t12", Layout { format: Some(InputFormat::TsvExport), ..Layout::default() }),
            ("a\t1\nb\t12", copy),
            ("key,value,value_base64,expires_at_ms\nb,12,,", Layout::default()),
        ] {
            assert_eq!(describe(text, None, layout).last(), Some(&format!("line 2: {CUT_OFF}")), "{text}");
        }
        for text in ["id\n7", "{\"id\":\"7\"}"] {
            assert_eq!(describe(text, None, keyed("<id>")), [r#"7 = {"id":"7"}"#]);
        }
    }

    #[test]
    fn a_table_with_appended_text_of_the_other_encoding_is_malformed() {
        let wide = |text: &str| Vec::from_iter(text.encode_utf16().flat_map(u16::to_le_bytes));
        for (bytes, why) in [
            ([wide("\u{feff}id\r\nA1\r\n"), b"B2\r\n".to_vec()].concat(), CUT_OFF),
            ([b"id\n".to_vec(), b"A1\n".repeat(START_BYTES), wide("B2")].concat(), lines::NOT_TEXT),
        ] {
            let last = RecordReader::open(Cursor::new(bytes), None, keyed("<id>")).unwrap().last();
            assert_eq!(last.unwrap().unwrap().unwrap_err().reason, why);
        }
    }

    #[test]
    fn the_byte_order_mark_of_a_joined_file_enters_no_key() {
        for (text, layout) in [
            ("id,v\n\u{feff}2,b\n", keyed("<id>")),
            ("id,v\n\u{feff}\"2\",b\n", keyed("<id>")),
            ("\u{feff}1\ta\n\u{feff}2\tb\n", Layout { format: Some(InputFormat::Copy), ..keyed("<1>") }),
            ("\u{feff}1\ta\n\u{feff}2\tb\n", Layout::default()),
        ] {
            assert_eq!(describe(text, None, layout).last(), Some(&format!("line 2: {JOINED}")), "{text}");
        }
        assert_eq!(describe("{\"id\":1}\n\u{feff}{\"id\":2}\n", None, keyed("<id>"))[1], r#"2 = {"id":2}"#);
    }

    #[test]
    fn an_exported_key_keeps_its_byte_order_mark_with_a_warning() {
        let mut reader = RecordReader::open("a\t1\n\u{feff}b\t2\n".as_bytes(), None, Layout::default()).unwrap();
        assert_eq!(reader.nth(1).unwrap().unwrap().unwrap().key, "\u{feff}b");
        assert!(reader.warning().unwrap().contains("line 2 begins with a byte order mark"));
    }

    #[test]
    fn an_unreadable_line_end_or_a_comment_is_named() {
        for (text, format, layout, cause) in [
            ("{\"id\":1}\r{\"id\":2}\r", InputFormat::Json, keyed("<id>"), "CR is no line end"),
            ("id\tv\r1\ta\r", InputFormat::Copy, keyed("<id>"), "CR is no line end"),
            ("id,v\u{2028}1,a\u{2028}2,b\n", InputFormat::Csv, keyed("<id>"), "U+2028 is no line end"),
            ("1\ta\u{85}2\tb\u{85}", InputFormat::Tsv, Layout::default(), "U+0085 is no line end"),
            ("// users\n[{\"id\":1}]", InputFormat::Json, keyed("<id>"), "no comments"),
            ("{\"id\":1} # first\n", InputFormat::Json, keyed("<id>"), "no comments"),
            ("{\"id\":1,\"a\":[/* none */]}\n", InputFormat::Json, keyed("<id>"), "no comments"),
            ("[\n// a \"user, \n{\"id\":1}]", InputFormat::Json, keyed("<id>"), "no comments; one begins on line 2"),
        ] {
            let rows = describe(text, Some(format), layout);
            assert!(rows[0].contains(cause), "{rows:?}");
        }
        assert_eq!(describe("a\t1\u{2028}2\n", None, Layout::default()), ["a = 1\u{2028}2"]);
    }

    #[test]
    fn a_truncated_compressed_file_is_an_error() {
        let mut bytes = gzip(&b"one\tvalue\n".repeat(10_000));
        bytes.truncate(bytes.len() - 20);
        let reader = RecordReader::open(Cursor::new(bytes), None, Layout::default()).unwrap();
        assert!(reader.last().unwrap().is_err());
    }

    #[test]
    fn an_endless_line_uses_no_more_memory_than_the_longest_record() {
        let long = io::repeat(b'x').take(3 * MAX_LINE_BYTES as u64);
        let reader =
            RecordReader::open(long.chain(Cursor::new(b"\na\t1\n")), Some(InputFormat::Tsv), Layout::default())
                .unwrap();
        let lines: Vec<_> = reader.map(|line| line.unwrap()).collect();
        assert!(lines[0].as_ref().unwrap_err().reason.contains("longer than"));
        assert_eq!(lines[1].as_ref().unwrap().key, "a");
        assert_eq!(lines.len(), 2);
    }

    #[test]
    fn random_bytes_do_not_panic() {
        let mut rng = Rng::with_seed(77);
        for length in 0..300 {
            let mut bytes: Vec<u8> = (0..length).map(|_| rng.u8(..)).collect();
            if length % 3 == 0 {
                bytes.splice(0..0, [0x1f, 0x8b, 8, 0]);
            }
            if let Ok(reader) = RecordReader::open(Cursor::new(bytes), None, Layout::default()) {
                reader.for_each(drop);
            }
        }
    }
}
