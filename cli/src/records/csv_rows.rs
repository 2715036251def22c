//! Splits CSV into rows and fields, and rejects the quoting that RFC 4180 forbids. The crate `csv` accepts any quoting,
//! so a missing quote would merge rows.
//!
//! A fault in a row of one line concerns only that row. A fault in a longer row ends the input, because the start of
//! the next row is then unknown.

use super::lines::NOT_TEXT;
use super::{Input, MAX_LINE_BYTES, Quoting};
use anyhow::bail;
use std::io;

/// Most fields fit into this room, and need no second allocation.
const FIELD_BYTES: usize = 32;
const REMEDY: &str = "correct the quotes, or add `--quoting none` if all quotes are ordinary text";
const INNER_REMEDY: &str = "correct the quotes, or add `--quoting inner` if it is ordinary text";

/// How a table separates its columns.
#[derive(Clone, Copy)]
pub(super) struct Dialect {
    pub(super) delimiter: u8,
    /// Whether the first line names the delimiter, and is no row.
    pub(super) has_sep_line: bool,
    /// Whether spaces after a delimiter belong to it, as in `id, name`.
    pub(super) skips_spaces: bool,
}

/// A row of the input.
#[derive(Default)]
pub(super) struct Row {
    pub(super) first_line: u64,
    pub(super) last_line: u64,
    pub(super) fields: Vec<Vec<u8>>,
    /// The indexes of the fields that are NULL, in ascending order. CSV has none.
    pub(super) nulls: Vec<usize>,
    /// Whether the input ends in this row, without a line end.
    pub(super) lacks_line_end: bool,
    /// The first fault of its quoting or escapes.
    pub(super) fault: Option<String>,
}

impl Row {
    /// Returns whether all fields are empty or white space, as in an unused row of a spreadsheet.
    pub(super) fn is_blank(&self) -> bool {
        self.fields.iter().all(|field| field.trim_ascii().is_empty())
    }
}

/// The position of the parser in a field.
#[derive(Clone, Copy)]
enum State {
    Start,
    Unquoted,
    /// After an opening quote on this line.
    Quoted(u64),
    /// Like `Quoted`, after a further quote. That quote closes the field unless another follows.
    Closed(u64),
}

/// Reads rows, and skips empty lines. A line ends with LF, CRLF or CR.
pub(super) struct RowReader {
    input: io::Bytes<io::BufReader<Input>>,
    dialect: Dialect,
    quoting: Option<Quoting>,
    /// Number of the line that has the next byte.
    line: u64,
    previous: u8,
}

impl RowReader {
    pub(super) fn new(input: Input, dialect: Dialect, quoting: Option<Quoting>) -> Self {
        // This buffer saves a dynamic call for each byte.
        let input = io::Read::bytes(io::BufReader::new(input));
        RowReader { input, dialect, quoting, line: 1, previous: 0 }
    }

    pub(super) fn next_row(&mut self) -> io::Result<Option<Row>> {
        let Some(row) = self.split()? else { return Ok(None) };
        if row.first_line == 1 && self.dialect.has_sep_line {
            return self.next_row();
        }
        if row.first_line == row.last_line {
            return Ok(Some(row));
        }
        if let Some(fault) = row.fault {
            return Err(io::Error::other(fault));
        }
        if self.quoting != Some(Quoting::Multiline) {
            self.check_stray_pairs(&row).map_err(io::Error::other)?;
        }
        Ok(Some(row))
    }

    fn split(&mut self) -> io::Result<Option<Row>> {
        let mut row = Row { first_line: self.line, ..Row::default() };
        let mut field = Vec::with_capacity(FIELD_BYTES);
        let mut state = State::Start;
        for _ in 0..MAX_LINE_BYTES {
            let line = self.line;
            state = match (state, self.next_byte()?) {
                (State::Quoted(_), None) => break,
                (State::Quoted(opened), Some(b'"')) => State::Closed(opened),
                (State::Quoted(opened), Some(byte)) | (State::Closed(opened), Some(byte @ b'"')) => {
                    field.push(byte);
                    State::Quoted(opened)
                }
                (State::Start, Some(b'"')) if self.quoting != Some(Quoting::None) => State::Quoted(line),
                (State::Start, None) if row.fields.is_empty() => return Ok(None),
                (State::Start, Some(b'\r' | b'\n')) if row.fields.is_empty() => {
                    row.first_line = self.line;
                    State::Start
                }
                (_, end @ (None | Some(b'\r' | b'\n'))) => {
                    row.fields.push(field);
                    return Ok(Some(Row { last_line: line, lacks_line_end: end.is_none(), ..row }));
                }
                (_, Some(byte)) if byte == self.dialect.delimiter => {
                    row.fields.push(std::mem::replace(&mut field, Vec::with_capacity(FIELD_BYTES)));
                    State::Start
                }
                (State::Start, Some(b' ')) if self.dialect.skips_spaces && !row.fields.is_empty() => State::Start,
                (_, Some(byte)) => {
                    if row.fault.is_none() && (byte == b'"' || matches!(state, State::Closed(_))) {
                        row.fault = self.fault_in(state);
                    }
                    if byte == 0 {
                        row.fault = Some(NOT_TEXT.to_owned());
                    }
                    field.push(byte);
                    State::Unquoted
                }
            };
        }
        Err(io::Error::other(row.fault.unwrap_or_else(|| match state {
            State::Quoted(opened) => format!("the quote on line {opened} lacks its closing quote; {REMEDY}"),
            _ => format!("the row on line {} is longer than {MAX_LINE_BYTES} bytes", row.first_line),
        })))
    }

    fn next_byte(&mut self) -> io::Result<Option<u8>> {
        let Some(byte) = self.input.next().transpose()? else { return Ok(None) };
        self.line += u64::from(byte == b'\r' || (byte == b'\n' && self.previous != b'\r'));
        self.previous = byte;
        Ok(Some(byte))
    }

    /// Describes text after a closing quote, or a quote in an unquoted field. Tab-separated files allow the latter.
    fn fault_in(&self, state: State) -> Option<String> {
        let line = self.line;
        let fault = match state {
            State::Closed(opened) if opened == line => format!("text follows a closing quote on line {line}"),
            State::Closed(opened) => format!("the quote on line {opened} ends in the middle of a field on line {line}"),
            _ if self.dialect.delimiter == b'\t' || matches!(self.quoting, Some(Quoting::None | Quoting::Inner)) => {
                return None;
            }
            _ => return Some(format!("an unquoted field on line {line} contains a quote; {INNER_REMEDY}")),
        };
        Some(format!("{fault}; {REMEDY}"))
    }

    /// Returns whether a space follows each delimiter in a field, as in an address, although none does between fields.
    fn is_prose(&self, field: &[u8]) -> bool {
        let mut rests = field.split(|byte| *byte == self.dialect.delimiter).skip(1).peekable();
        !self.dialect.skips_spaces && rests.peek().is_some() && rests.all(|rest| rest.starts_with(b" "))
    }

    /// Looks for a field whose lines would be rows without its quotes. Two stray quotes in one column are well-formed,
    /// so only the number of delimiters in each line reveals them.
    fn check_stray_pairs(&self, row: &Row) -> anyhow::Result<()> {
        let per_row = row.fields.len() - 1;
        let delimiters = |line: &[u8]| memchr::memchr_iter(self.dialect.delimiter, line).count();
        for (column, field) in row.fields.iter().enumerate() {
            let mut lines = field.split(|byte| matches!(byte, b'\r' | b'\n'));
            let (Some(first), Some(last)) = (lines.next(), lines.next_back()) else { continue };
            if delimiters(first) < per_row - column || delimiters(last) < column || self.is_prose(field) {
                continue;
            }

            let inner = lines.filter(|line| !line.is_empty());
            let rows = inner.clone().filter(|line| delimiters(line) == per_row).count();
            let others = inner.count() - rows;
            if rows >= others {
                bail!(
                    "quotes from line {} to line {} enclose lines that resemble rows; correct the quotes, or add \
                     `--quoting multiline` if these lines are one field",
                    row.first_line,
                    row.last_line
                );
            }
        }
        Ok(())
    }
}
