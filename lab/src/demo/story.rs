//! Prints what happens during the demo. The text goes to standard output, or to standard error if standard output is
//! reserved for JSON.

use crate::recorded::{between, nanos, now, sleep_until};
use fulcrum_terminal::{Paint, ProgressDisplay, wrap};
use std::io::{Write, stderr, stdout};
use std::time::Duration;

/// Maximum width of a line. Longer lines are wrapped between words.
pub(super) const COLUMNS: usize = 80;
/// Indentation, in columns, of a step's description and of an event's text.
const MARGIN: usize = 14;

/// Prints the narration of the demo.
#[derive(Clone, Copy)]
pub struct Story {
    json: bool,
    pub(super) verbose: bool,
    pub(super) paint: Paint,
}

impl Story {
    /// Creates the narration. `json` reserves standard output, and `verbose` adds details.
    #[must_use]
    pub fn new(json: bool, verbose: bool) -> Self {
        let paint = if json { Paint::for_stderr() } else { Paint::for_stdout() };
        Story { json, verbose, paint }
    }

    /// Prints text without wrapping or indentation. Ignores errors, so that a closed pipe does not end the demo.
    pub fn say(self, text: &str) {
        let _ = if self.json { writeln!(stderr(), "{text}") } else { writeln!(stdout(), "{text}") };
    }

    fn line(self, head: &str, text: &str) {
        self.say(&wrap(&format!("{head}  {text}"), COLUMNS, MARGIN));
    }

    /// Prints the heading of a step: its number, name and description.
    pub(super) fn step(self, number: u32, name: &str, about: &str) {
        self.line(&self.paint.bold(&format!("{number}/7 {name:<8}")), about);
    }

    fn event(self, time: &str, text: &str) {
        self.line(&self.paint.dim(&format!("{time:>12}")), text);
    }

    pub(super) fn warn(self, text: &str) {
        self.event("", &self.paint.red(text));
    }

    /// Prints a line only with `-v`.
    pub(super) fn detail(self, text: &str) {
        if self.verbose {
            self.event("", text);
        }
    }
}

/// The narration during a load. It shows a progress bar, and the time of each event since the start of the load.
pub(super) struct Timeline {
    pub(super) story: Story,
    pub(super) progress: ProgressDisplay,
    pub(super) began: u64,
}

impl Timeline {
    pub(super) fn start(story: Story, label: &str) -> Self {
        Self { story, progress: ProgressDisplay::start(label, None), began: now() }
    }

    /// Sleeps until the load has run for `elapsed`.
    pub(super) async fn reach(&self, elapsed: Duration) {
        sleep_until(self.began + nanos(elapsed)).await;
    }

    pub(super) fn event(&self, text: &str) {
        let time = format!("{:.2} s", between(self.began, now()).as_secs_f64());
        self.progress.hidden(|| self.story.event(&time, text));
    }

    pub(super) fn fault(&self, kind: &str, text: &str) {
        self.event(&format!("{} {text}", self.story.paint.red(kind)));
    }

    /// Prints an event only with `-v`.
    pub(super) fn detail(&self, text: &str) {
        if self.story.verbose {
            self.event(text);
        }
    }
}
