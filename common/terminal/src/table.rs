//! Text tables in the style of all commands: no borders, a line below the headings, and one line per row.
//!
//! `comfy_table` computes the layout. On a terminal, it shortens text columns until the table fits the screen.
//!
//! ```text
//! keyspace  groups
//! ────────────────
//! orders         8
//! ```

use super::paint::Paint;
use super::text::{shorten, width};
use comfy_table::{CellAlignment, ColumnConstraint, ContentArrangement, LineStyle, Row, TableStyle, Width};

const STYLE: TableStyle = TableStyle::new().header_separator(LineStyle::none().fill('─'));
/// Minimum width to which a text column is shortened when the table does not fit the terminal.
const TEXT_WIDTH_MIN: u16 = 8;
/// Number of spaces between two columns.
const GAP: u16 = 2;
/// `comfy_table` limits widths to 16 bits, but output to a pipe must be complete. Longer cells bypass the layout.
const CELL_BYTES_MAX: usize = 4096;
/// Stands for a cell that bypasses the layout. No cell contains it, because [`Table::row`] escapes it.
const PLACEHOLDER: &str = "\0";
/// Stands for omitted text.
const ELLIPSIS: &str = "…";

/// A table. Add all columns first, and then the rows.
#[derive(Clone, Debug)]
pub struct Table {
    headings: Vec<String>,
    alignments: Vec<CellAlignment>,
    /// The index of the column that [`Table::whole`] has added.
    whole_column: Option<usize>,
    rows: Vec<Vec<String>>,
}

impl Table {
    /// Creates a table that begins with these left-aligned columns.
    #[must_use]
    pub fn new(headings: &[&str]) -> Self {
        Table { headings: Vec::new(), alignments: Vec::new(), whole_column: None, rows: Vec::new() }.left(headings)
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
        let one_line = |cell: String| Paint::colour().harmless(&cell.replace(['\n', '\r', '\t'], " "));
        self.rows.push(cells.into_iter().map(one_line).collect());
    }

    /// Keeps only the first `rows` rows. Returns the number of the others.
    pub fn truncate(&mut self, rows: usize) -> usize {
        self.rows.drain(rows.min(self.rows.len())..).count()
    }

    /// Returns whether the table has no rows.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.rows.is_empty()
    }

    /// Formats the table. The text ends with a line break.
    #[must_use]
    pub fn render(&self, paint: Paint) -> String {
        let layout = self.layout(paint).trim_fmt();
        let mut lines = layout.split('\n');
        let headings = lines.next().unwrap_or_default();
        let separator = lines.next().unwrap_or_default();
        let mut text = format!("{}\n{}\n", paint.bold(headings), paint.dim(separator));

        // Put oversized cells back in the place of their placeholders.
        for (line, cells) in lines.zip(&self.rows) {
            let mut oversized = cells.iter().enumerate().filter(|(index, cell)| self.is_oversized(*index, cell, paint));
            for piece in line.split(PLACEHOLDER) {
                text.push_str(piece);
                text.extend(oversized.next().map(|(_, cell)| cell.as_str()));
            }
            text.push('\n');
        }
        text
    }

    /// Hands the cells and the rules for the column widths to `comfy_table`.
    fn layout(&self, paint: Paint) -> comfy_table::Table {
        // No cell contains the delimiter, so a shortened cell fills its column instead of ending with a word.
        let mut table = comfy_table::Table::new();
        table.load_style(STYLE).set_truncation_indicator(ELLIPSIS).set_delimiter('\n');
        table.set_header(self.layout_row(&self.headings, paint));
        table.add_rows(self.rows.iter().map(|cells| self.layout_row(cells, paint)));
        if let Some(columns) = paint.columns() {
            table.set_content_arrangement(ContentArrangement::Dynamic);
            table.set_width(u16::try_from(columns).unwrap_or(u16::MAX));
        }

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
    fn layout_row(&self, cells: &[String], paint: Paint) -> Row {
        let cells = cells.iter().enumerate().map(|(index, cell)| match paint.columns() {
            _ if self.is_oversized(index, cell, paint) => PLACEHOLDER.to_owned(),
            // The layout needs quadratic time to shorten a cell.
            Some(columns) => shorten(cell, columns),
            None => cell.clone(),
        });

        let mut row = Row::from(cells.collect::<Vec<_>>());
        row.max_height(1);
        row
    }

    /// Returns whether a cell bypasses the layout. It then stays complete, and widens only its own row.
    fn is_oversized(&self, column: usize, cell: &str, paint: Paint) -> bool {
        match paint.columns() {
            // The other columns keep at least a quarter of the screen.
            Some(columns) => self.whole_column == Some(column) && width(cell) > columns * 3 / 4,
            None => cell.len() > CELL_BYTES_MAX,
        }
    }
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
