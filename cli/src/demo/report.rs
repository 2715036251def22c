//! Formats the results of the demo as text: the verdict, then a table for each question that the demo answers. No line
//! is wider than [`COLUMNS`].

use super::outcome::{DemoResults, ResultRow};
use super::phases::PHASES;
use super::plan::{AFTERMATH, MODES, SLOW, keyspace_of};
use super::story::COLUMNS;
use crate::render::{Align, Paint, Table, count, latency, percent, span, wrap};
use fulcrum_types::{Level, Mode};

/// What happens in each failover phase, in the order of [`PHASES`].
const PHASE_TEXTS: [&str; 4] = [
    "detect: a backup may campaign",
    "fence: it wins the next epoch",
    "catch up: inherited log entries are committed",
    "first acknowledgement of a client's write",
];

impl DemoResults {
    /// Formats the results. `verbose` adds the failover phases and every check.
    pub(super) fn report(&self, paint: Paint, verbose: bool) -> String {
        let mut parts = vec![
            self.verdict(paint),
            self.crash(paint),
            self.latencies(paint),
            self.staleness(paint),
            self.bank.table(paint),
        ];
        if verbose {
            parts.extend([self.phases(paint), self.checks(paint)]);
        }
        let more = "Use -v to add every check and the failover phases, or -o json for all values.";
        parts.push(note(paint, more));
        let parts: Vec<&str> = parts.iter().map(|part| part.trim_end()).collect();
        parts.join("\n\n")
    }

    fn verdict(&self, paint: Paint) -> String {
        let problems = self.problems();
        if problems.is_empty() {
            let text = format!("All guarantees were kept ({} checks).", self.all_checks().len());
            return paint.green(&text);
        }
        let mut text = paint.red("A guarantee was broken or could not be checked:");
        for line in problems.iter().flat_map(|problem| problem.lines()) {
            text.push('\n');
            text.push_str(&wrap(&format!("  {line}"), COLUMNS, 4));
        }
        text.push_str(&format!("\nRepeat the demo with the same load: fulcrum demo --seed {}", self.seed));
        text
    }

    /// Shows, for each keyspace, the impact of the node crash during the metadata store outage.
    fn crash(&self, paint: Paint) -> String {
        let mut table = by_mode("crash while the metadata store is down");
        let judged = |mode: Mode| self.judged.iter().find(|judged| judged.mode == mode);
        let lost = |mode| judged(mode).map_or(0, |judged| judged.lost.values().sum::<usize>());
        add_row(&mut table, "acknowledged writes that were lost", |mode| count(lost(mode) as u64));
        add_row(&mut table, "a loss certificate lists each of them", |mode| {
            match judged(mode).is_some_and(|judged| judged.certificates_match) {
                true if lost(mode) == 0 => "-".to_owned(),
                true => "yes".to_owned(),
                false => paint.red("NO"),
            }
        });
        add_row(&mut table, "shard groups that lost their primary", |mode| {
            count(self.groups_led(keyspace_of(mode)) as u64)
        });
        add_row(&mut table, "time until all acknowledge writes again", |mode| {
            let times = self.recoveries(keyspace_of(mode));
            times.last().map_or("-".to_owned(), |longest| span(*longest))
        });
        let outage = format!(
            "The metadata store was down for {}. Only raft elects a primary without it.",
            span(self.incident.outage)
        );
        let notes = [
            outage.as_str(),
            "sync: the primary acknowledges writes that are durable on all in-sync replicas",
            "async: the primary acknowledges writes that are durable on its own disk",
            "raft: the primary acknowledges writes that are durable on a majority",
        ];
        table.render(paint) + &notes.map(|text| note(paint, text)).join("\n")
    }

    fn latencies(&self, paint: Paint) -> String {
        let columns = ["read p50", "p99", "write p50", "p99", "available"];
        let table = self.by_series(&columns, |row| {
            let (reads, writes) = (&row.seen.reads, &row.seen.writes);
            let times = [reads.p50, reads.p99, writes.p50, writes.p99].map(latency);
            times.into_iter().chain([percent(row.seen.available_after)]).collect()
        });
        let notes = [
            "p50, p99: median and 99th percentile of the latency during the whole load".to_owned(),
            format!(
                "available: share of the clients' time in the {} s after the crash; failed operations and those \
                 slower than {} count as downtime",
                AFTERMATH.as_secs(),
                span(SLOW)
            ),
        ];
        table.render(paint) + &notes.map(|text| note(paint, &text)).join("\n")
    }

    fn staleness(&self, paint: Paint) -> String {
        let columns = ["stale reads", "stale max", "proved p50", "proved max"];
        let table = self.by_series(&columns, |row| {
            let served = &row.served;
            let proved = |bound| {
                if served.bounded == 0 { "-".to_owned() } else { latency(bound) }
            };
            vec![count(served.stale as u64), latency(served.max), proved(served.bound_p50), proved(served.bound_max)]
        });
        let notes = [
            "stale reads: reads that missed a write acknowledged before they began",
            "stale max: longest time between that acknowledgement and the read",
            "proved: upper bound of the staleness, from the receipts of the reads",
        ];
        table.render(paint) + &notes.map(|text| note(paint, text)).join("\n")
    }

    /// Creates a table with a row for each mode and read level.
    fn by_series(&self, columns: &[&str], cells: impl Fn(&ResultRow) -> Vec<String>) -> Table {
        let names = [("mode", Align::Left), ("reads at", Align::Left)];
        let values = columns.iter().map(|name| (*name, Align::Right));
        let mut table = Table::new(&names.into_iter().chain(values).collect::<Vec<_>>());
        for row in &self.lines {
            let series = row.seen.series;
            let names = [series.mode.to_string(), level_name(series.level)];
            table.row(names.into_iter().chain(cells(row)));
        }
        table
    }

    fn phases(&self, paint: Paint) -> String {
        let mut table = by_mode("mean time of the failover phases");
        for (phase, text) in PHASES.into_iter().zip(PHASE_TEXTS) {
            add_row(&mut table, text, |mode| {
                let mean = self.after.mean_since(&self.before, keyspace_of(mode), phase);
                mean.map_or("-".to_owned(), |(mean, _)| span(mean))
            });
        }
        table.render(paint)
    }

    fn checks(&self, paint: Paint) -> String {
        let mut lines = vec![paint.bold("checks")];
        for (keyspace, check) in self.all_checks() {
            let verdict = match (check.violations, check.undecided.len()) {
                (0, 0) => paint.green("kept"),
                (0, _) => paint.yellow("undecided"),
                _ => paint.red("BROKEN"),
            };
            let text = format!("{verdict}  {keyspace}: {} ({})", check.name, check.judged);
            lines.push(wrap(&text, COLUMNS, 6));
        }
        lines.join("\n")
    }
}

/// Creates a table with one column per mode. `title` heads the first column, which holds the row labels.
fn by_mode(title: &str) -> Table {
    let modes = MODES.map(|mode| (mode.name(), Align::Right));
    Table::new(&[&[(title, Align::Left)][..], &modes[..]].concat())
}

fn add_row(table: &mut Table, name: &str, value: impl Fn(Mode) -> String) {
    table.row(std::iter::once(name.to_owned()).chain(MODES.map(value)));
}

fn note(paint: Paint, text: &str) -> String {
    let wrapped = wrap(text, COLUMNS, 2);
    let lines: Vec<String> = wrapped.lines().map(|line| paint.dim(line)).collect();
    lines.join("\n")
}

fn level_name(level: Level) -> String {
    match level {
        Level::Bounded(bound) => format!("bounded {}", span(bound)),
        other => other.name().to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::super::bank::BankResults;
    use super::super::incident::{Incident, RecoveredCluster};
    use super::super::judge::{Check, KeyspaceChecks};
    use super::super::phases::FailoverPhases;
    use super::super::plan::all_series;
    use super::super::series::{Latencies, SeriesResults, Window};
    use super::*;
    use crate::render::width;
    use fulcrum_checker::staleness::Served;
    use fulcrum_client::{ClusterStatus, FailoverReport};
    use fulcrum_types::{ClientId, GroupId, MapVersion, NodeId};
    use std::collections::BTreeMap;
    use std::time::Duration;

    /// A value larger than any that the demo can measure, to test the widest possible tables.
    const LARGE: usize = 999_999_999;
    const LONG: Duration = Duration::from_secs(9_999);

    fn row(series: super::super::plan::Series) -> ResultRow {
        let latencies = || Latencies { count: LARGE as u64, p50: LONG, p99: LONG };
        ResultRow {
            seen: SeriesResults {
                series,
                clients: LARGE,
                answered: LARGE as u64,
                reads: latencies(),
                writes: latencies(),
                available: 0.999_9,
                available_after: 0.999_9,
                errors: BTreeMap::new(),
            },
            served: Served {
                reads: LARGE,
                stale: LARGE,
                bounded: LARGE,
                p50: LONG,
                p99: LONG,
                max: LONG,
                bound_p50: LONG,
                bound_max: LONG,
            },
            lost: LARGE,
        }
    }

    fn judged(mode: Mode, violations: usize) -> KeyspaceChecks {
        let check = Check {
            name: "no acknowledged write is lost",
            judged: "999,999,999 sessions, 999,999,999 reads, 999,999,999 writes".to_owned(),
            violations,
            shown: vec!["a long explanation ".repeat(20) + "\n  #1 " + &"an operation ".repeat(20); violations],
            undecided: Vec::new(),
        };
        KeyspaceChecks {
            mode,
            checks: vec![check],
            served: BTreeMap::new(),
            lost: [(ClientId(1), LARGE)].into(),
            certificates_match: violations == 0,
            certified_lost: LARGE as u64,
            never_acknowledged: LARGE as u64,
        }
    }

    fn phases() -> FailoverPhases {
        let mut phases = FailoverPhases::default();
        for (keyspace, phase) in MODES.into_iter().flat_map(|mode| PHASES.map(|phase| (keyspace_of(mode), phase))) {
            for (kind, value) in [("sum", LONG.as_secs()), ("count", 1)] {
                let labels = format!("keyspace=\"{keyspace}\",phase=\"{phase}\"");
                let line = format!("fulcrum_shard_node_failover_phase_seconds_{kind}{{{labels}}} {value}");
                phases.take(NodeId(1), &line);
            }
        }
        phases
    }

    fn results(violations: usize) -> DemoResults {
        let groups = || MODES.into_iter().zip(1..);
        DemoResults {
            seed: u64::MAX,
            nodes: 9,
            records: LARGE,
            run: Window { from: 0, to: 1 },
            lines: all_series().into_iter().map(row).collect(),
            judged: MODES.map(|mode| judged(mode, violations)).into(),
            incident: Incident {
                victim: NodeId(LARGE as u64),
                crashed_at: 0,
                led: groups().map(|(mode, id)| (GroupId(id), keyspace_of(mode).to_owned())).collect(),
                outage: LONG,
                restarted_at: None,
            },
            recovered: groups().map(|(_, id)| (GroupId(id), Some(LONG))).collect(),
            before: FailoverPhases::default(),
            after: phases(),
            healed: RecoveredCluster {
                status: ClusterStatus {
                    cluster_id: String::new(),
                    map_version: MapVersion(1),
                    nodes: Vec::new(),
                    groups: Vec::new(),
                    placement: None,
                    metadata_rollback: None,
                    unreadable_keyspaces: Vec::new(),
                },
                report: FailoverReport { certificates: Vec::new(), unreachable: Vec::new() },
                missing: None,
                took: LONG,
            },
            bank: BankResults::sample(LARGE as u64),
        }
    }

    #[test]
    fn no_line_is_wider_than_80_columns() {
        for (violations, verbose) in [(0, false), (0, true), (3, false), (3, true)] {
            for paint in [Paint::plain(), Paint::colour()] {
                let text = results(violations).report(paint, verbose);
                let wide: Vec<&str> = text.lines().filter(|line| width(line) > 80).collect();
                assert!(wide.is_empty(), "{}", wide.join("\n"));
            }
        }
    }

    #[test]
    fn the_verdict_comes_first() {
        let text = results(0).report(Paint::plain(), false);
        assert!(text.starts_with("All guarantees were kept (5 checks)."), "{text}");
        assert!(!text.contains("mean time"), "{text}");
        let text = results(1).report(Paint::plain(), true);
        assert!(text.starts_with("A guarantee was broken"), "{text}");
        assert!(text.contains("mean time") && text.contains("BROKEN"), "{text}");
    }
}
