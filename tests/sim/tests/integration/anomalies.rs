//! Runs the scripts in `testscripts/anomalies`, one for each anomaly of transactions.

use crate::story;

#[test]
fn anomaly_scripts_print_their_expected_output() {
    let stories = story::run_scripts("anomalies", |_, _, _| Ok(()));
    assert!(stories >= 7, "each of the 7 anomalies needs a script, found {stories}");
}
