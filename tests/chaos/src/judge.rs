//! The checks that only chaos runs need: loss certificates, lists, local reads and Porcupine. The
//! others are in [`fulcrum_lab::checked_load::judge`].

mod certificates;
#[cfg(test)]
mod tests;

pub use certificates::certified;

use anyhow::{Context, Result, bail};
use fulcrum_checker::{History, TransactionHistory, serializability};
use fulcrum_lab::checked_load::judge::Check;
use fulcrum_lab::checked_load::mirrors::Mirrors;
use fulcrum_lab::checked_load::whole_reads::WholeReads;
use fulcrum_types::StalenessBasis;
use std::path::Path;
use std::process::Stdio;
use tokio::io::AsyncWriteExt;
use tokio::process::Command;

/// Checks that the list-append history is strictly serializable.
#[must_use]
pub fn lists(history: &TransactionHistory) -> Check {
    let report = serializability::check(history);
    let mut check = Check::new("lists: strictly serializable", report.transactions, "transactions")
        .with_violations(report.violations.iter().map(|violation| history.describe(violation)))
        .with_undecided(report.undecided);
    check.violations = check.violations.max(report.counts.values().sum());
    check
}

/// A run without a successful batch or scan proves nothing about them.
#[must_use]
pub fn whole_reads(reads: &WholeReads) -> Check {
    let check = reads.judge();
    Check { undecided: usize::from(check.judged == 0), ..check }
}

/// A run without an answer from memory proves nothing about mirrors. It need not have an outage.
#[must_use]
pub fn mirrors(mirrors: &Mirrors) -> [Check; 3] {
    let [reads, hits, lowered] = mirrors.judge();
    [reads, Check { undecided: usize::from(hits.judged == 0), ..hits }, lowered]
}

/// Counts the local reads that were sent at or after the time `since`.
#[must_use]
pub fn count_local_reads(history: &History, since: u64) -> usize {
    let receipts = history.operations().iter().filter(|one| one.invoked >= since).flat_map(|one| &one.receipt);
    receipts.filter(|receipt| receipt.basis == StalenessBasis::ReadLease).count()
}

/// A run without local reads proves nothing about them.
#[must_use]
pub fn has_local_reads(count: usize) -> Check {
    let check = Check::new("backups serve local reads after the first fault", count, "reads");
    Check { undecided: usize::from(count == 0), ..check }
}

/// Formats a history with one operation per line. `tests/chaos/porcupine` parses this text.
#[must_use]
pub fn text_of(history: &History) -> String {
    let lines = history.operations().iter().map(|one| format!("{} {one}", one.key.escape_ascii()));
    lines.collect::<Vec<_>>().join("\n")
}

/// Checks with the program from `tests/chaos/porcupine` that a history is linearizable.
///
/// # Errors
/// The program cannot be started, or has not checked the history.
pub async fn porcupine(program: &Path, history: &History) -> Result<Check> {
    let mut command = Command::new(program);
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).kill_on_drop(true);
    let mut child = command.spawn().with_context(|| format!("cannot start {}", program.display()))?;

    // The program prints nothing before the end of its input.
    let mut input = child.stdin.take().context("Porcupine has no standard input")?;
    input.write_all(text_of(history).as_bytes()).await.context("cannot pass the history to Porcupine")?;
    drop(input);
    let output = child.wait_with_output().await.context("cannot read the verdict of Porcupine")?;

    let text = String::from_utf8_lossy(&output.stdout);
    let lines_of =
        |kind| text.lines().filter_map(|line| line.strip_prefix(kind)).map(str::to_owned).collect::<Vec<_>>();
    let Some(operations) = lines_of("checked operations: ").first().and_then(|number| number.parse().ok()) else {
        bail!("Porcupine gave no verdict ({}); see its error above", output.status);
    };
    let check = Check::new("linearizable according to Porcupine", operations, "operations");
    Ok(check.with_violations(lines_of("violation: ").into_iter()).with_undecided(lines_of("undecided: ")))
}
