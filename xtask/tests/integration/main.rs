//! Runs `xtask`, and checks its calls of Cargo, exit codes and signal handling.

use std::io::{BufRead, BufReader, Read};
use std::os::unix::fs::PermissionsExt;
use std::process::{Child, Command, Output, Stdio};
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};

struct Xtask {
    command: Command,
    target: tempfile::TempDir,
}

impl Xtask {
    fn new(arguments: &[&str]) -> Xtask {
        let target = tempfile::tempdir().unwrap();
        let mut command = Command::new(env!("CARGO_BIN_EXE_xtask"));
        command.args(arguments).env("CARGO", target.path().join("cargo")).env("CARGO_TARGET_DIR", target.path());
        Xtask { command, target }
    }

    /// Replaces Cargo, or a program in the target folder, with a line of shell.
    fn replace(self, program: &str, line: &str) -> Xtask {
        let path = self.target.path().join(program);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(&path, format!("#!/bin/sh\n{line}\n")).unwrap();
        std::fs::set_permissions(&path, PermissionsExt::from_mode(0o755)).unwrap();
        self
    }

    fn env(mut self, name: &str, value: &str) -> Xtask {
        self.command.env(name, value);
        self
    }

    fn output(&mut self) -> Output {
        self.command.output().unwrap()
    }
}

fn signal(child: &Child, signal: Signal) {
    kill_process(Pid::from_raw(child.id().try_into().unwrap()).unwrap(), signal).unwrap();
}

/// Runs `.ci/run` with a script in place of Cargo. The first check without Cargo lacks a tool.
fn ci(cargo: &str, allowed: &str) -> Output {
    let fakes = Xtask::new(&[]).replace("cargo", cargo).replace("debug/xtask", "exit 3");
    let folder = fakes.target.path();
    let path = format!("{}:{}", folder.display(), std::env::var("PATH").unwrap());
    let mut ci = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../.ci/run"));
    ci.env("PATH", &path).env("CARGO_TARGET_DIR", folder).env("CI_MAY_SKIP", allowed).output().unwrap()
}

#[test]
fn ci_reports_the_failure_and_the_time_of_a_check_in_its_idle_lane() {
    let output = ci(r#"[ "$2" != verify ] || { echo "failed at priority $(nice)"; exit 7; }"#, "");
    let printed = String::from_utf8_lossy(&output.stdout);
    assert_eq!(output.status.code(), Some(7), "{printed}");
    assert!(printed.contains("failed at priority 19") && printed.contains("=== verify: "), "{printed}");
}

#[test]
fn ci_fails_at_the_first_missing_tool_that_the_caller_does_not_allow() {
    for (allowed, failed) in [("", "k8s"), ("clients", "k8s"), ("go k8s", "clients")] {
        let output = ci("true", allowed);
        let errors = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(3), "{errors}");
        assert!(errors.contains(&format!("add `{failed}` to CI_MAY_SKIP")), "{errors}");
    }
}

#[test]
fn flags_and_exit_codes_pass_through() {
    let output =
        Xtask::new(&["sim", "--seeds", "5"]).replace("cargo", "true").replace("sim/sim", "echo $*; exit 7").output();
    assert_eq!(output.status.code(), Some(7));
    assert_eq!(output.stdout, b"--seeds 5\n");
}

#[test]
fn benchmarks_run_after_one_release_build_with_the_services() {
    let xtask = Xtask::new(&["bench", "--json"]).env("FULCRUM_ETCD", "etcd");
    let output = xtask.replace("cargo", "echo $*").replace("release/fulcrum-bench", "echo $*").output();
    assert_eq!(output.status.code(), Some(0));
    let calls = "build --locked --release --workspace --exclude=fulcrum-sim-hosts --exclude=fulcrum-cost \
                 --bin fulcrum-bench --bin fulcrum-shard-node --bin fulcrum-router\n--json\n";
    assert_eq!(String::from_utf8_lossy(&output.stdout), calls);
}

#[test]
fn an_old_simulation_does_not_run_after_a_failed_build() {
    let output =
        Xtask::new(&["test", "simulation"]).replace("cargo", "exit 101").replace("sim/sim", "echo old").output();
    assert!(!output.status.success() && output.stdout.is_empty(), "{output:?}");
}

#[test]
fn a_signal_stops_the_grandchildren_too() {
    for (sent, code) in [(Signal::INT, 130), (Signal::TERM, 143)] {
        let mut xtask = Xtask::new(&["sim"]).replace("cargo", "sleep 60 & echo ready; wait");
        let mut child = xtask.command.stdout(Stdio::piped()).spawn().unwrap();
        let mut output = BufReader::new(child.stdout.take().unwrap());
        let ready = output.by_ref().lines().map(Result::unwrap).find(|line| line == "ready");
        assert!(ready.is_some());

        signal(&child, sent);
        // Read the output until EOF to check that xtask's grandchild process has exited too. The grandchild holds the
        // pipe open while it runs.
        let (sender, receiver) = mpsc::channel();
        thread::spawn(move || sender.send(output.read_to_end(&mut Vec::new()).is_ok()));
        assert_eq!(receiver.recv_timeout(Duration::from_secs(20)), Ok(true), "a grandchild outlived {sent:?}");
        assert_eq!(child.wait().unwrap().code(), Some(code));
    }
}

#[test]
fn help_names_every_command() {
    let help = Xtask::new(&["--help"]).output().stdout;
    let help = String::from_utf8(help).unwrap();
    for command in ["test", "verify", "nightly", "fix", "sim", "conformance", "mutants", "bench", "chaos", "dataset"] {
        assert!(help.contains(&format!("\n  {command} ")), "{command} in {help}");
    }
}

#[test]
fn without_python_the_check_of_the_chart_returns_exit_code_3() {
    let folder = tempfile::tempdir().unwrap();
    let output = Xtask::new(&["deploy", "check"]).env("PATH", &folder.path().to_string_lossy()).output();
    assert_eq!(output.status.code(), Some(3));
    let said = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(said.contains("python3 is not on the path") && said.contains("install python3"), "{said}");
}

#[test]
fn a_check_without_its_tool_fails_and_names_the_tool() {
    let folder = tempfile::tempdir().unwrap();
    for (command, tool) in [("dependencies", "cargo-deny"), ("links", "lychee"), ("site", "mdbook")] {
        let output = Xtask::new(&[command]).env("PATH", &folder.path().to_string_lossy()).output();
        assert_eq!(output.status.code(), Some(1));
        let errors = String::from_utf8_lossy(&output.stderr);
        assert!(errors.contains(&format!("{tool} is missing")), "{errors}");
    }
}
