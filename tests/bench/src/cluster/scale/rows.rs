//! Computes the result rows of the scenario `scale`.

use super::moves::Scaled;
use super::workload::{Observations, Sample};
use crate::load::{Load, with_latencies};
use crate::report::{Bar, Row};
use fulcrum_lab::recorded::judge::Check;
use fulcrum_types::Slot;
use std::ops::Range;

use tokio::time::Instant;

/// The rows of one scale. `around` contains the baselines before and after it. Goals for latency apply only if no
/// process was killed.
pub(super) fn of_scale(name: &str, scaled: &Scaled, around: &[Range<Instant>], observed: &Observations) -> Vec<Row> {
    let row = |what: &str, measured, unit, detail| Row::new(&format!("{name}: {what}"), measured, unit, detail);
    let goal = |row: Row, most| match scaled.kills {
        0 => row.bar(Bar::AtMost(most)),
        _ => row,
    };
    let (seconds, report) = ((scaled.ended - scaled.begun).as_secs_f64(), &scaled.report);
    let moved = format!("{} slots, {} primaries killed", scaled.slots().len(), scaled.kills);
    let (megabytes, pauses) = (report.bytes as f64 / 1e6, report.pauses.unwrap_or_default());
    let copied = format!("{} keys, {:.1} MB/s", report.keys, megabytes / seconds);
    let (batches, longest) = (format!("{} batches", pauses.count), format!("max {:.0} ms", ms(pauses.max_us)));
    let held = summary(held_writes(scaled, &observed.writes));
    let mut rows = vec![row("time", seconds, "s", moved)];
    // A killed node loses the figures of its drivers.
    if scaled.kills == 0 {
        rows.extend([
            row("copied", megabytes, "MB", copied),
            goal(row("slot pause, p50", ms(pauses.p50_us), "ms", batches), 50.0),
            goal(row("slot pause, p99", ms(pauses.p99_us), "ms", longest), 150.0),
        ]);
    }
    rows.push(goal(row("held writes, p99", held.p99_us / 1e3, "ms", describe(&held)), 150.0));
    let writes: Vec<Sample> = observed.writes.iter().map(|(_, sample)| *sample).collect();
    for (what, samples) in [("writes", &writes), ("transfers", &observed.transfers)] {
        let within = |period: &Range<Instant>| summary(samples.iter().filter(|s| period.contains(&s.scheduled)));
        let (before, during, after) = (within(&around[0]), within(&(scaled.begun..scaled.ended)), within(&around[1]));
        if during.answered == 0 {
            continue;
        }
        for (when, load) in [("before", &before), ("during", &during), ("after", &after)] {
            rows.push(row(&format!("{what} {when}, p99"), load.p99_us / 1e3, "ms", describe(load)));
        }
        let ratio = |of: fn(&Load) -> f64| 2.0 * of(&during) / (of(&before) + of(&after));
        let detail = format!("to the mean of before and after; p50 {:.2} x", ratio(|load| load.p50_us));
        let slowdown = row(&format!("{what}, ratio of p99"), ratio(|load| load.p99_us), "x", detail);
        rows.push(goal(slowdown, 1.5));
    }
    rows
}

/// The writes that were in flight when their slot got its new owner. Their latency is the pause that a client sees.
fn held_writes<'a>(scaled: &'a Scaled, writes: &'a [(Slot, Sample)]) -> impl Iterator<Item = &'a Sample> {
    let held = writes.iter().filter(|(slot, write)| {
        let in_flight = write.scheduled..write.scheduled + write.latency;
        let mut decisions = scaled.decisions.iter();
        decisions.any(|(at, slots)| slots.contains(*slot) && in_flight.contains(at))
    });
    held.map(|(_, write)| write)
}

/// Converts microseconds to milliseconds.
pub(super) fn ms(micros: u64) -> f64 {
    micros as f64 / 1e3
}

fn summary<'a>(samples: impl Iterator<Item = &'a Sample>) -> Load {
    let micros = samples.map(|sample| u32::try_from(sample.latency.as_micros()).unwrap_or(u32::MAX));
    let latencies: Vec<u32> = micros.collect();
    let load = Load { answered: latencies.len() as u64, ..Load::default() };
    with_latencies(load, latencies)
}

fn describe(load: &Load) -> String {
    let (median, longest) = (load.p50_us / 1e3, load.slowest_us / 1e3);
    format!("p50 {median:.1} ms, max {longest:.0} ms, {} samples", load.answered)
}

/// One row for each kind of violation, with the extent of its check.
pub(super) fn of_checks(checks: &[Check]) -> impl Iterator<Item = Row> {
    checks.iter().map(|check| {
        let extent = if check.unit.is_empty() { String::new() } else { format!("{} {}", check.judged, check.unit) };
        Row::new(&check.name, (check.violations + check.undecided) as f64, "", extent).bar(Bar::AtMost(0.0))
    })
}
