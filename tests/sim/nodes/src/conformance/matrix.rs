//! Formats the conformance matrix as 80-column text and as JSON.

use super::properties::{Cell, PROPERTIES};
use fulcrum_types::Mode;
use serde_json::{Map, Value, json};

/// Maximum length of a printed line.
pub const WIDTH: usize = 80;
/// Width of the column of a mode. Two spaces precede it.
const CELL_WIDTH: usize = 14;

/// Splits a text into lines of at most `width` characters. A longer word has its own line.
#[must_use]
pub fn wrap(text: &str, width: usize) -> Vec<String> {
    let mut lines: Vec<String> = Vec::new();
    for word in text.split_whitespace() {
        match lines.last_mut() {
            Some(line) if line.len() + 1 + word.len() <= width => {
                line.push(' ');
                line.push_str(word);
            }
            _ => lines.push(word.to_owned()),
        }
    }
    lines
}

/// Returns the matrix, followed by the reasons of failed cells.
#[must_use]
pub fn text(columns: &[(Mode, Vec<Cell>)]) -> String {
    let modes = columns.iter().map(|(mode, _)| vec![mode.to_string()]);
    let mut lines = format_row(modes.collect());
    let mut reasons = Vec::new();

    for (number, property) in PROPERTIES.iter().enumerate() {
        lines.extend([String::new(), property.name.to_owned()]);
        let cells = columns.iter().map(|(_, cells)| describe_cell(&cells[number]));
        lines.extend(format_row(cells.collect()));
        for (mode, cells) in columns {
            if let Cell::Failed { reason } = &cells[number] {
                reasons.push(format!("FAILED: {mode}: {}\n  {reason}", property.name));
            }
        }
    }

    lines.push(String::new());
    lines.extend(reasons);
    lines.join("\n")
}

/// Returns the lines of a cell.
fn describe_cell(cell: &Cell) -> Vec<String> {
    match cell {
        Cell::Holds { seeds: 1 } => vec!["holds".into(), "(1 seed)".into()],
        Cell::Holds { seeds } => vec!["holds".into(), format!("({seeds} seeds)")],
        Cell::HoldsExcept { seeds, quorums, scenario } => {
            let exception = vec![format!("not if {quorums}:"), (*scenario).into()];
            [describe_cell(&Cell::Holds { seeds: *seeds }), exception].concat()
        }
        Cell::NotApplicable => vec!["does not apply".into()],
        Cell::NotPromised { scenario } => vec!["not promised:".into(), "shown by".into(), (*scenario).into()],
        Cell::ShownInLab { scenario } => {
            // A long id breaks after a hyphen.
            let id = wrap(&scenario.replace('-', "- "), CELL_WIDTH).into_iter().map(|line| line.replace(' ', ""));
            ["not promised:".into(), "see the lab's".into()].into_iter().chain(id).collect()
        }
        Cell::Failed { .. } => vec!["FAILED".into()],
    }
}

/// Returns the lines of a row.
fn format_row(cells: Vec<Vec<String>>) -> Vec<String> {
    let height = cells.iter().map(Vec::len).max().unwrap_or(0);
    let line_of_cell = |lines: &[String], at: usize| lines.get(at).cloned().unwrap_or_default();
    let line = |at| {
        let line: String = cells.iter().map(|cell| format!("  {:CELL_WIDTH$}", line_of_cell(cell, at))).collect();
        line.trim_end().to_owned()
    };
    (0..height).map(line).collect()
}

/// Returns the matrix as JSON: an object for each property, with a member for each mode.
#[must_use]
pub fn json(columns: &[(Mode, Vec<Cell>)]) -> Value {
    let properties = PROPERTIES.iter().enumerate().map(|(number, property)| {
        let modes: Map<String, Value> =
            columns.iter().map(|(mode, cells)| (mode.to_string(), cell_json(&cells[number]))).collect();
        json!({ "property": property.name, "modes": modes })
    });
    Value::Array(properties.collect())
}

fn cell_json(cell: &Cell) -> Value {
    match cell {
        Cell::Holds { seeds } => json!({ "result": "holds", "seeds": seeds }),
        Cell::HoldsExcept { seeds, quorums, scenario } => {
            json!({ "result": "holds", "seeds": seeds, "except": quorums, "scenario": scenario })
        }
        Cell::NotApplicable => json!({ "result": "not_applicable" }),
        Cell::NotPromised { scenario } => json!({ "result": "not_promised", "scenario": scenario }),
        Cell::ShownInLab { scenario } => json!({ "result": "not_promised", "lab_scenario": scenario }),
        Cell::Failed { reason } => json!({ "result": "failed", "reason": reason }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::conformance::properties::{LAB_SCENARIOS, MODES, Property};

    /// Returns a matrix without failures.
    fn columns() -> Vec<(Mode, Vec<Cell>)> {
        let seeds = 100_000;
        let cell = |mode, property: &Property| match (property.scenario_in(mode), property.exception_in(mode)) {
            (Some(scenario), _) if LAB_SCENARIOS.contains(&scenario) => Cell::ShownInLab { scenario },
            (Some(scenario), _) => Cell::NotPromised { scenario },
            (None, Some((quorums, scenario))) => Cell::HoldsExcept { seeds, quorums, scenario },
            (None, None) => Cell::Holds { seeds },
        };
        let column = |mode| (mode, PROPERTIES.iter().map(|property| cell(mode, property)).collect());
        MODES.into_iter().map(column).collect()
    }

    #[test]
    fn the_matrix_fits_into_80_columns() {
        let text = text(&columns());
        assert!(text.lines().all(|line| line.len() <= WIDTH), "{text}");
        let expected = "  async           sync            raft            paxos           leaderless

acknowledged writes survive a crash
  not promised:   holds           holds           holds           holds
  see the lab's   (100000 seeds)  (100000 seeds)  (100000 seeds)  (100000 seeds)
  lose-a-write                                                    not if W = 1:
                                                                  lost-disk
";
        assert!(text.starts_with(expected), "{text}");
    }

    #[test]
    fn a_failed_cell_has_its_reason_below_the_matrix() {
        let mut columns = columns();
        columns[1].1[0] = Cell::Failed { reason: "seed 7".into() };
        let text = text(&columns);
        let last = "FAILED: sync: acknowledged writes survive a crash\n  seed 7";
        assert!(text.ends_with(last), "{text}");
        assert_eq!(json(&columns)[0]["modes"]["sync"]["reason"], "seed 7");
    }
}
