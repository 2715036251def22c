//! Files of records for `fulcrum import` and `fulcrum export`.
//!
//! There are three formats:
//!
//! - Tab-separated: `key<TAB>value`. Backslashes and control characters are escaped, so any bytes are allowed.
//! - JSON Lines: `{"key":"k","value":"v"}`, with `key_base64` and `value_base64` for bytes that are not text.
//! - CSV with a header.
//!
//! A [`Layout`] names the column or field of the key in a file that is not an export.
//!
//! In all formats, `expires_at_ms` marks values that expire. Input can be compressed with gzip, which the reader
//! detects from the first bytes. The reader reports a malformed line with its number and the reason, and continues with
//! the next line. Written files read back byte for byte.

mod binary;
mod csv_file;
mod csv_rows;
mod json_lines;
mod reader;
mod tsv;
mod writer;

pub use reader::{ReadError, RecordReader};
pub use writer::RecordWriter;

use anyhow::bail;
use bytes::Bytes;
use clap::{Args, ValueEnum};
use fulcrum_cluster::limits::{MAX_KEY_BYTES, MAX_VALUE_BYTES, MIN_EXPIRES_AT_MS};
use fulcrum_keys::text::unescape;
use serde::Serialize;
use std::path::Path;
use thiserror::Error;

/// Maximum length of a record in a file, in bytes. It allows six characters for each byte of the key and value, because
/// a JSON escape sequence can be that long.
const MAX_LINE_BYTES: usize = 6 * (MAX_KEY_BYTES + MAX_VALUE_BYTES) + 1024;

/// A record, or the reason why it is malformed.
type ParsedRecord = anyhow::Result<KeyValueRecord>;

/// A record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyValueRecord {
    /// The key.
    pub key: Bytes,
    /// The value.
    pub value: Bytes,
    /// Expiry time in milliseconds since the Unix epoch. 0 means never.
    pub expires_at_ms: u64,
}

impl KeyValueRecord {
    /// Returns the size of key and value in bytes.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        (self.key.len() + self.value.len()) as u64
    }

    /// Returns whether the record has expired at this time.
    #[must_use]
    pub fn has_expired(&self, now_ms: u64) -> bool {
        self.expires_at_ms != 0 && self.expires_at_ms <= now_ms
    }

    /// Creates a record if its key, value and expiry are within the limits of the store.
    fn checked(key: Vec<u8>, value: Vec<u8>, expires_at_ms: u64) -> anyhow::Result<Self> {
        if key.is_empty() {
            bail!("the key is empty");
        }
        if key.len() > MAX_KEY_BYTES {
            bail!("the key has {} bytes; at most {MAX_KEY_BYTES} are allowed", key.len());
        }
        if value.len() > MAX_VALUE_BYTES {
            bail!("the value has {} bytes; at most {MAX_VALUE_BYTES} are allowed", value.len());
        }
        if (1..MIN_EXPIRES_AT_MS).contains(&expires_at_ms) {
            bail!("expires_at_ms {expires_at_ms} is decades in the past; use milliseconds since the Unix epoch");
        }
        Ok(KeyValueRecord { key: key.into(), value: value.into(), expires_at_ms })
    }
}

/// A malformed line.
#[derive(Clone, Debug, PartialEq, Eq, Error, Serialize)]
#[error("line {line}: {reason}")]
pub struct LineError {
    /// Line number, starting at 1.
    pub line: u64,
    /// What is wrong with the line.
    pub reason: String,
}

/// Format of a file of records.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Format {
    /// Tab-separated: `key<TAB>value`.
    Tsv,
    /// One JSON object per line.
    #[value(name = "jsonl")]
    JsonLines,
    /// Comma-separated values with a header.
    Csv,
}

impl Format {
    /// Returns the format that the file name indicates. A final `.gz` is ignored.
    #[must_use]
    pub fn of_name(path: &Path) -> Option<Self> {
        let name = path.file_name()?.to_str()?.to_ascii_lowercase();
        let name = name.strip_suffix(".gz").unwrap_or(&name);
        match name.rsplit_once('.')?.1 {
            "tsv" | "tab" => Some(Format::Tsv),
            "jsonl" | "ndjson" | "json" => Some(Format::JsonLines),
            "csv" => Some(Format::Csv),
            _ => None,
        }
    }
}

/// Where a file has its keys and values. The default describes an export.
#[derive(Clone, Debug, Default, Args)]
pub struct Layout {
    /// Take the keys from this column of CSV or TSV with a header, or from this field of JSON Lines
    #[arg(long, value_name = "NAME")]
    pub key_column: Option<String>,
    /// Take the values from this column or field [default: the whole row, as a JSON object]
    #[arg(long, value_name = "NAME", requires = "key_column")]
    pub value_column: Option<String>,
    /// The character between columns, such as `;` or `\t` [default: a comma, or a tab in TSV]
    #[arg(long, value_name = "CHARACTER", requires = "key_column", value_parser = parse_delimiter)]
    pub delimiter: Option<u8>,
    /// Accept quotes in columns that are otherwise an error
    #[arg(long, requires = "key_column")]
    pub quoting: Option<Quoting>,
}

/// An exception to the checks of quotes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Quoting {
    /// Quotes are ordinary text
    None,
    /// A quote inside an unquoted field is ordinary text, as in `5" disk`
    Inner,
    /// A quoted field can contain lines that resemble rows
    Multiline,
}

fn parse_delimiter(text: &str) -> anyhow::Result<u8> {
    match unescape(text.as_bytes())?[..] {
        [byte] if byte.is_ascii() && !b"\"\r\n".contains(&byte) => Ok(byte),
        _ => bail!("must be one ASCII character other than a quote or a line break"),
    }
}

/// Lists the names of columns or fields. Quotes and escapes reveal spaces and invisible characters in them.
fn quoted_names<'a>(names: impl IntoIterator<Item = &'a String>) -> String {
    Vec::from_iter(names.into_iter().map(|name| format!("{name:?}"))).join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;
    use fastrand::Rng;

    #[test]
    fn the_file_name_determines_the_format() {
        let of = |name: &str| Format::of_name(Path::new(name));
        assert_eq!(of("data/characters.tsv.gz"), Some(Format::Tsv));
        assert_eq!(of("x.JSONL"), Some(Format::JsonLines));
        assert_eq!(of("x.ndjson.gz"), Some(Format::JsonLines));
        assert_eq!(of("x.csv"), Some(Format::Csv));
        assert_eq!(of("tsv"), None);
        assert_eq!(of("-"), None);
    }

    #[test]
    fn random_lines_do_not_panic() {
        let mut rng = Rng::with_seed(43);
        const PIECES: [&[u8]; 12] =
            [b"{", b"}", b"\"key\"", b":", b"\"", b"\\", b"\t", b"value_base64", b",", b"u12", b"\xff", b"1"];
        for _ in 0..5_000 {
            let mut line = Vec::new();
            for _ in 0..rng.u64(..12) {
                line.extend_from_slice(PIECES[rng.usize(..12)]);
            }
            for record in [tsv::parse(&line), json_lines::parse(&line)].into_iter().flatten() {
                assert!(!record.key.is_empty());
            }
        }
    }

    #[test]
    fn an_expiry_in_seconds_is_malformed() {
        let tsv = tsv::parse(b"k\tv\texpires_at_ms=1766000000");
        let json = json_lines::parse(br#"{"key":"k","value":"v","expires_at_ms":1766000000}"#);
        for parsed in [tsv, json] {
            assert!(parsed.unwrap_err().to_string().contains("use milliseconds"));
        }
    }

    #[test]
    fn size_errors_state_the_limit() {
        let error = |key: usize, value: usize| {
            KeyValueRecord::checked(vec![b'k'; key], vec![0; value], 0).unwrap_err().to_string()
        };
        assert_eq!(error(0, 1), "the key is empty");
        assert!(error(MAX_KEY_BYTES + 1, 0).contains("at most 4096"));
        assert!(error(1, MAX_VALUE_BYTES + 1).contains("at most 1048576"));
    }
}
