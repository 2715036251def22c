//! Results of the bank: a table, all measurements as JSON, and whether the guarantees were kept.

use super::clients::BankReport;
use super::faults::{BankIncidents, SettledBank};
use super::metrics::PHASES;
use crate::demo::judge::Check;
use crate::demo::series::Latencies;
use crate::render::{Align, Paint, Table, count, latency};
use fulcrum_checker::bank::Report;
use serde_json::{Value, json};
use std::time::Duration;

pub(in crate::demo) struct BankResults {
    pub(super) accounts: usize,
    pub(super) groups: usize,
    /// Sum of the initial balances.
    pub(super) total: u64,
    pub(super) took: Duration,
    pub(super) bank_report: BankReport,
    /// Number of statements (consistent reads of all accounts). `wrong_totals` counts the statements whose sum of
    /// balances is wrong.
    pub(super) totals: usize,
    pub(super) wrong_totals: usize,
    pub(super) report: Report,
    /// Descriptions of a sample of the violations.
    pub(super) shown: Vec<String>,
    pub(super) incidents: BankIncidents,
    pub(super) quiet: SettledBank,
}

impl BankResults {
    /// Returns the guarantees that the bank checks, as rows for the table of checks.
    pub(in crate::demo) fn checks(&self) -> [Check; 2] {
        let bank_report = &self.bank_report;
        let money = Check {
            name: "transfers are atomic",
            judged: format!(
                "{} statements, {} transfers",
                count(self.totals as u64),
                count(self.report.transfers as u64)
            ),
            violations: (self.report.violations.len() + self.report.more).max(self.wrong_totals),
            shown: self.shown.clone(),
            undecided: self.report.undecided.clone(),
        };
        let doubt = Check {
            name: "no transaction stays in doubt",
            judged: format!("{} transactions", count(bank_report.attempts)),
            violations: self.quiet.pending,
            shown: Vec::new(),
            undecided: Vec::new(),
        };
        [money, doubt]
    }

    pub(in crate::demo) fn table(&self, paint: Paint) -> String {
        let mut table =
            Table::new(&[("bank: a primary and the coordinator are killed", Align::Left), ("result", Align::Right)]);
        let [transfers, ..] = self.latencies();
        let wrong = match self.wrong_totals {
            0 => "0".to_owned(),
            wrong => paint.red(&count(wrong as u64)),
        };
        for (name, value) in [
            ("total balance of all accounts", count(self.total)),
            ("snapshots of all accounts during the transfers", count(self.totals as u64)),
            ("snapshots with a wrong total", wrong),
            ("committed transfers", count(transfers.count)),
            ("median latency of a transfer", latency(transfers.p50)),
            ("99th percentile of the latency", latency(transfers.p99)),
        ] {
            table.row([name.to_owned(), value]);
        }
        table.render(paint)
    }

    fn latencies(&self) -> [Latencies; 3] {
        let bank_report = &self.bank_report;
        [&bank_report.transfers, &bank_report.commits, &bank_report.statements]
            .map(|micros| Latencies::of(micros.clone()))
    }

    pub(in crate::demo) fn as_json(&self) -> Value {
        let bank_report = &self.bank_report;
        let us = |time: Duration| u64::try_from(time.as_micros()).unwrap_or(u64::MAX);
        let quantiles = |of: &Latencies| json!({"count": of.count, "p50": us(of.p50), "p99": us(of.p99)});
        let [transfers, commits, statements] = self.latencies().map(|of| quantiles(&of));
        let phases = &self.incidents.phases;
        let phase = |phase: &str| (phase.to_owned(), json!(phases.mean(phase).map(us)));
        json!({
            "accounts": self.accounts,
            "groups": self.groups,
            "seconds": self.took.as_secs_f64(),
            "transfer_us": transfers,
            "commit_us": commits,
            "statement_us": statements,
            "mean_phase_us": Value::Object(PHASES.map(phase).into_iter().collect()),
            "declined": bank_report.declined,
            "attempts": bank_report.attempts,
            "retries": bank_report.retries,
            "errors": bank_report.errors,
            "looked_up": bank_report.looked_up,
            "unknown": bank_report.unknown,
            "statements": self.totals,
            "wrong_totals": self.wrong_totals,
            "crashed_primary": {"node": self.incidents.node.0, "groups": self.incidents.led},
            "in_doubt": {
                "most": self.incidents.in_doubt.most,
                "oldest_ms": us(self.incidents.in_doubt.oldest) / 1_000,
                "pending_at_end": self.quiet.pending,
                "quiet_after_ms": us(self.quiet.took) / 1_000,
            },
        })
    }
}

#[cfg(test)]
impl BankResults {
    /// Returns sample results without violations, for tests. `size` determines the number of accounts and the
    /// latencies.
    pub(in crate::demo) fn sample(size: u64) -> Self {
        BankResults {
            accounts: size as usize,
            groups: 2,
            total: size,
            took: Duration::from_secs(1),
            bank_report: BankReport {
                transfers: vec![3 * size, size, 2 * size],
                retries: [("conflict", 2)].into(),
                ..BankReport::default()
            },
            totals: size as usize,
            wrong_totals: 0,
            report: Report::default(),
            shown: Vec::new(),
            incidents: BankIncidents {
                node: fulcrum_types::NodeId(1),
                led: 2,
                in_doubt: super::faults::InDoubtStatistics::default(),
                phases: super::metrics::CommitPhases::default(),
            },
            quiet: SettledBank { pending: 0, took: Duration::from_millis(7) },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bank() -> BankResults {
        BankResults::sample(1_000)
    }

    fn kept(bank: &BankResults) -> [bool; 2] {
        bank.checks().map(|check| check.holds())
    }

    #[test]
    fn wrong_totals_and_transactions_in_doubt_are_violations() {
        assert_eq!(kept(&bank()), [true, true]);
        let mut wrong = bank();
        wrong.wrong_totals = 1;
        assert_eq!(kept(&wrong), [false, true]);
        let mut undecided = bank();
        undecided.report.undecided.push("statement #3".to_owned());
        assert_eq!(kept(&undecided), [false, true]);
        let mut pending = bank();
        pending.quiet.pending = 1;
        assert_eq!(kept(&pending), [true, false]);
    }

    #[test]
    fn results_are_available_as_text_and_json() {
        let json = bank().as_json();
        assert_eq!((&json["transfer_us"]["p50"], &json["retries"]["conflict"]), (&json!(2_000), &json!(2)));
        assert_eq!(json["in_doubt"]["quiet_after_ms"], 7);
        let shown = bank().table(Paint::plain());
        assert!(shown.contains("2.00 ms") && shown.contains("1,000"), "{shown}");
    }
}
