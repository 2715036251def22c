//! Runs `xtask` with a fake cargo script, and checks the cargo calls, exit codes and signal handling.

mod cluster;

use std::io::{BufRead, BufReader, Read};
use std::path::PathBuf;
use std::process::{Child, Command, Output, Stdio};
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};

const FAKE_CARGO: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fake-cargo");

struct Xtask {
    command: Command,
    calls: PathBuf,
    _folder: tempfile::TempDir,
}

impl Xtask {
    fn new(arguments: &[&str]) -> Xtask {
        let folder = tempfile::tempdir().unwrap();
        let calls = folder.path().join("calls");
        let programs = folder.path().join("debug");
        std::fs::create_dir(&programs).unwrap();
        std::os::unix::fs::symlink(FAKE_CARGO, programs.join("sim")).unwrap();
        let release = folder.path().join("release");
        std::fs::create_dir(&release).unwrap();
        std::os::unix::fs::symlink(FAKE_CARGO, release.join("fulcrum-bench")).unwrap();
        let mut command = Command::new(env!("CARGO_BIN_EXE_xtask"));
        command
            .args(arguments)
            .env("CARGO", FAKE_CARGO)
            .env("CARGO_TARGET_DIR", folder.path())
            .env("FULCRUM_ETCD", "none")
            .env("FAKE_CARGO_CALLS", &calls);
        Xtask { command, calls, _folder: folder }
    }

    fn env(mut self, name: &str, value: &str) -> Xtask {
        self.command.env(name, value);
        self
    }

    fn output(&mut self) -> Output {
        self.command.output().unwrap()
    }

    fn calls(&self) -> Vec<String> {
        std::fs::read_to_string(&self.calls).unwrap().lines().map(str::to_owned).collect()
    }
}

fn signal(child: &Child, signal: Signal) {
    kill_process(Pid::from_raw(child.id().try_into().unwrap()).unwrap(), signal).unwrap();
}

#[test]
fn flags_and_exit_codes_pass_through() {
    let mut xtask = Xtask::new(&["sim", "--seeds", "5", "--start", "7"]).env("FAKE_CARGO_EXIT", "7");
    assert_eq!(xtask.output().status.code(), Some(7));
    let [call] = &xtask.calls()[..] else { panic!("{:?}", xtask.calls()) };
    assert!(call.starts_with("run --locked --bin sim ") && call.ends_with(" -- --seeds 5 --start 7"), "{call}");
}

#[test]
fn benchmarks_run_after_one_release_build_with_the_services() {
    let mut xtask = Xtask::new(&["bench", "--json"]).env("FULCRUM_ETCD", FAKE_CARGO);
    assert_eq!(xtask.output().status.code(), Some(0));
    let build = "build --locked --release --workspace \
                 --bin fulcrum-bench --bin fulcrum-shard-node --bin fulcrum-router --bin fulcrum";
    assert_eq!(xtask.calls(), [build, "--json"]);
}

#[test]
fn a_failed_step_fails_the_command_and_the_rest_still_runs() {
    let result = "SKIPPED a: no etcd\ntest result: FAILED. 3 passed; 1 failed; 0 ignored; 0 measured; 0 filtered out";
    let mut xtask = Xtask::new(&["test"]).env("FAKE_CARGO_EXIT", "101").env("FAKE_CARGO_OUTPUT", result);
    let output = xtask.output();
    assert_eq!(output.status.code(), Some(101));

    // The simulation runs beside the other tests, so the order of the calls varies.
    let calls = xtask.calls();
    for flag in ["--test-threads", "--doc", "--all-kinds --seeds 1"] {
        assert_eq!(calls.iter().filter(|call| call.contains(flag)).count(), 1, "{flag}: {calls:?}");
    }

    // Each of the three programs has printed the same result.
    let shown = String::from_utf8_lossy(&output.stdout);
    assert!(shown.contains("skipped a: no etcd\n8 passed, 3 failed, 1 skipped, 0 ignored\n"), "{shown}");
}

#[test]
fn a_signal_stops_the_grandchildren_too() {
    for (sent, code) in [(Signal::INT, 130), (Signal::TERM, 143)] {
        let mut xtask = Xtask::new(&["sim"]).env("FAKE_CARGO_HANGS", "yes");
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
    for command in ["test", "verify", "tidy", "fix", "sim", "conformance", "mutants", "bench", "cluster", "dataset"] {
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
