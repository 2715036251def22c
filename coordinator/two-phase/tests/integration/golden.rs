//! Replays the golden scripts in `testscripts`. [`crate::script`] documents their commands.

use crate::script::Script;
use fulcrum_test_support::golden::Scripts;

fn scripts() -> Scripts {
    Scripts::in_folder(concat!(env!("CARGO_MANIFEST_DIR"), "/testscripts"))
}

#[test]
fn scripts_print_their_expected_output() {
    scripts().check(Script::default);
}

/// The name of a script begins with its row in the table of crash points.
#[test]
fn each_crash_point_of_the_design_has_a_script() {
    let page = include_str!("../../../../internals/transactions.md");
    let section = page.split("\n## ").find(|section| section.starts_with("Crash points")).unwrap();
    let rows = section.lines().filter_map(|line| line.strip_prefix("| ")?.split(' ').next());
    let points = Vec::from_iter(rows.filter(|word| word.ends_with(|last: char| last.is_ascii_digit())));
    assert!(!points.is_empty(), "the table has no rows");

    let paths = scripts().paths;
    for point in points {
        let prefix = format!("/{}_", point.to_lowercase());
        assert!(paths.iter().any(|path| path.to_string_lossy().contains(&prefix)), "{point} has no script");
    }
}

/// Every planted bug must change the output of at least one script.
#[cfg(planted)]
#[test]
#[ignore = "long search"]
fn long_search_every_planted_bug_changes_the_output_of_a_script() {
    use fulcrum_types::planted;
    let mut survivors = Vec::new();
    // Skip `TrustLapsedPauses`, because the scripts make no backup cuts. The next test covers that bug.
    let has_script =
        |bug: &planted::Bug| bug.part == "coordinator" || (bug.part == "participant" && bug.script.is_some());
    for bug in planted::ALL.iter().filter(|bug| has_script(bug) && bug.name != "TrustLapsedPauses") {
        let _active = planted::activate(bug.name);
        match scripts().only(bug.script).first_changed(Script::default) {
            Some(script) => println!("{}: {script}", bug.name),
            None => survivors.push(bug.name),
        }
    }
    assert!(survivors.is_empty(), "no script detects these planted bugs: {survivors:?}");
}

#[cfg(planted)]
#[test]
#[ignore = "long search"]
fn long_search_the_planted_bug_makes_a_cut_after_a_lapsed_pause() {
    use fulcrum_types::{CutAnswer, CutId, CutPause, Participant};
    let _active = fulcrum_types::planted::activate("TrustLapsedPauses");
    let group = Participant::default();
    let pause = CutPause::of_backup(CutId(7), std::time::Duration::from_secs(1));
    let (mut cutting, _) = fulcrum_two_phase::cut::CutAttempt::new(pause, [group]);
    cutting.answered(group, Ok(CutAnswer::Paused(Box::default())));
    let ended = cutting.answered(group, Ok(CutAnswer::Lapsed)).ended;
    assert!(matches!(ended, Some(Ok(_))), "{ended:?}");
}
