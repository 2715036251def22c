//! Result rows: a measured value, its requirement, and whether it is met.

use fulcrum_terminal::{Paint, Table};
use serde::Serialize;

#[derive(Clone, Debug, PartialEq, Serialize)]
pub(crate) struct Row {
    pub(crate) name: String,
    pub(crate) measured: f64,
    pub(crate) unit: String,
    /// The highest value that passes.
    pub(crate) bound: Option<f64>,
    /// Human-readable details.
    pub(crate) detail: String,
}

impl Row {
    pub(crate) fn new(name: &str, measured: f64, unit: &str, detail: String) -> Self {
        Self { name: name.to_owned(), measured, unit: unit.to_owned(), bound: None, detail }
    }

    pub(crate) fn at_most(self, bound: f64) -> Self {
        Self { bound: Some(bound), ..self }
    }

    pub(crate) fn passes(&self) -> Option<bool> {
        self.bound.map(|bound| self.measured <= bound)
    }
}

pub(crate) fn table(rows: &[Row]) -> String {
    let mut table = Table::new(&["measure"]).right(&["result", "bound"]).left(&["verdict", "detail"]);
    for row in rows {
        let bound = row.bound.map(|bound| format!("<= {bound}")).unwrap_or_default();
        let verdict = match row.passes() {
            Some(true) => "pass",
            Some(false) => "MISS",
            None => "",
        };
        let measured = format!("{:.2} {}", row.measured, row.unit);
        table.row([row.name.clone(), measured, bound, verdict.to_owned(), row.detail.clone()]);
    }
    table.render(Paint::plain())
}

/// Returns the median. For an even number of values, returns the lower one of the two middle values.
pub(crate) fn median(mut figures: Vec<f64>) -> f64 {
    figures.sort_by(f64::total_cmp);
    figures.get(figures.len().saturating_sub(1) / 2).copied().unwrap_or(0.0)
}

/// The ratio of two systems' figures.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub(crate) struct Ratio {
    /// The ratio of their medians.
    pub(crate) ratio: f64,
    /// The lowest and the highest ratio within one round.
    range: [f64; 2],
}

impl Ratio {
    /// Divides `own` by `theirs`. Each has one figure per round. Returns `None` if there is no round.
    pub(crate) fn of(own: &[f64], theirs: &[f64]) -> Option<Self> {
        let rounds = || own.iter().zip(theirs).map(|(own, theirs)| own / theirs);
        let range = [rounds().reduce(f64::min)?, rounds().reduce(f64::max)?];
        Some(Self { ratio: median(own.to_vec()) / median(theirs.to_vec()), range })
    }

    /// The cells of a table for the ratio and its range.
    pub(crate) fn cells(self) -> [String; 2] {
        [format!("{:.2}", self.ratio), format!("{:.2}-{:.2}", self.range[0], self.range[1])]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_row_shows_whether_its_requirement_is_met() {
        let row = Row::new("x", 0.5, "of echo", String::new());
        assert_eq!(row.passes(), None);
        assert_eq!(row.clone().at_most(0.6).passes(), Some(true));
        assert_eq!(row.clone().at_most(0.4).passes(), Some(false));
        let text = table(&[row.at_most(0.25)]);
        assert!(text.contains("0.50 of echo") && text.contains("MISS"), "{text}");
    }

    #[test]
    fn the_range_of_a_ratio_compares_figures_of_the_same_round() {
        assert_eq!(Ratio::of(&[8.0, 2.0, 6.0], &[1.0, 4.0, 3.0]), Some(Ratio { ratio: 2.0, range: [0.5, 8.0] }));
        assert_eq!(Ratio::of(&[8.0], &[]), None);
    }

    #[test]
    fn the_median_of_an_even_count_is_the_lower_middle_value() {
        assert_eq!(median(vec![3.0, 1.0, 2.0]), 2.0);
        assert_eq!(median(vec![4.0, 1.0]), 1.0);
        assert_eq!(median(Vec::new()), 0.0);
    }
}
