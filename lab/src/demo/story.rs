//! Prints what happens during the demo. The text goes to standard output, or to standard error if standard output is
//! reserved for JSON.

use fulcrum_terminal::{Paint, wrap};
use std::io::{Write, stderr, stdout};
use tokio::time::Instant;

/// Maximum width of a line. Longer lines are wrapped between words.
pub(super) const COLUMNS: usize = 80;
/// Indentation, in columns, of a step's description and of an event's text.
const MARGIN: usize = 12;

/// Prints the narration of the demo.
#[derive(Clone, Copy)]
pub struct Story {
    json: bool,
    pub(super) verbose: bool,
    pub(super) paint: Paint,
}

impl Story {
    /// Creates the narration. `json` reserves standard output, and `verbose` adds all figures and checks.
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
    pub(super) fn step(self, number: u32, name: &str, description: &str) {
        self.line(&self.paint.bold(&format!("{number}/4 {name:<6}")), description);
    }

    /// Prints an event with the time since `began`.
    pub(super) fn event(self, began: Instant, text: &str) {
        self.line(&self.paint.dim(&format!("{:8.1} s", began.elapsed().as_secs_f64())), text);
    }
}
