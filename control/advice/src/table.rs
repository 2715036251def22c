//! A table with one column per mode. The advice and the demo fill it, and the terminal and the web pages draw it.

use crate::faults::Writes;
use fulcrum_types::Mode;
use serde::Serialize;

/// The order of the columns, from the strongest mode to the weakest.
pub const MODES: [Mode; 5] = [Mode::Sync, Mode::Raft, Mode::Paxos, Mode::Async, Mode::Leaderless];

/// A comparison of modes.
#[derive(Clone, Debug, Serialize)]
pub struct ModeTable {
    /// The text above the table.
    pub caption: String,
    /// The columns.
    pub modes: Vec<Mode>,
    /// Whether the column of `raft` also stands for `paxos`.
    pub merges_paxos: bool,
    /// The column of the present choice.
    pub present: Option<Mode>,
    /// The rows.
    pub sections: Vec<Section>,
    /// The lines below the table.
    pub notes: Vec<String>,
}

impl ModeTable {
    /// The heading of each column.
    #[must_use]
    pub fn headings(&self) -> Vec<String> {
        let name = |mode: &Mode| if self.merges_paxos && *mode == Mode::Raft { "raft/paxos" } else { mode.name() };
        self.modes.iter().map(|mode| name(mode).to_owned()).collect()
    }

    /// Shows `raft` and `paxos` as one column if they predict the same. It keeps the present choice's measured times.
    pub(crate) fn merge_paxos(&mut self) {
        let Some(raft) = self.modes.windows(2).position(|pair| pair == [Mode::Raft, Mode::Paxos]) else { return };
        let paxos = raft + 1;
        let mut rows = self.sections.iter().flat_map(|section| &section.rows);
        if rows.any(|row| row.cells[raft].prediction() != row.cells[paxos].prediction()) {
            return;
        }

        let is_paxos_present = self.present == Some(Mode::Paxos);
        for row in self.sections.iter_mut().flat_map(|section| &mut section.rows) {
            row.cells.remove(if is_paxos_present { raft } else { paxos });
        }
        if is_paxos_present {
            self.present = Some(Mode::Raft);
        }
        self.modes.remove(paxos);
        self.merges_paxos = true;
    }
}

/// Rows under one heading.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Section {
    /// The heading.
    pub title: String,
    /// The rows.
    pub rows: Vec<Row>,
}

/// One property of all modes.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Row {
    /// The name of the property.
    pub label: String,
    /// One cell per column.
    pub cells: Vec<Cell>,
}

impl Row {
    /// Creates a row with one cell for each of the `columns`.
    pub fn of<T>(label: impl ToString, columns: &[&T], cell: impl Fn(&T) -> Cell) -> Self {
        Self { label: label.to_string(), cells: columns.iter().map(|column| cell(column)).collect() }
    }
}

/// One property of one mode.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Cell {
    /// The content.
    pub text: String,
    /// Whether the cell shows something that the mode gives up.
    pub is_cost: bool,
    /// The length of the cell's bar on a web page.
    pub ms: Option<f64>,
}

impl Cell {
    /// The content without a measured time.
    pub(crate) fn prediction(&self) -> String {
        self.ms.map_or_else(|| self.text.clone(), time)
    }

    /// Shows a text.
    pub fn plain(text: impl ToString) -> Self {
        Self { text: text.to_string(), is_cost: false, ms: None }
    }

    /// Shows a time, and in parentheses another one to compare it with.
    #[must_use]
    pub fn time(ms: Option<f64>, other_ms: Option<f64>) -> Self {
        let first = ms.map_or("-".to_owned(), time);
        let second = other_ms.map(|ms| format!(" ({})", time(ms))).unwrap_or_default();
        Self { ms, ..Self::plain(first + &second) }
    }

    /// Shows whether something harmful happens.
    #[must_use]
    pub fn anomaly(happens: bool) -> Self {
        Self { is_cost: happens, ..Self::plain(if happens { "yes" } else { "no" }) }
    }

    /// Shows whether a mode has a feature.
    #[must_use]
    pub fn feature(exists: bool) -> Self {
        Self { is_cost: !exists, ..Self::anomaly(exists) }
    }

    /// Shows what happens to writes.
    #[must_use]
    pub fn writes(writes: Writes) -> Self {
        Self { is_cost: writes == Writes::Stop, ..Self::plain(writes) }
    }
}

/// Formats milliseconds without their unit.
pub(crate) fn time(ms: f64) -> String {
    if ms > 0.0 && ms < 0.5 { "<1".to_owned() } else { format!("{ms:.0}") }
}
