//! Runs the program `sim`.

use fulcrum_test_support::workflows;
use std::process::Command;

const SIM: &str = env!("CARGO_BIN_EXE_sim");

/// `cargo xtask test simulation` runs 100 seeds of each kind.
#[test]
fn the_first_seed_of_an_ordered_and_of_a_leaderless_kind_passes() {
    for kind in ["transactions", "leaderless"] {
        let output = Command::new(SIM).args(["--kind", kind, "--seeds", "1"]).output().unwrap();
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stdout));
    }
}

#[test]
fn the_workflows_use_only_flags_and_kinds_that_exist() {
    for arguments in workflows::calls("cargo xtask sim") {
        workflows::assert_accepts(SIM, &arguments);
    }
}

#[test]
#[should_panic(expected = "invalid value 'moves'")]
fn the_check_of_the_workflows_rejects_an_unknown_kind() {
    workflows::assert_accepts(SIM, &["--kind".into(), "moves".into()]);
}
