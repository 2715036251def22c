//! Writes results to standard output, and messages and questions to standard error.

use crate::exit::{CliError, OrFail};
use std::fmt::Display;
use std::io::{self, Write};

/// Writes to standard output. A closed pipe is not an error, as in `fulcrum scan | head`.
pub fn print(text: impl AsRef<[u8]>) -> Result<(), CliError> {
    let mut output = io::stdout().lock();
    let written = output.write_all(text.as_ref()).and_then(|()| output.flush());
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
    let _ = writeln!(io::stderr(), "{text}");
}

/// Announces a step that can overwrite or destroy data. Every command does so before it changes anything.
pub fn show_plan(step: impl Display) {
    note(format!("plan: {step}"));
}

/// Asks a question on standard error. Returns whether the answer on standard input is yes.
pub fn confirm(question: &str) -> Result<bool, CliError> {
    let what = "cannot ask for confirmation";
    write!(io::stderr(), "{question} [y/N] ").or_fail(what)?;
    let mut answer = String::new();
    io::stdin().read_line(&mut answer).or_fail(what)?;
    Ok(matches!(answer.trim(), "y" | "Y" | "yes"))
}
