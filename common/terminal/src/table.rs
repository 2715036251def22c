//! Text tables. Each column is as wide as its widest cell, and numbers are right-aligned.
//!
//! On a terminal, a table is not wider than the screen. If necessary, the widest text columns are shortened.

use super::paint::Paint;
use super::text::{shorten, width};

/// Minimum width to which a text column is shortened when the table does not fit the terminal.
const NARROW: usize = 8;
/// Number of spaces between two columns.
const GAP: usize = 2;

/// Alignment of a column.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Align {
    Left,
    Right,
}

/// A table.
#[derive(Clone, Debug)]
pub struct Table {
    columns: Vec<(String, Align)>,
    rows: Vec<Row>,
}

#[derive(Clone, Debug)]
enum Row {
    Cells(Vec<String>),
    Rule,
}

impl Table {
    /// Creates a table that begins with these left-aligned columns.
    #[must_use]
    pub fn new(headings: &[&str]) -> Self {
        Table { columns: Vec::new(), rows: Vec::new() }.left(headings)
    }

    /// Adds left-aligned columns, for text.
    #[must_use]
    pub fn left(self, headings: &[&str]) -> Self {
        self.with_columns(headings, Align::Left)
    }

    /// Adds right-aligned columns, for numbers.
    #[must_use]
    pub fn right(self, headings: &[&str]) -> Self {
        self.with_columns(headings, Align::Right)
    }

    fn with_columns(mut self, headings: &[&str], align: Align) -> Self {
        self.columns.extend(headings.iter().map(|heading| (heading.to_string(), align)));
        self
    }

    /// Adds a row. Missing cells stay empty. The caller must escape user-supplied text with [`super::visible`].
    pub fn row(&mut self, cells: impl IntoIterator<Item = String>) {
        let cells = cells.into_iter().map(|cell| cell.replace(['\n', '\r', '\t'], " "));
        self.rows.push(Row::Cells(cells.collect()));
    }

    /// Adds a horizontal line.
    pub fn rule(&mut self) {
        self.rows.push(Row::Rule);
    }

    /// Returns whether the table has no rows.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.rows.is_empty()
    }

    /// Formats the table. The text ends with a line break.
    #[must_use]
    pub fn render(&self, paint: Paint) -> String {
        let mut widths: Vec<usize> = self.columns.iter().map(|(name, _)| width(name)).collect();
        for row in &self.rows {
            let Row::Cells(cells) = row else { continue };
            for (column, cell) in widths.iter_mut().zip(cells) {
                *column = (*column).max(width(cell));
            }
        }
        if let Some(columns) = paint.columns() {
            self.fit(&mut widths, columns);
        }
        let names: Vec<String> = self.columns.iter().map(|(name, _)| name.clone()).collect();
        let rule: String = widths.iter().map(|width| "─".repeat(*width)).collect::<Vec<_>>().join("──");
        let mut text = format!("{}\n{}\n", paint.bold(&self.line(&names, &widths)), paint.dim(&rule));
        for row in &self.rows {
            match row {
                Row::Cells(cells) => text.push_str(&self.line(cells, &widths)),
                Row::Rule => text.push_str(&paint.dim(&rule)),
            }
            text.push('\n');
        }
        text
    }

    /// Narrows the widest text columns until the table fits. Number columns are never shortened.
    fn fit(&self, widths: &mut [usize], columns: usize) {
        let gaps = GAP * widths.len().saturating_sub(1);
        widths.iter_mut().for_each(|width| *width = (*width).min(columns));
        while widths.iter().sum::<usize>() + gaps > columns {
            let words = self.columns.iter().zip(&mut *widths).filter(|((_, align), _)| *align == Align::Left);
            match words.map(|(_, width)| width).max() {
                Some(widest) if *widest > NARROW => *widest -= 1,
                _ => return,
            }
        }
    }

    fn line(&self, cells: &[String], widths: &[usize]) -> String {
        let mut line = String::new();
        for (at, ((_, align), column)) in self.columns.iter().zip(widths).enumerate() {
            let cell = shorten(cells.get(at).map_or("", String::as_str), *column);
            let padding = " ".repeat(column - width(&cell));
            let gap = " ".repeat(if at == 0 { 0 } else { GAP });
            line.push_str(&gap);
            match align {
                Align::Left => line.extend([cell, padding]),
                Align::Right => line.extend([padding, cell]),
            }
        }
        line.truncate(line.trim_end().len());
        line
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample() -> Table {
        let mut table = Table::new(&["group"]).right(&["lag"]).left(&["note"]);
        table.row(["g1".into(), "7".into(), "half\nway".into()]);
        table.rule();
        table.row(["g12345".into(), "12".into()]);
        table
    }

    #[test]
    fn columns_are_aligned_to_their_widest_cell() {
        let golden = "\
group   lag  note
─────────────────────
g1        7  half way
─────────────────────
g12345   12
";
        assert_eq!(sample().render(Paint::plain()), golden);
    }

    #[test]
    fn colours_do_not_shift_columns() {
        let mut table = Table::new(&[]).right(&["a"]).left(&["b"]);
        table.row([Paint::colour().red("1"), "x".into()]);
        table.row(["22".into(), "y".into()]);
        let text = table.render(Paint::plain());
        let columns: Vec<usize> = text.lines().skip(2).map(width).collect();
        assert_eq!(columns, [5, 5]);
    }

    #[test]
    fn a_table_fits_the_terminal() {
        let mut table = Table::new(&["key"]).right(&["version"]).left(&["value"]);
        table.row(["k".into(), "1234567".into(), "x".repeat(1_000_000)]);
        let text = table.render(Paint::colour().fitting(40));
        let columns: Vec<usize> = text.lines().map(width).collect();
        assert_eq!(columns, [19, 40, 40]);
        assert!(text.contains("1234567") && text.ends_with("x…\n"), "{text}");
        assert!(table.render(Paint::plain()).len() > 1_000_000, "output to a pipe is not shortened");
    }
}
