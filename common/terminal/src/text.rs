//! Prepares text for a terminal: measures, shortens and wraps it, and escapes stored bytes so that they cannot inject
//! control sequences.

use std::fmt::Write;
use std::path::Path;
use unicode_width::UnicodeWidthChar;

/// The first character of a colour sequence.
const ESCAPE: char = '\u{1b}';

/// Formats bytes as one line. Control characters and invalid UTF-8 become Rust escape sequences, such as `\n` and
/// `\x1b`.
#[must_use]
pub fn visible(bytes: &[u8]) -> String {
    let mut text = String::with_capacity(bytes.len());
    push_escaped(&mut text, bytes, |_| false);
    text
}

/// Formats a path as one line, like [`visible`].
#[must_use]
pub fn visible_path(path: &Path) -> String {
    visible(path.as_os_str().as_encoded_bytes())
}

/// Like [`visible`], but keeps line breaks and tabs.
#[must_use]
pub fn visible_lines(bytes: &[u8]) -> String {
    let mut text = String::with_capacity(bytes.len());
    for (index, line) in bytes.split(|byte| *byte == b'\n').enumerate() {
        if index > 0 {
            text.push('\n');
        }
        push_escaped(&mut text, line, |letter| letter == '\t');
    }
    text
}

/// Whether all bytes are printable ASCII. Such text needs no escapes, and has one column for each byte.
pub(crate) fn is_printable(bytes: &[u8]) -> bool {
    // Without an early exit, the compiler checks many bytes at once.
    bytes.iter().fold(true, |all, byte| all & matches!(byte, b' '..=b'~'))
}

/// Appends bytes. Escapes invalid UTF-8, and all control characters except those for which `is_kept` returns true.
fn push_escaped(text: &mut String, bytes: &[u8], is_kept: fn(char) -> bool) {
    if is_printable(bytes)
        && let Ok(printable) = str::from_utf8(bytes)
    {
        return text.push_str(printable);
    }

    for chunk in bytes.utf8_chunks() {
        for letter in chunk.valid().chars() {
            match letter {
                letter if is_kept(letter) => text.push(letter),
                letter if letter.is_ascii_control() => text.extend((letter as u8).escape_ascii().map(char::from)),
                letter if is_harmful(letter) => text.extend(letter.escape_unicode()),
                letter => text.push(letter),
            }
        }

        for byte in chunk.invalid() {
            // Writing to a string cannot fail.
            let _ = write!(text, "\\x{byte:02x}");
        }
    }
}

/// Returns whether a character must be escaped: control characters from U+007F on, line separators, and characters that
/// change the text direction.
///
/// Control characters below U+0020 are not included. The JSON serializer already escapes them in strings, and its line
/// breaks between elements must stay.
fn is_harmful(letter: char) -> bool {
    (letter.is_control() && letter >= '\u{7f}')
        || matches!(letter, '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Escapes the harmful characters that a JSON serializer leaves. Serialized JSON is ASCII outside of strings, so each
/// of them is inside a string.
#[must_use]
pub fn escape_json(json: String) -> String {
    if !json.contains(is_harmful) {
        return json;
    }

    let mut escaped = String::new();
    for letter in json.chars() {
        if is_harmful(letter) {
            escaped += &format!("\\u{:04x}", u32::from(letter));
        } else {
            escaped.push(letter);
        }
    }
    escaped
}

/// Width of the text in screen columns. Colour sequences have no width.
#[must_use]
pub fn width(text: &str) -> usize {
    if is_printable(text.as_bytes()) { text.len() } else { pieces(text).map(|(_, columns)| columns).sum() }
}

/// Shortens text to this many columns and marks the end with `…`. Colour sequences are kept.
#[must_use]
pub fn shorten(text: &str, columns: usize) -> String {
    if width(text) <= columns {
        return text.to_owned();
    }

    // Take as many pieces as fit. One column stays free for the `…`.
    let mut short = String::new();
    let mut columns_left = columns.saturating_sub(1);
    let mut pieces = pieces(text);
    for (piece, piece_width) in pieces.by_ref() {
        if piece_width > columns_left {
            break;
        }
        short.push_str(piece);
        columns_left -= piece_width;
    }
    short.push('…');

    // The omitted text can contain the sequence that ends a colour.
    short.extend(pieces.map(|(piece, _)| piece).filter(|piece| piece.starts_with(ESCAPE)));
    short
}

/// Breaks lines between words so that no line is wider than `columns`. Continuation lines are indented by `indent`
/// spaces. A word that is too long for a line is kept whole, so that it can be copied.
#[must_use]
pub fn wrap(text: &str, columns: usize, indent: usize) -> String {
    let lines: Vec<String> = text.lines().map(|line| wrap_line(line, columns, indent)).collect();
    lines.join("\n")
}

fn wrap_line(line: &str, columns: usize, indent: usize) -> String {
    let mut wrapped = String::new();
    let mut used_columns = 0;
    // A line does not break before its first word, which can follow spaces or colour sequences.
    let mut has_words = false;

    for (index, word) in line.split(' ').enumerate() {
        let word_width = width(word);
        if has_words && used_columns + 1 + word_width > columns {
            wrapped.push('\n');
            wrapped.push_str(&" ".repeat(indent));
            used_columns = indent;
        } else if index > 0 {
            wrapped.push(' ');
            used_columns += 1;
        }

        wrapped.push_str(word);
        used_columns += word_width;
        has_words |= word_width > 0;
    }
    wrapped
}

/// Splits text into characters and colour sequences, each with its width in columns.
fn pieces(text: &str) -> impl Iterator<Item = (&str, usize)> {
    let mut rest = text;
    std::iter::from_fn(move || {
        let letter = rest.chars().next()?;
        let (length, columns) = match letter {
            // A colour sequence ends with `m`, as in `\x1b[31m`.
            ESCAPE => (rest.find('m').unwrap_or(0) + 1, 0),
            _ => (letter.len_utf8(), letter.width().unwrap_or(0)),
        };

        let (piece, remainder) = rest.split_at(length);
        rest = remainder;
        Some((piece, columns))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Paint;

    #[test]
    fn control_characters_are_escaped() {
        for (bytes, shown) in [
            (&b"plain \\ text"[..], "plain \\ text"),
            ("naïve 日本 🗝".as_bytes(), "naïve 日本 🗝"),
            (b"\x1b[2J\x1b]0;title\x07", "\\x1b[2J\\x1b]0;title\\x07"),
            (b"a\r\n\tb\x7f", "a\\r\\n\\tb\\x7f"),
            (b"\xff\x9b31m\xc3", "\\xff\\x9b31m\\xc3"),
            ("\u{9b}31m \u{202e}evil\u{2028}".as_bytes(), "\\u{9b}31m \\u{202e}evil\\u{2028}"),
        ] {
            assert_eq!(visible(bytes), shown);
        }
        assert_eq!(visible_lines(b"a\n\tb\r\x1b"), "a\n\tb\\r\\x1b");
    }

    #[test]
    fn text_is_shortened_by_columns_and_colours_are_reset() {
        assert_eq!(shorten("abcdef", 6), "abcdef");
        assert_eq!(shorten("abcdef", 4), "abc…");
        assert_eq!(shorten("日本語", 5), "日本…");
        assert_eq!(shorten("日本語", 4), "日…");
        let red = shorten(&Paint::colour().red("abcdef"), 4);
        assert_eq!((red.as_str(), width(&red)), ("\u{1b}[31mabc…\u{1b}[0m", 4));
    }

    #[test]
    fn lines_are_broken_between_words() {
        assert_eq!(wrap("one two three", 13, 2), "one two three");
        assert_eq!(wrap("one two three", 12, 2), "one two\n  three");
        assert_eq!(wrap("  one two\nthree", 8, 4), "  one\n    two\nthree");
        assert_eq!(wrap("a very-long-word b", 6, 2), "a\n  very-long-word\n  b");
        assert_eq!(wrap(&Paint::colour().red("one two"), 7, 0), "\u{1b}[31mone two\u{1b}[0m");
    }
}
