//! Splits text into lines of a limited length.

use super::MAX_LINE_BYTES;
use anyhow::anyhow;
use fulcrum_cluster::limits::MAX_KEY_BYTES;
use std::io::{self, BufRead, Read};

/// No format allows a zero byte. An export escapes it.
pub(super) const NOT_TEXT: &str = "it has zero bytes, as in a workbook, an archive or UTF-16 without a byte order mark; save the \
                        data as CSV or JSON Lines in UTF-8";
/// So many bytes determine the format and the dialect.
pub(super) const START_BYTES: usize = 2 * MAX_KEY_BYTES + 2;

/// Returns a line without its line feed, or the reason why it is malformed.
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
    if line.contains(&0) {
        return Ok(Some(Err(anyhow!(NOT_TEXT))));
    }
    line.pop_if(|last| *last == b'\n');
    Ok(Some(Ok(line)))
}
