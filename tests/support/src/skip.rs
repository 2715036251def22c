//! Reports a test that cannot run on this machine.
//!
//! Rust's test harness cannot skip a test at run time, and counts a test that returns early as passed. The test
//! therefore prints a line.

use std::io::Write;

/// Reports the current test as skipped. The caller then returns from it.
pub fn report(reason: &str) {
    let thread = std::thread::current();
    let test = thread.name().unwrap_or("test");
    let reason = reason.lines().next().unwrap_or_default();

    // The harness would hide the output of `println!`.
    let line = format!("SKIPPED {test}: {reason}\n");
    std::io::stdout().write_all(line.as_bytes()).expect("the standard output is open");
}
