//! Runs the golden scripts in `testscripts`. [`crate::script`] describes their commands.

use crate::script::Script;
use fulcrum_test_support::golden::Stories;

fn stories() -> Stories {
    Stories::of(env!("CARGO_MANIFEST_DIR"))
}

#[test]
fn golden_scripts_match_their_expected_output() {
    stories().hold(Script::default);
}

/// Each planted bug changes the output of at least one script.
#[cfg(planted)]
#[test]
fn each_planted_bug_changes_a_golden_script() {
    use fulcrum_types::planted;
    let stories = stories();
    let mut survivors = Vec::new();
    for bug in planted::of("ordered") {
        let _active = planted::activate(bug);
        let changed = stories.changed_by(Script::default);
        println!("{bug:<26} {}", changed.join(" "));
        if changed.is_empty() {
            survivors.push(bug);
        }
    }
    assert!(survivors.is_empty(), "no golden script finds {survivors:?}");
}
