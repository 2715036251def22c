//! Runs a cluster with the real binary, and commands against it.

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Child, Command, Output, Stdio};
use std::sync::mpsc;
use std::time::Duration;

pub const FULCRUM: &str = env!("CARGO_BIN_EXE_fulcrum");
/// The timeout is long because test machines can be overloaded.
pub const START_WITHIN: Duration = Duration::from_secs(60);

/// A `fulcrum dev` process. Dropping it kills the process.
pub struct DevProcess {
    child: Child,
    /// Address of the router.
    pub router: String,
    /// The JSON that the process printed at its start.
    #[allow(dead_code, reason = "only some tests use it")]
    pub reported: Value,
}

impl DevProcess {
    pub fn start(data_dir: &Path) -> Self {
        let mut child = Command::new(FULCRUM)
            .args(["dev", "--listen", "127.0.0.1:0", "--metrics-listen", "127.0.0.1:0", "-o", "json", "--data-dir"])
            .arg(data_dir)
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let output = child.stdout.take().unwrap();
        let (said, line) = mpsc::channel();
        std::thread::spawn(move || {
            let mut first = String::new();
            let _ = BufReader::new(output).read_line(&mut first);
            let _ = said.send(first);
        });
        let line = line.recv_timeout(START_WITHIN).expect("the cluster starts in time");
        let reported: Value = serde_json::from_str(&line).unwrap();
        let router = reported["router"].as_str().unwrap().to_owned();
        DevProcess { child, router, reported }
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

    #[allow(dead_code, reason = "only some tests use it")]
    pub fn exit(&self, arguments: &[&str]) -> Option<i32> {
        self.run(arguments).status.code()
    }

    /// Sends a signal to the process, for example to pause or continue it.
    #[allow(dead_code, reason = "only some tests use it")]
    pub fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.child), signal).unwrap();
    }

    /// Kills the process with SIGKILL, so that the process cannot hand over primaries or flush data.
    #[allow(dead_code, reason = "only some tests use it")]
    pub fn kill(mut self) {
        self.child.kill().unwrap();
        self.child.wait().unwrap();
    }
}

impl Drop for DevProcess {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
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
