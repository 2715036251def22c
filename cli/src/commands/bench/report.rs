//! Text and JSON output of a benchmark.

use super::worker::{Latency, Measurements};
use crate::args::BenchArgs;
use crate::render::{Paint, Table, count, latency, number_of, rate, span};
use fulcrum_api::wire::types::micros;
use fulcrum_lab::ycsb::KeyDistribution;
use serde_json::{Value, json};
use std::time::Duration;

/// The measurements of all clients and the duration of the run.
pub(super) struct BenchReport {
    pub(super) measurements: Measurements,
    pub(super) took: Duration,
    pub(super) choice: KeyDistribution,
}

const QUANTILES: [(&str, f64); 4] = [("p50", 0.5), ("p90", 0.9), ("p99", 0.99), ("p99.9", 0.999)];

impl BenchReport {
    pub(super) fn answered(&self) -> u64 {
        self.measurements.operations()
    }

    pub(super) fn render(&self, args: &BenchArgs, paint: Paint) -> String {
        let how = args
            .pipeline
            .map_or("one operation at a time".to_owned(), |depth| format!("{depth} operations in flight per client"));
        let mut text = format!(
            "{}: {}, {how}, {} distribution over {}, values of {} bytes, reads {}\n\n",
            paint.bold(&format!("YCSB {}", args.workload)),
            number_of(args.clients, "client"),
            self.choice.name(),
            number_of(args.records, "record"),
            args.value_size,
            args.read.level.map_or("at the default level".to_owned(), |level| level.to_string()),
        );
        text.push_str(&self.table(paint));
        let total = rate(self.answered(), self.took);
        text.push_str(&format!("\n{total} operations/s over {}\n", span(self.took)));
        if self.measurements.staleness.count() > 0 {
            let bounds = &self.measurements.staleness;
            text.push_str(&format!(
                "staleness bounds of reads: {} (p50), {} (p99), {} (max); {} reads had no bound\n",
                latency(bounds.at(0.5)),
                latency(bounds.at(0.99)),
                latency(bounds.max()),
                count(self.measurements.unproved)
            ));
        }
        if self.measurements.conflicts > 0 {
            text.push_str(&format!(
                "{} read-modify-writes conflicted with another write\n",
                count(self.measurements.conflicts)
            ));
        }
        for ((step, code), number) in &self.measurements.errors {
            text.push_str(&paint.yellow(&format!("{} {}: {code}\n", count(*number), step.name())));
        }
        text
    }

    fn table(&self, paint: Paint) -> String {
        let quantiles = QUANTILES.map(|(name, _)| name);
        let mut table =
            Table::new(&["operation"]).right(&["answered", "op/s"]).right(&quantiles).right(&["max", "failed"]);
        for (step, latencies) in &self.measurements.latencies {
            let failed = self.measurements.errors.iter().filter(|((of, _), _)| of == step);
            let mut cells = vec![step.name().to_owned(), count(latencies.count()), rate(latencies.count(), self.took)];
            cells.extend(QUANTILES.map(|(_, quantile)| latency(latencies.at(quantile))));
            cells.push(latency(latencies.max()));
            cells.push(count(failed.map(|(_, number)| number).sum()));
            table.row(cells);
        }
        table.render(paint)
    }

    pub(super) fn as_json(&self, args: &BenchArgs) -> Value {
        let seconds = self.took.as_secs_f64();
        let operations = self.measurements.latencies.iter().map(|(step, latencies)| {
            json!({
                "operation": step.name(),
                "answered": latencies.count(),
                "operations_per_second": latencies.count() as f64 / seconds.max(f64::MIN_POSITIVE),
                "latency_us": quantiles(latencies),
            })
        });
        let errors = self
            .measurements
            .errors
            .iter()
            .map(|((step, code), number)| json!({"operation": step.name(), "code": code, "count": number}));
        json!({
            "workload": args.workload.to_string(),
            "keyspace": args.keyspace,
            "distribution": self.choice.name(),
            "clients": args.clients,
            "pipeline": args.pipeline,
            "records": args.records,
            "value_size": args.value_size,
            "level": args.read.level.map(|level| level.to_string()),
            "seed": args.seed,
            "seconds": seconds,
            "operations_per_second": self.answered() as f64 / seconds.max(f64::MIN_POSITIVE),
            "operations": operations.collect::<Vec<_>>(),
            "errors": errors.collect::<Vec<_>>(),
            "conflicts": self.measurements.conflicts,
            "proved_staleness_us": quantiles(&self.measurements.staleness),
            "reads_without_proof": self.measurements.unproved,
        })
    }
}

fn quantiles(latencies: &Latency) -> Value {
    let mut object = json!({"max": micros(latencies.max()), "count": latencies.count()});
    for (name, quantile) in QUANTILES {
        object[name] = micros(latencies.at(quantile)).into();
    }
    object
}
