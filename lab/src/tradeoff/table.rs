//! Puts the trade-off matrix into words. The terminal and the lab's page show the same rows.
//!
//! Each mode is a column. A cell such as `30 | 110` has the figure of the client in zone a, beside the primary, and
//! that of the client in the far zone c. A cell is highlighted if it shows something that the mode gives up.

use super::figures::{Latency, Matrix, ModeFigures, Writes};
use fulcrum_terminal::{Paint, Table};
use fulcrum_types::{Level, Mode};
use serde::Serialize;
use serde_json::{Value, json};

/// The columns, from the strongest mode to the weakest.
const MODES: [Mode; 5] = [Mode::Sync, Mode::Raft, Mode::Paxos, Mode::Async, Mode::Leaderless];
const LEVELS: [&str; 4] = ["linearizable", "bounded", "session", "eventual"];
const SHORT_LEVELS: [&str; 4] = ["lin", "bnd", "ses", "evt"];
const NOTES: [&str; 3] = [
    "if weak: only reads below linearizable (lin) can miss the other client's write.",
    "failover: writes pause until another replica is the primary.",
    "bounded (bnd) is 500 ms, and 10 s in leaderless, whose quorums are 1 here.",
];
/// Above this median of a read within one zone, the table warns that the machine was busy.
const BUSY_ABOVE_MS: f64 = 10.0;
const BUSY_NOTE: &str = "This machine was busy, so the times include waits for the CPU.";

#[derive(Serialize)]
struct Section {
    title: &'static str,
    rows: Vec<Row>,
}

#[derive(Serialize)]
struct Row {
    label: String,
    cells: Vec<Cell>,
}

#[derive(Serialize)]
struct Cell {
    text: String,
    /// Whether the cell shows something that the mode gives up.
    is_cost: bool,
    latency: Option<Latency>,
}

impl Cell {
    fn plain(text: &str) -> Self {
        Self { text: text.to_owned(), is_cost: false, latency: None }
    }

    fn cost(text: &str) -> Self {
        Self { is_cost: true, ..Self::plain(text) }
    }

    fn read_latency(figures: &ModeFigures, level: &str) -> Self {
        match figures.reads.iter().find(|read| read.level == level) {
            Some(read) => Self::latency(read.latency),
            // The mode does not offer this level.
            None => Self::cost("no"),
        }
    }

    fn latency(latency: Latency) -> Self {
        let [near, far] =
            [latency.near_ms, latency.far_ms].map(|ms| ms.map_or("-".to_owned(), |ms| format!("{ms:.0}")));
        Self { text: format!("{near} | {far:>3}"), is_cost: false, latency: Some(latency) }
    }

    fn levels(names: [&str; 2]) -> Self {
        let short = |name| LEVELS.iter().position(|level| *level == name).map_or(name, |place| SHORT_LEVELS[place]);
        Self::plain(&names.map(short).join(" | "))
    }

    fn anomaly(was_seen: bool) -> Self {
        if was_seen { Self::cost("yes") } else { Self::plain("no") }
    }

    fn writes(writes: Writes) -> Self {
        match writes {
            Writes::Continue => Self::plain("continue"),
            Writes::FailOver => Self::plain("failover"),
            Writes::Stop => Self::cost("stop"),
        }
    }

    fn stale_reads(figures: &ModeFigures) -> Self {
        let was_stale = figures.reads.iter().any(|read| read.stale);
        let has_fresh_level = figures.reads.iter().any(|read| read.level == Level::Linearizable.name() && !read.stale);
        if was_stale && has_fresh_level { Self::plain("if weak") } else { Self::anomaly(was_stale) }
    }
}

impl Matrix {
    fn row(&self, label: &str, cell: impl Fn(&ModeFigures) -> Cell) -> Row {
        let columns = MODES.iter().filter_map(|mode| self.modes.iter().find(|figures| figures.mode == *mode));
        Row { label: label.to_owned(), cells: columns.map(cell).collect() }
    }

    fn sections(&self) -> [Section; 4] {
        [self.latency_section(), self.guarantee_section(), self.partition_section(), self.crash_section()]
    }

    fn latency_section(&self) -> Section {
        let mut rows = vec![self.row("write", |mode| Cell::latency(mode.write))];
        for level in LEVELS {
            rows.push(self.row(&format!("{level} read"), |mode| Cell::read_latency(mode, level)));
        }
        rows.push(self.row("best level in 20 ms", |mode| Cell::levels(mode.levels_within_target)));
        Section { title: "median ms from a | c", rows }
    }

    fn guarantee_section(&self) -> Section {
        let rows = vec![
            self.row("disks waited for", |mode| Cell::plain(&mode.copies.unwrap_or(0).to_string())),
            self.row("stale reads", Cell::stale_reads),
            self.row("transactions", |mode| if mode.transactions { Cell::plain("yes") } else { Cell::cost("no") }),
        ];
        Section { title: "without a fault", rows }
    }

    fn partition_section(&self) -> Section {
        let rows = vec![
            self.row("writes in a", |mode| Cell::writes(mode.partition.near_writes)),
            self.row("writes in c", |mode| Cell::writes(mode.partition.far_writes)),
            self.row("lost writes", |mode| Cell::anomaly(mode.partition.lost_writes)),
            self.row("conflicting values", |mode| Cell::anomaly(mode.partition.siblings)),
        ];
        Section { title: "zone a is cut off", rows }
    }

    fn crash_section(&self) -> Section {
        let rows = vec![self.row("writes in c", |mode| Cell::writes(mode.crash_without_metadata.far_writes))];
        Section { title: "primary and etcd fail", rows }
    }

    fn caption(&self) -> String {
        let round_trips: Vec<String> = self.round_trips_ms.iter().map(|(pair, ms)| format!("{pair} {ms}")).collect();
        format!("One replica per zone, primary in a. Round trips in ms: {}.", round_trips.join(", "))
    }

    fn notes(&self) -> Vec<&'static str> {
        let mut reads = self.modes.iter().flat_map(|figures| &figures.reads);
        let was_busy = reads.any(|read| read.latency.near_ms > Some(BUSY_ABOVE_MS));

        let mut notes = NOTES.to_vec();
        if was_busy {
            notes.push(BUSY_NOTE);
        }
        notes
    }

    /// Formats the matrix for a terminal of 80 columns and 24 lines.
    #[must_use]
    pub fn render(&self, paint: Paint) -> String {
        let mut table = Table::new(&[""]).right(&MODES.map(Mode::name));
        for Section { title, rows } in self.sections() {
            table.row([paint.bold(title)]);
            for Row { label, cells } in rows {
                let cells =
                    cells.into_iter().map(|cell| if cell.is_cost { paint.yellow(&cell.text) } else { cell.text });
                table.row(std::iter::once(format!("  {label}")).chain(cells));
            }
        }

        let notes: Vec<String> = self.notes().into_iter().map(|note| paint.dim(note)).collect();
        format!("{}\n{}{}\n", self.caption(), table.render(paint), notes.join("\n"))
    }

    /// The matrix for the lab's page.
    pub(crate) fn table_json(&self) -> Value {
        json!({ "caption": self.caption(), "modes": MODES, "sections": self.sections(), "notes": self.notes() })
    }
}
