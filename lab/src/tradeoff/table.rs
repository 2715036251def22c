//! Puts the trade-off matrix into words. The terminal and the lab's page show the same rows.

use super::figures::{Latency, Matrix, ModeFigures, Writes};
use fulcrum_terminal::{Paint, Table};
use fulcrum_types::Mode;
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
    fn word(text: &str, is_cost: bool) -> Self {
        Self { text: text.to_owned(), is_cost, latency: None }
    }

    fn latency(latency: Option<Latency>) -> Self {
        let Some(Latency { near_ms, far_ms }) = latency else { return Self::word("no", true) };
        let [near, far] = [near_ms, far_ms].map(|ms| ms.map_or("-".to_owned(), |ms| format!("{ms:.0}")));
        Self { text: format!("{near} | {far:>3}"), is_cost: false, latency }
    }

    fn levels(names: [&str; 2]) -> Self {
        let short = |name| LEVELS.iter().position(|level| *level == name).map_or(name, |place| SHORT_LEVELS[place]);
        Self::word(&names.map(short).join(" | "), false)
    }

    fn seen(was_seen: bool) -> Self {
        Self::word(if was_seen { "yes" } else { "no" }, was_seen)
    }

    fn writes(writes: Writes) -> Self {
        match writes {
            Writes::Continue => Self::word("continue", false),
            Writes::FailOver => Self::word("failover", false),
            Writes::Stop => Self::word("stop", true),
        }
    }

    fn stale_reads(figures: &ModeFigures) -> Self {
        let was_stale = figures.reads.iter().any(|read| read.stale);
        let has_fresh_level = figures.reads.iter().any(|read| read.level == LEVELS[0] && !read.stale);
        if was_stale && has_fresh_level { Self::word("if weak", false) } else { Self::seen(was_stale) }
    }
}

impl Matrix {
    fn row(&self, label: &str, cell: impl Fn(&ModeFigures) -> Cell) -> Row {
        let columns = MODES.iter().filter_map(|mode| self.modes.iter().find(|figures| figures.mode == *mode));
        Row { label: label.to_owned(), cells: columns.map(cell).collect() }
    }

    fn sections(&self) -> [Section; 4] {
        let mut latencies = vec![self.row("write", |one| Cell::latency(Some(one.write)))];
        latencies.extend(LEVELS.map(|level| {
            let cell = |one: &ModeFigures| {
                Cell::latency(one.reads.iter().find(|read| read.level == level).map(|read| read.latency))
            };
            self.row(&format!("{level} read"), cell)
        }));
        latencies.push(self.row("best level in 20 ms", |one| Cell::levels(one.levels_within_target)));
        let guarantees = vec![
            self.row("disks waited for", |one| Cell::word(&one.copies.unwrap_or(0).to_string(), false)),
            self.row("stale reads", Cell::stale_reads),
            self.row("transactions", |one| Cell::word(if one.transactions { "yes" } else { "no" }, !one.transactions)),
        ];
        let partition = vec![
            self.row("writes in a", |one| Cell::writes(one.partition.near_writes)),
            self.row("writes in c", |one| Cell::writes(one.partition.far_writes)),
            self.row("lost writes", |one| Cell::seen(one.partition.lost_writes)),
            self.row("conflicting values", |one| Cell::seen(one.partition.siblings)),
        ];
        let crash = vec![self.row("writes in c", |one| Cell::writes(one.crash_without_metadata.far_writes))];
        [
            Section { title: "median ms from a | c", rows: latencies },
            Section { title: "without a fault", rows: guarantees },
            Section { title: "zone a is cut off", rows: partition },
            Section { title: "primary and etcd fail", rows: crash },
        ]
    }

    fn caption(&self) -> String {
        let round_trips: Vec<String> = self.round_trips_ms.iter().map(|(pair, ms)| format!("{pair} {ms}")).collect();
        format!("One replica per zone, primary in a. Round trips in ms: {}.", round_trips.join(", "))
    }

    fn notes(&self) -> Vec<&'static str> {
        let mut reads = self.modes.iter().flat_map(|figures| &figures.reads);
        let was_busy = reads.any(|read| read.latency.near_ms > Some(BUSY_ABOVE_MS));
        NOTES.into_iter().chain(was_busy.then_some(BUSY_NOTE)).collect()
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
