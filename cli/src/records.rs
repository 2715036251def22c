//! Files of records for `fulcrum import` and `fulcrum export`.
//!
//! An export has one of three formats:
//!
//! - Tab-separated: `key<TAB>value`. Backslashes and control characters are escaped, so any bytes are allowed.
//! - JSON Lines: `{"key":"k","value":"v"}`, with `key_base64` and `value_base64` for bytes that are not text.
//! - CSV with a header.
//!
//! An import also reads one JSON array, tables without a header, and the text format of PostgreSQL's `COPY`. A
//! [`Layout`] names the columns or fields of the key in a file that is not an export.
//!
//! In all formats, `expires_at_ms` marks values that expire. Input can be compressed with gzip, which the reader
//! detects from the first bytes. The reader reports a malformed line with its number and the reason, and continues with
//! the next line. Written files read back byte for byte.

mod copy_rows;
mod csv_file;
mod csv_rows;
mod dialect;
mod dump;
mod json_array;
mod json_lines;
mod key_template;
mod lines;
mod reader;
mod table;
mod tsv;
mod writer;

pub use key_template::KeyTemplate;
pub use reader::{ReadError, RecordReader, Unit};
pub use writer::RecordWriter;

use anyhow::bail;
use bytes::Bytes;
use clap::builder::{StringValueParser, TypedValueParser};
use clap::{Args, ValueEnum};
use fulcrum_cluster::limits::{MAX_KEY_BYTES, MAX_VALUE_BYTES, MIN_EXPIRES_AT_MS};
use fulcrum_cluster::locks;
use fulcrum_keys::text::unescape;
use serde::Serialize;
use std::io::BufRead;
use std::path::Path;

/// Maximum length of a record in a file, in bytes. It allows six characters for each byte of the key and value, because
/// a JSON escape sequence can be that long.
const MAX_LINE_BYTES: usize = 6 * (MAX_KEY_BYTES + MAX_VALUE_BYTES) + 1024;

/// The uncompressed text of a file.
type Input = Box<dyn BufRead + Send>;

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
        if locks::is_reserved(&key) {
            bail!("the key begins with the prefix that Fulcrum reserves for locks and restores");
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

/// A malformed line, or a malformed element of an array.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct LineError {
    /// Number of the line or element, starting at 1.
    pub line: u64,
    /// What is wrong with the line.
    pub reason: String,
}

/// Format of an export.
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

/// Format of a file to import.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum InputFormat {
    /// Tab-separated: `key<TAB>value`, or a table.
    Tsv,
    /// `key<TAB>value` with escape sequences, even if no export would have written the file.
    TsvExport,
    /// One JSON object per line, or one array of objects.
    #[value(alias = "jsonl")]
    Json,
    /// Comma-separated values.
    Csv,
    /// The text format of PostgreSQL's `COPY`, or a dump that contains it.
    Copy,
}

impl From<Format> for InputFormat {
    fn from(format: Format) -> Self {
        match format {
            Format::Tsv => InputFormat::Tsv,
            Format::JsonLines => InputFormat::Json,
            Format::Csv => InputFormat::Csv,
        }
    }
}

/// Where a file has its keys and values. The default describes an export.
#[derive(Clone, Debug, Default, Args)]
pub struct Layout {
    /// File format: tsv, tsv-export (`key<TAB>value` without a header), csv (backslashes are text), json (lines or
    /// one array) or copy (of PostgreSQL) [default: detected from the file name, else from the first bytes]
    #[arg(long, hide_possible_values = true)]
    pub format: Option<InputFormat>,
    /// Build the keys from columns or fields: text such as `user/<_id.$oid>`, or a tuple such as
    /// `("order", <id>, "<name>", "<at>"::time)`, in which a field without quotes is an integer
    #[arg(long, value_name = "TEMPLATE", group = "keys", value_parser = KeyTemplate::parse)]
    pub key: Option<KeyTemplate>,
    /// Short for `--key '<NAME>'`
    #[arg(long, value_name = "NAME", group = "keys")]
    #[arg(value_parser = StringValueParser::new().map(|name| KeyTemplate::of_field(&name)))]
    pub key_column: Option<KeyTemplate>,
    /// Take the values from this column or field [default: the whole row, as a JSON object]
    #[arg(long, value_name = "NAME", requires = "keys")]
    pub value_column: Option<String>,
    /// The first row is data. The columns have numbers from 1, and the whole row is a JSON array
    #[arg(long, requires = "keys")]
    pub no_header: bool,
    /// The first row is data, and the columns have these names, such as `id,name`
    #[arg(long, value_name = "NAMES", requires = "keys", value_delimiter = ',')]
    pub columns: Vec<String>,
    /// Import this table from a dump of pg_dump, with its partitions and the tables that inherit from it. For
    /// pg_dumpall, write `database.table`
    #[arg(long, value_name = "NAME", conflicts_with = "columns")]
    pub table: Option<String>,
    /// The character between columns, such as `;` or `\t` [default: a comma, semicolon or tab, as detected]
    #[arg(long, value_name = "CHARACTER", requires = "keys", value_parser = parse_delimiter)]
    pub delimiter: Option<u8>,
    /// Accept quotes in columns that are otherwise an error
    #[arg(long, requires = "keys")]
    pub quoting: Option<Quoting>,
}

impl Layout {
    /// Returns the template of the keys. An export needs none.
    pub(crate) fn key(&self) -> Option<&KeyTemplate> {
        self.key.as_ref().or(self.key_column.as_ref())
    }

    /// Returns the names of the columns that form the key and the value.
    fn selected_names(&self) -> Vec<&str> {
        self.key().into_iter().flat_map(KeyTemplate::names).chain(self.value_column.as_deref()).collect()
    }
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
fn quoted_names(names: impl IntoIterator<Item = impl AsRef<str>>) -> String {
    Vec::from_iter(names.into_iter().map(|name| format!("{:?}", name.as_ref()))).join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::key::show_key;
    use fastrand::Rng;

    pub(super) fn keyed(template: &str) -> Layout {
        Layout { key: Some(KeyTemplate::parse(template).unwrap()), ..Layout::default() }
    }

    /// Describes each record and each error.
    pub(super) fn describe(text: &'static str, format: Option<InputFormat>, layout: Layout) -> Vec<String> {
        let reader = match RecordReader::open(text.as_bytes(), format, layout) {
            Ok(reader) => reader,
            Err(error) => return vec![error.to_string()],
        };
        let unit = reader.unit();
        Vec::from_iter(reader.map(|row| match row {
            Ok(Ok(record)) => format!("{} = {}", show_key(&record.key), String::from_utf8_lossy(&record.value)),
            Ok(Err(LineError { line, reason })) => format!("{unit} {line}: {reason}"),
            Err(error) => error.to_string(),
        }))
    }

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

    /// A dry run has no cluster that would reject the key.
    #[test]
    fn a_reserved_key_is_malformed() {
        let key = locks::whole_range().start.to_vec();
        assert!(KeyValueRecord::checked(key, Vec::new(), 0).unwrap_err().to_string().contains("reserves"));
    }
}
