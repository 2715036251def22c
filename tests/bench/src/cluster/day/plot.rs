//! Draws a day as SVG: the rate of the work above, and the clients' latency below.

use super::observations::Sample;
use crate::cluster::plot::{Axis, GREEN, LEFT, Panel, Plot, TEXT};
use std::ops::Range;
use tokio::time::Instant;

const RATE: Panel = Panel { top: 64.0, axis: Axis::Logarithmic { lowest: 0, highest: 3 } };
const LATENCY: Panel = Panel::of_latencies(268.0);

/// A phase that has ended.
pub(super) struct PhaseRecord {
    pub(super) name: String,
    pub(super) period: Range<Instant>,
    /// The megabytes that were done at some times.
    pub(super) progress: Vec<(Instant, f64)>,
}

/// Returns the text of the SVG file.
pub(super) fn draw(day: &Range<Instant>, phases: &[PhaseRecord], samples: &[Sample]) -> String {
    let mut plot = Plot::new(day);
    for (number, phase) in phases.iter().enumerate() {
        draw_phase(&mut plot, number, phase);
    }
    plot.grid(RATE);
    plot.text(LEFT, 20.0, "start", TEXT, "Rate of the work, MB/s");
    plot.latencies(LATENCY, samples.iter().map(|sample| (sample.begun, sample.latency)));
    plot.finish(LATENCY)
}

fn draw_phase(plot: &mut Plot, number: usize, phase: &PhaseRecord) {
    let span = plot.x_at(phase.period.start)..plot.x_at(phase.period.end);
    for panel in [RATE, LATENCY] {
        plot.rectangle(span.clone(), panel.top..panel.bottom(), "#eef1f4");
    }
    // The names alternate between two lines, because a phase can be narrower than its name.
    let line = RATE.top - 6.0 - 15.0 * (number % 2) as f64;
    plot.text(span.start.midpoint(span.end), line, "middle", TEXT, &phase.name);

    let mut points = Vec::new();
    for (&(from, before), &(to, after)) in phase.progress.iter().zip(phase.progress.iter().skip(1)) {
        let y = RATE.y((after - before) / (to - from).as_secs_f64());
        points.extend([(plot.x_at(from), y), (plot.x_at(to), y)]);
    }
    let Some(&(first, _)) = points.first() else { return };
    points.extend([(span.end, RATE.bottom()), (first, RATE.bottom())]);
    plot.line(&points, GREEN, "none");
}
