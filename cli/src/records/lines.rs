//! Turns the bytes of a file into text, and splits it into lines of a limited length.
//!
//! An export and `COPY` end each line, so a last line without a line end can have lost a part of its value.

use super::{Input, MAX_LINE_BYTES};
use crate::text_input::{self, Text, peek};
use anyhow::{Context, anyhow};
use encoding_rs::Encoding;
use flate2::read::MultiGzDecoder;
use fulcrum_cluster::limits::MAX_KEY_BYTES;
use std::io::{self, BufRead, BufReader, Read};

const BUFFER_BYTES: usize = 64 * 1024;
const GZIP_MAGIC: [u8; 2] = [0x1f, 0x8b];
/// So many bytes determine the format and the dialect.
pub(super) const START_BYTES: usize = 2 * MAX_KEY_BYTES + 2;
/// A byte order mark in the text. Each part of a joined file can begin with one.
pub(super) const MARK: &[u8] = "\u{feff}".as_bytes();
/// No format allows a zero byte. An export escapes it.
pub(super) const NOT_TEXT: &str = "it has zero bytes, as in a workbook, an archive or UTF-16 without a byte order \
                                   mark; save the data as CSV or JSON Lines in UTF-8";
pub(super) const CUT_OFF: &str =
    "the last line has no line end, so the file may be cut off or damaged; if the line is complete, add a line end";
pub(super) const JOINED: &str = "a byte order mark begins the line, as in joined files; import each file separately";

/// The text of a file.
pub(super) struct Source {
    /// The whole text.
    pub(super) input: Input,
    /// Its first [`START_BYTES`].
    pub(super) start: Vec<u8>,
    /// The encoding of the file's byte order mark. No export has one.
    pub(super) mark: Option<&'static Encoding>,
}

impl Source {
    /// Decompresses the bytes if they begin like gzip, and decodes them.
    pub(super) fn open(bytes: impl Read + Send + 'static) -> io::Result<Self> {
        let (magic, bytes) = peek(bytes, GZIP_MAGIC.len())?;
        let bytes: Box<dyn Read + Send> =
            if magic == GZIP_MAGIC { Box::new(MultiGzDecoder::new(bytes)) } else { Box::new(bytes) };
        let text = text_input::decode(bytes)?;
        let mark = if let Text::Marked(encoding, _) = text { Some(encoding) } else { None };
        let (start, text) = peek(text, START_BYTES)?;
        if start.contains(&0) {
            return Err(io::Error::other(NOT_TEXT));
        }
        Ok(Source { input: Box::new(BufReader::with_capacity(BUFFER_BYTES, text)), start, mark })
    }
}

/// Returns a line with its line feed, or the reason why it is malformed.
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
        let why = anyhow!("the line is longer than {MAX_LINE_BYTES} bytes, the maximum for a record");
        return Ok(Some(Err(with_line_end(why, &line))));
    }

    // Some shells append UTF-16 to a file in UTF-8.
    if line.contains(&0) {
        return Ok(Some(Err(anyhow!(NOT_TEXT))));
    }
    Ok(Some(Ok(line)))
}

/// Returns a line without its LF or CRLF. Fails if it has neither.
pub(super) fn complete(line: &[u8]) -> anyhow::Result<&[u8]> {
    let line = line.strip_suffix(b"\n").context(CUT_OFF)?;
    Ok(line.strip_suffix(b"\r").unwrap_or(line))
}

/// Describes a character inside a line with which other programs end lines.
pub(super) fn other_line_end(line: &[u8]) -> Option<String> {
    let ends = [("\r", "CR"), ("\u{85}", "U+0085"), ("\u{2028}", "U+2028"), ("\u{2029}", "U+2029")];
    let (_, name) =
        ends.iter().find(|(end, _)| memchr::memmem::find(line.trim_ascii_end(), end.as_bytes()).is_some())?;
    Some(format!("{name} is no line end in this format; if it separates the records, convert it to LF"))
}

/// Adds the probable cause to the fault of a line that contains another line end.
pub(super) fn with_line_end(why: anyhow::Error, line: &[u8]) -> anyhow::Error {
    match other_line_end(line) {
        Some(cause) => anyhow!("{cause} ({why})"),
        None => why,
    }
}
