//! Runs the scripts in `testscripts/anomalies`, one for each anomaly of transactions.

use crate::story::{Story, scripts};

#[test]
#[ignore = "slow"]
fn anomaly_scripts_print_their_expected_output() {
    let scripts = scripts("anomalies");
    scripts.check(Story::new);
    assert!(scripts.paths.len() >= 7, "each of the 7 anomalies needs a script");
}
