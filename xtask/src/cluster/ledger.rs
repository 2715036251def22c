//! Records the started processes, and checks whether they still run.
//!
//! The operating system reuses process ids. The ledger therefore also records the start time and the program of each
//! process, and signals a process only if all three match. The ledger is saved directly after each start, so that
//! `down` also stops the processes of an interrupted `up`.

use std::fs::File;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result};
use rustix::process::{Pid, Signal, kill_process};
use serde::{Deserialize, Serialize};

use super::plan::{Member, Plan, Role};
use super::wait::until;

const FILE: &str = "processes.json";
const SETTLED_WITHIN: Duration = Duration::from_secs(5);

#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Ledger {
    #[serde(skip)]
    folder: PathBuf,
    pub(crate) plan: Plan,
    pub(crate) started: Vec<Started>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Started {
    pub(crate) name: String,
    pub(crate) role: Role,
    pub(crate) pid: i32,
    /// Start time, in clock ticks since the boot of the machine.
    ticks: u64,
    program: PathBuf,
    pub(crate) address: String,
    pub(crate) metrics: String,
}

impl Ledger {
    pub(crate) fn new(folder: &Path, plan: Plan) -> Self {
        Self { folder: folder.to_owned(), plan, started: Vec::new() }
    }

    /// Reads the ledger of a folder. It is empty if the file does not exist.
    pub(crate) fn load(folder: &Path) -> Result<Self> {
        let file = folder.join(FILE);
        let mut ledger = match std::fs::read(&file) {
            Ok(bytes) => serde_json::from_slice(&bytes).with_context(|| {
                format!("cannot read {}; stop the cluster's processes by hand, then remove the file", file.display())
            })?,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ledger::default(),
            Err(error) => return Err(error).with_context(|| format!("cannot read {}", file.display())),
        };
        ledger.folder = folder.to_owned();
        Ok(ledger)
    }

    pub(crate) fn folder(&self) -> &Path {
        &self.folder
    }

    pub(crate) fn log(&self, name: &str) -> PathBuf {
        self.folder.join("logs").join(format!("{name}.log"))
    }

    pub(crate) fn any_running(&self) -> bool {
        self.started.iter().any(Started::is_running)
    }

    pub(crate) fn running(&self, name: &str) -> Option<&Started> {
        self.started.iter().find(|one| one.name == name && one.is_running())
    }

    /// Starts a process and records it.
    pub(crate) fn start(&mut self, member: &Member, program: &Path, plan: &Plan) -> Result<()> {
        let path = self.log(&member.name);
        let log = File::options().create(true).append(true).open(&path);
        let log = log.with_context(|| format!("cannot open {}", path.display()))?;
        let child = Command::new(program)
            .args(member.arguments(plan, &self.folder.join("data")))
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log)
            // Use a separate process group, so that Ctrl-C does not stop the cluster.
            .process_group(0)
            .spawn()
            .with_context(|| format!("cannot start {}", program.display()))?;
        let pid = i32::try_from(child.id()).context("the process id is out of range")?;
        let ticks = Seen::settled(pid, program);
        self.started.retain(|one| one.name != member.name);
        self.started.push(Started {
            name: member.name.clone(),
            role: member.role,
            pid,
            ticks,
            program: program.to_owned(),
            address: member.address(),
            metrics: member.metrics(),
        });
        self.save()
    }

    fn save(&self) -> Result<()> {
        let (file, draft) = (self.folder.join(FILE), self.folder.join(format!("{FILE}.new")));
        let text = serde_json::to_vec_pretty(self)?;
        std::fs::write(&draft, text)
            .and_then(|()| std::fs::rename(&draft, &file))
            .with_context(|| format!("cannot write {}", file.display()))
    }

    /// Removes all processes from the ledger.
    pub(crate) fn forget(&mut self) -> Result<()> {
        self.started.clear();
        self.save()
    }
}

impl Started {
    /// Whether the process is still running. False if another process has reused its id.
    pub(crate) fn is_running(&self) -> bool {
        Seen::of(self.pid).is_some_and(|seen| {
            !seen.has_ended && seen.ticks == self.ticks && seen.program.as_deref() == Some(self.program.as_path())
        })
    }

    /// Sends SIGTERM. Returns false if the process has ended.
    pub(crate) fn terminate(&self) -> bool {
        self.signal(Signal::TERM)
    }

    pub(crate) fn kill(&self) {
        self.signal(Signal::KILL);
    }

    fn signal(&self, signal: Signal) -> bool {
        let pid = Pid::from_raw(self.pid).filter(|_| self.is_running());
        pid.is_some_and(|pid| kill_process(pid, signal).is_ok())
    }
}

/// The state of a process in `/proc`.
struct Seen {
    ticks: u64,
    /// The process is a zombie.
    has_ended: bool,
    /// The first argument of its command line.
    program: Option<PathBuf>,
}

impl Seen {
    /// The start time of a new process, or 0 if it has already ended. Waits until `/proc` shows the new program,
    /// because the child is a copy of this process until it calls `exec`.
    fn settled(pid: i32, program: &Path) -> u64 {
        let settled = until(SETTLED_WITHIN, || match Seen::of(pid).filter(|seen| !seen.has_ended) {
            Some(seen) => (seen.program.as_deref() == Some(program)).then_some(seen.ticks),
            None => Some(0),
        });
        settled.unwrap_or(0)
    }

    fn of(pid: i32) -> Option<Self> {
        let folder = PathBuf::from(format!("/proc/{pid}"));
        let stat = std::fs::read_to_string(folder.join("stat")).ok()?;
        // The name in parentheses may contain any character. Of the fields after it, the first is the state and the
        // twentieth the start time.
        let fields: Vec<&str> = stat.rsplit_once(')')?.1.split_whitespace().collect();
        let called = std::fs::read(folder.join("cmdline")).ok()?;
        let program = called.split(|byte| *byte == 0).next().filter(|first| !first.is_empty());
        Some(Self {
            ticks: fields.get(19)?.parse().ok()?,
            has_ended: matches!(fields.first(), Some(&("Z" | "X"))),
            program: program.map(|first| PathBuf::from(String::from_utf8_lossy(first).into_owned())),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sleeping() -> (std::process::Child, Started) {
        let program = PathBuf::from("/bin/sleep");
        let child = Command::new(&program).arg("60").spawn().unwrap();
        let pid = i32::try_from(child.id()).unwrap();
        let ticks = Seen::settled(pid, &program);
        let started = Started {
            name: "node-1".to_owned(),
            role: Role::Node,
            pid,
            ticks,
            program,
            address: String::new(),
            metrics: String::new(),
        };
        (child, started)
    }

    #[test]
    fn signals_only_the_process_that_was_started() {
        let (mut child, started) = sleeping();
        assert!(started.is_running());
        let later = Started { ticks: started.ticks + 1, ..started.clone() };
        let other = Started { program: "/bin/cat".into(), ..started.clone() };
        for foreign in [later, other] {
            assert!(!foreign.is_running());
            assert!(!foreign.terminate());
            foreign.kill();
        }
        assert!(child.try_wait().unwrap().is_none(), "a process with another start time or program was killed");
        assert!(started.terminate());
        // A zombie process does not count as running.
        while started.is_running() {
            std::thread::yield_now();
        }
        assert!(!started.terminate());
        child.wait().unwrap();
    }

    #[test]
    fn reads_a_saved_ledger_and_rejects_an_invalid_one() {
        let folder = tempfile::tempdir().unwrap();
        assert!(Ledger::load(folder.path()).unwrap().started.is_empty());
        let (mut child, started) = sleeping();
        let mut ledger = Ledger::new(folder.path(), Plan { nodes: 5, ..Plan::default() });
        ledger.started.push(started);
        ledger.save().unwrap();
        let mut read = Ledger::load(folder.path()).unwrap();
        assert_eq!((read.plan.nodes, read.any_running()), (5, true));
        assert!(read.running("node-1").is_some() && read.running("node-2").is_none());
        read.forget().unwrap();
        assert!(!Ledger::load(folder.path()).unwrap().any_running());
        child.kill().unwrap();
        child.wait().unwrap();
        std::fs::write(folder.path().join(FILE), "{").unwrap();
        assert!(Ledger::load(folder.path()).is_err());
    }
}
