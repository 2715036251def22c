//! Prints what happens during the demo. The text goes to standard output, or to standard error if standard output is
//! reserved for JSON.

use crate::context::note;
use crate::exit::CliError;
use crate::render::{Paint, ProgressDisplay, wrap};

/// Maximum width of a line. Longer lines are wrapped between words.
pub(super) const COLUMNS: usize = 80;
/// Indentation, in columns, of a step's description and of an event's text.
const MARGIN: usize = 14;

/// Prints the narration of the demo.
#[derive(Clone, Copy)]
pub(super) struct Story {
    json: bool,
    /// Whether to print details (`-v`).
    pub(super) verbose: bool,
    pub(super) paint: Paint,
}

impl Story {
    pub(super) fn new(json: bool, verbose: bool) -> Self {
        let paint = if json { Paint::for_stderr() } else { Paint::for_stdout() };
        Story { json, verbose, paint }
    }

    /// Prints the heading of a step: its number, name and description.
    pub(super) fn step(&self, number: u32, name: &str, about: &str) -> Result<(), CliError> {
        let head = self.paint.bold(&format!("{number}/7 {name:<8}"));
        self.say(&wrap(&format!("{head}  {about}"), COLUMNS, MARGIN))
    }

    /// Prints text without wrapping or indentation.
    pub(super) fn say(&self, text: &str) -> Result<(), CliError> {
        if self.json {
            note(text);
            return Ok(());
        }
        crate::context::print(&format!("{text}\n"))
    }

    /// Prints an event within a step. `at` is the time in seconds since the start of the load.
    pub(super) fn event(&self, at: Option<f64>, text: &str) -> Result<(), CliError> {
        let time = at.map_or(String::new(), |at| format!("{at:.2} s"));
        let time = self.paint.dim(&format!("{time:>12}"));
        self.say(&wrap(&format!("{time}  {text}"), COLUMNS, MARGIN))
    }

    /// Prints an event only with `-v`.
    pub(super) fn detail(&self, at: Option<f64>, text: &str) -> Result<(), CliError> {
        if self.verbose { self.event(at, text) } else { Ok(()) }
    }

    /// Prints an event while a progress bar is shown.
    pub(super) fn beside(&self, progress: &ProgressDisplay, at: Option<f64>, text: &str) -> Result<(), CliError> {
        progress.hidden(|| self.event(at, text))
    }
}
