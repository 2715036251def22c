//! Formats the results of the demo as text: the verdict, then a table for each question that the demo answers. No line
//! is wider than [`COLUMNS`].

use super::results::{DemoResults, KeyspaceResults, PHASES, scope};
use super::series::{AFTER_CRASH, SLOW, SeriesResults};
use super::story::{COLUMNS, Story};
use fulcrum_terminal::{Paint, Table, count, latency, percent, span, wrap};
use fulcrum_types::Level;

impl DemoResults {
    /// Formats the results. A verbose `story` adds the failover phases and every check.
    #[must_use]
    pub fn report(&self, story: Story) -> String {
        let paint = story.paint;
        let mut parts = vec![
            self.verdict(paint),
            self.crash(paint),
            self.latencies(paint),
            self.staleness(paint),
            self.bank(paint),
        ];
        if story.verbose {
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
            let text = format!("All guarantees were kept ({} checks).", self.all_checks().count());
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
        let mut table = self.by_mode("crash while the metadata store is down");
        self.add_row(&mut table, "acknowledged writes that were lost", |one| count(one.judged.lost.len() as u64));
        self.add_row(&mut table, "a loss certificate lists each of them", |one| {
            if !one.judged.certificates_match {
                paint.red("NO")
            } else if one.judged.lost.is_empty() {
                "-".to_owned()
            } else {
                "yes".to_owned()
            }
        });
        self.add_row(&mut table, "shard groups that lost their primary", |one| count(one.groups as u64));
        self.add_row(&mut table, "time until all acknowledge writes again", |one| {
            one.recoveries.last().map_or("-".to_owned(), |longest| span(*longest))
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
            let times = [row.reads.p50, row.reads.p99, row.writes.p50, row.writes.p99].map(latency);
            times.into_iter().chain([percent(row.available_after_crash)]).collect()
        });
        let notes = [
            "p50, p99: median and 99th percentile of the latency during the whole load".to_owned(),
            format!(
                "available: share of the clients' time in the {} s after the crash; failed operations and those \
                 slower than {} count as downtime",
                AFTER_CRASH.as_secs(),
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
    fn by_series(&self, columns: &[&str], cells: impl Fn(&SeriesResults) -> Vec<String>) -> Table {
        let mut table = Table::new(&["mode", "reads at"]).right(columns);
        for row in &self.series {
            let names = [row.series.mode.to_string(), level_name(row.series.level)];
            table.row(names.into_iter().chain(cells(row)));
        }
        table
    }

    fn bank(&self, paint: Paint) -> String {
        let bank = &self.bank;
        let title = "bank: a primary and the coordinator are killed";
        let mut table = Table::new(&[title]).right(&["result"]);
        let wrong = count(bank.wrong_totals as u64);
        for (name, value) in [
            ("total balance of all accounts", count(bank.total)),
            ("snapshots of all accounts during the transfers", count(bank.statements as u64)),
            ("snapshots with a wrong total", if bank.wrong_totals == 0 { wrong } else { paint.red(&wrong) }),
            ("committed transfers", count(bank.transfers.count)),
            ("median latency of a transfer", latency(bank.transfers.p50)),
            ("99th percentile of the latency", latency(bank.transfers.p99)),
        ] {
            table.row([name.to_owned(), value]);
        }
        table.render(paint)
    }

    fn phases(&self, paint: Paint) -> String {
        let mut table = self.by_mode("mean time of the failover phases");
        for (place, (_, text)) in PHASES.into_iter().enumerate() {
            self.add_row(&mut table, text, |one| one.phases[place].map_or("-".to_owned(), span));
        }
        table.render(paint)
    }

    fn checks(&self, paint: Paint) -> String {
        let mut lines = vec![paint.bold("checks")];
        for (keyspace, check) in self.all_checks() {
            let verdict = match (check.violations, check.undecided) {
                (0, 0) => paint.green("kept"),
                (0, _) => paint.yellow("undecided"),
                _ => paint.red("BROKEN"),
            };
            let text = format!("{verdict}  {keyspace}: {} ({})", check.name, scope(check));
            lines.push(wrap(&text, COLUMNS, 6));
        }
        lines.join("\n")
    }

    /// Creates a table with one column per mode. `title` heads the first column, which holds the row labels.
    fn by_mode(&self, title: &str) -> Table {
        self.keyspaces.iter().fold(Table::new(&[title]), |table, keyspace| table.right(&[keyspace.mode.name()]))
    }

    fn add_row(&self, table: &mut Table, name: &str, value: impl Fn(&KeyspaceResults) -> String) {
        table.row(std::iter::once(name.to_owned()).chain(self.keyspaces.iter().map(value)));
    }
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
    use super::super::MODES;
    use super::super::bank::BankResults;
    use super::super::incident::Incident;
    use super::super::series::{Latencies, Series, all_series};
    use super::*;
    use crate::recorded::ClientRecords;
    use crate::recorded::judge::{Check, KeyspaceChecks};
    use fulcrum_checker::staleness::Served;
    use fulcrum_terminal::width;
    use fulcrum_types::{ClientId, GroupId};
    use std::time::Duration;

    /// Values larger than any that the demo can measure, to test the widest possible tables.
    const LARGE: usize = 999_999_999;
    const LONG: Duration = Duration::from_secs(9_999);
    const LATENCIES: Latencies = Latencies { count: LARGE as u64, p50: LONG, p99: LONG };

    fn row(series: Series) -> SeriesResults {
        let mut row = SeriesResults::of(series, 1, &ClientRecords::default(), &Incident::default());
        (row.reads, row.writes, row.available_after_crash) = (LATENCIES, LATENCIES, 0.999_9);
        row.served = Served { stale: LARGE, bounded: 1, max: LONG, bound_p50: LONG, bound_max: LONG, ..row.served };
        row
    }

    fn results(violations: usize) -> DemoResults {
        let description = "a long explanation ".repeat(20) + "\n  #1 " + &"an operation ".repeat(20);
        let passed =
            Check::new("no acknowledged write is lost", LARGE, "sessions, 999,999,999 reads, 999,999,999 writes");
        let keyspace = |mode| KeyspaceResults {
            mode,
            judged: KeyspaceChecks {
                checks: vec![passed.clone().with_violations(vec![description.clone(); violations].into_iter())],
                lost: vec![ClientId(1); 100_000],
                certificates_match: violations == 0,
                ..KeyspaceChecks::default()
            },
            groups: LARGE,
            recoveries: vec![LONG],
            phases: [Some(LONG); 4],
            certified_lost: 0,
            never_acknowledged: 0,
        };
        DemoResults {
            seed: u64::MAX,
            nodes: 9,
            records: LARGE,
            series: all_series().into_iter().map(row).collect(),
            keyspaces: MODES.map(keyspace).into(),
            incident: Incident { outage: LONG, ..Incident::default() },
            recovered_after: LONG,
            not_recovered: None,
            bank: BankResults {
                total: LARGE as u64,
                statements: LARGE,
                wrong_totals: violations,
                transfers: LATENCIES,
                checks: [passed.clone(), passed],
                json: serde_json::Value::Null,
            },
        }
    }

    fn report(results: &DemoResults, paint: Paint, verbose: bool) -> String {
        let mut story = Story::new(false, verbose);
        story.paint = paint;
        results.report(story)
    }

    #[test]
    fn no_line_is_wider_than_80_columns() {
        for (violations, verbose) in [(0, false), (0, true), (3, false), (3, true)] {
            for paint in [Paint::plain(), Paint::colour()] {
                let text = report(&results(violations), paint, verbose);
                let wide: Vec<&str> = text.lines().filter(|line| width(line) > 80).collect();
                assert!(wide.is_empty(), "{}", wide.join("\n"));
            }
        }
    }

    #[test]
    fn the_verdict_comes_first() {
        let text = report(&results(0), Paint::plain(), false);
        assert!(text.starts_with("All guarantees were kept (5 checks)."), "{text}");
        assert!(!text.contains("mean time"), "{text}");
        let text = report(&results(1), Paint::plain(), true);
        assert!(text.starts_with("A guarantee was broken"), "{text}");
        assert!(text.contains("mean time") && text.contains("BROKEN"), "{text}");
    }

    #[test]
    fn an_undecided_check_and_a_missing_recovery_fail_the_demo() {
        let damages: [fn(&mut DemoResults); 4] = [
            |results| results.bank.checks[0].undecided = 1,
            |results| results.bank.checks[1].violations = 1,
            |results| results.not_recovered = Some("no primary".to_owned()),
            |results| results.incident.crash.led = [(GroupId(1), "demo-sync".to_owned())].into(),
        ];
        for damage in damages {
            let mut results = results(0);
            assert_eq!(results.as_json()["holds"], true);
            damage(&mut results);
            assert_eq!(results.as_json()["holds"], false);
        }
    }
}
