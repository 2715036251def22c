//! Puts the trade-off matrix into a table, and formats tables of modes for the terminal.
//!
//! A cell such as `84 (83)` has the measured and the predicted figure. A cell is highlighted if it shows something that
//! the mode gives up.

use super::figures::{Latency, Matrix, ModeFigures};
use crate::local_cluster::Zone;
use fulcrum_advice::table::{Cell, MODES, ModeTable, Row, Section};
use fulcrum_advice::{CutOff, Request};
use fulcrum_terminal::{Paint, Table};

const NOTES: [&str; 6] = [
    "(83): predicted by `fulcrum advise`; for a measured fault, only if it differs.",
    "sync serves linearizable reads in c, unless their key is being written.",
    "if weak: only reads below linearizable (lin) can miss the other client's write.",
    "failover: writes pause until another replica is the primary.",
    "bounded is 500 ms, and 10 s in leaderless, whose quorums are 1 here.",
    "mirror: a copy in the client, at most 1 s old unless its receipt says otherwise.",
];
/// Above this median of a read within one zone, the table warns that the machine was busy.
const BUSY_ABOVE_MS: f64 = 10.0;
pub(super) const BUSY_NOTE: &str = "This machine was busy, so the times include waits for the CPU.";

/// Formats a table of modes for the terminal. The text ends with a line break.
#[must_use]
pub fn render(content: &ModeTable, paint: Paint) -> String {
    let mut headings = content.headings();
    if let Some(present) = content.modes.iter().position(|mode| Some(*mode) == content.present) {
        headings[present] += " (now)";
    }

    let mut table = Table::new(&[""]).right(&headings.iter().map(String::as_str).collect::<Vec<_>>());
    for Section { title, rows } in &content.sections {
        table.row([paint.bold(title)]);
        for Row { label, cells } in rows {
            let cells =
                cells.iter().map(|cell| if cell.is_cost { paint.yellow(&cell.text) } else { cell.text.clone() });
            table.row(std::iter::once(format!("  {label}")).chain(cells));
        }
    }

    let notes: String = content.notes.iter().map(|note| paint.dim(note) + "\n").collect();
    format!("{}\n{}{notes}", content.caption, table.render(paint))
}

impl Matrix {
    /// Formats the matrix for a terminal of 80 columns.
    #[must_use]
    pub fn render(&self, paint: Paint) -> String {
        render(&self.table(), paint)
    }

    /// The figures of the modes, from the strongest to the weakest.
    pub(super) fn columns(&self) -> Vec<&ModeFigures> {
        MODES.iter().filter_map(|mode| self.modes.iter().find(|figures| figures.mode == *mode)).collect()
    }

    /// Whether the times include waits for the CPU.
    pub(super) fn was_busy(&self) -> bool {
        let mut reads = self.modes.iter().flat_map(|figures| &figures.reads);
        reads.any(|read| read.latency.near_ms > Some(BUSY_ABOVE_MS))
    }

    /// The matrix for the terminal and the lab's page.
    pub(crate) fn table(&self) -> ModeTable {
        let columns = self.columns();
        let round_trips: Vec<_> = self.round_trips_ms.iter().map(|(pair, ms)| format!("{pair} {ms}")).collect();

        ModeTable {
            caption: format!("One replica per zone, primary in a. Round trips in ms: {}.", round_trips.join(", ")),
            modes: columns.iter().map(|figures| figures.mode).collect(),
            merges_paxos: false,
            present: None,
            sections: vec![
                latency_section(&columns, Zone::A),
                latency_section(&columns, Zone::C),
                guarantee_section(&columns),
                partition_section(&columns),
                crash_section(&columns),
                old_disk_section(&columns),
            ],
            notes: NOTES.into_iter().chain(self.was_busy().then_some(BUSY_NOTE)).map(str::to_owned).collect(),
        }
    }
}

fn latency_section(columns: &[&ModeFigures], zone: Zone) -> Section {
    let is_far = zone == Zone::C;
    let cell = |figures: &ModeFigures, request| {
        let Some(Latency { near_ms, far_ms }) = figures.latency(request) else { return Cell::feature(false) };
        let predicted = figures.predicted.latency_ms.get(&zone.to_string()).and_then(|times| times.get(&request));
        Cell::time(if is_far { far_ms } else { near_ms }, predicted.copied())
    };

    let mut rows = Vec::from(Request::ALL.map(|request| Row::of(request, columns, |figures| cell(figures, request))));
    rows.push(Row::of("mirror read", columns, |figures| {
        let ms = figures.mirror.and_then(|mirror| if is_far { mirror.latency.far_ms } else { mirror.latency.near_ms });
        ms.map_or(Cell::feature(false), |ms| Cell { ms: Some(ms), ..Cell::plain(format!("{ms:.3}")) })
    }));
    rows.push(Row::of("best level in 20 ms", columns, |figures| {
        Cell::plain(figures.levels_within_target[usize::from(is_far)].replace("linearizable", "lin"))
    }));
    Section { title: format!("median ms from {zone}"), rows }
}

fn guarantee_section(columns: &[&ModeFigures]) -> Section {
    let rows = vec![
        Row::of("disks waited for", columns, |figures| Cell::plain(figures.copies.unwrap_or(0))),
        Row::of("stale reads", columns, stale_reads),
        Row::of("transactions", columns, |figures| Cell::feature(figures.transactions)),
    ];
    Section { title: "without a fault".to_owned(), rows }
}

fn partition_section(columns: &[&ModeFigures]) -> Section {
    let row = |label: &str, cell: fn(CutOff) -> Cell| {
        Row::of(label, columns, |figures| compare(cell(figures.partition), &cell(figures.predicted_partition())))
    };
    let rows = vec![
        row("writes in a", |effects| Cell::writes(effects.inside)),
        row("writes in c", |effects| Cell::writes(effects.outside)),
        row("lost writes", |effects| Cell::anomaly(effects.loses_writes)),
        row("conflicting values", |effects| Cell::anomaly(effects.conflicts)),
        Row::of("mirror reads in a", columns, |figures| {
            Cell::feature(figures.mirror.is_some_and(|mirror| mirror.answers_when_cut_off))
        }),
    ];
    Section { title: "zone a is cut off".to_owned(), rows }
}

fn crash_section(columns: &[&ModeFigures]) -> Section {
    let row = Row::of("writes in c", columns, |figures| {
        compare(Cell::writes(figures.crash_without_metadata.outside), &Cell::writes(figures.predicted.without_etcd))
    });
    Section { title: "primary and etcd fail".to_owned(), rows: vec![row] }
}

/// The measurement does not revert a disk, so this section has only predictions.
fn old_disk_section(columns: &[&ModeFigures]) -> Section {
    let row = Row::of("lost writes", columns, |figures| {
        let cell = Cell::anomaly(figures.predicted.loses_writes_with_old_disk);
        Cell { text: format!("({})", cell.text), ..cell }
    });
    Section { title: "an old disk returns".to_owned(), rows: vec![row] }
}

/// Adds the predicted effect of a fault to the measured one, if they differ.
fn compare(mut measured: Cell, predicted: &Cell) -> Cell {
    if measured != *predicted {
        measured.text += &format!(" ({})", predicted.text);
    }
    measured
}

fn stale_reads(figures: &ModeFigures) -> Cell {
    let was_stale = figures.reads.iter().any(|read| read.stale);
    let has_fresh_level = figures.reads.iter().any(|read| read.level == Request::Linearizable && !read.stale);
    if was_stale && has_fresh_level { Cell::plain("if weak") } else { Cell::anomaly(was_stale) }
}
