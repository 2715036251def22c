//! Runs the programs of `tests/bench/packages`, each of which is one caller of one system.
//!
//! The arguments of a program are the system, its address and the number of keys. Each line of its input has the name
//! of a call and a number of seconds. The program repeats the call for that time, and exits after a wrong result. It
//! then prints the number of calls and the seconds that they took.
//!
//! The programs measure the time themselves, so an unoptimised build of this crate changes only the figures of Rust.

use anyhow::{Context, Result};
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines};
use tokio::process::{Child, ChildStdout, Command};
use tokio::time::timeout;

/// Time limit for the start of a program, and for its last call.
const GRACE: Duration = Duration::from_secs(60);

/// A language, and the command of its caller.
pub(crate) struct Language {
    pub(crate) name: &'static str,
    /// The installed program. Its path and that of the interpreter start at the folder of the callers.
    /// `None` means this program.
    file: Option<&'static str>,
    interpreter: Option<&'static str>,
    /// The etcd project has no client for Python or Node.
    pub(crate) has_etcd_client: bool,
    /// Whether the caller has a client of Redis with a cache.
    pub(crate) has_tracking_client: bool,
}

/// It has only the calls of the scenario `mirrors`.
pub(crate) const RUST: Language =
    Language { name: "Rust", file: None, interpreter: None, has_etcd_client: false, has_tracking_client: false };

pub(crate) const LANGUAGES: [Language; 3] = [
    Language {
        name: "Python",
        file: Some("caller.py"),
        interpreter: Some("venv/bin/python"),
        has_tracking_client: true,
        ..RUST
    },
    Language { name: "TypeScript", file: Some("caller.mjs"), interpreter: Some("node"), ..RUST },
    Language { name: "Go", file: Some("./caller"), has_etcd_client: true, has_tracking_client: true, ..RUST },
];

impl Language {
    pub(crate) fn is_installed(&self, folder: &Path) -> bool {
        self.file.is_none_or(|file| folder.join(file).is_file())
    }

    fn command(&self, folder: &Path) -> Result<Command> {
        let Some(file) = self.file else {
            let mut command = Command::new(std::env::current_exe()?);
            command.arg("--caller");
            return Ok(command);
        };
        let mut command = Command::new(self.interpreter.unwrap_or(file));
        command.args(self.interpreter.map(|_| file)).current_dir(folder);
        Ok(command)
    }
}

/// A running program. Dropping this value kills it.
pub(crate) struct Caller {
    child: Child,
    output: Lines<BufReader<ChildStdout>>,
}

impl Caller {
    /// Starts the program that is installed in `folder`.
    pub(crate) fn start(folder: &Path, language: &Language, system: &str, address: &str, keys: u64) -> Result<Self> {
        let mut command = language.command(folder)?;
        command.args([system, address, &keys.to_string()]);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).kill_on_drop(true);
        let mut child = command.spawn().with_context(|| format!("cannot start the caller in {}", language.name))?;
        let output = BufReader::new(child.stdout.take().context("the caller has no output")?).lines();
        Ok(Self { child, output })
    }

    pub(crate) fn pid(&self) -> Result<u32> {
        self.child.id().context("the caller has ended")
    }

    /// Repeats a call for `length`. Returns the number of calls, and their mean time in microseconds.
    pub(crate) async fn repeat(&mut self, call: &str, length: Duration) -> Result<(i64, f64)> {
        const ENDED: &str = "the caller has ended; see its error above";
        let input = self.child.stdin.as_mut().context("the caller has no input")?;
        input.write_all(format!("{call} {}\n", length.as_secs_f64()).as_bytes()).await.context(ENDED)?;
        let line = timeout(length + GRACE, self.output.next_line()).await.context("the caller does not respond")?;
        let line = line?.context(ENDED)?;
        let (count, seconds) = line.split_once(' ').with_context(|| format!("cannot parse the output `{line}`"))?;
        let count: i64 = count.parse()?;
        Ok((count, seconds.parse::<f64>()? * 1e6 / count as f64))
    }
}
