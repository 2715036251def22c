//! Splits the text format of PostgreSQL's `COPY` into rows and fields.
//!
//! Each line is a row. `\N` is NULL, a backslash begins an escape sequence, and the line `\.` ends the rows.

use super::Input;
use super::csv_rows::Row;
use super::dump::{Dump, Next};
use super::lines::{complete, next_line};
use std::io;

/// The remedy for such rows in another format.
pub(super) const USE_COPY: &str = "if the file is from PostgreSQL's COPY, add `--format copy`";
const NULL: &[u8] = br"\N";
const END: &[u8] = br"\.";

/// Reads all rows of the input, or those of one table in a dump.
pub(super) struct CopyReader {
    input: Input,
    delimiter: u8,
    /// Number of the last line that was read.
    line: u64,
    /// `None` if the input has only rows.
    dump: Option<Dump>,
    /// The columns of the last statement, until the caller takes them. Each child of a table has its own.
    pub(super) new_columns: Option<Vec<String>>,
}

impl CopyReader {
    /// In a dump, skips to the first rows of the selected table.
    pub(super) fn open(input: Input, delimiter: u8, dump: Option<Dump>) -> io::Result<Self> {
        let mut reader = CopyReader { input, delimiter, line: 0, dump, new_columns: None };
        if reader.dump.is_some()
            && !reader.find_rows()?
            && let Some(dump) = &reader.dump
        {
            return Err(io::Error::other(dump.why_no_rows()));
        }
        Ok(reader)
    }

    /// Returns what the rows may lack, after the end of the input.
    pub(super) fn warning(&self) -> Option<String> {
        self.dump.as_ref()?.warning()
    }

    pub(super) fn next_row(&mut self) -> io::Result<Option<Row>> {
        let mut line = self.next_line()?;
        while matches!(&line, Some(Ok(text)) if text == END) {
            if !self.find_rows()? {
                return Ok(None);
            }
            line = self.next_line()?;
        }
        // The last line of a truncated dump can be part of a row.
        if self.dump.is_some() && (line.is_none() || self.input.fill_buf()?.is_empty()) {
            return Err(io::Error::other(r"the dump is truncated: the rows of the table lack their last line, \."));
        }

        let Some(line) = line else { return Ok(None) };
        let mut row = Row { first_line: self.line, last_line: self.line, ..Row::default() };
        row.fault = line.and_then(|line| split(&line, self.delimiter, &mut row)).err().map(|why| why.to_string());
        Ok(Some(row))
    }

    /// Skips to the next rows of the selected table. Returns false at the end of the input.
    fn find_rows(&mut self) -> io::Result<bool> {
        while let Some(line) = self.next_line()? {
            let number = self.line;
            let next = match (&mut self.dump, line) {
                (Some(dump), Ok(line)) => dump.read(&line),
                (Some(_), Err(_)) => continue,
                (None, Ok(line)) if line.is_empty() => continue,
                (None, _) => return Err(io::Error::other(format!(r"line {number} follows the end marker \."))),
            };
            match next.map_err(|why| io::Error::other(format!("on line {number}, {why}")))? {
                Next::Statements => {}
                Next::OtherRows => self.skip_rows()?,
                Next::SelectedRows(columns) => {
                    self.new_columns = Some(columns);
                    return Ok(true);
                }
            }
        }
        Ok(false)
    }

    /// Skips the rows of another table, because one of them could resemble a statement.
    fn skip_rows(&mut self) -> io::Result<()> {
        while self.next_line()?.is_some_and(|line| !line.is_ok_and(|line| line == END)) {}
        Ok(())
    }

    fn next_line(&mut self) -> io::Result<Option<anyhow::Result<Vec<u8>>>> {
        self.line += 1;
        let without_end = |mut line: Vec<u8>| {
            let length = if line == END { END.len() } else { complete(&line)?.len() };
            line.truncate(length);
            Ok(line)
        };
        Ok(next_line(&mut self.input)?.map(|line| line.and_then(without_end)))
    }
}

/// Returns whether a field is NULL or the end marker in the format of `COPY`.
pub(super) fn is_marker(field: &[u8]) -> bool {
    field == NULL || field == END
}

/// Returns whether a field has backslashes, and `COPY` could have written all of them. A path such as `C:\temp` does
/// not count.
pub(super) fn has_escapes(field: &[u8]) -> bool {
    if matches!(field, [drive, b':', b'\\', next, ..] if drive.is_ascii_alphabetic() && *next != b'\\') {
        return false;
    }
    let mut bytes = field.iter();
    while bytes.any(|byte| *byte == b'\\') {
        if !bytes.next().is_some_and(|letter| br"\bfnrtv".contains(letter)) {
            return false;
        }
    }
    field.contains(&b'\\')
}

/// Adds the fields of a line to `row`.
fn split(mut line: &[u8], delimiter: u8, row: &mut Row) -> anyhow::Result<()> {
    loop {
        if line.strip_prefix(NULL).is_some_and(|rest| rest.first().is_none_or(|next| *next == delimiter)) {
            row.nulls.push(row.fields.len());
        }
        let field = row.fields.push_mut(Vec::new());
        loop {
            match line.split_off_first() {
                None => return Ok(()),
                Some(byte) if *byte == delimiter => break,
                Some(b'\\') => field.push(take_escape(&mut line)?),
                Some(byte) => field.push(*byte),
            }
        }
    }
}

/// Removes the sequence after a backslash from `rest`, and returns its byte.
fn take_escape(rest: &mut &[u8]) -> anyhow::Result<u8> {
    if let Some(byte) = take_number(rest, 8, 3) {
        return Ok(byte);
    }
    Ok(match rest.split_off_first() {
        Some(b'b') => 0x08,
        Some(b'f') => 0x0c,
        Some(b'n') => b'\n',
        Some(b'r') => b'\r',
        Some(b't') => b'\t',
        Some(b'v') => 0x0b,
        Some(b'x') => take_number(rest, 16, 2).unwrap_or(b'x'),
        Some(other) => *other,
        None => anyhow::bail!(r"a backslash ends the line; write a line break as \n, and a backslash as \\"),
    })
}

/// Removes up to `max_digits` digits from `rest`. Like PostgreSQL, keeps the low byte of their number.
fn take_number(rest: &mut &[u8], radix: u32, max_digits: usize) -> Option<u8> {
    let digits = rest.iter().take(max_digits).map_while(|byte| char::from(*byte).to_digit(radix));
    let number = digits.clone().reduce(|number, digit| number * radix + digit)?;
    *rest = &rest[digits.count()..];
    Some(number as u8)
}

#[cfg(test)]
mod tests {
    use crate::records::tests::{describe, keyed};
    use crate::records::{InputFormat, Layout};

    const COPY: Option<InputFormat> = Some(InputFormat::Copy);
    const DUMP: &str = "--\n-- PostgreSQL database dump\n--\nSET x = 0;\n\
                        COPY public.notes (text) FROM stdin;\nCOPY public.users (id) FROM stdin;\n\\.\n\n\
                        COPY public.users (id, \"a \"\"b\"\", (c)\") FROM stdin;\n1\t\\N\n\\.\n\
                        COPY old.users (id) FROM stdin;\n7\n\\.\n\
                        COPY public.users (id, \"a \"\"b\"\", (c)\") FROM stdin;\n2\tx\n\\.\n";

    fn table(name: &str) -> Layout {
        Layout { table: Some(name.into()), ..keyed("<id>") }
    }

    #[test]
    fn nulls_and_escapes_are_decoded() {
        let text = "1\t\\N\t\\\\N\t\n(2)\t\\b\\f\\n\\r\\t\\v\t\\303\\xa9\\618\\xg\\\t\t\"q\"\\Nx\r\n\\.\n\n";
        let second = r#"b"(2)" = ["(2)","\b\f\n\r\t\u000b","é18xg\t","\"q\"Nx"]"#;
        assert_eq!(describe(text, COPY, keyed("<1>")), [r#"1 = ["1",null,"\\N",""]"#, second]);
        assert_eq!(describe("id\tv\n1\t\\N\n", COPY, keyed("<id>")), [r#"1 = {"id":"1","v":null}"#]);
    }

    #[test]
    fn null_is_neither_a_key_nor_a_whole_value() {
        let layout = Layout { value_column: Some("2".into()), ..keyed("k/<1>") };
        let rows = describe("\\N\ta\n2\t\\N\n3\tb\\\n4\t\n\\.\n5\tc\n", COPY, layout);
        let starts = ["line 1: \"1\" is NULL", "line 2: \"2\" is NULL", "line 3: a backslash", "k/4 = ", "cannot read"];
        assert!(rows.len() == 5 && rows.iter().zip(starts).all(|(row, start)| row.starts_with(start)), "{rows:?}");
        assert!(rows[4].ends_with(r"line 6 follows the end marker \."));
    }

    #[test]
    fn a_dump_yields_all_rows_of_one_table() {
        let users = [r#"1 = {"id":"1","a \"b\", (c)":null}"#, r#"2 = {"id":"2","a \"b\", (c)":"x"}"#];
        assert_eq!(describe(DUMP, None, table("users")), users);
        assert_eq!(describe(DUMP, Some(InputFormat::Tsv), table("old.users")), [r#"7 = {"id":"7"}"#]);
        let unnamed = Layout { table: Some("t".into()), ..keyed("<1>") };
        assert_eq!(describe("COPY t FROM STDIN;\n1\ta\n\\.", None, unnamed), [r#"1 = ["1","a"]"#]);
    }

    #[test]
    fn tables_of_different_databases_are_never_mixed() {
        const ALL: &str = "-- PostgreSQL database cluster dump\n\
                           \\connect shop\nCOPY public.t (id) FROM stdin;\n1\n\\.\n\
                           \\connect -reuse-previous=on \"dbname='a-b'\"\nCOPY public.t (id) FROM stdin;\n2\n\\.\n";
        assert!(describe(ALL, None, table("t"))[0].ends_with(r#"one of "a-b.public.t", "shop.public.t""#));
        assert_eq!(describe(ALL, None, table("shop.t")), [r#"1 = {"id":"1"}"#]);
        assert_eq!(describe(ALL, None, table("a-b.public.t")), [r#"2 = {"id":"2"}"#]);

        let joined = "COPY t (id) FROM stdin;\n1\n\\.\n-- PostgreSQL database dump\nCOPY t (id) FROM stdin;\n2\n\\.\n";
        for text in [ALL.split_once('\n').unwrap().1, joined] {
            let rows = describe(text, None, table("t"));
            assert!(rows.len() == 2 && rows[1].contains("another database"), "{rows:?}");
        }
    }

    #[test]
    fn a_dump_needs_a_table_that_is_whole() {
        for (text, layout, why) in [
            (DUMP, Layout::default(), r#"set --table to one of "old.users", "public.notes", "public.users""#),
            (DUMP, table("user"), "set --table"),
            (DUMP, Layout { key: None, ..table("notes") }, r#"the columns are "text""#),
            ("-- PostgreSQL database dump\nINSERT INTO t VALUES (1);\n", table("t"), "without --inserts"),
            ("COPY t (id, v) FROM stdin;\n1\tpart of a val", table("t"), "truncated"),
            ("COPY t (id) FROM stdin;\n\\.\nCOPY t (v) FROM stdin;\n1\n\\.\n", table("t"), "other columns"),
        ] {
            let rows = describe(text, None, layout);
            assert!(rows.len() == 1 && rows[0].contains(why), "{rows:?}");
        }
    }

    #[test]
    fn other_formats_do_not_store_these_rows_in_silence() {
        let numbered = || Layout { no_header: true, ..keyed("<1>") };
        for layout in [Layout::default(), numbered()] {
            let rows = describe("1\t\\N\n\\.\n", None, layout);
            assert!(rows.iter().all(|row| row.starts_with("line ") && row.contains("--format copy")), "{rows:?}");
        }
        for (text, stops) in [("1\ta\\nb", true), ("1,\\N", true), ("1\tC:\\temp\\new", false), ("1,a\\nb", false)] {
            let rows = describe(text, None, numbered());
            assert!(rows.len() == 1 && rows[0].contains("--format copy") == stops, "{rows:?}");
            let as_text = describe(text, None, Layout { format: Some(InputFormat::Csv), ..numbered() });
            assert!(as_text[0].starts_with("1 = ") && as_text[0].contains(r"\\"), "{as_text:?}");
        }
    }
}
