//! Says in three sentences what the trade-off matrix shows, and selects the rows behind them.
//!
//! The sentences quote measured figures and compare none, so they stay true on a busy machine.

use super::figures::{Matrix, ModeFigures};
use super::table::{BUSY_NOTE, render};
use fulcrum_advice::table::{Cell, ModeTable, Row, Section};
use fulcrum_advice::{CutOff, Request};
use fulcrum_terminal::{Paint, wrap};
use fulcrum_types::Mode;

const COLUMNS: usize = 80;

impl Matrix {
    /// Formats the three sentences for a terminal of 80 columns. The text ends with a line break.
    pub(crate) fn summary(&self) -> String {
        let disks = |mode| self.text_of(mode, disks);
        let write_ms = |mode| self.text_of(mode, near_write);
        let read_ms = |mode| self.text_of(mode, far_read);
        let writes = format!(
            "A write waits for {} disks in the mode sync ({} ms), for {} in raft ({} ms), and for {} in async ({} ms).",
            disks(Mode::Sync),
            write_ms(Mode::Sync),
            disks(Mode::Raft),
            write_ms(Mode::Raft),
            disks(Mode::Async),
            write_ms(Mode::Async)
        );
        let reads = format!(
            "An up-to-date read from the farthest zone takes {} ms in sync and {} ms in raft, and async offers none.",
            read_ms(Mode::Sync),
            read_ms(Mode::Raft)
        );
        let partition = format!(
            "When the primary's zone is cut off, acknowledged writes are lost {}, and values conflict {}.",
            self.modes_with(|effects| effects.loses_writes),
            self.modes_with(|effects| effects.conflicts)
        );
        [writes, reads, partition].map(|sentence| wrap(&sentence, COLUMNS, 2) + "\n").concat()
    }

    /// Formats the rows that the summary quotes, for all modes.
    pub(crate) fn render_short(&self, paint: Paint) -> String {
        let columns = self.columns();
        let row = |label: &str, cell: fn(&ModeFigures) -> Cell| Row::of(label, &columns, cell);
        let without_fault = vec![
            row("disks that a write waits for", disks),
            row("write, ms", near_write),
            row("far up-to-date read, ms", far_read),
        ];
        let cut_off = vec![
            row("lost writes", |figures| Cell::anomaly(figures.partition.loses_writes)),
            row("conflicting values", |figures| Cell::anomaly(figures.partition.conflicts)),
        ];

        let nearest = self.round_trips_ms.values().min().unwrap_or(&0);
        let farthest = self.round_trips_ms.values().max().unwrap_or(&0);
        let table = ModeTable {
            caption: format!(
                "Three zones, {nearest} to {farthest} ms apart; leaderless with quorums of 1. -v shows more."
            ),
            modes: columns.iter().map(|figures| figures.mode).collect(),
            merges_paxos: false,
            present: None,
            sections: vec![
                Section { title: "without a fault".to_owned(), rows: without_fault },
                Section { title: "the primary's zone is cut off".to_owned(), rows: cut_off },
            ],
            notes: self.was_busy().then(|| BUSY_NOTE.to_owned()).into_iter().collect(),
        };
        render(&table, paint)
    }

    fn text_of(&self, mode: Mode, cell: fn(&ModeFigures) -> Cell) -> String {
        let figures = self.modes.iter().find(|figures| figures.mode == mode);
        figures.map_or_else(|| "-".to_owned(), |figures| cell(figures).text)
    }

    /// Names the modes in which the partition had an effect.
    fn modes_with(&self, has_effect: fn(CutOff) -> bool) -> String {
        let affected = self.columns().into_iter().filter(|figures| has_effect(figures.partition));
        let names: Vec<_> = affected.map(|figures| figures.mode.name()).collect();
        if names.is_empty() { "in no mode".to_owned() } else { format!("only in {}", names.join(" and ")) }
    }
}

fn disks(figures: &ModeFigures) -> Cell {
    Cell::plain(figures.copies.unwrap_or(0))
}

fn near_write(figures: &ModeFigures) -> Cell {
    Cell::time(figures.write.near_ms, None)
}

fn far_read(figures: &ModeFigures) -> Cell {
    figures.latency(Request::Linearizable).map_or(Cell::feature(false), |latency| Cell::time(latency.far_ms, None))
}
