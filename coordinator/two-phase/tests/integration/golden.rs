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
#[cfg(planted)]
#[test]
fn every_planted_bug_changes_the_output_of_a_script() {
    use fulcrum_types::planted;
    let stories = stories();
    let mut survivors = Vec::new();
    // Skip `TrustLapsedPauses`, because the scripts make no backup cuts. The next test covers that bug.
    for bug in planted::of("coordinator").filter(|bug| *bug != "TrustLapsedPauses") {
        let _active = planted::activate(bug);
        let changed = stories.changed_by(Script::default);
        println!("{bug}: {}", changed.join(" "));
        if changed.is_empty() {
            survivors.push(bug);
        }
    }
    assert!(survivors.is_empty(), "no script detects these planted bugs: {survivors:?}");
}

#[cfg(planted)]
#[test]
fn the_planted_bug_makes_a_cut_after_a_lapsed_pause() {
    use fulcrum_types::{CutAnswer, CutId, CutPoint, Participant};
    let _active = fulcrum_types::planted::activate("TrustLapsedPauses");
    let group = Participant::default();
    let (mut cutting, _) = fulcrum_two_phase::cut::Cutting::new(CutId(7), std::time::Duration::from_secs(1), [group]);
    cutting.answered(group, Ok(CutAnswer::Paused(CutPoint::default())));
    let ended = cutting.answered(group, Ok(CutAnswer::Lapsed)).ended;
    assert!(matches!(ended, Some(Ok(_))), "{ended:?}");
}
