//! Tests `fulcrum lock` with real commands and signals.

use crate::support::{DevProcess, FULCRUM, text};
use fulcrum_test_support::process::{Identity, Process, Signal};
use fulcrum_test_support::wait::{TIMEOUT, until};
use serde_json::Value;
use std::path::Path;
use std::process::Command;

/// Starts a holder. Its command leaves an orphan that ignores SIGTERM. Returns the holder and the orphan.
fn hold(dev: &DevProcess, log: &Path) -> (Process, Identity) {
    let script = "(trap '' TERM; sleep 600 & echo $!); sleep 600";
    let mut command = Command::new(FULCRUM);
    command.args(["--router", &dev.router, "lock", "k", "job", "--ttl=5s", "--value=alice", "--", "sh", "-c", script]);
    let holder = Process::start(command, log).unwrap();
    let orphan = Identity::of(holder.announcement(TIMEOUT).expect("the command starts").parse().unwrap());
    assert!(orphan.is_running());
    (holder, orphan)
}

#[test]
fn a_command_runs_only_while_its_lock_is_held() {
    let folder = tempfile::tempdir().unwrap();
    let (dev, log) = (DevProcess::start(&folder.path().join("data")), folder.path().join("holder.log"));
    dev.ok(&["keyspace", "create", "k", "--groups", "1"]);
    let locked = |script: &str| dev.run(&["lock", "k", "job", "--", "sh", "-c", script]);

    let fenced = locked(&format!("{FULCRUM} txn run -e \"fence k job $FULCRUM_LOCK_TOKEN\" -e 'put k job 1'"));
    assert!(fenced.status.success(), "{fenced:?}");
    assert_eq!(locked("exit 42").status.code(), Some(42));
    assert_eq!(locked("kill -9 $$").status.code(), Some(137));
    let nested = locked(&format!("{FULCRUM} lock k other -- {FULCRUM} --deadline 500ms lock k job -- true"));
    assert!(text(&nested.stderr).contains("not reentrant"), "{nested:?}");
    assert_eq!(dev.exit(&["lock", "k", "job", "--", "/no/such/program"]), Some(127));
    assert_eq!(dev.ok(&["locks", "k"]), "no lock is held\n");
    assert_eq!(dev.exit(&["txn", "run", "-e", "fence k job 1", "-e", "delete k job"]), Some(4));
    assert_eq!(dev.ok(&["get", "k", "job"]), "1\n");
    let short = dev.run(&["lock", "k", "job", "--ttl", "1s", "--", "true"]);
    assert!(text(&short.stderr).contains("5s to 10m"), "{short:?}");

    let (mut holder, orphan) = hold(&dev, &log);
    let listed: Value = serde_json::from_str(&dev.ok(&["locks", "k", "-o", "json"])).unwrap();
    let name = listed["locks"][0]["holder"].as_str().unwrap();
    assert!(name.ends_with(&format!(":{}", holder.pid())) && listed["locks"][0]["value"] == "alice", "{listed}");
    for limit in ["0s", "200ms"] {
        let late = dev.run(&["lock", "k", "job", "--wait", limit, "--", "true"]);
        assert!(late.status.code() == Some(11) && text(&late.stderr).contains(name), "{late:?}");
    }
    dev.ok(&["keyspace", "drop", "k", "--yes"]);
    dev.ok(&["keyspace", "create", "k", "--groups", "1"]);
    assert_eq!(until(TIMEOUT, || holder.exit_status()).unwrap().code(), Some(12), "{}", holder.log());
    assert!(!orphan.is_running());

    // The orphan survives the first signal, and a second signal kills it.
    let (mut holder, orphan) = hold(&dev, &log);
    let ended = until(TIMEOUT, || {
        holder.signal(Signal::TERM);
        holder.exit_status()
    });
    assert_eq!(ended.unwrap().code(), Some(130), "{}", holder.log());
    assert!(!orphan.is_running());
    assert_eq!(dev.ok(&["locks", "k"]), "no lock is held\n");

    let (holder, orphan) = hold(&dev, &log);
    holder.signal(Signal::KILL);
    until(TIMEOUT, || (!orphan.is_running()).then_some(())).expect("a killed holder leaves no process");
}
