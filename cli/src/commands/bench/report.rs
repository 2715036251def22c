//! Sums up the measurements of all callers of a benchmark, and formats them as text and as JSON.

use super::store::ConsistencyStats;
use crate::args::BenchArgs;
use crate::render::{Paint, Table, count, number_of, rate, span};
use fulcrum_api::wire::types::micros;
use fulcrum_lab::ycsb::{Histogram, KeyDistribution, OperationOutcome, WorkloadOperation};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::time::Duration;

/// The merged results of the callers.
#[derive(Default)]
pub(super) struct Measurements {
    /// The latencies of the successful operations.
    latencies: BTreeMap<WorkloadOperation, Histogram>,
    /// The number of failures, by operation and error code.
    errors: BTreeMap<(WorkloadOperation, &'static str), u64>,
    consistency: ConsistencyStats,
}

impl Measurements {
    /// Adds the results of one caller. Failed operations are only counted, so they do not distort the latencies.
    pub(super) fn add_caller(&mut self, outcomes: &BTreeMap<OperationOutcome, Histogram>, stats: &ConsistencyStats) {
        for (outcome, latencies) in outcomes {
            match outcome.error {
                None => self.latencies.entry(outcome.operation).or_default().merge(latencies),
                Some(code) => *self.errors.entry((outcome.operation, code)).or_default() += latencies.count(),
            }
        }
        self.consistency.merge(stats);
    }

    fn failures_of(&self, operation: WorkloadOperation) -> u64 {
        self.errors.iter().filter(|((failed, _), _)| *failed == operation).map(|(_, number)| number).sum()
    }
}

/// The measurements of all clients and the duration of the run.
pub(super) struct BenchReport {
    pub(super) measurements: Measurements,
    pub(super) took: Duration,
    pub(super) distribution: KeyDistribution,
}

/// The reported quantiles of the latencies, with their labels.
const QUANTILES: [(&str, f64); 4] = [("p50", 0.5), ("p90", 0.9), ("p99", 0.99), ("p99.9", 0.999)];

impl BenchReport {
    /// The number of successful operations.
    pub(super) fn answered(&self) -> u64 {
        self.measurements.latencies.values().map(Histogram::count).sum()
    }

    /// Formats the report for a terminal.
    pub(super) fn render(&self, args: &BenchArgs, paint: Paint) -> String {
        let mut text = self.heading(args, paint);
        text.push_str(&self.table(paint));
        text.push_str(&format!("\n{} operations/s over {}\n", rate(self.answered(), self.took), span(self.took)));

        // The remaining lines appear only if the run has something to report in them.
        let ConsistencyStats { staleness, reads_without_bound, conflicts } = &self.measurements.consistency;
        if staleness.count() > 0 {
            text.push_str(&format!(
                "staleness bounds of reads: {} (p50), {} (p99), {} (max); {} reads had no bound\n",
                span(staleness.at(0.5)),
                span(staleness.at(0.99)),
                span(staleness.max()),
                count(*reads_without_bound)
            ));
        }
        if *conflicts > 0 {
            text.push_str(&format!("{} read-modify-writes conflicted with another write\n", count(*conflicts)));
        }

        for ((operation, code), number) in &self.measurements.errors {
            text.push_str(&paint.yellow(&format!("{} {}: {code}\n", count(*number), operation.name())));
        }
        text
    }

    /// The first line, which repeats the parameters of the run.
    fn heading(&self, args: &BenchArgs, paint: Paint) -> String {
        let concurrency = match args.pipeline {
            Some(depth) => format!("{depth} operations in flight per client"),
            None => "one operation at a time".to_owned(),
        };
        let level = match args.read.level {
            Some(level) => level.to_string(),
            None => "at the default level".to_owned(),
        };

        format!(
            "{}: {}, {concurrency}, {} distribution over {}, values of {} bytes, reads {level}\n\n",
            paint.bold(&format!("YCSB {}", args.workload)),
            number_of(args.clients, "client"),
            self.distribution.name(),
            number_of(args.records, "record"),
            args.value_size,
        )
    }

    /// One row for each kind of operation that has succeeded at least once.
    fn table(&self, paint: Paint) -> String {
        let quantiles = QUANTILES.map(|(name, _)| name);
        let mut table =
            Table::new(&["operation"]).right(&["answered", "op/s"]).right(&quantiles).right(&["max", "failed"]);

        for (operation, latencies) in &self.measurements.latencies {
            let mut cells =
                vec![operation.name().to_owned(), count(latencies.count()), rate(latencies.count(), self.took)];
            cells.extend(QUANTILES.map(|(_, quantile)| span(latencies.at(quantile))));
            cells.push(span(latencies.max()));
            cells.push(count(self.measurements.failures_of(*operation)));
            table.row(cells);
        }
        table.render(paint)
    }

    /// Formats the report for scripts: the parameters of the run, followed by its results.
    pub(super) fn as_json(&self, args: &BenchArgs) -> Value {
        // A duration of 0 must not make a rate undefined, because JSON has no such number.
        let seconds = self.took.as_secs_f64();
        let per_second = |operations: u64| operations as f64 / seconds.max(f64::MIN_POSITIVE);

        let operations = self.measurements.latencies.iter().map(|(operation, latencies)| {
            json!({
                "operation": operation.name(),
                "answered": latencies.count(),
                "operations_per_second": per_second(latencies.count()),
                "latency_us": quantiles(latencies),
            })
        });
        let errors =
            self.measurements.errors.iter().map(
                |((operation, code), number)| json!({"operation": operation.name(), "code": code, "count": number}),
            );

        json!({
            "workload": args.workload.to_string(),
            "keyspace": args.keyspace,
            "distribution": self.distribution.name(),
            "clients": args.clients,
            "pipeline": args.pipeline,
            "records": args.records,
            "value_size": args.value_size,
            "level": args.read.level.map(|level| level.to_string()),
            "seed": args.seed,
            "seconds": seconds,
            "operations_per_second": per_second(self.answered()),
            "operations": operations.collect::<Vec<_>>(),
            "errors": errors.collect::<Vec<_>>(),
            "conflicts": self.measurements.consistency.conflicts,
            "proved_staleness_us": quantiles(&self.measurements.consistency.staleness),
            "reads_without_proof": self.measurements.consistency.reads_without_bound,
        })
    }
}

/// The count, the maximum and the [`QUANTILES`] of a histogram, in microseconds.
fn quantiles(latencies: &Histogram) -> Value {
    let mut object = json!({"max": micros(latencies.max()), "count": latencies.count()});
    for (name, quantile) in QUANTILES {
        object[name] = micros(latencies.at(quantile)).into();
    }
    object
}
