//! Reads records from a file or from standard input with limited memory. Decompresses gzip.
//!
//! The input passes through these layers: a buffer, gzip if the first bytes show it, the split into lines, rows or
//! elements, and the parser of the format. A malformed line is reported, and reading continues with the next one.

use super::binary::{NOT_UTF_8, check_text, has_wide_separator};
use super::json_array::ArrayReader;
use super::table::TableReader;
use super::{Input, InputFormat, KeyTemplate, KeyValueRecord, Layout, LineError, MAX_LINE_BYTES, ParsedRecord};
use super::{copy_rows, csv_file, json_lines, tsv};
use anyhow::anyhow;
use flate2::read::MultiGzDecoder;
use fulcrum_cluster::limits::MAX_KEY_BYTES;
use std::fmt;
use std::io::{self, BufRead, BufReader, Cursor, Read};
use thiserror::Error;

const BUFFER_BYTES: usize = 64 * 1024;
const GZIP_MAGIC: [u8; 2] = [0x1f, 0x8b];
/// Byte order mark that some programs write before UTF-8 text. It is not part of the first key.
const BYTE_ORDER_MARK: &[u8] = b"\xef\xbb\xbf";
/// So many bytes determine encoding and format. One line is not enough, because a character of UTF-16 can contain the
/// byte of a tab or a line break.
const START_BYTES: usize = 2 * MAX_KEY_BYTES + 2;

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
    /// Number of the line on which the last record began, or of its element.
    line: u64,
    /// Whether a read has failed. The iterator then ends.
    failed: bool,
}

enum Parser {
    Tsv(Input),
    JsonLines(Input),
    JsonArray(ArrayReader),
    Table(Box<TableReader>),
}

impl RecordReader {
    /// Opens the input. Detects gzip compression from the first bytes. If `format` is `None`, detects the format from
    /// the first bytes too.
    pub fn open(
        input: impl Read + Send + 'static,
        format: Option<InputFormat>,
        layout: Layout,
    ) -> Result<Self, ReadError> {
        let read_error = |source| ReadError { unit: Unit::Line, line: 0, source };
        let raw = BufReader::with_capacity(BUFFER_BYTES, input);
        let (magic, raw) = peek(raw, GZIP_MAGIC.len()).map_err(read_error)?;
        let text: Input = if magic == GZIP_MAGIC {
            Box::new(BufReader::with_capacity(BUFFER_BYTES, MultiGzDecoder::new(raw)))
        } else {
            raw
        };

        // The first bytes of the uncompressed text show its encoding and format.
        let (start, mut input) = peek(text, START_BYTES).map_err(read_error)?;
        check_text(&start).map_err(io::Error::other).map_err(read_error)?;
        let unmarked = start.strip_prefix(BYTE_ORDER_MARK).unwrap_or(&start);
        input.read_exact(&mut vec![0; start.len() - unmarked.len()]).map_err(read_error)?;

        let format = format.unwrap_or_else(|| detect_format(unmarked, &layout));
        let is_tabular = matches!(format, InputFormat::Tsv | InputFormat::Copy);
        let is_dump = layout.table.is_some() || (is_tabular && copy_rows::is_dump(unmarked));
        let parser = match if is_dump { InputFormat::Copy } else { format } {
            InputFormat::Json if unmarked.trim_ascii_start().starts_with(b"[") => {
                Parser::JsonArray(ArrayReader::new(input))
            }
            InputFormat::Json => Parser::JsonLines(input),
            InputFormat::Tsv if layout.key().is_none() => Parser::Tsv(input),
            format => {
                Parser::Table(Box::new(TableReader::open(input, format, is_dump, layout.clone()).map_err(read_error)?))
            }
        };
        Ok(RecordReader { parser, layout, line: 0, failed: false })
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

    /// Returns the warnings about well-formed rows so far that may have been misread.
    #[must_use]
    pub fn warnings(&self) -> Vec<String> {
        if let Parser::Table(reader) = &self.parser { reader.warnings() } else { Vec::new() }
    }

    /// Returns what to do if records have the same key, unless the input is an export.
    #[must_use]
    pub fn remedy_for_repeats(&self) -> Option<&'static str> {
        self.layout.key().map(KeyTemplate::remedy_for_repeats)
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
                (Ok(line), Parser::JsonLines(_)) => self.parse_json(&line),
                (Ok(line), _) => tsv::parse(&line),
            };
            return Ok(Some((self.line, parsed)));
        }
    }

    fn parse_json(&self, text: &[u8]) -> ParsedRecord {
        match self.layout.key() {
            Some(key) => json_lines::parse_by_name(text, key, self.layout.value_column.as_deref()),
            None => json_lines::parse(text),
        }
    }
}

/// Returns a line without its line break, or the reason why it is malformed.
pub(super) fn next_line(input: &mut impl BufRead) -> io::Result<Option<anyhow::Result<Vec<u8>>>> {
    // Read one byte more than the maximum, to detect a longer line without holding all of it.
    let mut line = Vec::new();
    input.by_ref().take(MAX_LINE_BYTES as u64 + 1).read_until(b'\n', &mut line)?;
    if line.is_empty() {
        return Ok(None);
    }
    if line.len() > MAX_LINE_BYTES {
        if !line.ends_with(b"\n") {
            input.skip_until(b'\n')?;
        }
        return Ok(Some(Err(anyhow!("the line is longer than {MAX_LINE_BYTES} bytes, the maximum for a record"))));
    }

    // Some shells append UTF-16 to a file in UTF-8.
    if has_wide_separator(&line) {
        return Ok(Some(Err(anyhow!(NOT_UTF_8))));
    }
    line.pop_if(|last| *last == b'\n');
    line.pop_if(|last| *last == b'\r');
    Ok(Some(Ok(line)))
}

/// Returns the first `count` bytes of the input, or all if it is shorter, and a reader of the whole input.
fn peek(mut input: impl BufRead + Send + 'static, count: usize) -> io::Result<(Vec<u8>, Input)> {
    let mut start = Vec::new();
    input.by_ref().take(count as u64).read_to_end(&mut start)?;

    // A terminal reports the end of its input only once, so it must not be read again.
    let replay = Cursor::new(start.clone());
    let whole: Input = if start.len() < count { Box::new(replay) } else { Box::new(replay.chain(input)) };
    Ok((start, whole))
}

/// Returns whether `RecordReader` would detect input that starts with these bytes as uncompressed tab-separated
/// records.
pub(super) fn is_plain_tsv(start: &[u8]) -> bool {
    let is_marked = start.starts_with(&GZIP_MAGIC) || start.starts_with(BYTE_ORDER_MARK);
    !is_marked && check_text(start).is_ok() && detect_format(start, &Layout::default()) == InputFormat::Tsv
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
        _ if copy_rows::is_dump(start) => InputFormat::Copy,
        _ if start.starts_with(csv_file::HEADER.as_bytes()) => InputFormat::Csv,
        _ if layout.key().is_some() && !has_tabs => InputFormat::Csv,
        _ => InputFormat::Tsv,
    }
}

impl Iterator for RecordReader {
    /// The outer error ends the input. The inner error affects only one line.
    type Item = Result<Result<KeyValueRecord, LineError>, ReadError>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.failed {
            return None;
        }

        match self.next_record().transpose()? {
            Ok((line, parsed)) => {
                self.line = line;
                Some(Ok(parsed.map_err(|reason| LineError { line, reason: reason.to_string() })))
            }
            Err(source) => {
                self.failed = true;
                Some(Err(ReadError { unit: self.unit(), line: self.line, source }))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;
    use fastrand::Rng;
    use flate2::{Compression, write::GzEncoder};
    use std::io::Write;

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
        let lines = read(b"a\t1\nbroken\n\nb\t2\r\nc\t3".to_vec(), None);
        let numbers: Vec<u64> = lines.iter().filter_map(|l| l.as_ref().err().map(|e| e.line)).collect();
        assert_eq!(numbers, [2, 3]);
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
    fn a_byte_order_mark_is_not_part_of_the_first_key() {
        for text in ["k\tv\n", "{\"key\":\"k\",\"value\":\"v\"}\n"] {
            let marked = [BYTE_ORDER_MARK, text.as_bytes()].concat();
            for bytes in [gzip(&marked), marked] {
                assert_eq!(read(bytes, None)[0].as_ref().unwrap().key, "k");
            }
        }
    }

    #[test]
    fn utf_16_and_utf_32_are_rejected_before_the_first_record() {
        // In UTF-16LE, the second key begins with the bytes of a whole record.
        for text in ["k\tv\r\nl\tw\r\n", "中三上\t值", "{\"key\":\"k\",\"value\":\"v\"}"] {
            for text in [text.to_owned(), format!("\u{feff}{text}")] {
                let encodings: [Vec<u8>; 4] = [
                    text.encode_utf16().flat_map(u16::to_le_bytes).collect(),
                    text.encode_utf16().flat_map(u16::to_be_bytes).collect(),
                    text.chars().map(u32::from).flat_map(u32::to_le_bytes).collect(),
                    text.chars().map(u32::from).flat_map(u32::to_be_bytes).collect(),
                ];
                for bytes in encodings.into_iter().flat_map(|bytes| [gzip(&bytes), bytes]) {
                    let error = RecordReader::open(Cursor::new(bytes), None, Layout::default()).err().unwrap();
                    assert!(error.to_string().contains("iconv"), "{error}");
                }
            }
        }
        assert_eq!(read(b"k\0l\tv\0w\n".to_vec(), None)[0].as_ref().unwrap().value, "v\0w");
    }

    #[test]
    fn appended_utf_16_is_malformed() {
        let bytes = [&b"k\tv\n".repeat(START_BYTES)[..], b"k\0\t\0v\0\n\0"].concat();
        assert_eq!(read(bytes, None).iter().flatten().count(), START_BYTES);
    }

    #[test]
    fn a_truncated_compressed_file_is_an_error() {
        let mut bytes = gzip(&b"key\tvalue\n".repeat(10_000));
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
