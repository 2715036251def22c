//! Writes results to standard output, and messages and questions to standard error.
//!
//! Any text can contain names and messages from the cluster, so these functions escape terminal control codes. Messages
//! and questions also mask secrets. Results do not, because a stored value or a new token must stay whole.

use crate::exit::{CliError, Exit, OrFail};
use crate::render::Paint;
use fulcrum_server::messages::{harmless_line, write_message};
use std::fmt::Display;
use std::io::{self, IsTerminal, Write};
use std::sync::LazyLock;

/// Writes text to standard output.
pub fn print(text: impl AsRef<str>) -> Result<(), CliError> {
    print_if_open(text.as_ref()).map(drop)
}

/// Like [`print()`], but returns false if the reader of the pipe has ended.
pub fn print_if_open(text: &str) -> Result<bool, CliError> {
    static PAINT: LazyLock<Paint> = LazyLock::new(Paint::for_stdout);
    write_if_open(PAINT.harmless(text).as_bytes())
}

/// Writes bytes to standard output unchanged. A closed pipe is not an error, as in `fulcrum scan | head`.
pub fn print_raw(bytes: &[u8]) -> Result<(), CliError> {
    write_if_open(bytes).map(drop)
}

fn write_if_open(bytes: &[u8]) -> Result<bool, CliError> {
    let mut output = io::stdout().lock();
    match output.write_all(bytes).and_then(|()| output.flush()) {
        Ok(()) => Ok(true),
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(false),
        Err(error) => Err(CliError::file("cannot write to standard output", error)),
    }
}

/// Writes a message to standard error. It keeps line feeds, so a file name needs [`crate::render::visible_path`].
pub fn note(text: impl Display) {
    write_message(&text.to_string());
}

/// Announces a step that can overwrite or destroy data, in one line. Every command does so before it changes anything,
/// and thus before the cluster has checked a name.
pub fn show_plan(step: impl Display) {
    note(harmless_line(&format!("plan: {step}")));
}

/// Fails unless the user confirms a step: with `--yes`, or by answering `question` on a terminal.
///
/// Every command that deletes or overwrites a whole keyspace's data calls this before it changes anything.
pub(crate) async fn confirm(yes: bool, question: &str) -> Result<(), CliError> {
    if yes {
        return Ok(());
    }
    let what = "nothing was changed";
    if !io::stdin().is_terminal() || !io::stderr().is_terminal() {
        return Err(CliError::usage(what, format!("no terminal to ask \"{question}\"")).remedy("confirm with --yes"));
    }

    // Another thread waits for the answer, so that connections and signal handlers keep running.
    write!(io::stderr(), "{} [y/N] ", harmless_line(question)).or_fail(what)?;
    let answer = tokio::task::spawn_blocking(|| io::stdin().lines().next()).await.or_fail(what)?;
    match answer {
        Some(Ok(answer)) if matches!(answer.to_lowercase().trim(), "y" | "yes") => Ok(()),
        _ => Err(CliError::new(Exit::Failed, "DECLINED", what, "the answer was not yes")),
    }
}
