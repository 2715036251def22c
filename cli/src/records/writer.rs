//! Writes records to a file or to standard output, optionally compressed with gzip.

use super::reader::is_plain_tsv;
use super::{Format, KeyValueRecord, tsv};
use flate2::{Compression, write::GzEncoder};
use std::io::{self, BufWriter, Write};

const BUFFER_BYTES: usize = 64 * 1024;

enum Sink {
    Plain(BufWriter<Box<dyn Write + Send>>),
    Gzip(GzEncoder<BufWriter<Box<dyn Write + Send>>>),
}

/// Writes one record per line.
pub struct RecordWriter {
    sink: Sink,
    format: Format,
    /// A buffer that all records reuse.
    line: Vec<u8>,
    has_begun: bool,
}

impl RecordWriter {
    /// Creates a writer for this output.
    pub fn new(output: Box<dyn Write + Send>, format: Format, gzip: bool) -> Self {
        let output = BufWriter::with_capacity(BUFFER_BYTES, output);
        let sink = if gzip { Sink::Gzip(GzEncoder::new(output, Compression::default())) } else { Sink::Plain(output) };
        RecordWriter { sink, format, line: Vec::new(), has_begun: false }
    }

    /// Writes a record.
    pub fn write(&mut self, record: &KeyValueRecord) -> io::Result<()> {
        self.line.clear();
        self.format.write(record, &mut self.line);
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
            Sink::Gzip(encoder) => encoder.finish()?.flush(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::records::RecordReader;
    use bytes::Bytes;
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

    #[test]
    fn written_files_read_back_in_every_format() {
        let records: Vec<KeyValueRecord> = (0..1000)
            .map(|n| KeyValueRecord {
                key: format!("key\t{n}").into(),
                value: vec![n as u8; n % 50].into(),
                expires_at_ms: n as u64 % 2 * 1_766_000_000_123,
            })
            .collect();
        for format in [Format::Tsv, Format::JsonLines] {
            for gzip in [false, true] {
                let file = SharedBuffer::default();
                let mut writer = RecordWriter::new(Box::new(file.clone()), format, gzip);
                records.iter().for_each(|record| writer.write(record).unwrap());
                writer.finish().unwrap();
                let bytes = file.0.lock().unwrap().clone();
                let read = RecordReader::open(Cursor::new(bytes), None).unwrap();
                let read: Vec<KeyValueRecord> = read.map(|line| line.unwrap().unwrap()).collect();
                assert_eq!(read, records);
            }
        }
    }

    #[test]
    fn a_first_key_that_looks_like_another_format_reads_back() {
        let keys: [&[u8]; 8] =
            [b"{\"a\":1}", b" {}", b"{tag}", b"\x1f\x8b", b"\xef\xbb\xbfk", b"\xff\xfek", b"\xfe\xffk", b"plain"];
        for key in keys {
            let record =
                KeyValueRecord { key: Bytes::from_static(key), value: Bytes::from_static(b"v"), expires_at_ms: 0 };
            let file = SharedBuffer::default();
            let mut writer = RecordWriter::new(Box::new(file.clone()), Format::Tsv, false);
            writer.write(&record).unwrap();
            writer.finish().unwrap();
            let bytes = file.0.lock().unwrap().clone();
            let read: Vec<_> = RecordReader::open(Cursor::new(bytes), None).unwrap().collect();
            assert_eq!(read.len(), 1);
            assert_eq!(read[0].as_ref().unwrap().as_ref(), Ok(&record), "{}", key.escape_ascii());
        }
    }
}
