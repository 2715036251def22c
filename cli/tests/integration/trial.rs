//! Tests `fulcrum try` with shell scripts as its commands. `tests/end-to-end/try` has programs that use the packages.

use crate::support::{FULCRUM, text};
use fulcrum_test_support::process::{Identity, Process, Signal};
use fulcrum_test_support::wait::{TIMEOUT, until};
use serde_json::{Value, json};
use std::path::Path;
use std::process::{Command, Output};

const KEYSPACES: &str = "[keyspaces]\ncart = {groups = 1}\nfeed = {groups = 1}\n\
                         idle = {groups = 1, primary_zone = 'eu-1'}\nnews = {groups = 1}\n";

/// The script has the command line in the function `f`. All temporary files are in `folder`.
fn command(folder: &Path, flags: &str, script: &str) -> Command {
    std::fs::write(folder.join("keyspaces.toml"), KEYSPACES).unwrap();
    let script = format!("f() {{ '{FULCRUM}' --deadline 30s \"$@\"; }}; {script}");
    let mut command = Command::new(FULCRUM);
    command.arg("try").args(flags.split_whitespace()).args(["--", "sh", "-ec", &script]);
    command.current_dir(folder).env("TMPDIR", folder).env("FULCRUM_TLS_CA", "/no/such/file");
    command
}

fn run(flags: &str, script: &str) -> Output {
    command(tempfile::tempdir().unwrap().path(), flags, script).output().unwrap()
}

fn json(folder: &Path, flags: &str, script: &str) -> Value {
    let output = command(folder, &format!("-o json --apply keyspaces.toml {flags}"), script).output().unwrap();
    serde_json::from_slice(&output.stdout).unwrap_or_else(|error| panic!("{error}: {output:?}"))
}

#[test]
fn a_command_passes_only_if_an_event_has_tested_it() {
    let passed = run("", "f keyspace create shop --groups 1; f put shop k 1");
    assert!(passed.status.success() && text(&passed.stderr).contains("The command passed"), "{passed:?}");

    let set_up = "f keyspace create shop --groups 1; export FULCRUM_ROUTER=$FULCRUM_TRY_SETUP; f put shop k 1";
    let idle = run("--with unknown-outcomes", set_up);
    let why = "ended with code 0, and made no call that can get an event";
    assert!(idle.status.code() == Some(1) && text(&idle.stderr).contains(why), "{idle:?}");
}

#[test]
#[ignore = "slow"]
fn a_pass_needs_an_event_and_each_kind_of_with() {
    let only_read = run("--apply keyspaces.toml", "f get cart k || true");
    assert!(only_read.status.code() == Some(1), "{only_read:?}");
    assert!(text(&only_read.stderr).contains("none of its calls got an event"), "{only_read:?}");

    let no_lock = run("--apply keyspaces.toml --with lost-locks", "f put cart k 1");
    assert!(no_lock.status.code() == Some(1), "{no_lock:?}");
    assert!(text(&no_lock.stderr).contains("lost-locks was not tested"), "{no_lock:?}");
}

#[test]
fn a_signal_ends_the_command_and_deletes_the_cluster() {
    let folder = tempfile::tempdir().unwrap();
    let logs = tempfile::tempdir().unwrap();
    let command = command(folder.path(), "", "(sleep 600 & echo $!); sleep 600");
    let mut process = Process::start(command, &logs.path().join("try.log")).unwrap();
    let orphan = Identity::of(process.announcement(TIMEOUT).expect("the command starts").parse().unwrap());
    let files = || std::fs::read_dir(folder.path()).unwrap().count();
    assert_eq!(files(), 2);

    process.signal(Signal::INT);
    assert_eq!(until(TIMEOUT, || process.exit_status()).unwrap().code(), Some(130), "{}", process.log());
    assert!(!orphan.is_running());
    assert_eq!(files(), 1);
}

#[test]
#[ignore = "slow"]
fn a_failure_gets_its_cause_and_keeps_its_exit_code() {
    let own = run("", "f get missing k || exit 42");
    assert!(own.status.code() == Some(42) && text(&own.stdout).contains("also fails on a calm cluster"), "{own:?}");

    // The keyspace has another name in each run.
    let script = "f put feed k 1; f get feed k --level eventual || true; \
                  f keyspace create test-$$ --groups 1; f put test-$$ k 1; f get test-$$ k --level eventual";
    let folder = tempfile::tempdir().unwrap();
    let result = json(folder.path(), "", script);
    let cause = &result["cause"];
    assert_eq!((&result["exit_code"], &cause["kind"]), (&json!(3), &json!("stale-reads")), "{result}");
    assert!(cause["keyspace"].as_str().unwrap().starts_with("test-"), "{result}");
    assert!(cause["events"][0]["text"].as_str().unwrap().contains("`eventual` allows that"), "{result}");

    let bounded = json(folder.path(), "--runs 2", script);
    assert_eq!((&bounded["runs"], &bounded["cause"]["verdict"]), (&json!(2), &json!("out_of_runs")), "{bounded}");
}

#[test]
#[ignore = "slow"]
fn weaken_recommends_the_weakest_tested_level_of_each_keyspace() {
    // Each command is a new session, so no read is stale at `session`. Only `eventual` can miss a write of 0.6 s ago.
    let script = "f put cart k 1; sleep 0.6; f get cart k || { echo the cart is empty; exit 1; }; \
                  f put feed k 1; f get feed k || true; f put idle k 1; f put news k 1; f get news k || true";
    let folder = tempfile::tempdir().unwrap();
    let result = json(folder.path(), "--weaken --round-trips 10ms,20ms,30ms", script);
    let levels = &result["weaken"];
    let column = |name| Vec::from_iter(levels["keyspaces"].as_array().unwrap().iter().map(|row| row[name].clone()));
    assert_eq!(column("passed"), ["linearizable", "eventual", "linearizable", "eventual"], "{result}");
    assert_eq!(column("failed"), [json!("eventual"), Value::Null, Value::Null, Value::Null]);
    assert_eq!(column("saves")[1]["scan_ms"], json!([0, 10, 20]));
    assert_eq!(column("mirror_saves")[0], Value::Null);
    assert_eq!(column("mirror_saves")[1]["scan_ms"], json!([0.3, 10.3, 20.3]));
    assert!(column("note")[0].as_str().unwrap().contains("`session` was not tested"), "{result}");
    assert!(column("note")[2].as_str().unwrap().contains("nothing was tested"), "{result}");
    let output = std::fs::read_to_string(column("output")[0]["file"].as_str().unwrap()).unwrap();
    assert!(output.ends_with("the cart is empty\n"), "{output}");
    // Beside the keyspaces' file, only the output of the named run remains.
    assert_eq!(std::fs::read_dir(folder.path()).unwrap().count(), 2);
    assert_eq!(levels["pass_together"], true);

    let commands = levels["commands"].as_array().unwrap().iter().map(|command| command.as_str().unwrap());
    let script = Vec::from_iter(commands.map(|command| command.replace("fulcrum", "f"))).join("; ");
    let applied =
        run("--apply keyspaces.toml", &format!("{script}; f put feed k 1; f keyspace show feed | grep eventual"));
    assert!(applied.status.success(), "{applied:?}");
}
