//! Runs many seeds on several threads and summarises the results.

use super::client::Tally;
use super::faults::Fault;
use super::record::{Counts, VOTING_EVENTS};
use super::run::SeedReport;
use super::time::{SEC, Time};
use super::transactions::rows::ROWS;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::mpsc;
use std::thread;

/// Calls `one` for each seed and passes the reports to `take`, until `take` returns false.
pub fn each<T: Send>(seeds: &[u64], threads: usize, one: impl Fn(u64) -> T + Sync, mut take: impl FnMut(T) -> bool) {
    let next = AtomicUsize::new(0);
    let stop = AtomicBool::new(false);
    let (sender, reports) = mpsc::sync_channel(threads * 2);
    thread::scope(|scope| {
        for _ in 0..threads.max(1) {
            let (sender, next, stop, one) = (sender.clone(), &next, &stop, &one);
            scope.spawn(move || {
                while let Some(seed) = seeds.get(next.fetch_add(1, Ordering::Relaxed)) {
                    if stop.load(Ordering::Relaxed) || sender.send(one(*seed)).is_err() {
                        return;
                    }
                }
            });
        }
        drop(sender);
        for report in reports {
            if !stop.load(Ordering::Relaxed) && !take(report) {
                stop.store(true, Ordering::Relaxed);
            }
        }
    });
}

/// The summary of many runs.
#[derive(Debug, Default)]
pub struct Summary {
    /// Number of seeds.
    pub seeds: u64,
    /// Simulated time.
    pub simulated: Time,
    /// Client operations by outcome.
    pub tally: Tally,
    /// Acknowledged writes that were lost in `async`. Loss certificates list all of them.
    pub lost: u64,
    /// Faults that took effect.
    pub faults: BTreeMap<Fault, u64>,
    /// States of the nodes when they crashed.
    pub crash_points: Counts,
    /// How often each rare code path or situation was reached, by name.
    pub reached: Counts,
    /// Event counts of voting groups, keyed by the names in [`VOTING_EVENTS`].
    pub voting: Counts,
    /// How often each transaction crash point was hit. The keys are the rows of the crash table in
    /// `docs/design/transactions.md`.
    pub rows: Counts,
    /// The effects that coordinators were about to execute when they crashed.
    pub died_before: Counts,
    /// Reports of failed seeds.
    pub failed: Vec<SeedReport>,
}

impl Summary {
    /// Adds a report.
    pub fn add(&mut self, report: SeedReport) {
        self.seeds += 1;
        self.simulated += report.simulated;
        self.lost += report.lost;
        self.tally.ok += report.tally.ok;
        self.tally.failed += report.tally.failed;
        self.tally.unknown += report.tally.unknown;
        for (fault, count) in &report.record.faults {
            *self.faults.entry(*fault).or_default() += count;
        }
        let counts = [
            (&report.record.crash_points, &mut self.crash_points),
            (&report.record.reached, &mut self.reached),
            (&report.record.voting, &mut self.voting),
            (&report.record.rows, &mut self.rows),
            (&report.record.died_before, &mut self.died_before),
        ];
        for (from, into) in counts {
            for (what, count) in from {
                *into.entry(what).or_default() += count;
            }
        }
        if report.failure.is_some() {
            self.failed.push(report);
        }
    }

    /// Returns the summary as text, with one fact per line.
    #[must_use]
    pub fn lines(&self) -> Vec<String> {
        let hours = self.simulated as f64 / (3_600 * SEC) as f64;
        let Tally { ok, failed, unknown } = self.tally;
        let mut lines = vec![
            format!("{} seeds, {hours:.2} simulated hours", self.seeds),
            format!("operations: {ok} succeeded, {failed} failed, {unknown} unknown"),
            format!("acknowledged writes lost in async keyspaces, all certified: {}", self.lost),
        ];
        lines.push(format!("faults: {}", join(&self.faults)));
        lines.push(format!("nodes crashed: {}", join(&self.crash_points)));
        lines.push(format!("rare events: {}", join(&self.reached)));
        if !self.voting.is_empty() {
            let count = |event: &&str| format!("{event} {}", self.voting.get(event).unwrap_or(&0));
            let counts: Vec<String> = VOTING_EVENTS.iter().map(count).collect();
            lines.push(format!("voting groups: {}", counts.join(", ")));
        }
        if !self.rows.is_empty() {
            let hit = |row: &&str| format!("{row} {}", self.rows.get(row).unwrap_or(&0));
            let rows: Vec<String> = ROWS.iter().map(hit).collect();
            lines.push(format!("crash points of transactions: {}", rows.join("; ")));
            lines.push(format!("coordinators crashed before: {}", join(&self.died_before)));
        }
        lines
    }
}

fn join<K: std::fmt::Display>(counts: &BTreeMap<K, u64>) -> String {
    let parts: Vec<String> = counts.iter().map(|(what, count)| format!("{what} {count}")).collect();
    if parts.is_empty() { "none".into() } else { parts.join(", ") }
}
