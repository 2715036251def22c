//! Draws a day as SVG: the rate of the work above, and the clients' latency below.

use super::observations::{Sample, summary};
use crate::load::Load;
use std::collections::BTreeMap;
use std::ops::Range;
use tokio::time::Instant;

const LEFT: f64 = 60.0;
const RIGHT: f64 = 880.0;
const PANEL_HEIGHT: f64 = 160.0;
const RATE: Panel = Panel { top: 64.0, lowest: 0, highest: 3 };
const LATENCY: Panel = Panel { top: 268.0, lowest: -1, highest: 4 };
const TEXT: &str = "#24292f";
const GREEN: &str = "#2a9d78";
const BLUE: &str = "#0969da";
const ORANGE: &str = "#d1570a";

/// A phase that has ended.
pub(super) struct PhaseRecord {
    pub(super) name: String,
    pub(super) period: Range<Instant>,
    /// The megabytes that were done at some times.
    pub(super) progress: Vec<(Instant, f64)>,
}

/// An area with a logarithmic axis between two powers of ten.
struct Panel {
    top: f64,
    lowest: i32,
    highest: i32,
}

impl Panel {
    /// Returns the position of a value. Values beyond the axis lie on its ends.
    fn y(&self, value: f64) -> f64 {
        let share = (value.max(0.0).log10() - f64::from(self.lowest)) / f64::from(self.highest - self.lowest);
        self.top + PANEL_HEIGHT * (1.0 - share.clamp(0.0, 1.0))
    }

    fn bottom(&self) -> f64 {
        self.top + PANEL_HEIGHT
    }
}

/// Returns the text of the SVG file.
pub(super) fn draw(day: &Range<Instant>, phases: &[PhaseRecord], samples: &[Sample]) -> String {
    let mut plot = Plot { start: day.start, seconds: (day.end - day.start).as_secs_f64(), elements: Vec::new() };
    plot.rectangle(0.0..900.0, 0.0..460.0, "#ffffff");
    for (number, phase) in phases.iter().enumerate() {
        plot.phase(number, phase);
    }
    plot.axes();
    plot.text(LEFT, 20.0, "start", TEXT, "Rate of the work, MB/s");
    plot.text(LEFT, LATENCY.top - 10.0, "start", TEXT, "Latency of the clients in each second, ms");
    plot.text(RIGHT - 70.0, LATENCY.top - 10.0, "end", BLUE, "median");
    plot.text(RIGHT, LATENCY.top - 10.0, "end", ORANGE, "slowest");
    plot.latencies(samples, BLUE, |load| load.p50_us);
    plot.latencies(samples, ORANGE, |load| load.slowest_us);
    let attributes = r#"xmlns="http://www.w3.org/2000/svg" viewBox="0 0 900 460" font-family="sans-serif""#;
    format!("<svg {attributes} font-size=\"13\">\n{}\n</svg>\n", plot.elements.join("\n"))
}

struct Plot {
    start: Instant,
    seconds: f64,
    elements: Vec<String>,
}

impl Plot {
    fn x(&self, second: f64) -> f64 {
        LEFT + (RIGHT - LEFT) * (second / self.seconds).min(1.0)
    }

    fn x_at(&self, at: Instant) -> f64 {
        self.x((at - self.start).as_secs_f64())
    }

    fn phase(&mut self, number: usize, phase: &PhaseRecord) {
        let span = self.x_at(phase.period.start)..self.x_at(phase.period.end);
        for panel in [RATE, LATENCY] {
            self.rectangle(span.clone(), panel.top..panel.bottom(), "#eef1f4");
        }
        // The names alternate between two lines, because a phase can be narrower than its name.
        let line = RATE.top - 6.0 - 15.0 * (number % 2) as f64;
        self.text(span.start.midpoint(span.end), line, "middle", TEXT, &phase.name);

        let mut points = Vec::new();
        for (&(from, before), &(to, after)) in phase.progress.iter().zip(phase.progress.iter().skip(1)) {
            let y = RATE.y((after - before) / (to - from).as_secs_f64());
            points.extend([(self.x_at(from), y), (self.x_at(to), y)]);
        }
        let Some(&(first, _)) = points.first() else { return };
        points.extend([(span.end, RATE.bottom()), (first, RATE.bottom())]);
        self.line(&points, GREEN, "none");
    }

    fn axes(&mut self) {
        for panel in [RATE, LATENCY] {
            for value in (panel.lowest..=panel.highest).map(|power| 10_f64.powi(power)) {
                let y = panel.y(value);
                self.rectangle(LEFT..RIGHT, y..y + 0.5, "#afb8c1");
                self.text(LEFT - 8.0, y + 4.0, "end", TEXT, &value.to_string());
            }
        }
        let step = 10 * (self.seconds as usize / 120 + 1);
        for second in (0..=self.seconds as usize).step_by(step) {
            self.text(self.x(second as f64), LATENCY.bottom() + 20.0, "middle", TEXT, &format!("{second} s"));
        }
    }

    fn latencies(&mut self, samples: &[Sample], colour: &str, microseconds: fn(Load) -> f64) {
        let mut seconds: BTreeMap<u64, Vec<&Sample>> = BTreeMap::new();
        for sample in samples {
            seconds.entry((sample.begun - self.start).as_secs()).or_default().push(sample);
        }
        let point = |(second, samples)| (self.x(second as f64 + 0.5), LATENCY.y(microseconds(summary(samples)) / 1e3));
        let points = Vec::from_iter(seconds.into_iter().map(point));
        self.line(&points, "none", colour);
    }

    fn line(&mut self, points: &[(f64, f64)], fill: &str, stroke: &str) {
        let points = Vec::from_iter(points.iter().map(|(x, y)| format!("{x:.1},{y:.1}"))).join(" ");
        self.elements
            .push(format!(r#"<polyline fill="{fill}" stroke="{stroke}" stroke-width="1.5" points="{points}"/>"#));
    }

    fn rectangle(&mut self, x: Range<f64>, y: Range<f64>, colour: &str) {
        let size = format!(r#"width="{:.1}" height="{:.1}""#, x.end - x.start, y.end - y.start);
        self.elements.push(format!(r#"<rect x="{:.1}" y="{:.1}" {size} fill="{colour}"/>"#, x.start, y.start));
    }

    fn text(&mut self, x: f64, y: f64, anchor: &str, colour: &str, text: &str) {
        self.elements
            .push(format!(r#"<text x="{x:.1}" y="{y:.1}" text-anchor="{anchor}" fill="{colour}">{text}</text>"#));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_beyond_an_axis_stay_in_the_panel() {
        assert_eq!([-1.0, 0.0, f64::NAN].map(|value| RATE.y(value)), [RATE.bottom(); 3]);
        assert_eq!(RATE.y(1e9), RATE.top);
        assert_eq!(LATENCY.y(1.0), LATENCY.bottom() - PANEL_HEIGHT / 5.0);
    }
}
