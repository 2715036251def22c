//! Decodes the text files that users pass to commands.

use encoding_rs_io::DecodeReaderBytesBuilder;
use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

/// Returns the input without its byte order mark. UTF-16 with such a mark becomes UTF-8. All other bytes stay as they
/// are, because an export can contain binary data.
pub(crate) fn decode<R: Read>(input: R) -> impl Read + use<R> {
    DecodeReaderBytesBuilder::new().utf8_passthru(true).strip_bom(true).build(input)
}

/// Reads a whole file.
pub(crate) fn read(path: &Path) -> io::Result<String> {
    io::read_to_string(decode(File::open(path)?))
}
