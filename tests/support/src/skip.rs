//! Reports a test that cannot run on this machine.
//!
//! Rust's test harness cannot skip a test at run time, and counts a test that returns early as passed. The test
//! therefore prints a line, and `cargo xtask test` corrects the totals.

use std::io::Write;

const MARKER: &str = "SKIPPED ";

/// Reports the current test as skipped. The caller then returns from it.
pub fn report(reason: &str) {
    let thread = std::thread::current();
    let test = thread.name().unwrap_or("test");
    let reason = reason.lines().next().unwrap_or_default();

    // The harness would hide the output of `println!`.
    let line = format!("{MARKER}{test}: {reason}\n");
    std::io::stdout().write_all(line.as_bytes()).expect("the standard output is open");
}

/// Returns the test and the reason, if [`report`] has printed this line. Output of the harness can precede them.
pub fn parse(line: &str) -> Option<(&str, &str)> {
    let (_, report) = line.split_once(MARKER)?;
    report.split_once(": ")
}
