//! Finds how a table separates its columns, from its first bytes.
//!
//! `--delimiter` takes precedence over a first line `sep=;`. Without both, the delimiter is the one that splits the
//! header into the wanted columns. A table without a header must have only one delimiter that fits its rows.

use super::csv_file::HEADER;
use super::csv_rows::{Dialect, Row, RowReader};
use super::{InputFormat, KeyTemplate, Layout, Quoting};
use anyhow::bail;
use std::io::Cursor;

impl Dialect {
    /// Returns the dialect of the table that begins with `start`.
    pub(super) fn detect(start: &[u8], format: InputFormat, layout: &Layout) -> anyhow::Result<Self> {
        let declared = declared_delimiter(start);
        let delimiters = match layout.delimiter.or(declared) {
            Some(delimiter) => vec![delimiter],
            None if format == InputFormat::Csv => b",;\t".to_vec(),
            None => b"\t,;".to_vec(),
        };
        let dialect = |delimiter| Dialect { delimiter, has_sep_line: declared.is_some(), skips_spaces: false };
        let candidates = Vec::from_iter(delimiters.into_iter().map(dialect));
        if layout.no_header || !layout.columns.is_empty() {
            return by_rows(start, &candidates, layout);
        }

        let dialect = by_header(start, &candidates, layout)?;
        let header = dialect.rows(start, Some(Quoting::None)).next().unwrap_or_default();
        let names = Vec::from_iter(header.fields.iter().skip(1).filter(|name| !name.is_empty()));
        Ok(Dialect { skips_spaces: !names.is_empty() && names.iter().all(|name| name.starts_with(b" ")), ..dialect })
    }

    /// Returns the rows of `start` that are not blank. The last one can be incomplete.
    fn rows(self, start: &[u8], quoting: Option<Quoting>) -> impl Iterator<Item = Row> {
        let mut reader = RowReader::new(Box::new(Cursor::new(start.to_vec())), self, quoting);
        std::iter::from_fn(move || reader.next_row().ok()?).filter(|row| !row.is_blank())
    }
}

/// Returns whether a name in a header is the wanted one, apart from spaces around it and the case of ASCII letters.
pub(super) fn is_same_name(name: &str, wanted: &str) -> bool {
    name.trim().eq_ignore_ascii_case(wanted.trim())
}

/// Returns the delimiter of a first line such as `sep=;`, which spreadsheets read.
fn declared_delimiter(start: &[u8]) -> Option<u8> {
    let line = start.split(|byte| b"\r\n".contains(byte)).next()?;
    let line = line.strip_prefix(b"\"").and_then(|line| line.strip_suffix(b"\"")).unwrap_or(line);
    match line.to_ascii_lowercase().strip_prefix(b"sep=")? {
        [delimiter] => Some(*delimiter),
        _ => None,
    }
}

/// Chooses the dialect whose first row has the wanted columns. Fails if only a later row has them.
fn by_header(start: &[u8], candidates: &[Dialect], layout: &Layout) -> anyhow::Result<Dialect> {
    let wanted = if layout.key().is_some() { layout.selected_names() } else { HEADER.split(',').collect() };
    let is_header = |row: &Row| {
        let has_column = |wanted| row.fields.iter().any(|name| is_same_name(&String::from_utf8_lossy(name), wanted));
        wanted.iter().copied().all(has_column)
    };
    let rows_of = |dialect: &Dialect| Dialect { skips_spaces: true, ..*dialect }.rows(start, layout.quoting);
    let headers = candidates.iter().filter_map(|dialect| {
        let (index, header) = rows_of(dialect).enumerate().find(|(_, row)| is_header(row))?;
        Some((index, header.first_line, *dialect))
    });
    match headers.min_by_key(|(index, ..)| *index) {
        Some((0, _, dialect)) => return Ok(dialect),
        // A number can also be the position of a column in a table without a header.
        Some((_, line, _)) if layout.key().and_then(KeyTemplate::position).is_none() => {
            bail!("the header is on line {line}, below a title or other text; remove the lines above it")
        }
        _ => {}
    }

    // The table lacks a column. With this dialect, the error lists the most names.
    let width = |dialect: &&Dialect| rows_of(dialect).next().map(|row| row.fields.len());
    Ok(*candidates.iter().rev().max_by_key(width).unwrap_or(&candidates[0]))
}

/// Chooses the dialect in which most rows have as many columns as the first one.
fn by_rows(start: &[u8], candidates: &[Dialect], layout: &Layout) -> anyhow::Result<Dialect> {
    let fits = |dialect: &&Dialect| {
        let widths = Vec::from_iter(dialect.rows(start, layout.quoting).map(|row| row.fields.len()));
        let like_first = widths.iter().filter(|width| **width > 1 && **width == widths[0]).count();
        2 * like_first > widths.len()
    };
    let mut fitting = Vec::from_iter(candidates.iter().filter(fits));

    // The number of names in `--columns` can rule out a delimiter that occurs in the cells.
    let fits_names = |dialect: &&Dialect| {
        dialect.rows(start, layout.quoting).next().is_some_and(|row| row.fields.len() == layout.columns.len())
    };
    if fitting.iter().any(fits_names) {
        fitting.retain(fits_names);
    }
    match fitting[..] {
        // Files with semicolons often have decimal commas.
        [first, second, ..] if [first.delimiter, second.delimiter] == *b",;" => {
            bail!("commas or semicolons can separate the columns; add `--delimiter ,` or `--delimiter ';'`")
        }
        [first, ..] => Ok(*first),
        [] => Ok(candidates[0]),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::records::tests::{describe, keyed};

    #[test]
    fn a_table_has_the_same_records_in_every_dialect() {
        for text in [
            "id;name\r\n1;Tea, hot\r\n",
            "\"id\";\"name\"\r\"1\";\"Tea, hot\"\r",
            "sep=|\r\nid|name\r\n1|Tea, hot\r\n",
            "\u{feff}\"sep=,\"\nid,name\n1,\"Tea, hot\"\n",
            "id\tname\n1\tTea, hot\n",
            "id, \"name\"\n1, \"Tea, hot\"\n",
            " id ;name\u{a0}\n1;Tea, hot\n",
            ";;;\n;id;name;;\n;1;Tea, hot;;\n;;;;\n  \n",
            "id;name;;\n1;Tea, hot\n",
        ] {
            for format in [None, Some(InputFormat::Csv), Some(InputFormat::Tsv)] {
                for key in ["<id>", "<ID>"] {
                    assert_eq!(describe(text, format, keyed(key)), [r#"1 = {"id":"1","name":"Tea, hot"}"#], "{text}");
                }
            }
        }
        assert_eq!(describe("id,v\n1, a\n", None, keyed("<id>")), [r#"1 = {"id":"1","v":" a"}"#]);
    }

    #[test]
    fn the_number_of_names_selects_the_delimiter() {
        let named = || Layout { columns: ["id", "name", "roles"].map(String::from).into(), ..keyed("<id>") };
        assert_eq!(describe("1,Ada,a;b\n", None, named()), [r#"1 = {"id":"1","name":"Ada","roles":"a;b"}"#]);
        assert_eq!(describe("1;Ada;a,b\n", None, named()), [r#"1 = {"id":"1","name":"Ada","roles":"a,b"}"#]);
        assert!(describe("1;Ada,Bob;a,b\n", None, named())[0].contains("commas or semicolons"));
    }

    #[test]
    fn a_title_and_an_ambiguous_delimiter_are_named() {
        let numbered = || Layout { no_header: true, ..keyed("<1>") };
        for (text, layout, expected) in [
            ("Prices, May\n\nid;name\n1;Tea\n", keyed("<id>"), "the header is on line 3, below a title"),
            ("no;name\n1;Tea\n", keyed("<id>"), r#"no column "id" among "no", "name""#),
            ("1;1,50\n2;2,50\n", numbered(), "commas or semicolons"),
            ("1;1,50\n2;2\n", numbered(), r#"1 = ["1","1,50"]"#),
        ] {
            let rows = describe(text, None, layout);
            assert!(rows[0].contains(expected), "{rows:?}");
        }
    }
}
