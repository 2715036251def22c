//! Writes records to a file or to standard output, optionally compressed with gzip.

use super::reader::is_plain_tsv;
use super::{Format, KeyValueRecord, csv_file, json_lines, tsv};
use flate2::{Compression, write::GzEncoder};
use std::io::{self, BufWriter, Write};

type Output = BufWriter<Box<dyn Write + Send>>;

enum Sink {
    Plain(Output),
    Gzip(Box<BufWriter<GzEncoder<Output>>>),
}

/// Writes records in one format.
pub struct RecordWriter {
    sink: Sink,
    format: Format,
    /// A buffer that all records reuse.
    line: Vec<u8>,
    has_begun: bool,
}

impl RecordWriter {
    /// Creates a writer for this output.
    pub fn new(output: Box<dyn Write + Send>, format: Format, gzip: bool, buffer_bytes: usize) -> Self {
        let output = BufWriter::with_capacity(buffer_bytes, output);
        let sink = if gzip {
            // Each call of the compressor costs more than a line.
            Sink::Gzip(Box::new(BufWriter::with_capacity(buffer_bytes, GzEncoder::new(output, Compression::default()))))
        } else {
            Sink::Plain(output)
        };
        RecordWriter { sink, format, line: Vec::new(), has_begun: false }
    }

    /// Writes a record.
    pub fn write(&mut self, record: &KeyValueRecord) -> io::Result<()> {
        self.line.clear();
        match self.format {
            Format::Tsv => tsv::write(record, &mut self.line),
            Format::JsonLines => json_lines::write(record, &mut self.line),
            Format::Csv => csv_file::write(record, !self.has_begun, &mut self.line),
        }
        self.line.push(b'\n');

        // Readers detect the format from the first bytes of the file. Escape the first byte if the file would not be
        // detected as plain TSV.
        if !self.has_begun && self.format == Format::Tsv && !is_plain_tsv(&self.line) {
            tsv::escape_first(&mut self.line);
        }
        self.has_begun = true;

        match &mut self.sink {
            Sink::Plain(output) => output.write_all(&self.line),
            Sink::Gzip(output) => output.write_all(&self.line),
        }
    }

    /// Flushes the buffered data and ends the gzip stream, if any. Without this call, the file is truncated.
    pub fn finish(self) -> io::Result<()> {
        match self.sink {
            Sink::Plain(mut output) => output.flush(),
            Sink::Gzip(encoder) => encoder.into_inner()?.finish()?.flush(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::key::tests::odd_keys;
    use crate::records::{Layout, RecordReader};
    use bytes::Bytes;
    use fulcrum_client::IntoBytes;
    use std::io::Cursor;
    use std::sync::{Arc, Mutex};

    #[derive(Clone, Default)]
    struct SharedBuffer(Arc<Mutex<Vec<u8>>>);

    impl Write for SharedBuffer {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.0.lock().unwrap().extend_from_slice(bytes);
            Ok(bytes.len())
        }
        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    fn written(records: &[KeyValueRecord], format: &str, gzip: bool) -> Vec<u8> {
        let file = SharedBuffer::default();
        let mut writer =
            RecordWriter::new(Box::new(file.clone()), clap::ValueEnum::from_str(format, false).unwrap(), gzip, 64);
        records.iter().for_each(|record| writer.write(record).unwrap());
        writer.finish().unwrap();
        file.0.lock().unwrap().clone()
    }

    fn read(bytes: Vec<u8>) -> Vec<KeyValueRecord> {
        RecordReader::open(Cursor::new(bytes), None, Layout::default())
            .unwrap()
            .map(|line| line.unwrap().unwrap())
            .collect()
    }

    #[test]
    fn written_files_read_back_in_every_format() {
        let record = |pair: &[Bytes]| KeyValueRecord {
            key: pair[1].clone(),
            value: pair[0].slice(1..),
            expires_at_ms: pair[0].len() as u64 % 2 * 1_766_000_000_123,
        };
        let mut records: Vec<KeyValueRecord> = odd_keys().windows(2).map(record).collect();
        records.sort_by(|one, next| one.key.cmp(&next.key));
        for format in ["tsv", "jsonl", "csv"] {
            assert!(read(written(&records, format, false)) == records, "{format}");
            assert!(read(written(&records, format, true)) == records, "{format} with gzip");
        }
    }

    #[test]
    fn no_cell_of_csv_begins_a_formula() {
        for (text, line) in [
            (&b"=1+2"[..], r#""b""=1+2""",,PTErMg==,"#),
            (b" @a", r#""b"" @a""",,IEBh,"#),
            (b"a;-b", r#""b""a\x3b-b""",,YTstYg==,"#),
            (b"\xf8\0\0", r#""b""\xf8\x00\x00""",,'+AAA,"#),
            (b"-1.5", "-1.5,-1.5,,"),
            (b"a=b-c", "a=b-c,a=b-c,,"),
        ] {
            let records = [KeyValueRecord { key: text.into(), value: text.into(), expires_at_ms: 0 }];
            let file = written(&records, "csv", false);
            assert_eq!(str::from_utf8(&file).unwrap().lines().last(), Some(line));
            assert_eq!(read(file), records);
        }
    }

    /// The command of release 0.1.0 has written these files, from one keyspace.
    #[test]
    fn exports_of_the_first_release_read_back() {
        let expected: [(&[u8], &[u8], u64); 9] = [
            (b" ", b"", 0),
            (b"(7)", b"C:\\temp\\new", 0),
            (b"=1+2", b"@a;b", 0),
            (b"id", b"name", 0),
            (b"lease", b" v ", 4_102_444_800_000),
            (b"lines", b"a,b\n\"c\",d\r\n\t", 0),
            (b"sep=;", b"\\N", 0),
            (b"\xff\xfe\0", b"\xf8\0\0", 0),
            (&("order", 7).into_bytes(), "té".as_bytes(), 0),
        ];
        let mut expected = expected.map(|(key, value, expires_at_ms)| KeyValueRecord {
            key: Bytes::copy_from_slice(key),
            value: Bytes::copy_from_slice(value),
            expires_at_ms,
        });
        expected.sort_by(|one, next| one.key.cmp(&next.key));
        for format in ["tsv", "jsonl", "csv"] {
            let path = format!("{}/tests/exports/0.1.0.{format}.gz", env!("CARGO_MANIFEST_DIR"));
            assert_eq!(read(std::fs::read(path).unwrap()), expected, "{format}");
        }
    }

    #[test]
    fn a_tuple_key_is_readable_in_every_format() {
        let records = [KeyValueRecord { key: ("order", 7).into_bytes(), value: "tea".into(), expires_at_ms: 0 }];
        for (format, line) in [
            ("tsv", "(\"order\", 7)\ttea"),
            ("jsonl", r#"{"key_tuple":"(\"order\", 7)","value":"tea"}"#),
            ("csv", r#""(""order"", 7)",tea,,"#),
        ] {
            assert_eq!(String::from_utf8(written(&records, format, false)).unwrap().lines().last(), Some(line));
        }
    }

    #[test]
    fn a_first_key_that_looks_like_another_format_reads_back() {
        let keys: [&[u8]; 8] =
            [b"{\"a\":1}", b" {}", b"{tag}", b"\x1f\x8b", b"\xef\xbb\xbfk", b"\xff\xfek", b"\xfe\xffk", b"plain"];
        for key in keys.into_iter().chain([csv_file::HEADER.as_bytes(), b"key"]) {
            let records = [KeyValueRecord { key: Bytes::from_static(key), value: "value".into(), expires_at_ms: 0 }];
            assert_eq!(read(written(&records, "tsv", false)), records);
        }
    }
}
