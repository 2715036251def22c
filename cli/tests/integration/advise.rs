//! Tests of `fulcrum advise`, against the lab in three regions. Its workload runs in zone a.

use crate::support::{FULCRUM, fulcrum, text};
use fulcrum_advice::{Advice, Request, UsedFeature};
use fulcrum_test_support::process::Process;
use fulcrum_test_support::wait::{self, TIMEOUT};
use fulcrum_types::Mode;
use serde_json::Value;
use std::process::{Command, Output};
use std::time::Duration;

fn run(router: &str, line: &str) -> Output {
    let output = fulcrum(router, &line.split(' ').collect::<Vec<_>>(), b"");
    assert!(output.status.success(), "{line}: {output:?}");
    output
}

fn advice_when(router: &str, is_ready: impl Fn(&Advice) -> bool) -> Advice {
    let mut advice = Advice::default();
    let ready = wait::until(Duration::from_secs(120), || {
        advice = serde_json::from_slice(&run(router, "advise orders -o json").stdout).unwrap();
        advice.obstacle.is_none() && is_ready(&advice)
    });
    assert!(ready.is_some(), "{advice:?}");
    advice
}

#[test]
#[ignore = "slow"]
fn the_advice_names_a_faster_choice_whose_command_works() {
    let logs = tempfile::tempdir().unwrap();
    let mut command = Command::new(FULCRUM);
    command.args("lab --nodes 3 --topology three-regions -o json".split(' ')).env("TMPDIR", logs.path());
    command.args(["--listen", "127.0.0.1:0", "--console-listen", "127.0.0.1:0"]);
    let lab = Process::start(command, &logs.path().join("lab.log")).unwrap();
    let reported: Value = serde_json::from_str(&lab.announcement(TIMEOUT).unwrap()).unwrap();
    let router = reported["router"].as_str().unwrap();

    run(router, "keyspace create idle --groups 1");
    fulcrum(router, &["txn", "run", "-e", "put orders k 1"], b"");
    let advice = advice_when(router, |advice| advice.features.contains(&UsedFeature::Transactions));
    assert!(text(&run(router, "advise idle").stdout).contains("too little traffic"));
    assert!(advice.round_trips_ms["b to c"] >= 60.0, "{advice:?}");
    assert!(advice.traffic["a"][&Request::Write].measured_ms >= Some(80.0), "{advice:?}");
    assert!(advice.present().unwrap().latency_ms["a"][&Request::Commit] >= 60.0, "{advice:?}");
    assert!(advice.choice(Mode::Async, Some("a")).unwrap().lacks.contains(&UsedFeature::Transactions));

    // A busy machine can distort single measurements.
    let best = "fulcrum keyspace alter orders --mode raft --primary-zone a";
    let mut shown = String::new();
    let is_advised = wait::until(Duration::from_secs(120), || {
        shown = text(&run(router, "advise orders --within 50ms").stdout);
        shown.contains(best)
    });
    assert!(is_advised.is_some() && shown.contains("within 50 ms") && shown.lines().count() <= 25, "{shown}");
    let details = text(&run(router, "advise orders -v").stdout);
    assert!(["sync (now)", "raft/paxos", "old disk"].iter().all(|words| details.contains(words)), "{details}");

    let plan = text(&run(router, best.trim_start_matches("fulcrum ")).stderr);
    assert!(plan.contains("to raft with primaries in a") && plan.contains("median ms from a"), "{plan}");
    let altered = advice_when(router, |advice| advice.is_reliable && advice.faster.is_empty());
    assert_eq!(altered.present().unwrap().mode, Mode::Raft);
}
