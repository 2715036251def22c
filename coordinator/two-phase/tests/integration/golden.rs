//! Replays the golden scripts in `testscripts`. [`crate::script`] documents their commands.

use crate::script::Script;
use fulcrum_test_support::golden::Stories;

fn stories() -> Stories {
    Stories::of(env!("CARGO_MANIFEST_DIR"))
}

#[test]
fn scripts_print_their_expected_output() {
    stories().hold(Script::default);
}

/// Every planted bug must change the output of at least one script.
#[cfg(feature = "planted-bugs")]
#[test]
fn every_planted_bug_changes_the_output_of_a_script() {
    use fulcrum_two_phase::planted::Bug;
    let stories = stories();
    let mut survivors = Vec::new();
    // Skip `TrustLapsedPauses`, because the scripts make no backup cuts. A unit test covers that bug.
    for bug in Bug::ALL.iter().filter(|bug| **bug != Bug::TrustLapsedPauses) {
        let changed = stories.changed_by(|| Script::with_bug(*bug));
        println!("{bug:?}: {}", changed.join(" "));
        if changed.is_empty() {
            survivors.push(*bug);
        }
    }
    assert!(survivors.is_empty(), "no script detects these planted bugs: {survivors:?}");
}
