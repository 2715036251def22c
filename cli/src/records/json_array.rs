//! Splits one JSON array of any size into its elements, and holds only one of them in memory.
//!
//! The split follows strings and brackets, and parses no value. It removes the white space between tokens, and keeps
//! the text of every number and string. The parser of the records checks each element.

use super::{Input, MAX_LINE_BYTES};
use anyhow::anyhow;
use std::io::{self, Read};

/// Reads the elements of an array.
pub(super) struct ArrayReader {
    input: io::Bytes<io::BufReader<Input>>,
    /// Number of the line that has the next byte.
    line: u64,
    /// Number of the line on which the last element began.
    pub(super) first_line: u64,
    has_begun: bool,
    has_ended: bool,
}

impl ArrayReader {
    /// The input must begin with `[`, after any white space.
    pub(super) fn new(input: Input) -> Self {
        // This buffer saves a dynamic call for each byte.
        let input = io::BufReader::new(input).bytes();
        ArrayReader { input, line: 1, first_line: 1, has_begun: false, has_ended: false }
    }

    /// Returns the text of the next element, or the reason why it is malformed.
    pub(super) fn next_element(&mut self) -> io::Result<Option<anyhow::Result<Vec<u8>>>> {
        let is_first = !std::mem::replace(&mut self.has_begun, true);
        if is_first {
            self.next_visible()?;
        }
        if !self.has_ended {
            let element = self.split()?;
            if element.len() > MAX_LINE_BYTES {
                return Ok(Some(Err(anyhow!("longer than {MAX_LINE_BYTES} bytes, the maximum for a record"))));
            }
            if !(is_first && self.has_ended && element.is_empty()) {
                return Ok(Some(Ok(element)));
            }
        }
        match self.next_visible()? {
            Some(_) => Err(self.error("text follows the end of the array")),
            None => Ok(None),
        }
    }

    /// Reads up to the next comma or closing bracket of the array. Keeps at most one byte beyond the maximum.
    fn split(&mut self) -> io::Result<Vec<u8>> {
        let is_word = |byte: &u8| !b"{}[],:\"".contains(byte);
        let mut element = Vec::new();
        let mut depth = 0_u64;
        loop {
            let (byte, follows_space) = self.next_visible()?.ok_or_else(|| self.truncated())?;
            if element.is_empty() {
                self.first_line = self.line;
            }
            match byte {
                b',' | b']' if depth == 0 => {
                    self.has_ended = byte == b']';
                    return Ok(element);
                }
                b'{' | b'[' => depth += 1,
                b'}' | b']' => depth = depth.checked_sub(1).ok_or_else(|| self.error("a } lacks its {"))?,
                // Without the space, the invalid `1 2` would become `12`.
                _ if follows_space && is_word(&byte) && element.last().is_some_and(is_word) => push(&mut element, b' '),
                _ => {}
            }
            push(&mut element, byte);
            if byte == b'"' {
                self.copy_string(&mut element)?;
            }
        }
    }

    /// Copies the rest of a string, with its closing quote.
    fn copy_string(&mut self, element: &mut Vec<u8>) -> io::Result<()> {
        let mut is_escaped = false;
        loop {
            let byte = self.input.next().ok_or_else(|| self.truncated())??;
            push(element, byte);
            match byte {
                b'\n' => return Err(self.error("a string lacks its closing quote")),
                b'"' if !is_escaped => return Ok(()),
                _ => is_escaped = byte == b'\\' && !is_escaped,
            }
        }
    }

    /// Outside strings, returns the next byte that is not white space, and whether white space precedes it.
    fn next_visible(&mut self) -> io::Result<Option<(u8, bool)>> {
        let mut follows_space = false;
        while let Some(byte) = self.input.next().transpose()? {
            if b"/#".contains(&byte) {
                return Err(self.error("JSON has no comments; one begins"));
            }
            if !byte.is_ascii_whitespace() {
                return Ok(Some((byte, follows_space)));
            }
            self.line += u64::from(byte == b'\n');
            follows_space = true;
        }
        Ok(None)
    }

    fn truncated(&self) -> io::Error {
        self.error("the input ends inside the array")
    }

    fn error(&self, fault: &str) -> io::Error {
        io::Error::other(format!("{fault} on line {}; correct the file, and repeat the import", self.line))
    }
}

fn push(element: &mut Vec<u8>, byte: u8) {
    if element.len() <= MAX_LINE_BYTES {
        element.push(byte);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::records::tests::{describe, keyed};
    use crate::records::{Layout, RecordReader};

    fn read(text: &'static str) -> Vec<String> {
        describe(text, None, keyed("<id>"))
    }

    #[test]
    fn elements_keep_their_numbers_and_strings() {
        let text = "\u{feff} [\r\n {\n  \"id\": 12345678901234567890,\n  \"a\": [1.10, -0, 1E400]\n },\n\
                    {\"id\": \"] ,\\\"}\\\\\"}\n]\n";
        let first = r#"12345678901234567890 = {"id":12345678901234567890,"a":[1.10,-0,1E400]}"#;
        assert_eq!(read(text), [first, r#"] ,"}\ = {"id":"] ,\"}\\"}"#]);
        assert_eq!(read(" [ ]\n"), [""; 0]);
        assert_eq!(describe(r#"[{"key":"k","value":"v"}]"#, None, Layout::default()), ["k = v"]);
    }

    #[test]
    fn a_malformed_element_is_reported_with_its_number_and_line() {
        let rows = read("[{\"id\":1 2},\n7,\n\n{\"id\":3} {\"id\":4},,{\"id\":5},]");
        assert_eq!((rows.len(), rows[4].as_str()), (6, r#"5 = {"id":5}"#));
        for (element, line) in [(1, 1), (2, 2), (3, 4), (4, 4), (6, 4)] {
            let row = &rows[element - 1];
            assert!(
                row.starts_with(&format!("element {element}: ")) && row.ends_with(&format!("line {line})")),
                "{row}"
            );
        }
    }

    #[test]
    fn a_broken_array_ends_the_input() {
        for (text, why) in [
            ("[{\"id\":1},\n{\"id\":2}", "the input ends inside the array on line 2"),
            ("[{\"id\":1},{\"id\":\"2", "the input ends inside the array"),
            ("[{\"id\":1}]\n[{\"id\":2}]", "text follows the end of the array on line 2"),
            ("[{\"id\":1},{\"id\":\"2},\n{\"id\":\"3\"}]", "a string lacks its closing quote on line 1"),
            ("[{\"id\":1},\"id\":2}]", "a } lacks its {"),
        ] {
            let rows = read(text);
            assert!(rows.len() == 2 && rows[1].contains(&format!("after element 1: {why}")), "{rows:?}");
        }
    }

    #[test]
    fn an_element_arrives_before_the_array_ends() {
        let endless = br#"[{"id":1},"#.chain(io::repeat(b' '));
        let mut reader = RecordReader::open(endless, None, keyed("<id>")).unwrap();
        assert_eq!(reader.next().unwrap().unwrap().unwrap().key, "1");
    }

    #[test]
    fn a_long_element_is_skipped() {
        let long = b"[\"".chain(io::repeat(b'x').take(MAX_LINE_BYTES as u64)).chain(&b"\",7]"[..]);
        let mut reader = ArrayReader::new(Box::new(io::BufReader::new(long)));
        assert!(reader.next_element().unwrap().unwrap().unwrap_err().to_string().contains("longer than"));
        assert_eq!(reader.next_element().unwrap().unwrap().unwrap(), b"7");
    }
}
