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
#[cfg(feature = "planted-bugs")]
#[test]
fn each_planted_bug_changes_a_golden_script() {
    use fulcrum_replication::ordered::planted::Bug;
    let stories = stories();
    let mut survivors = Vec::new();
    for bug in Bug::ALL {
        let changed = stories.changed_by(|| Script::with_bug(*bug));
        println!("{:<26} {}", bug.name(), changed.join(" "));
        if changed.is_empty() {
            survivors.push(bug.name());
        }
    }
    assert!(survivors.is_empty(), "no golden script finds {survivors:?}");
}
