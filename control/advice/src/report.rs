//! Puts an advice into words and tables: the verdict, a summary, the measurements, and a table per primary zone.

mod verdict;

use crate::choices::{Advice, Choice};
use crate::faults::{CutOff, Writes};
use crate::observations::{Demand, Request, UsedFeature};
use crate::table::{Cell, MODES, ModeTable, Row, Section, time};
use fulcrum_cluster::keyspace::ZoneList;
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};

const NOTES: [&str; 3] = [
    "Times are predicted. The present choice has its measured times in parentheses.",
    "visibility delay: from the acknowledgement of a write until a replica serves it.",
    "failover: writes pause until another replica is the primary.",
];

/// Follows each statement of what a mirror saves.
pub const MIRROR_SUITS: &str =
    "It suits small prefixes that are read much more often than written, and may be 1 s old.";
/// From this many reads per write, the verdict names a mirror. Below, only the facts do.
const MIRROR_READS_PER_WRITE: f64 = 10.0;

/// An advice as people read it.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Report {
    /// The recommendation or why there is none, and then the warnings.
    pub verdict: Vec<Statement>,
    /// The measurements.
    pub facts: Vec<String>,
    /// The predictions. The summary comes first.
    pub tables: Vec<ModeTable>,
}

/// A sentence of the recommendation.
#[derive(Clone, Debug, Serialize)]
pub struct Statement {
    /// The sentence.
    pub text: String,
    /// The command that makes the choice which the sentence names.
    pub command: Option<String>,
}

impl From<String> for Statement {
    fn from(text: String) -> Self {
        Self { text, command: None }
    }
}

impl Advice {
    /// Describes the whole advice.
    #[must_use]
    pub fn report(&self) -> Report {
        let mut report = Report::default();
        report.verdict.extend(
            self.obstacle.iter().map(|why| Statement::from(format!("No advice for '{}'. {why}", self.keyspace))),
        );
        if let Some(present) = self.present() {
            report.facts = self.facts();
            report.tables = self.tables(present);
            report.verdict = self.verdict(present);
            match self.for_mirror(present) {
                Some((text, true)) if self.is_reliable => report.verdict.push(text.into()),
                other => report.facts.extend(other.map(|(text, _)| text)),
            }
        }
        report.verdict.extend(self.warnings.iter().cloned().map(Statement::from));
        report
    }

    /// Compares the present choice, in the first column, with the one that an alter makes.
    #[must_use]
    pub fn comparison(&self, planned: &Choice) -> Option<ModeTable> {
        let present = self.present()?;
        let caption = format!("change {} to {}", name(present), name(planned));
        let mut table = self.table(caption, &[present, planned]);
        let average = if self.is_reliable {
            format!("The average request takes {} ms instead of {}.", time(planned.mean_ms), time(present.mean_ms))
        } else {
            "These predictions are unreliable: the model misses a measured time by over 30 %.".to_owned()
        };
        table.notes = vec![NOTES[0].to_owned(), average];
        Some(table)
    }

    /// Says what a mirror saves: all the time of a read outside a transaction. Also returns whether reads dominate.
    fn for_mirror(&self, present: &Choice) -> Option<(String, bool)> {
        let (mut reads, mut writes, mut read_ms) = (0.0, 0.0, 0.0);
        for (zone, demands) in &self.traffic {
            for (request, Demand { per_second, .. }) in demands {
                match request {
                    Request::Write | Request::BatchWrite | Request::Commit | Request::CrossGroupCommit => {
                        writes += per_second;
                    }
                    Request::TransactionRead => {}
                    _ => {
                        let Some(ms) = present.latency_ms.get(zone)?.get(request) else { continue };
                        reads += per_second;
                        read_ms += ms * per_second;
                    }
                }
            }
        }
        (present.mode.is_ordered() && reads > 0.0).then(|| {
            let text = format!("A mirror would save {:.1} ms per read. {MIRROR_SUITS}", read_ms / reads);
            (text, reads >= MIRROR_READS_PER_WRITE * writes)
        })
    }

    fn facts(&self) -> Vec<String> {
        let round_trips = list(self.round_trips_ms.iter().map(|(pair, ms)| format!("{pair}: {}", time(*ms))));
        let fsyncs = list(self.fsync_ms.iter().map(|(zone, ms)| format!("{zone}: {ms:.1}")));
        let mut facts = vec![format!("Round trips in ms: {round_trips}. Fsyncs in ms: {fsyncs}.")];
        for (zone, demands) in self.traffic.iter().filter(|(_, demands)| !demands.is_empty()) {
            let rates = demands.iter().map(|(request, demand)| format!("{:.1} {request}s", demand.per_second));
            facts.push(format!("Per second from {zone}: {}.", list(rates)));
        }
        facts
    }

    /// The summary, the table of the present primary zone, and what differs in each other zone.
    fn tables(&self, present: &Choice) -> Vec<ModeTable> {
        let columns = |zone| MODES.iter().filter_map(|mode| self.choice(*mode, zone)).collect::<Vec<_>>();
        let ordered = self.choices.iter().filter(|choice| choice.mode.is_ordered() && choice.move_to.is_none());
        let zones: BTreeSet<_> = ordered.map(|choice| choice.primary_zone.as_deref()).collect();

        let present_zone = present.primary_zone.as_deref();
        let first = self.table(format!("With {}", primaries(present_zone)), &columns(present_zone));
        let mut tables = vec![ModeTable { notes: NOTES.map(str::to_owned).into(), ..first.clone() }];
        for zone in zones.iter().filter(|zone| **zone != present_zone) {
            let mut table = self.table(format!("What differs with {}", primaries(*zone)), &columns(*zone));
            for (section, known) in table.sections.iter_mut().zip(&first.sections) {
                section.rows.retain(|row| !known.rows.iter().any(|known| predicts_the_same(row, known)));
            }
            table.sections.retain(|section| !section.rows.is_empty());
            tables.push(table);
        }
        tables.retain(|table| !table.sections.is_empty());

        // Each row of the summary has a label and its choices.
        let mut rows = Vec::from_iter(zones.iter().map(|zone| (primaries(*zone), columns(*zone))));
        for (zones, moves) in self.moves() {
            tables.push(self.table(format!("With replicas in {zones}"), &moves));
            rows.push((format!("replicas in {zones}"), moves));
        }

        let summary = |title: &str, ms: fn(&Choice) -> f64| {
            let row = |(label, choices): &(String, Vec<&Choice>)| {
                let cell = |column: &Choice| {
                    if column.lacks.contains(&UsedFeature::Transactions) {
                        return Cell::feature(false);
                    }
                    Cell::time(choices.iter().copied().find(|choice| choice.mode == column.mode).map(ms), None)
                };
                Row::of(label, &columns(present_zone), cell)
            };
            section(title, rows.iter().map(row))
        };
        let average = summary("average request, ms", |choice| choice.mean_ms);
        let slowest = self.within_ms.map(|_| summary("slowest request, ms", |choice| choice.slowest_ms));
        let caption = format!("Summary for '{}', now {}", self.keyspace, name(present));
        let sections = slowest.into_iter().chain([average]).collect();
        tables.insert(0, ModeTable { caption, present: None, sections, ..first });
        tables.iter_mut().for_each(ModeTable::merge_paxos);
        tables
    }

    /// The choices that move the keyspace, by their list of zones.
    fn moves(&self) -> BTreeMap<&ZoneList, Vec<&Choice>> {
        let mut moves: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for choice in &self.choices {
            if let Some(move_to) = &choice.move_to {
                moves.entry(&move_to.zones).or_default().push(choice);
            }
        }
        moves
    }

    fn table(&self, caption: String, columns: &[&Choice]) -> ModeTable {
        let mut sections: Vec<_> = self.traffic.keys().map(|zone| self.latencies(zone, columns)).collect();

        let delay = |zone: &String| {
            Row::of(format!("in {zone}"), columns, |choice| {
                let measured = if choice.is_present { self.measured_visibility_ms.get(zone) } else { None };
                Cell::time(choice.visibility_ms.get(zone).copied(), measured.copied())
            })
        };
        sections.push(section("visibility delay, ms", self.fsync_ms.keys().map(delay)));

        let features = self.features.iter();
        let features =
            features.map(|used| Row::of(used, columns, |choice| Cell::feature(!choice.lacks.contains(used))));
        sections.push(section("features in use", features));
        sections.extend(fault_sections(columns));
        sections.retain(|section| !section.rows.is_empty());

        let modes = columns.iter().map(|choice| choice.mode).collect();
        let present = columns.iter().find(|choice| choice.is_present).map(|choice| choice.mode);
        ModeTable { caption, modes, merges_paxos: false, present, sections, notes: Vec::new() }
    }

    fn latencies(&self, zone: &str, columns: &[&Choice]) -> Section {
        let row = |request: Request| {
            let measured = self.traffic[zone].get(&request).and_then(|demand| demand.measured_ms);
            Row::of(request, columns, |choice| {
                match choice.latency_ms.get(zone).and_then(|times| times.get(&request)) {
                    Some(ms) if choice.is_present => Cell::time(Some(*ms), measured),
                    Some(ms) => Cell::time(Some(*ms), None),
                    None => Cell::feature(false),
                }
            })
        };
        let requests: BTreeSet<_> = self.traffic[zone].keys().copied().chain(Request::ALL).collect();
        section(format!("median ms from {zone}"), requests.into_iter().map(row))
    }
}

/// Compares two rows without their measured times.
fn predicts_the_same(one: &Row, other: &Row) -> bool {
    one.label == other.label && one.cells.iter().map(Cell::prediction).eq(other.cells.iter().map(Cell::prediction))
}

fn fault_sections(columns: &[&Choice]) -> [Section; 3] {
    let worst = |choice: &Choice| choice.cut_off.values().copied().fold(CutOff::default(), CutOff::worst);
    let cut_off = [
        Row::of("writes there", columns, |choice| writes_cell(choice, |cut| cut.inside)),
        Row::of("writes elsewhere", columns, |choice| writes_cell(choice, |cut| cut.outside)),
        Row::of("lost writes", columns, |choice| Cell::anomaly(worst(choice).loses_writes)),
        Row::of("conflicting values", columns, |choice| Cell::anomaly(worst(choice).conflicts)),
    ];
    let durability = [
        Row::of("disks waited for", columns, |choice| Cell::plain(choice.disks)),
        Row::of("lost if a zone dies", columns, |choice| Cell::anomaly(choice.loses_writes_with_zone)),
        Row::of("lost in a power cut", columns, |choice| Cell::anomaly(choice.loses_writes_with_power)),
        Row::of("lost on an old disk", columns, |choice| Cell::anomaly(choice.loses_writes_with_old_disk)),
    ];
    [
        section("acknowledged writes", durability),
        section("a zone is cut off", cut_off),
        section("primary and etcd fail", [Row::of("writes", columns, |choice| Cell::writes(choice.without_etcd))]),
    ]
}

/// The worst effect of cutting off a zone. It names the zones if only some of them stop the writes.
fn writes_cell(choice: &Choice, side: fn(&CutOff) -> Writes) -> Cell {
    let mut cell = Cell::writes(choice.cut_off.values().map(side).max().unwrap_or_default());
    let fatal = choice.cut_off.iter().filter(|(_, cut)| side(cut) == Writes::Stop).map(|(zone, _)| zone);
    if (1..choice.cut_off.len()).contains(&fatal.clone().count()) {
        cell.text += &format!(" if {}", list(fatal));
    }
    cell
}

fn name(choice: &Choice) -> String {
    if let Some(move_to) = &choice.move_to {
        return format!("{} with replicas in {}", choice.mode, move_to.zones);
    }
    if !choice.mode.is_ordered() {
        return choice.mode.to_string();
    }
    format!("{} with {}", choice.mode, primaries(choice.primary_zone.as_deref()))
}

fn primaries(zone: Option<&str>) -> String {
    format!("primaries in {}", zone.unwrap_or("any zone"))
}

fn section(title: impl ToString, rows: impl IntoIterator<Item = Row>) -> Section {
    Section { title: title.to_string(), rows: rows.into_iter().collect() }
}

fn list(items: impl Iterator<Item = impl ToString>) -> String {
    items.map(|item| item.to_string()).collect::<Vec<_>>().join(", ")
}
