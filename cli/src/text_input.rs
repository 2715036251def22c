//! Decodes the text files that users pass to commands.

use encoding_rs::Encoding;
use encoding_rs_rw::{DecodingReader, MalformedError};
use std::fs::File;
use std::io::{self, BufReader, Chain, Cursor, Read, Take};
use std::path::Path;

/// The length of the longest byte order mark.
const MARK_BYTES: usize = 3;
const DAMAGED: &str = "the text is cut off or damaged, or is not in the encoding of its byte order mark";

/// An input whose first bytes were read in advance.
type Peeked<R> = Chain<Cursor<Vec<u8>>, Take<R>>;

/// The text of a file.
pub(crate) enum Text<R> {
    /// The file has a byte order mark of this encoding. It becomes UTF-8 without the mark, and damage is an error.
    Marked(&'static Encoding, DecodingReader<BufReader<Peeked<R>>>),
    /// The bytes stay as they are, because an export can contain binary data.
    Unmarked(Peeked<R>),
}

impl<R: Read> Read for Text<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        match self {
            Text::Marked(_, text) => text.read(buffer).map_err(|error| {
                if MalformedError::wrapped_in(&error).is_some() { io::Error::other(DAMAGED) } else { error }
            }),
            Text::Unmarked(bytes) => bytes.read(buffer),
        }
    }
}

/// Returns the text of the input.
pub(crate) fn decode<R: Read>(input: R) -> io::Result<Text<R>> {
    let (start, input) = peek(input, MARK_BYTES)?;
    let Some((encoding, _)) = Encoding::for_bom(&start) else { return Ok(Text::Unmarked(input)) };
    Ok(Text::Marked(encoding, DecodingReader::new(BufReader::new(input), encoding.new_decoder())))
}

/// Reads a whole file.
pub(crate) fn read(path: &Path) -> io::Result<String> {
    io::read_to_string(decode(File::open(path)?)?)
}

/// Returns the first `count` bytes of the input, or all if it is shorter, and a reader of the whole input.
pub(crate) fn peek<R: Read>(mut input: R, count: usize) -> io::Result<(Vec<u8>, Peeked<R>)> {
    let mut start = Vec::new();
    input.by_ref().take(count as u64).read_to_end(&mut start)?;

    // A terminal reports the end of its input only once, so it must not be read again.
    let rest = input.take(if start.len() < count { 0 } else { u64::MAX });
    Ok((start.clone(), Cursor::new(start).chain(rest)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn decoded(input: impl Read) -> Result<String, String> {
        decode(input).and_then(io::read_to_string).map_err(|error| error.to_string())
    }

    #[test]
    fn damaged_text_is_an_error() {
        for bytes in [&b"\xff\xfea\0\x3d\xd8\n\0"[..], b"\xff\xfea\0b", b"\xfe\xff\xd8\x3d", b"\xef\xbb\xbfa\xe9"] {
            assert_eq!(decoded(bytes), Err(DAMAGED.to_owned()), "{bytes:?}");
        }
    }

    #[test]
    fn a_pipe_can_split_the_text_anywhere() {
        let text = "🗝🗝a🗝é🗝🗝🗝\n";
        let marked = format!("\u{feff}{text}");
        for bytes in [Vec::from_iter(marked.encode_utf16().flat_map(u16::to_le_bytes)), marked.into_bytes()] {
            for (first, second) in (0..bytes.len()).map(|middle| bytes.split_at(middle)) {
                assert_eq!(decoded(first.chain(&second[..1]).chain(&second[1..])).as_deref(), Ok(text));
            }
        }
    }
}
