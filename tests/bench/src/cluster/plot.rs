//! Draws panels over a common axis of time, as SVG.

use crate::load::{Load, with_latencies};
use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;
use tokio::time::Instant;

pub(super) const LEFT: f64 = 60.0;
const RIGHT: f64 = 880.0;
const WIDTH: f64 = 900.0;
const PANEL_HEIGHT: f64 = 160.0;
pub(super) const TEXT: &str = "#24292f";
pub(super) const GREEN: &str = "#2a9d78";
pub(super) const BLUE: &str = "#0969da";
const ORANGE: &str = "#d1570a";

/// An area with a vertical axis.
#[derive(Clone, Copy)]
pub(super) struct Panel {
    pub(super) top: f64,
    pub(super) axis: Axis,
}

#[derive(Clone, Copy)]
pub(super) enum Axis {
    /// Between two powers of ten.
    Logarithmic { lowest: i32, highest: i32 },
    /// From 0, in four steps.
    Linear { step: f64 },
}

impl Axis {
    /// A linear axis with round steps that covers all values.
    pub(super) fn covering(values: impl Iterator<Item = f64>) -> Self {
        let least_step = values.fold(4.0, f64::max) / 4.0;
        let unit = 10_f64.powf(least_step.log10().floor());
        Self::Linear { step: (least_step / unit).ceil() * unit }
    }

    fn ticks(self) -> Vec<f64> {
        match self {
            Self::Logarithmic { lowest, highest } => (lowest..=highest).map(|power| 10_f64.powi(power)).collect(),
            Self::Linear { step } => (0..=4).map(|steps| f64::from(steps) * step).collect(),
        }
    }
}

impl Panel {
    /// A panel for [`Plot::latencies`], from 0.1 ms to 10 s.
    pub(super) const fn of_latencies(top: f64) -> Self {
        Self { top, axis: Axis::Logarithmic { lowest: -1, highest: 4 } }
    }

    /// Returns the position of a value. Values beyond the axis lie on its ends.
    pub(super) fn y(self, value: f64) -> f64 {
        let value = value.max(0.0);
        let share = match self.axis {
            Axis::Logarithmic { lowest, highest } => (value.log10() - f64::from(lowest)) / f64::from(highest - lowest),
            Axis::Linear { step } => value / (4.0 * step),
        };
        self.top + PANEL_HEIGHT * (1.0 - share.clamp(0.0, 1.0))
    }

    pub(super) fn bottom(self) -> f64 {
        self.top + PANEL_HEIGHT
    }
}

/// A drawing. Later elements cover earlier ones.
pub(super) struct Plot {
    start: Instant,
    seconds: f64,
    elements: Vec<String>,
}

impl Plot {
    pub(super) fn new(period: &Range<Instant>) -> Self {
        let background = r##"<rect width="100%" height="100%" fill="#ffffff"/>"##.to_owned();
        Self { start: period.start, seconds: (period.end - period.start).as_secs_f64(), elements: vec![background] }
    }

    /// Labels the time below the last panel, and returns the text of the file.
    pub(super) fn finish(mut self, last: Panel) -> String {
        let step = 10 * (self.seconds as usize / 120 + 1);
        for second in (0..=self.seconds as usize).step_by(step) {
            self.text(self.x(second as f64), last.bottom() + 20.0, "middle", TEXT, &format!("{second} s"));
        }
        let size = format!(r#"viewBox="0 0 {WIDTH} {}""#, last.bottom() + 32.0);
        let attributes = r#"xmlns="http://www.w3.org/2000/svg" font-family="sans-serif" font-size="13""#;
        format!("<svg {attributes} {size}>\n{}\n</svg>\n", self.elements.join("\n"))
    }

    fn x(&self, second: f64) -> f64 {
        LEFT + (RIGHT - LEFT) * (second / self.seconds).min(1.0)
    }

    pub(super) fn x_at(&self, at: Instant) -> f64 {
        self.x((at - self.start).as_secs_f64())
    }

    pub(super) fn grid(&mut self, panel: Panel) {
        for value in panel.axis.ticks() {
            let y = panel.y(value);
            self.rectangle(LEFT..RIGHT, y..y + 0.5, "#afb8c1");
            self.text(LEFT - 8.0, y + 4.0, "end", TEXT, &value.to_string());
        }
    }

    /// Draws the grid of a panel, its title, and the names of two colours.
    pub(super) fn frame(&mut self, panel: Panel, title: &str, legend: [(&str, &str); 2]) {
        self.grid(panel);
        self.text(LEFT, panel.top - 10.0, "start", TEXT, title);
        for ((colour, name), x) in legend.into_iter().zip([RIGHT - 90.0, RIGHT]) {
            self.text(x, panel.top - 10.0, "end", colour, name);
        }
    }

    /// Connects values at their times.
    pub(super) fn series(&mut self, panel: Panel, colour: &str, values: impl Iterator<Item = (Instant, f64)>) {
        let points = Vec::from_iter(values.map(|(at, value)| (self.x_at(at), panel.y(value))));
        self.line(&points, "none", colour);
    }

    /// Draws a whole panel from the start and the latency of each request.
    pub(super) fn latencies(&mut self, panel: Panel, requests: impl Iterator<Item = (Instant, Duration)>) {
        let mut seconds: BTreeMap<Instant, Vec<u32>> = BTreeMap::new();
        for (begun, latency) in requests {
            let middle = self.start + Duration::from_millis((begun - self.start).as_secs() * 1_000 + 500);
            seconds.entry(middle).or_default().push(latency.as_micros() as u32);
        }
        let loads = Vec::from_iter(seconds.into_iter().map(|(at, all)| (at, with_latencies(Load::default(), all))));

        self.frame(panel, "Latency of the clients in each second, ms", [(BLUE, "median"), (ORANGE, "slowest")]);
        self.series(panel, BLUE, loads.iter().map(|(at, load)| (*at, load.p50_us / 1e3)));
        self.series(panel, ORANGE, loads.iter().map(|(at, load)| (*at, load.slowest_us / 1e3)));
    }

    pub(super) fn line(&mut self, points: &[(f64, f64)], fill: &str, stroke: &str) {
        let points = Vec::from_iter(points.iter().map(|(x, y)| format!("{x:.1},{y:.1}"))).join(" ");
        self.elements
            .push(format!(r#"<polyline fill="{fill}" stroke="{stroke}" stroke-width="1.5" points="{points}"/>"#));
    }

    pub(super) fn rectangle(&mut self, x: Range<f64>, y: Range<f64>, colour: &str) {
        let size = format!(r#"width="{:.1}" height="{:.1}""#, x.end - x.start, y.end - y.start);
        self.elements.push(format!(r#"<rect x="{:.1}" y="{:.1}" {size} fill="{colour}"/>"#, x.start, y.start));
    }

    pub(super) fn text(&mut self, x: f64, y: f64, anchor: &str, colour: &str, text: &str) {
        self.elements
            .push(format!(r#"<text x="{x:.1}" y="{y:.1}" text-anchor="{anchor}" fill="{colour}">{text}</text>"#));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_beyond_an_axis_stay_in_the_panel() {
        let panel = Panel::of_latencies(64.0);
        assert_eq!([-1.0, 0.0, f64::NAN].map(|value| panel.y(value)), [panel.bottom(); 3]);
        assert_eq!(panel.y(1e9), panel.top);
        assert_eq!(panel.y(1.0), panel.bottom() - PANEL_HEIGHT / 5.0);
    }

    #[test]
    fn a_linear_axis_covers_its_values_in_round_steps() {
        assert_eq!(Axis::covering([7.0, 130.0].into_iter()).ticks(), [0.0, 40.0, 80.0, 120.0, 160.0]);
    }
}
