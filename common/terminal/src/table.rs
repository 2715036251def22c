//! Text tables in the style of all commands: no borders, a line below the headings, and one line per row.
//!
//! On a terminal, `comfy_table` shortens text columns until the table fits the screen. A table for a pipe is only
//! padded, because it can have millions of rows.
//!
//! ```text
//! keyspace  groups
//! ────────────────
//! orders         8
//! ```

use super::paint::Paint;
use super::text::{is_printable, shorten, width};
use comfy_table::{CellAlignment, ColumnConstraint, ContentArrangement, LineStyle, Row, TableStyle, Width};
use std::convert::Infallible;
use std::iter::repeat_n;

const STYLE: TableStyle = TableStyle::new().header_separator(LineStyle::none().fill('─'));
/// Minimum width to which a text column is shortened when the table does not fit the terminal.
const TEXT_WIDTH_MIN: u16 = 8;
/// Number of spaces between two columns.
const GAP: u16 = 2;
/// In a pipe, a longer cell widens only its own row.
const CELL_BYTES_MAX: usize = 4096;
/// A part of a table for a pipe ends at this size.
const PART_BYTES: usize = 64 * 1024;
/// Stands for a cell that bypasses the layout. No cell contains it, because [`Table::row`] escapes it.
const PLACEHOLDER: &str = "\0";
/// Stands for omitted text.
const ELLIPSIS: &str = "…";

/// A table. Add all columns first, and then the rows.
#[derive(Clone, Debug, Default)]
pub struct Table {
    headings: Vec<String>,
    alignments: Vec<CellAlignment>,
    /// The index of the column that [`Table::whole`] has added.
    whole_column: Option<usize>,
    /// The text of all cells, and the end of each cell in it. Each row has a cell for each column.
    text: String,
    cell_ends: Vec<usize>,
}

impl Table {
    /// Creates a table that begins with these left-aligned columns.
    #[must_use]
    pub fn new(headings: &[&str]) -> Self {
        Table::default().left(headings)
    }

    /// Adds left-aligned columns, for text.
    #[must_use]
    pub fn left(self, headings: &[&str]) -> Self {
        self.with_columns(headings, CellAlignment::Left)
    }

    /// Adds right-aligned columns, for numbers. They are never shortened.
    #[must_use]
    pub fn right(self, headings: &[&str]) -> Self {
        self.with_columns(headings, CellAlignment::Right)
    }

    /// Adds the one left-aligned column that is never shortened, for text that users copy.
    #[must_use]
    pub fn whole(mut self, heading: &str) -> Self {
        self.whole_column = Some(self.headings.len());
        self.left(&[heading])
    }

    fn with_columns(mut self, headings: &[&str], alignment: CellAlignment) -> Self {
        self.headings.extend(headings.iter().map(ToString::to_string));
        self.alignments.resize(self.headings.len(), alignment);
        self
    }

    /// Adds a row. Missing cells stay empty. Control characters are escaped, except for colours.
    pub fn row(&mut self, cells: impl IntoIterator<Item = String>) {
        let mut cells = cells.into_iter();
        for _ in &self.headings {
            match cells.next().unwrap_or_default() {
                cell if is_printable(cell.as_bytes()) => self.text += &cell,
                cell => self.text += &Paint::colour().harmless(&cell.replace(['\n', '\r', '\t'], " ")),
            }
            self.cell_ends.push(self.text.len());
        }
        debug_assert!(cells.next().is_none(), "each cell needs a column");
    }

    /// Keeps only the first `rows` rows. Returns the number of the others.
    pub fn truncate(&mut self, rows: usize) -> usize {
        let others = self.rows().len().saturating_sub(rows);
        self.cell_ends.truncate(rows.saturating_mul(self.headings.len()));
        self.text.truncate(self.cell_ends.last().copied().unwrap_or(0));
        others
    }

    /// Returns whether the table has no rows.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.cell_ends.is_empty()
    }

    /// Returns the cells of each row.
    fn rows(&self) -> impl ExactSizeIterator<Item = impl Iterator<Item = &str> + Clone> {
        let cell = |index: usize| {
            let start = index.checked_sub(1).map_or(0, |previous| self.cell_ends[previous]);
            &self.text[start..self.cell_ends[index]]
        };
        let columns = self.headings.len().max(1);
        (0..self.cell_ends.len()).step_by(columns).map(move |first| (first..first + columns).map(cell))
    }

    /// Formats the table. The text ends with a line break.
    #[must_use]
    pub fn render(&self, paint: Paint) -> String {
        let mut text = String::new();
        let Ok(()) = self.render_parts(paint, |part| {
            text += part;
            Ok::<_, Infallible>(())
        });
        text
    }

    /// Like [`Table::render`], but passes the text to `write` in parts of whole lines. Ends at the first error.
    pub fn render_parts<E>(&self, paint: Paint, mut write: impl FnMut(&str) -> Result<(), E>) -> Result<(), E> {
        if let Some(columns) = paint.columns() {
            return write(&self.render_fitted(paint, columns));
        }

        let widths = self.column_widths();
        let mut headings = String::new();
        self.push_padded(&mut headings, self.headings.iter().map(String::as_str), &widths);
        let separator = "─".repeat(widths.iter().sum::<usize>() + usize::from(GAP) * widths.len().saturating_sub(1));
        let mut part = format!("{}\n{}\n", paint.bold(&headings), paint.dim(&separator));
        for cells in self.rows() {
            self.push_padded(&mut part, cells, &widths);
            part.push('\n');
            if part.len() >= PART_BYTES {
                write(&part)?;
                part.clear();
            }
        }
        write(&part)
    }

    /// The widths of the columns in a pipe.
    fn column_widths(&self) -> Vec<usize> {
        let mut widths = Vec::from_iter(self.headings.iter().map(|heading| width(heading).max(1)));
        for cells in self.rows() {
            for (cell, widest) in cells.zip(&mut widths) {
                // No character has fewer bytes than columns.
                if cell.len() > *widest {
                    *widest = padded_width(cell).max(*widest);
                }
            }
        }
        widths
    }

    /// Appends a line without its line break. It does not end with spaces.
    fn push_padded<'a>(&self, text: &mut String, cells: impl Iterator<Item = &'a str>, widths: &[usize]) {
        let start = text.len();
        let mut spaces = 0;
        for ((cell, widest), alignment) in cells.zip(widths).zip(&self.alignments) {
            let padding = widest.saturating_sub(padded_width(cell));
            let before = if *alignment == CellAlignment::Right { padding } else { 0 };
            text.extend(repeat_n(' ', spaces + before));
            text.push_str(cell);
            spaces = padding - before + usize::from(GAP);
        }
        text.truncate(start + text[start..].trim_end().len());
    }

    /// Formats the table for a terminal with so many `columns`.
    fn render_fitted(&self, paint: Paint, columns: usize) -> String {
        let layout = self.layout(columns).trim_fmt();
        let mut lines = layout.split('\n');
        let headings = lines.next().unwrap_or_default();
        let separator = lines.next().unwrap_or_default();
        let mut text = format!("{}\n{}\n", paint.bold(headings), paint.dim(separator));

        // Put oversized cells back in the place of their placeholders.
        for (line, cells) in lines.zip(self.rows()) {
            let mut oversized = cells.enumerate().filter(|(index, cell)| self.is_oversized(*index, cell, columns));
            for piece in line.split(PLACEHOLDER) {
                text.push_str(piece);
                text.extend(oversized.next().map(|(_, cell)| cell));
            }
            text.push('\n');
        }
        text
    }

    /// Hands the cells and the rules for the column widths to `comfy_table`.
    fn layout(&self, columns: usize) -> comfy_table::Table {
        // No cell contains the delimiter, so a shortened cell fills its column instead of ending with a word.
        let mut table = comfy_table::Table::new();
        table.load_style(STYLE).set_truncation_indicator(ELLIPSIS).set_delimiter('\n');
        table.set_header(self.layout_row(self.headings.iter().map(String::as_str), columns));
        table.add_rows(self.rows().map(|cells| self.layout_row(cells, columns)));
        table.set_content_arrangement(ContentArrangement::Dynamic);
        table.set_width(u16::try_from(columns).unwrap_or(u16::MAX));

        // Only wide text columns may shrink. All others keep the width of their content.
        let content_widths = table.column_max_content_widths();
        for (column, &alignment) in table.column_iter_mut().zip(&self.alignments) {
            let gap = if column.index == 0 { 0 } else { GAP };
            column.set_padding((gap, 0)).set_cell_alignment(alignment);

            let may_shrink = alignment == CellAlignment::Left && content_widths[column.index] > TEXT_WIDTH_MIN;
            if may_shrink && self.whole_column != Some(column.index) {
                column.set_constraint(ColumnConstraint::LowerBoundary(Width::Fixed(TEXT_WIDTH_MIN + gap)));
            } else {
                column.set_constraint(ColumnConstraint::ContentWidth);
            }
        }
        table
    }

    /// Returns a row of one line, without the long texts that the layout cannot handle.
    fn layout_row<'a>(&self, cells: impl Iterator<Item = &'a str>, columns: usize) -> Row {
        // The layout needs quadratic time to shorten a cell.
        let cells = cells.enumerate().map(|(index, cell)| {
            if self.is_oversized(index, cell, columns) { PLACEHOLDER.to_owned() } else { shorten(cell, columns) }
        });

        let mut row = Row::from(cells.collect::<Vec<_>>());
        row.max_height(1);
        row
    }

    /// Returns whether a cell bypasses the layout. It then stays complete, and widens only its own row.
    fn is_oversized(&self, column: usize, cell: &str, columns: usize) -> bool {
        // The other columns keep at least a quarter of the screen.
        self.whole_column == Some(column) && width(cell) > columns * 3 / 4
    }
}

/// The width by which a cell is padded in a pipe.
fn padded_width(cell: &str) -> usize {
    if cell.len() > CELL_BYTES_MAX { 1 } else { width(cell) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample() -> Table {
        let mut table = Table::new(&["group"]).right(&["lag"]).left(&["note"]);
        table.row(["g1".into(), "7".into(), "half\nway".into()]);
        table.row(["g12345".into(), "12".into()]);
        table
    }

    #[test]
    fn columns_are_aligned_to_their_widest_cell() {
        let golden = "\
group   lag  note
─────────────────────
g1        7  half way
g12345   12
";
        assert_eq!(sample().render(Paint::plain()), golden);
    }

    #[test]
    fn a_pipe_gets_the_layout_of_a_wide_terminal_in_parts() {
        let mut table = Table::new(&[]).whole("key").right(&["version"]).left(&["value", ""]);
        let cells = ["", "a", " b ", "表格", "e\u{301}", "a longer text", "\x07", &Paint::colour().red("red")];
        for row in 0..4_096 {
            table.row([1, 8, 64, 512].map(|step| cells[row / step % 8].to_owned()));
        }

        let mut parts = Vec::new();
        let Ok(()) = table.render_parts(Paint::colour(), |part| {
            parts.push(part.to_owned());
            Ok::<_, Infallible>(())
        });
        assert!(parts.len() > 1 && parts.iter().all(|part| part.ends_with('\n') && part.len() < PART_BYTES + 100));
        let wide = table.render(Paint::colour().fitting(1_000));
        assert_eq!(parts.concat().lines().zip(wide.lines()).find(|(piped, wide)| piped != wide), None);
        assert_eq!(parts.concat().len(), wide.len());
    }

    #[test]
    fn a_truncated_table_forgets_the_widths_of_its_other_rows() {
        let mut table = sample();
        assert_eq!([table.truncate(5), table.truncate(1)], [0, 1]);
        table.row(["g2".into(), "8".into()]);
        assert_eq!(table.render(Paint::plain()).lines().last(), Some("g2       8"));
    }

    #[test]
    fn control_codes_are_escaped_before_the_layout() {
        let mut table = Table::new(&["zone", "state"]);
        table.row(["\x1b[2J".into(), "up".into()]);
        assert_eq!(table.render(Paint::plain()), "zone     state\n──────────────\n\\x1b[2J  up\n");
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
    fn a_whole_column_is_not_shortened_and_a_long_cell_widens_only_its_row() {
        let mut table = Table::new(&[]).whole("key").left(&["value"]);
        table.row(["a".repeat(28), "x".repeat(100)]);
        table.row(["b".repeat(500), "y".into()]);
        let text = table.render(Paint::plain().fitting(40));
        let rows: Vec<&str> = text.lines().skip(2).collect();
        assert_eq!(rows[0], format!("{}  xxxxxxxxx…", "a".repeat(28)));
        assert_eq!(rows[1].split_whitespace().collect::<Vec<_>>(), [&"b".repeat(500), "y"]);
    }

    #[test]
    fn a_table_fits_the_terminal() {
        let mut table = Table::new(&["key"]).right(&["version"]).left(&["value"]);
        table.row(["k".into(), "1234567".into(), "x".repeat(1_000_000)]);
        let text = table.render(Paint::colour().fitting(40));
        let columns: Vec<usize> = text.lines().map(width).collect();
        assert_eq!(columns, [19, 40, 40]);
        assert!(text.contains("1234567") && text.ends_with("x…\n"), "{text}");
        let whole_row = format!("\nk    1234567  {}\n", "x".repeat(1_000_000));
        assert!(table.render(Paint::plain()).ends_with(&whole_row), "output to a pipe is not shortened");
    }
}
