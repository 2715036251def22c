//! Writes results to standard output, and messages and questions to standard error.
//!
//! Any text can contain names and messages from the cluster, so these functions escape terminal control codes.

use crate::exit::{CliError, OrFail};
use crate::render::Paint;
use std::fmt::Display;
use std::io::{self, Write};
use std::sync::LazyLock;

/// Writes text to standard output.
pub fn print(text: impl AsRef<str>) -> Result<(), CliError> {
    static PAINT: LazyLock<Paint> = LazyLock::new(Paint::for_stdout);
    print_raw(PAINT.harmless(text.as_ref()).as_bytes())
}

/// Writes bytes to standard output unchanged. A closed pipe is not an error, as in `fulcrum scan | head`.
pub fn print_raw(bytes: &[u8]) -> Result<(), CliError> {
    let mut output = io::stdout().lock();
    let written = output.write_all(bytes).and_then(|()| output.flush());
    match written {
        Err(error) if error.kind() != io::ErrorKind::BrokenPipe => {
            Err(CliError::file("cannot write to standard output", error))
        }
        _ => Ok(()),
    }
}

/// Writes a message line to standard error.
pub fn note(text: impl Display) {
    // Ignore the error: if standard error is closed, there is no way to report it.
    let _ = writeln!(io::stderr(), "{}", Paint::for_stderr().harmless(&text.to_string()));
}

/// Announces a step that can overwrite or destroy data. Every command does so before it changes anything.
pub fn show_plan(step: impl Display) {
    note(format!("plan: {step}"));
}

/// Asks a question on standard error. Returns whether the answer on standard input is yes.
pub fn confirm(question: &str) -> Result<bool, CliError> {
    let what = "cannot ask for confirmation";
    write!(io::stderr(), "{} [y/N] ", Paint::for_stderr().harmless(question)).or_fail(what)?;
    let mut answer = String::new();
    io::stdin().read_line(&mut answer).or_fail(what)?;
    Ok(matches!(answer.trim(), "y" | "Y" | "yes"))
}
