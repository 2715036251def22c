//! Recognises input that is not text in UTF-8, and names its format.

use anyhow::bail;
use memchr::memchr_iter;

pub(super) const NOT_UTF_8: &str = "the text is UTF-16 or UTF-32; convert it, for example with \
                                    `iconv -f UTF-16LE -t UTF-8`; if it is UTF-8, escape its zero bytes";
const CONVERT: &str = "save its data as CSV or JSON Lines";
const UNPACK: &str = "unpack it first";
const COPY: &str = "copy from a running server, as docs/guides/move-data.md describes";

/// The offset and the bytes of a signature, the name of its format, and the remedy.
const SIGNATURES: [(usize, &[u8], &str, &str); 17] = [
    (0, b"PK\x03\x04", "a spreadsheet (.xlsx, .ods) or another ZIP archive", "save the sheet as CSV, or unpack it"),
    (0, b"\xd0\xcf\x11\xe0", "an Excel spreadsheet (.xls) or another Office file", CONVERT),
    (0, b"PAR1", "a Parquet file", CONVERT),
    (0, b"ARROW1", "an Arrow file", CONVERT),
    (0, b"Obj\x01", "an Avro file", CONVERT),
    (0, b"SQLite format 3", "an SQLite database", CONVERT),
    (0, b"%PDF-", "a PDF document", CONVERT),
    (0, b"\x28\xb5\x2f\xfd", "compressed with zstd", UNPACK),
    (0, b"\xfd7zXZ", "compressed with xz", UNPACK),
    (0, b"BZh", "compressed with bzip2", UNPACK),
    (0, b"\x04\x22\x4d\x18", "compressed with lz4", UNPACK),
    (0, b"7z\xbc\xaf", "a 7-Zip archive", UNPACK),
    (257, b"ustar", "a tar archive", UNPACK),
    (0, b"PGDMP", "an archive of pg_dump", "convert it to text with `pg_restore --file dump.sql`"),
    (0, b"PGCOPY\n", "in the binary format of PostgreSQL's COPY", "repeat the COPY in the text format"),
    (0, b"REDIS0", "a Redis dump", COPY),
    (16, b"\xed\xda\x0c\xed", "an etcd snapshot or another bbolt database", COPY),
];

/// Checks the first bytes of the uncompressed input.
pub(super) fn check_text(start: &[u8]) -> anyhow::Result<()> {
    if start.starts_with(b"\xff\xfe") || start.starts_with(b"\xfe\xff") {
        bail!(NOT_UTF_8);
    }
    // A key can begin like a signature, so only input with control characters is binary.
    if !start.iter().any(|byte| byte.is_ascii_control() && !byte.is_ascii_whitespace()) {
        return Ok(());
    }
    for (offset, signature, name, remedy) in SIGNATURES {
        if start.get(offset..).is_some_and(|rest| rest.starts_with(signature)) {
            bail!("it is {name}; {remedy}");
        }
    }

    let is_wide = has_wide_separator(start);
    if is_wide && (is_wide_text(start, u16::from_le_bytes) || is_wide_text(start, u16::from_be_bytes)) {
        bail!(NOT_UTF_8);
    }
    let is_invalid = str::from_utf8(start).is_err_and(|error| error.error_len().is_some());
    if is_wide || (is_invalid && start.contains(&0)) {
        bail!("it is a binary file; {CONVERT} in UTF-8, without zero bytes");
    }
    Ok(())
}

/// Returns whether a zero byte is next to a tab, a line break or `{`. Every record in UTF-16 or UTF-32 has such a pair,
/// in either byte order. An export has none, because it escapes zero bytes.
pub(super) fn has_wide_separator(text: &[u8]) -> bool {
    let is_separator = |index: usize| matches!(text.get(index), Some(b'\t' | b'\n' | b'{'));
    memchr_iter(0, text).any(|zero| is_separator(zero + 1) || zero.checked_sub(1).is_some_and(is_separator))
}

/// Returns whether the bytes are printable as UTF-16 in this byte order. UTF-32 then has single zero characters.
fn is_wide_text(bytes: &[u8], unit: fn([u8; 2]) -> u16) -> bool {
    let units: Vec<u16> = bytes.as_chunks::<2>().0.iter().copied().map(unit).collect();
    let text = String::from_utf16_lossy(&units);
    let is_binary = |letter: char| matches!(letter, '\x02'..='\x08' | '\x0e'..='\x1f' | char::REPLACEMENT_CHARACTER);
    // The last character can be incomplete.
    !text.contains("\0\0") && !text.chars().rev().skip(1).any(is_binary)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn binary_formats_are_named_and_similar_text_is_accepted() {
        let mut random = [0; 8000];
        fastrand::Rng::with_seed(1).fill(&mut random);
        for (start, name) in [
            (&b"PK\x03\x04\n\0\0\0"[..], ".xlsx"),
            (b"PAR1\x15\x04", "Parquet"),
            (b"\x89PNG\r\n\x1a\n\0\0\0\rIHDR\0\0\0\0\x08\x06", "binary"),
            (&random, "binary"),
        ] {
            let error = check_text(start).unwrap_err().to_string();
            assert!(error.contains(name) && !error.contains("UTF-16"), "{error}");
        }
        check_text(b"PAR1\ta gene\r\n").unwrap();
    }
}
