//! Turns the rows of a table into records. A table is CSV, TSV with a [`Layout`], or the output of `COPY`.
//!
//! The names of its columns come from `--columns`, from the statement in a dump, or from the first row. Without a
//! header, columns also have numbers, from 1. Blank rows, and empty cells in columns without a name, are no data.

use super::copy_rows::{self, CopyReader, USE_COPY};
use super::csv_file::{HEADER, parse_exported};
use super::csv_rows::{Dialect, Row, RowReader};
use super::dialect::is_same_name;
use super::dump::Dump;
use super::lines::{CUT_OFF, JOINED, MARK, Source, other_line_end};
use super::{InputFormat, KeyTemplate, KeyValueRecord, Layout, ParsedRecord, Quoting, quoted_names};
use crate::key::parse_key;
use crate::value;
use anyhow::{Context, anyhow, bail};
use encoding_rs::{Encoding, UTF_8};
use serde::Serializer;
use std::collections::BTreeSet;
use std::io;

const NO_HEADER: &str = "if the first row is data, add --no-header, and number the columns from 1";

enum Rows {
    Csv(RowReader),
    Copy(Box<CopyReader>),
}

/// Reads the rows of a table as records.
pub(super) struct TableReader {
    rows: Rows,
    layout: Layout,
    format: InputFormat,
    /// The encoding of the file's byte order mark.
    mark: Option<&'static Encoding>,
    /// The names of the columns, or else their numbers.
    names: Vec<String>,
    has_names: bool,
    has_header: bool,
    /// The first row, if it is data and was not yet returned.
    first_row: Option<Row>,
}

impl TableReader {
    /// Reads the first row, and finds the columns of the layout.
    pub(super) fn open(source: Source, format: InputFormat, is_dump: bool, layout: Layout) -> io::Result<Self> {
        let Source { input, start, mark } = source;
        // With another line end, the whole table would be one row.
        let ends_line = |byte: &u8| *byte == b'\n' || (*byte == b'\r' && format != InputFormat::Copy);
        if !start.trim_ascii_end().iter().any(ends_line)
            && let Some(cause) = other_line_end(&start)
        {
            return Err(io::Error::other(cause));
        }

        let mut names = layout.columns.clone();
        let mut has_header = names.is_empty() && !layout.no_header && !is_dump;
        let rows = if format == InputFormat::Copy {
            let dump = is_dump.then(|| Dump::new(layout.table.clone()));
            let mut rows = CopyReader::open(input, layout.delimiter.unwrap_or(b'\t'), dump)?;
            names = rows.new_columns.take().unwrap_or(names);
            // `COPY` writes a header only on request.
            has_header &= layout.key().is_none_or(|key| key.position().is_none());
            Rows::Copy(Box::new(rows))
        } else {
            // The values of an export can contain any text.
            let quoting = if layout.key().is_some() { layout.quoting } else { Some(Quoting::Multiline) };
            let dialect = Dialect::detect(&start, format, &layout).map_err(io::Error::other)?;
            Rows::Csv(RowReader::new(input, dialect, quoting))
        };

        let has_names = has_header || !names.is_empty();
        let mut reader = TableReader { rows, layout, format, mark, names, has_names, has_header, first_row: None };
        if let Some(row) = reader.next_row()? {
            reader.name_columns(row).and_then(|()| reader.check_columns()).map_err(io::Error::other)?;
        }
        Ok(reader)
    }

    fn name_columns(&mut self, first: Row) -> anyhow::Result<()> {
        if self.has_header {
            self.names = text_of(first)?.into_iter().map(|name| name.unwrap_or_default().trim().to_owned()).collect();
            return Ok(());
        }
        let is_name = |(field, name): (&Vec<u8>, &String)| is_same_name(&String::from_utf8_lossy(field), name);
        if !self.layout.columns.is_empty() && first.fields.iter().zip(&self.names).all(is_name) {
            bail!("the first row is a header; omit --columns");
        }
        if !self.has_names {
            // With a wrong delimiter, the whole row would become the key.
            let has_delimiters = |field: &[u8]| field.iter().any(|byte| b",;|\t".contains(byte));
            if self.layout.delimiter.is_none() && matches!(&first.fields[..], [field] if has_delimiters(field)) {
                bail!("the first row has only one column; set --delimiter to the character between the columns");
            }
            self.names = (1..=first.fields.len()).map(|number| number.to_string()).collect();
        }
        if matches!(self.rows, Rows::Csv(_)) && first.fields.iter().skip(self.names.len()).all(Vec::is_empty) {
            self.names.resize(self.names.len().max(first.fields.len()), String::new());
        }
        self.first_row = Some(first);
        Ok(())
    }

    fn check_columns(&self) -> anyhow::Result<()> {
        let names = quoted_names(&self.names);
        let if_data = if self.has_header { format!("; {NO_HEADER}") } else { String::new() };
        let Some(key) = self.layout.key() else {
            let named = self.names.iter().filter(|name| !name.is_empty()).map(|name| name.to_ascii_lowercase());
            if self.format == InputFormat::Csv && named.eq(HEADER.split(',')) {
                return Ok(());
            }
            bail!("the key is unknown; add --key, as in --key 'user/<id>'; the columns are {names}{if_data}");
        };

        // A row of data can contain that number. It would then be lost as the header.
        if let Some(number) = key.position().filter(|number| self.has_header && self.column(number).is_some()) {
            bail!("{number} can be a name or a position; {NO_HEADER}; if it is a header, write --key '<\"{number}\">'");
        }
        let selected = self.layout.selected_names();
        if let Some(name) = selected.iter().find(|name| self.column(name).is_none()) {
            bail!("no column {name:?} among {names}; check the name and --delimiter{if_data}");
        }
        let is_selected = |name: &str| selected.iter().any(|wanted| wanted.trim() == name);
        let is_used = |name: &&String| is_selected(name) || (self.layout.value_column.is_none() && !name.is_empty());
        let mut used = self.names.iter().filter(is_used);
        let mut seen = BTreeSet::new();
        if let Some(name) = used.find(|name| !seen.insert(*name)) {
            bail!("two columns have the name {name:?}; rename one{if_data}");
        }
        Ok(())
    }

    /// Returns the index of the column with this name or number. The letter case matters only if several names fit.
    fn column(&self, wanted: &str) -> Option<usize> {
        let index = self.names.iter().position(|name| name == wanted).or_else(|| {
            let mut similar = (0..self.names.len()).filter(|index| is_same_name(&self.names[*index], wanted));
            similar.next().xor(similar.next())
        });
        if index.is_some() || self.has_header {
            return index;
        }
        wanted.parse::<usize>().ok()?.checked_sub(1).filter(|index| *index < self.names.len())
    }

    fn next_row(&mut self) -> io::Result<Option<Row>> {
        match (self.first_row.take(), &mut self.rows) {
            (Some(row), _) => Ok(Some(row)),
            (None, Rows::Csv(rows)) => loop {
                let Some(row) = rows.next_row()? else { return Ok(None) };
                // In an export, spaces can be a key.
                let has_key = self.layout.key().is_none() && row.fields.len() > 1 && !row.fields[0].is_empty();
                if has_key || !row.is_blank() {
                    return Ok(Some(row));
                }
            },
            (None, Rows::Copy(rows)) => {
                let Some(row) = rows.next_row()? else { return Ok(None) };
                if let Some(names) = rows.new_columns.take().filter(|names| !names.is_empty()) {
                    self.change_columns(names, row.first_line).map_err(io::Error::other)?;
                }
                Ok(Some(row))
            }
        }
    }

    /// A child of a table can have more columns, or another order. A number must still select the same column.
    fn change_columns(&mut self, names: Vec<String>, line: u64) -> anyhow::Result<()> {
        let selected = |table: &Self| {
            let name = |wanted| table.column(wanted).map(|index| table.names[index].clone());
            Vec::from_iter(table.layout.selected_names().into_iter().map(name))
        };
        let before = selected(self);
        self.names = names;
        if selected(self) != before {
            bail!("on line {line}, the table continues with other columns: {}", quoted_names(&self.names));
        }
        Ok(())
    }

    /// Returns what the rows may lack, after the end of the input.
    pub(super) fn warning(&self) -> Option<String> {
        if let Rows::Copy(rows) = &self.rows { rows.warning() } else { None }
    }

    /// Returns the next record and the number of its first line.
    pub(super) fn next_record(&mut self) -> io::Result<Option<(u64, ParsedRecord)>> {
        let Some(row) = self.next_row()? else { return Ok(None) };
        let Row { first_line, last_line, .. } = row;
        let checked = self.check_damage(&row).and_then(|()| self.check_backslashes(&row));
        let mut record = checked.and_then(|()| self.record_of(&text_of(row)?));
        if first_line != last_line {
            record = record.map_err(|why| anyhow!("{why} (quotes extend this row to line {last_line})"));
        }
        Ok(Some((first_line, record)))
    }

    /// Detects a row of a file that was cut off, or joined from several files.
    fn check_damage(&self, row: &Row) -> anyhow::Result<()> {
        let is_export = self.layout.key().is_none();
        // Appended lines in UTF-8 can be valid UTF-16, which then has no line end.
        if row.lacks_line_end && (is_export || self.mark.is_some_and(|encoding| encoding != UTF_8)) {
            bail!(CUT_OFF);
        }
        // An export and `COPY` write no mark of their own, but their data can contain one.
        let may_be_data = self.mark.is_none() && (is_export || self.format == InputFormat::Copy);
        if !may_be_data && row.fields.first().is_some_and(|field| field.starts_with(MARK)) {
            bail!(JOINED);
        }
        Ok(())
    }

    /// Detects rows of `COPY` in another format, whose NULLs and escape sequences would be stored as text.
    fn check_backslashes(&self, row: &Row) -> anyhow::Result<()> {
        let is_text = self.layout.format == Some(InputFormat::Csv);
        if is_text || self.format == InputFormat::Copy || self.layout.key().is_none() {
            return Ok(());
        }
        let may_escape = self.layout.delimiter.map_or(self.format != InputFormat::Csv, |delimiter| delimiter != b',');
        if row.fields.iter().any(|field| copy_rows::is_marker(field) || (may_escape && copy_rows::has_escapes(field))) {
            bail!(r"a field has a sequence such as \N or \t; {USE_COPY}; to keep it as text, add `--format csv`");
        }
        Ok(())
    }

    fn record_of(&self, row: &[Option<String>]) -> ParsedRecord {
        // A row can lack the unused columns at its end.
        if !self.names.get(row.len()..).is_some_and(|rest| rest.iter().all(String::is_empty)) {
            let source = if self.has_header { "the header" } else { "the table" };
            bail!("{source} has {} fields, but this row has {}", self.names.len(), row.len());
        }
        let cells = self.names.iter().zip(row);
        // Each part of a joined file can begin with a byte order mark.
        let is_name = |(name, text): (&String, &Option<String>)| {
            text.as_ref().is_some_and(|text| is_same_name(text.trim_start_matches('\u{feff}'), name))
        };
        if self.has_header && row.len() > 1 && cells.clone().all(is_name) {
            bail!("the row repeats the header; remove it");
        }
        let field = |name: &str| {
            let text = self.column(name).and_then(|index| row.get(index)?.as_deref());
            text.with_context(|| format!("{name:?} is NULL, which is neither a key nor a value"))
        };
        let Some(template) = self.layout.key() else {
            let key = readable_key(field("key")?)?;
            return parse_exported(key, field("value")?, field("value_base64")?, field("expires_at_ms")?);
        };

        let key = self.key_of(template, field)?;
        let value = match &self.layout.value_column {
            Some(name) => field(name)?.into(),
            None if self.has_names => {
                let is_blank = |text: &Option<String>| text.as_ref().is_some_and(|text| text.trim().is_empty());
                let used = cells.filter(|(name, text)| !name.is_empty() || !is_blank(text));
                if used.clone().filter(|(name, _)| name.is_empty()).count() > 1 {
                    bail!("several columns without a name have text in this row; name them in the header");
                }
                // Two strings of JSON need 6 further bytes, unless they have escapes.
                let bytes = used.clone().map(|(name, text)| name.len() + text.as_ref().map_or(2, String::len) + 6);
                let mut json = serde_json::Serializer::new(Vec::with_capacity(1 + bytes.sum::<usize>()));
                json.collect_map(used)?;
                json.into_inner()
            }
            None => serde_json::to_vec(row)?,
        };
        KeyValueRecord::checked(key, value, 0)
    }

    /// A key that is one field of CSV or TSV has the same forms as in arguments.
    fn key_of<'a>(
        &self,
        template: &KeyTemplate,
        field: impl Fn(&str) -> anyhow::Result<&'a str>,
    ) -> anyhow::Result<Vec<u8>> {
        let key = template.fill(field)?;
        if template.is_one_field() && self.format != InputFormat::Copy {
            return readable_key(str::from_utf8(&key)?);
        }
        Ok(key)
    }
}

fn readable_key(text: &str) -> anyhow::Result<Vec<u8>> {
    parse_key(text, value::Encoding::Text).map(Vec::from).map_err(|why| anyhow!("the key is {why}"))
}

/// Returns the fields of a row. `None` is NULL.
fn text_of(row: Row) -> anyhow::Result<Vec<Option<String>>> {
    if let Some(fault) = row.fault {
        bail!(fault);
    }
    let remedy = "convert the file, for example with `iconv -f WINDOWS-1252 -t UTF-8`";
    let texts = row.fields.into_iter().map(String::from_utf8).enumerate().map(|(index, text)| match text {
        _ if row.nulls.binary_search(&index).is_ok() => Ok(None),
        Ok(text) => Ok(Some(text)),
        Err(_) => bail!("field {} is not UTF-8; {remedy}", index + 1),
    });
    texts.collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::records::tests::{describe, keyed};

    fn numbered(template: &str) -> Layout {
        Layout { no_header: true, ..keyed(template) }
    }

    fn named(template: &str) -> Layout {
        Layout { columns: vec!["id".into(), "name".into()], ..keyed(template) }
    }

    #[test]
    fn a_key_combines_columns() {
        let values = |template| Layout { value_column: Some("v".into()), ..keyed(template) };
        let text = "order.id,item {no},v\n10,(7),a\n";
        assert_eq!(describe(text, None, values("<item {no}>/<order.id>")), ["(7)/10 = a"]);
        assert_eq!(describe(text, None, values(r#"(<order.id>, "<item {no}>")"#)), [r#"(10, "(7)") = a"#]);
    }

    #[test]
    fn a_table_without_a_header_keeps_its_first_row() {
        for text in ["1,Ada\n2,Bob\n", "1\tAda\n2\tBob\n"] {
            assert_eq!(describe(text, None, numbered("<1>")), [r#"1 = ["1","Ada"]"#, r#"2 = ["2","Bob"]"#]);
            assert_eq!(describe(text, None, named("<name>/<1>"))[0], r#"Ada/1 = {"id":"1","name":"Ada"}"#);
        }
        assert!(describe("1,Ada\n2\n", None, numbered("<1>"))[1].starts_with("line 2: the table has 2 fields"));
    }

    #[test]
    fn a_number_selects_a_column_of_the_header_only_in_quotes() {
        let column = |name| Layout { key_column: Some(KeyTemplate::of_field(name)), ..Layout::default() };
        for text in ["1,Ada\n2,Bob\n", "0,1\n1,2\n", "1,1\n", "7,Ada\n"] {
            for layout in [column("1"), column("0"), keyed("user/<1>"), Layout { delimiter: Some(b','), ..column("7") }]
            {
                let rows = describe(text, None, layout);
                assert!(rows.len() == 1 && rows[0].contains("--no-header"), "{rows:?}");
            }
        }
        assert_eq!(describe("1,2\na,b\n", None, keyed(r#"<"2">"#)), [r#"b = {"1":"a","2":"b"}"#]);
    }

    #[test]
    fn options_that_do_not_fit_the_first_row_end_the_input() {
        for (text, layout, why) in [
            ("1|Ada\n", numbered("<1>"), "set --delimiter"),
            ("Id,ID\n1,2\n", keyed("<id>"), r#"no column "id" among "Id", "ID""#),
            ("id,,\n1,a,b\n", keyed("<id>"), "without a name"),
            ("id,v\nid,v\n", keyed("<id>"), "repeats the header"),
            ("id,v\nID,v\n", keyed("<id>"), "repeats the header"),
            ("ID, Name\n1,Ada\n", named("<id>"), "omit --columns"),
            ("1,Ada\n", numbered("<0>"), r#"no column "0" among "1", "2""#),
            ("1,Ada\n", named("<3>"), r#"no column "3" among "id", "name""#),
            ("id,name\n1,Ada\n", named("<id>"), "omit --columns"),
        ] {
            let rows = describe(text, None, layout);
            assert!(rows.len() == 1 && rows[0].contains(why), "{rows:?}");
        }
    }
}
