//! Reads records from a file or from standard input with limited memory. Decompresses gzip.
//!
//! The input passes through these layers: a count of its bytes, a buffer, gzip if the first bytes show it, the split
//! into lines, and the parser of the format. A malformed line is reported, and reading continues with the next one.

use super::csv_file::{self, CsvLayout, CsvReader};
use super::{Format, KeyValueRecord, LineError, MAX_LINE_BYTES, ParsedRecord, json_lines, tsv};
use flate2::read::MultiGzDecoder;
use fulcrum_cluster::limits::MAX_KEY_BYTES;
use memchr::memchr_iter;
use std::io::{self, BufRead, BufReader, Cursor, Read};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use thiserror::Error;

const BUFFER_BYTES: usize = 64 * 1024;
const GZIP_MAGIC: [u8; 2] = [0x1f, 0x8b];
/// Byte order mark that some programs write before UTF-8 text. It is not part of the first key.
const BYTE_ORDER_MARK: &[u8] = b"\xef\xbb\xbf";
/// Byte order marks of UTF-16.
const UTF_16_MARKS: [&[u8]; 2] = [b"\xff\xfe", b"\xfe\xff"];
/// So many bytes determine encoding and format. One line is not enough, because a character of UTF-16 can contain the
/// byte of a tab or a line break.
const START_BYTES: usize = 2 * MAX_KEY_BYTES + 2;
const NOT_UTF_8: &str = "the text is UTF-16 or UTF-32; convert it, for example with `iconv -f UTF-16LE -t UTF-8`; \
                         if it is UTF-8, escape its zero bytes";

/// An error after which the input cannot be read any further.
#[derive(Debug, Error)]
#[error("cannot read {}: {source}", unread_part(*line))]
pub struct ReadError {
    /// Number of the last line that was read.
    pub line: u64,
    /// The I/O error.
    pub source: io::Error,
}

fn unread_part(line: u64) -> String {
    if line == 0 { "the input".to_owned() } else { format!("the input after line {line}") }
}

/// Iterator over the lines of the input. It returns records and malformed lines, and ends after a [`ReadError`].
pub struct RecordReader {
    parser: Parser,
    /// Number of the line on which the last record began.
    line: u64,
    /// Number of bytes that were read from the source.
    consumed: Arc<AtomicU64>,
    /// Whether a read has failed. The iterator then ends.
    failed: bool,
}

enum Parser {
    /// The input, and the function that parses one of its lines.
    Lines(Box<dyn BufRead + Send>, fn(&[u8]) -> ParsedRecord),
    Csv(Box<CsvReader>),
}

/// Counts the bytes that pass through it.
struct CountingReader<R> {
    inner: R,
    consumed: Arc<AtomicU64>,
}

impl<R: Read> Read for CountingReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.inner.read(buffer)?;
        self.consumed.fetch_add(count as u64, Ordering::Relaxed);
        Ok(count)
    }
}

impl RecordReader {
    /// Opens the input. Detects gzip compression from the first bytes. If `format` is `None`, detects the format from
    /// the first bytes too.
    pub fn open(input: impl Read + Send + 'static, format: Option<Format>) -> Result<Self, ReadError> {
        let read_error = |source| ReadError { line: 0, source };
        let consumed = Arc::new(AtomicU64::new(0));
        let counting_reader = CountingReader { inner: input, consumed: Arc::clone(&consumed) };
        let raw = BufReader::with_capacity(BUFFER_BYTES, counting_reader);

        let (magic, raw) = peek(raw, GZIP_MAGIC.len()).map_err(read_error)?;
        let text: Box<dyn BufRead + Send> = if magic == GZIP_MAGIC {
            Box::new(BufReader::with_capacity(BUFFER_BYTES, MultiGzDecoder::new(raw)))
        } else {
            raw
        };

        // The first bytes of the uncompressed text show its encoding and format.
        let (start, mut input) = peek(text, START_BYTES).map_err(read_error)?;
        if UTF_16_MARKS.iter().any(|mark| start.starts_with(mark)) || has_wide_separator(&start) {
            return Err(read_error(io::Error::new(io::ErrorKind::InvalidData, NOT_UTF_8)));
        }
        let unmarked = start.strip_prefix(BYTE_ORDER_MARK).unwrap_or(&start);
        input.read_exact(&mut vec![0; start.len() - unmarked.len()]).map_err(read_error)?;

        let parser = match format.unwrap_or_else(|| detect_format(unmarked)) {
            Format::Tsv => Parser::Lines(input, tsv::parse),
            Format::JsonLines => Parser::Lines(input, json_lines::parse),
            Format::Csv(layout) => Parser::Csv(Box::new(CsvReader::open(input, &layout).map_err(read_error)?)),
        };
        Ok(RecordReader { parser, line: 0, consumed, failed: false })
    }

    /// Returns the number of the line on which the last record began.
    #[must_use]
    pub fn line(&self) -> u64 {
        self.line
    }

    /// Returns the number of input bytes consumed so far, for progress displays. For gzip, this counts compressed
    /// bytes.
    #[must_use]
    pub fn consumed(&self) -> Arc<AtomicU64> {
        Arc::clone(&self.consumed)
    }

    /// Returns the next record and the number of its first line.
    fn next_record(&mut self) -> io::Result<Option<(u64, ParsedRecord)>> {
        match &mut self.parser {
            Parser::Lines(input, parse) => Ok(next_line(input, *parse)?.map(|parsed| (self.line + 1, parsed))),
            Parser::Csv(reader) => reader.next_record(),
        }
    }
}

/// Reads a line, and parses it without its line break.
fn next_line(input: &mut impl BufRead, parse: fn(&[u8]) -> ParsedRecord) -> io::Result<Option<ParsedRecord>> {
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
        return Ok(Some(Err(format!("the line is longer than {MAX_LINE_BYTES} bytes, the maximum for a record"))));
    }

    // Some shells append UTF-16 to a file in UTF-8.
    if has_wide_separator(&line) {
        return Ok(Some(Err(NOT_UTF_8.to_owned())));
    }
    let line = line.strip_suffix(b"\n").unwrap_or(&line);
    Ok(Some(parse(line.strip_suffix(b"\r").unwrap_or(line))))
}

/// Returns the first `count` bytes of the input, or all if it is shorter, and a reader of the whole input.
fn peek(mut input: impl BufRead + Send + 'static, count: usize) -> io::Result<(Vec<u8>, Box<dyn BufRead + Send>)> {
    let mut start = Vec::new();
    input.by_ref().take(count as u64).read_to_end(&mut start)?;

    // A terminal reports the end of its input only once, so it must not be read again.
    let replay = Cursor::new(start.clone());
    let whole: Box<dyn BufRead + Send> =
        if start.len() < count { Box::new(replay) } else { Box::new(replay.chain(input)) };
    Ok((start, whole))
}

/// Returns whether a zero byte is next to a tab, a line break or `{`. Every record in UTF-16 or UTF-32 has such a pair,
/// in either byte order. An export has none, because it escapes zero bytes.
fn has_wide_separator(text: &[u8]) -> bool {
    let is_separator = |index: usize| matches!(text.get(index), Some(b'\t' | b'\n' | b'{'));
    memchr_iter(0, text).any(|zero| is_separator(zero + 1) || zero.checked_sub(1).is_some_and(is_separator))
}

/// Returns whether `RecordReader` would detect input that starts with these bytes as uncompressed tab-separated
/// records.
pub(super) fn is_plain_tsv(start: &[u8]) -> bool {
    let marks = [&GZIP_MAGIC[..], BYTE_ORDER_MARK, UTF_16_MARKS[0], UTF_16_MARKS[1]];
    !marks.iter().any(|mark| start.starts_with(mark)) && detect_format(start) == Format::Tsv
}

/// Detects the format from the first two characters that are not white space. JSON Lines start with `{"` or `{}`, which
/// is unlikely at the start of a tab-separated key. An export in CSV starts with its header.
fn detect_format(start: &[u8]) -> Format {
    let mut visible = start.iter().filter(|byte| !byte.is_ascii_whitespace());
    match (visible.next(), visible.next()) {
        (Some(b'{'), Some(b'"' | b'}')) => Format::JsonLines,
        _ if start.starts_with(csv_file::HEADER.as_bytes()) => Format::Csv(CsvLayout::default()),
        _ => Format::Tsv,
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
                Some(Ok(parsed.map_err(|reason| LineError { line, reason })))
            }
            Err(source) => {
                self.failed = true;
                Some(Err(ReadError { line: self.line, source }))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use fastrand::Rng;
    use flate2::{Compression, write::GzEncoder};
    use std::io::Write;

    fn read(bytes: Vec<u8>, format: Option<Format>) -> Vec<Result<KeyValueRecord, LineError>> {
        let reader = RecordReader::open(Cursor::new(bytes), format).unwrap();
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

    use bytes::Bytes;

    #[test]
    fn the_first_bytes_determine_compression_and_format() {
        let json = b"{\"key\":\"k\",\"value\":\"v\"}\n";
        assert_eq!(read(gzip(json), None), read(json.to_vec(), Some(Format::JsonLines)));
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
                    let error = RecordReader::open(Cursor::new(bytes), None).err().unwrap();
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
        let reader = RecordReader::open(Cursor::new(bytes), None).unwrap();
        assert!(reader.last().unwrap().is_err());
    }

    #[test]
    fn an_endless_line_uses_no_more_memory_than_the_longest_record() {
        let long = io::repeat(b'x').take(3 * MAX_LINE_BYTES as u64);
        let reader = RecordReader::open(long.chain(Cursor::new(b"\na\t1\n")), Some(Format::Tsv)).unwrap();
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
            if let Ok(reader) = RecordReader::open(Cursor::new(bytes), None) {
                reader.for_each(drop);
            }
        }
    }
}
