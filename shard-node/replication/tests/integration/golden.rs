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

/// Each planted bug changes the output of at least one script.
#[cfg(planted)]
#[test]
#[ignore = "long search"]
fn long_search_each_planted_bug_changes_a_golden_script() {
    use fulcrum_types::planted;
    let scripts = scripts();
    let mut survivors = Vec::new();
    for bug in planted::of("ordered").chain(planted::of("probation")) {
        let _active = planted::activate(bug);
        match scripts.first_changed(Script::default) {
            Some(script) => println!("{bug}: {script}"),
            None => survivors.push(bug),
        }
    }
    assert!(survivors.is_empty(), "no golden script finds {survivors:?}");
}
