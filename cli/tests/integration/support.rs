//! Runs a cluster with the real binary, and commands against it.

use fulcrum_test_support::process::Process;
use fulcrum_test_support::wait::TIMEOUT;
use serde_json::Value;
use std::io::Write;
use std::path::Path;
use std::process::{Child, Command, Output, Stdio};
use tempfile::TempDir;

pub const FULCRUM: &str = env!("CARGO_BIN_EXE_fulcrum");

/// A `fulcrum dev` process. Dropping it kills the process.
pub struct DevProcess {
    pub process: Process,
    /// Address of the router.
    pub router: String,
    /// The JSON that the process printed at its start.
    pub reported: Value,
    _logs: TempDir,
}

impl DevProcess {
    pub fn start(data_dir: &Path) -> Self {
        let (mut command, logs) = (Command::new(FULCRUM), tempfile::tempdir().unwrap());
        command.args(["dev", "--listen", "127.0.0.1:0", "--metrics-listen", "127.0.0.1:0", "-o", "json"]);
        command.arg("--data-dir").arg(data_dir);
        let process = Process::start(command, &logs.path().join("dev.log")).unwrap();
        let line = process.announcement(TIMEOUT).expect("the cluster starts in time");
        let reported: Value = serde_json::from_str(&line).unwrap();
        let router = reported["router"].as_str().unwrap().to_owned();
        DevProcess { process, router, reported, _logs: logs }
    }

    pub fn run(&self, arguments: &[&str]) -> Output {
        fulcrum(&self.router, arguments, b"")
    }

    pub fn json(&self, arguments: &[&str]) -> Value {
        let output = self.run(&[arguments, &["-o", "json"]].concat());
        serde_json::from_slice(&output.stdout).unwrap_or_else(|error| panic!("{arguments:?}: {error}: {output:?}"))
    }

    pub fn ok(&self, arguments: &[&str]) -> String {
        let output = self.run(arguments);
        assert!(output.status.success(), "{arguments:?}: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    pub fn exit(&self, arguments: &[&str]) -> Option<i32> {
        self.run(arguments).status.code()
    }
}

/// Starts a command without waiting for it to end.
pub fn begin(router: &str, arguments: &[&str]) -> Child {
    Command::new(FULCRUM)
        .args(arguments)
        .env("FULCRUM_ROUTER", router)
        .args(["--deadline", "20s"])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap()
}

pub fn fulcrum(router: &str, arguments: &[&str], input: &[u8]) -> Output {
    let mut child = begin(router, arguments);
    child.stdin.take().unwrap().write_all(input).unwrap();
    child.wait_with_output().unwrap()
}

pub fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}
