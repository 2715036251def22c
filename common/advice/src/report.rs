//! Puts an advice into words and tables: the measurements, a table per primary zone, a summary, and the verdict.

use crate::choices::{Advice, Choice};
use crate::faults::{CutOff, Writes};
use crate::observations::Request;
use crate::table::{Cell, MODES, ModeTable, Row, Section, time};
use serde::Serialize;
use std::collections::BTreeSet;

/// A list of the verdict names at most this many choices. The summary shows all of them.
const LISTED_MAX: usize = 4;
const NOTES: [&str; 3] = [
    "Times are predicted. The present choice has its measured times in parentheses.",
    "visibility delay: from the acknowledgement of a write until a replica serves it.",
    "failover: writes pause until another replica is the primary.",
];

/// An advice as people read it.
#[derive(Clone, Debug, Serialize)]
pub struct Report {
    /// The measurements or the obstacle, and the warnings.
    pub facts: Vec<String>,
    /// The predictions.
    pub tables: Vec<ModeTable>,
    /// The recommendation.
    pub verdict: Vec<Statement>,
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
        let mut report = Report { facts: Vec::new(), tables: Vec::new(), verdict: Vec::new() };
        report.facts.extend(self.obstacle.iter().map(|why| format!("No advice for '{}'. {why}", self.keyspace)));
        if let Some(present) = self.present() {
            report.facts = self.facts(present);
            report.tables = self.tables(present);
            report.verdict = self.verdict(present);
        }
        report.facts.extend(self.warnings.iter().cloned());
        report
    }

    /// Compares the present choice, in the first column, with the one that an alter makes.
    #[must_use]
    pub fn comparison(&self, planned: &Choice) -> Option<ModeTable> {
        let present = self.present()?;
        let caption = format!("change {} to {}", name(present), name(planned));
        let mut table = self.table(caption, &[present, planned]);
        let average =
            format!("The average request takes {} ms instead of {}.", time(planned.mean_ms), time(present.mean_ms));
        table.notes = vec![NOTES[0].to_owned(), average];
        Some(table)
    }

    fn facts(&self, present: &Choice) -> Vec<String> {
        let round_trips = list(self.round_trips_ms.iter().map(|(pair, ms)| format!("{pair}: {}", time(*ms))));
        let fsyncs = list(self.fsync_ms.iter().map(|(zone, ms)| format!("{zone}: {ms:.1}")));
        let mut facts = vec![
            format!("Keyspace '{}' is {}.", self.keyspace, name(present)),
            format!("Round trips in ms: {round_trips}. Fsyncs in ms: {fsyncs}."),
        ];
        for (zone, demands) in self.traffic.iter().filter(|(_, demands)| !demands.is_empty()) {
            let rates = demands.iter().map(|(request, demand)| format!("{:.1} {request}s", demand.per_second));
            facts.push(format!("Per second from {zone}: {}.", list(rates)));
        }
        facts
    }

    /// The table of the present primary zone, what differs in each other zone, and the summary.
    fn tables(&self, present: &Choice) -> Vec<ModeTable> {
        let columns = |zone| MODES.iter().filter_map(|mode| self.choice(*mode, zone)).collect::<Vec<_>>();
        let ordered = self.choices.iter().filter(|choice| choice.mode.is_ordered());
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

        let summary = |title: &str, ms: fn(&Choice) -> f64| {
            let row = |zone: &Option<&str>| {
                let cell = |column: &Choice| Cell::time(self.choice(column.mode, *zone).map(ms), None);
                Row::of(primaries(*zone), &columns(present_zone), cell)
            };
            section(title, zones.iter().map(row))
        };
        let mut sections = vec![summary("average request, ms", |choice| choice.mean_ms)];
        if self.within_ms.is_some() {
            sections.push(summary("slowest request, ms", |choice| choice.slowest_ms));
        }
        let notes = vec!["A change to or from leaderless needs a new keyspace.".to_owned()];
        tables.push(ModeTable {
            caption: "Summary for this traffic".to_owned(),
            present: None,
            sections,
            notes,
            ..first
        });
        tables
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
        ModeTable { caption, modes, present, sections, notes: Vec::new() }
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
        section(format!("median ms from {zone}"), Request::ALL.map(row))
    }

    fn verdict(&self, present: &Choice) -> Vec<Statement> {
        let now = time(present.mean_ms);
        let heading = if self.faster.is_empty() {
            format!("Keep {}. No alter is clearly faster with the same guarantees.", name(present))
        } else {
            format!("The average request takes {now} ms. Faster with the same guarantees, best first:")
        };
        let mut verdict = vec![heading.into()];
        verdict.extend(self.statements(&self.faster, |choice| format!("{} ms", time(choice.mean_ms))));

        let Some(target) = self.within_ms else { return verdict };
        let heading = if self.within.is_empty() {
            let best = time(self.choices.iter().map(|choice| choice.slowest_ms).fold(f64::INFINITY, f64::min));
            format!("No choice keeps every median within {target} ms. The closest needs {best} ms.")
        } else {
            format!("The strongest choices that keep every median within {target} ms:")
        };
        verdict.push(heading.into());
        verdict.extend(self.statements(&self.within, |choice| format!("up to {} ms", time(choice.slowest_ms))));
        verdict
    }

    fn statements(&self, indices: &[usize], latency: impl Fn(&Choice) -> String) -> Vec<Statement> {
        let mut statements = Vec::new();
        for (rank, choice) in (1..=LISTED_MAX).zip(indices.iter().filter_map(|index| self.choices.get(*index))) {
            let text = format!("{rank}. {}: {}.{}", name(choice), latency(choice), remarks(choice));
            statements.push(Statement { text, command: choice.command.clone() });
        }
        if indices.len() > LISTED_MAX {
            statements.push(format!("The summary shows {} more.", indices.len() - LISTED_MAX).into());
        }
        statements
    }
}

/// Compares two rows without their measured times.
fn predicts_the_same(one: &Row, other: &Row) -> bool {
    let prediction = |cell: &Cell| cell.ms.map_or_else(|| cell.text.clone(), time);
    one.label == other.label && one.cells.iter().map(prediction).eq(other.cells.iter().map(prediction))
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

/// What an operator must know before making a choice.
fn remarks(choice: &Choice) -> String {
    let mut text = String::new();
    if !choice.lacks.is_empty() {
        text += &format!(" It lacks {}, which clients use.", list(choice.lacks.iter()));
    }
    if choice.loses_writes_with_zone {
        text += " It can lose acknowledged writes.";
    }
    if choice.is_present {
        text += " This is the present choice.";
    } else if choice.command.is_none() {
        text += " It needs a new keyspace.";
    }
    text
}

fn name(choice: &Choice) -> String {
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
