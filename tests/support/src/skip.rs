//! Reports a check that cannot run on this machine, and fails it if the caller requires it.
//!
//! If the variable `CI_MAY_SKIP` is set, only the checks that it lists may be skipped. `.ci/run` always sets it.
//!
//! Rust's test harness cannot skip a test at run time, and counts a test that returns early as passed. The test
//! therefore prints a line.

use anyhow::{Result, ensure};
use std::io::Write;

/// Has the names of checks separated by spaces, or `all`.
const VARIABLE: &str = "CI_MAY_SKIP";

/// Reports that the check with this name does not run.
///
/// # Errors
/// The caller requires the check.
pub fn check(name: &str, reason: &str) -> Result<()> {
    let allowed = std::env::var(VARIABLE).ok();
    ensure!(
        may_skip(name, allowed.as_deref()),
        "the check `{name}` cannot run: {reason}; to skip it, add `{name}` to {VARIABLE}"
    );

    // The harness would hide the output of `println!`.
    Ok(std::io::stdout().write_all(format!("NOT RUN: {name}: {reason}\n").as_bytes())?)
}

/// Reports the current test as skipped. The caller then returns from it.
///
/// # Panics
/// The caller requires the check `name`, to which the test belongs.
pub fn report(name: &str, reason: &str) {
    let thread = std::thread::current();
    let test = thread.name().unwrap_or("test");
    let reason = reason.lines().next().unwrap_or_default();
    check(name, &format!("{test}: {reason}")).unwrap_or_else(|error| panic!("{error}"));
}

fn may_skip(name: &str, allowed: Option<&str>) -> bool {
    allowed.is_none_or(|list| list.split_whitespace().any(|listed| listed == name || listed == "all"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_list_allows_only_its_own_checks_to_be_skipped() {
        for allowed in [None, Some("go"), Some("k8s go"), Some("all")] {
            assert!(may_skip("go", allowed), "{allowed:?}");
        }
        for allowed in ["", "none", "k8s", "cargo"] {
            assert!(!may_skip("go", Some(allowed)), "{allowed}");
        }
    }
}
