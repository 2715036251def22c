//! Result rows: a measured value, its requirement, and whether it is met.

use fulcrum_terminal::{Paint, Table};
use serde::Serialize;

/// The requirement for a measured value.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Bar {
    AtMost(f64),
    /// The lowest and the highest value that pass.
    Between(f64, f64),
}

#[derive(Clone, Debug, PartialEq, Serialize)]
pub(crate) struct Row {
    pub(crate) name: String,
    pub(crate) measured: f64,
    pub(crate) unit: String,
    pub(crate) bar: Option<Bar>,
    /// Human-readable details.
    pub(crate) detail: String,
}

impl Row {
    pub(crate) fn new(name: &str, measured: f64, unit: &str, detail: String) -> Self {
        Self { name: name.to_owned(), measured, unit: unit.to_owned(), bar: None, detail }
    }

    pub(crate) fn bar(mut self, bar: Bar) -> Self {
        self.bar = Some(bar);
        self
    }

    pub(crate) fn passes(&self) -> Option<bool> {
        self.bar.map(|bar| match bar {
            Bar::AtMost(most) => self.measured <= most,
            Bar::Between(least, most) => (least..=most).contains(&self.measured),
        })
    }
}

/// Formats the rows. Without rows, it omits the headings too, because `cost` parses the output of such a run.
pub(crate) fn table(rows: &[Row]) -> String {
    if rows.is_empty() {
        return String::new();
    }

    let mut table = Table::new(&["measure"]).right(&["result", "bound"]).left(&["verdict", "detail"]);
    for row in rows {
        let bar = match row.bar {
            Some(Bar::AtMost(most)) => format!("<= {most}"),
            Some(Bar::Between(least, most)) => format!("{least} to {most}"),
            None => String::new(),
        };
        let verdict = match row.passes() {
            Some(true) => "pass",
            Some(false) => "MISS",
            None => "",
        };
        let measured = format!("{:.2} {}", row.measured, row.unit);
        table.row([row.name.clone(), measured, bar, verdict.to_owned(), row.detail.clone()]);
    }
    table.render(Paint::plain())
}

/// Returns the median. For an even number of values, returns the lower one of the two middle values.
pub(crate) fn median(mut figures: Vec<f64>) -> f64 {
    figures.sort_by(f64::total_cmp);
    figures.get(figures.len().saturating_sub(1) / 2).copied().unwrap_or(0.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_row_shows_whether_its_requirement_is_met() {
        let row = Row::new("x", 0.5, "of echo", String::new());
        assert_eq!(row.passes(), None);
        assert_eq!(row.clone().bar(Bar::AtMost(0.6)).passes(), Some(true));
        assert_eq!(row.clone().bar(Bar::AtMost(0.4)).passes(), Some(false));
        let text = table(&[row.bar(Bar::AtMost(0.25))]);
        assert!(text.contains("0.50 of echo") && text.contains("MISS"), "{text}");
        assert_eq!(table(&[]), "");
    }

    #[test]
    fn the_median_of_an_even_count_is_the_lower_middle_value() {
        assert_eq!(median(vec![3.0, 1.0, 2.0]), 2.0);
        assert_eq!(median(vec![4.0, 1.0]), 1.0);
        assert_eq!(median(Vec::new()), 0.0);
    }
}
