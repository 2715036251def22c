//! Runs the golden scripts in `testscripts`. [`crate::script`] describes their commands.

use crate::script::Script;
use fulcrum_test_support::golden::Scripts;

fn scripts() -> Scripts {
    Scripts::in_folder(concat!(env!("CARGO_MANIFEST_DIR"), "/testscripts"))
}

#[test]
fn golden_scripts_match_their_expected_output() {
    scripts().check(Script::default);
}

/// Each planted bug changes the output of the script that it names, or else of any script.
#[cfg(planted)]
#[test]
#[ignore = "long search"]
fn long_search_each_planted_bug_changes_a_golden_script() {
    use fulcrum_types::planted;
    let mut survivors = Vec::new();
    let named = planted::ALL.iter().filter(|bug| bug.part == "local-reads" && bug.script.is_some());
    for bug in planted::ALL.iter().filter(|bug| ["ordered", "probation"].contains(&bug.part)).chain(named) {
        let _active = planted::activate(bug.name);
        match scripts().only(bug.script).first_changed(Script::default) {
            Some(script) => println!("{}: {script}", bug.name),
            None => survivors.push(bug.name),
        }
    }
    assert!(survivors.is_empty(), "no golden script finds {survivors:?}");
}
