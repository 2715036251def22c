//! The context of a command: its global options, and the format in which it shows results.
//!
//! Results go to standard output, through [`Context::show`]. Messages go to standard error, through [`note`].

mod connection;
mod requests;
mod scan_source;
mod session_file;
mod terminal;

pub use requests::{at_levels, key_from, prefix_range, scan_at_levels, value_from};
pub use scan_source::ScanSource;
pub use session_file::SessionFile;
pub(crate) use terminal::confirm;
pub use terminal::{note, print, print_if_open, print_raw, show_plan};

use crate::args::{Global, Output};
use crate::exit::{CliError, Exit};
use crate::render::{Paint, indented_json, read_receipt_line, write_receipt_line};
use fulcrum_types::{Receipt, TraceContext};
use serde::Serialize;
use serde_json::{Value, json};
use std::io::{self, IsTerminal};
use std::sync::OnceLock;

/// The trace context of the command, if it is traced. A process runs only one command.
pub(crate) static COMMAND_TRACE: OnceLock<TraceContext> = OnceLock::new();

/// Result of a command.
pub type CommandResult = Result<Exit, CliError>;

/// Global options and output style of a command.
#[derive(Clone, Debug)]
pub struct Context {
    /// The global options.
    pub global: Global,
    /// Colours and width of standard output.
    pub paint: Paint,
}

impl Context {
    /// Creates a context from the global options.
    #[must_use]
    pub fn new(global: Global) -> Self {
        let paint = Paint::for_stdout();
        Context { global, paint }
    }

    /// Returns whether results are printed as JSON.
    #[must_use]
    pub fn json(&self) -> bool {
        self.global.output == Output::Json
    }

    /// Writes a JSON document to standard output. See [`indented_json`].
    pub fn print_json(&self, value: &Value) -> Result<(), CliError> {
        print(format!("{}\n", indented_json(value)))
    }

    /// Prints the result of a command that has succeeded: `result` with `-o json`, and otherwise `text`.
    pub fn show(&self, result: impl Serialize, text: impl AsRef<str>) -> CommandResult {
        if self.json() {
            self.print_json(&json!(result))?;
        } else {
            print(text)?;
        }
        Ok(Exit::Ok)
    }

    /// Prints the receipt of a read to standard error, which keeps it out of piped output. Prints only in text mode,
    /// and only on a terminal or with `-v`.
    pub fn show_receipt(&self, receipt: &Receipt) {
        self.show_detail(&read_receipt_line(receipt));
    }

    /// Like [`Self::show_receipt`], for a write.
    pub fn show_write_receipt(&self, receipt: &Receipt) {
        self.show_detail(&write_receipt_line(receipt));
    }

    fn show_detail(&self, line: &str) {
        let wants_details = self.global.verbose > 0 || io::stderr().is_terminal();
        if wants_details && !self.json() {
            note(Paint::for_stderr().dim(line));
        }
    }
}
