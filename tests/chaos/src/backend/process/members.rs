//! Starts, signals, monitors and stops the processes of members.

use super::super::{Condition, Member, Signal};
use super::folder::Folder;
use super::{Links, Setup};
use anyhow::{Context, Result, bail};
use rustix::process::{Pid, kill_process};
use std::collections::BTreeMap;
use std::fs::File;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::process::{Child, Command};

const CLUSTER: &str = "chaos";
const PROBE_WITHIN: Duration = Duration::from_secs(1);
const LONGEST_ANSWER: u64 = 64 * 1024;
const ENDS_WITHIN: Duration = Duration::from_secs(5);

/// The addresses that a member uses.
#[derive(Clone, Debug)]
pub(super) struct Address {
    /// Address on which the member listens.
    pub(super) listens: String,
    /// Address that other members and clients connect to: the listen address, or the address of the member's proxy.
    pub(super) serves: String,
    /// Address for health checks.
    pub(super) probed: String,
    /// Address of etcd.
    pub(super) etcd: String,
    /// Address on which etcd listens for peers. etcd has no peers here, but requires an address.
    pub(super) peers: String,
}

/// All started processes.
pub(super) struct Members {
    programs: PathBuf,
    etcd: PathBuf,
    folder: Folder,
    /// Whether to record processes for later cleanup. Needed on loopback, where members keep running if the chaos tool
    /// is killed.
    keep_ledger: bool,
    children: BTreeMap<Member, Child>,
}

impl Members {
    pub(super) fn new(setup: &Setup, folder: &Folder) -> Self {
        Self {
            programs: setup.programs.clone(),
            etcd: setup.etcd.clone(),
            folder: folder.clone(),
            keep_ledger: setup.links == Links::Proxies,
            children: BTreeMap::new(),
        }
    }

    /// Starts a member. `wrapped` is a command prefix, for example one that runs the member in its network namespace.
    pub(super) fn start(&mut self, member: Member, address: &Address, wrapped: Vec<String>) -> Result<()> {
        if self.condition(member)? != Condition::Gone {
            bail!("{member} is already running");
        }
        let program = match member {
            Member::Etcd => self.etcd.clone(),
            Member::Node(_) => self.programs.join("fulcrum-shard-node"),
            Member::Router(_) => self.programs.join("fulcrum-router"),
        };
        let mut line = wrapped;
        line.push(program.display().to_string());
        line.extend(self.arguments(member, address));
        let path = self.folder.log(member);
        let log = File::options().create(true).append(true).open(&path);
        let log = log.with_context(|| format!("cannot open {}", path.display()))?;
        let mut command = Command::new(&line[0]);
        command
            .args(&line[1..])
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log)
            // Ctrl-C must reach only the chaos tool, which then stops the members itself.
            .process_group(0)
            .kill_on_drop(true);
        if let Member::Node(node) = member {
            command.env("FULCRUM__SHARD_NODE__FAILPOINTS", self.folder.failpoints(node));
        }
        let child = command.spawn().with_context(|| format!("cannot start {}", line[0]))?;
        if let Some(pid) = child.id().filter(|_| self.keep_ledger) {
            self.folder.enter(i32::try_from(pid).unwrap_or(0))?;
        }
        self.children.insert(member, child);
        Ok(())
    }

    fn arguments(&self, member: Member, address: &Address) -> Vec<String> {
        let data = self.folder.data(member).display().to_string();
        if member == Member::Etcd {
            return etcd_arguments(address, data);
        }
        let mut arguments = flags([
            ("--etcd", &address.etcd),
            ("--cluster-id", CLUSTER),
            ("--listen", &address.listens),
            ("--metrics-listen", &address.probed),
        ]);
        arguments.push("--insecure-listen".to_owned());
        if let Member::Node(node) = member {
            let (number, zone) = (node.0.to_string(), format!("zone-{}", node.0));
            arguments.extend(flags([
                ("--node", &number),
                ("--zone", &zone),
                ("--data-dir", &data),
                ("--advertise", &address.serves),
            ]));
        }
        arguments
    }

    pub(super) fn pid(&self, member: Member) -> Result<i32> {
        let pid = self.children.get(&member).and_then(Child::id);
        let pid = pid.with_context(|| format!("{member} is not running"))?;
        i32::try_from(pid).context("invalid process id")
    }

    pub(super) fn signal(&mut self, member: Member, signal: Signal) -> Result<()> {
        let pid = Pid::from_raw(self.pid(member)?).context("invalid process id")?;
        let number = match signal {
            Signal::Kill => rustix::process::Signal::KILL,
            Signal::Stop => rustix::process::Signal::STOP,
            Signal::Continue => rustix::process::Signal::CONT,
            Signal::Terminate => rustix::process::Signal::TERM,
        };
        kill_process(pid, number).with_context(|| format!("cannot send a signal to {member}"))
    }

    /// Reads the state of a member's process from `/proc`.
    pub(super) fn condition(&mut self, member: Member) -> Result<Condition> {
        let Some(child) = self.children.get_mut(&member) else {
            return Ok(Condition::Gone);
        };
        if child.try_wait().with_context(|| format!("cannot check the process of {member}"))?.is_some() {
            self.children.remove(&member);
            return Ok(Condition::Gone);
        }
        let pid = self.pid(member)?;
        let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
        let state = stat.rsplit_once(')').and_then(|(_, rest)| rest.split_whitespace().next());
        Ok(match state {
            Some("T" | "t") => Condition::Stopped,
            Some("Z" | "X") | None => Condition::Gone,
            Some(_) => Condition::Running,
        })
    }

    /// Kills all members and waits for them to end.
    pub(super) async fn end_all(&mut self) {
        for (_, mut child) in std::mem::take(&mut self.children) {
            // Killing a process that has already ended fails, which is fine.
            let _ = child.start_kill();
            let _ = tokio::time::timeout(ENDS_WITHIN, child.wait()).await;
        }
    }
}

fn etcd_arguments(address: &Address, data: String) -> Vec<String> {
    let clients = format!("http://{}", address.listens);
    let peers = format!("http://{}", address.peers);
    let cluster = format!("{CLUSTER}={peers}");
    flags([
        ("--name", CLUSTER),
        ("--data-dir", &data),
        ("--initial-cluster", &cluster),
        ("--listen-client-urls", &clients),
        ("--advertise-client-urls", &clients),
        ("--listen-peer-urls", &peers),
        ("--initial-advertise-peer-urls", &peers),
    ])
}

fn flags<const N: usize>(flags: [(&str, &str); N]) -> Vec<String> {
    let both = |(flag, value): (&str, &str)| [flag.to_owned(), value.to_owned()];
    flags.into_iter().flat_map(both).collect()
}

/// Checks whether a member reports that it is ready.
pub(in crate::backend) async fn ready(member: Member, at: &str) -> Result<(), String> {
    let path = match member {
        Member::Etcd => "/health",
        _ => "/readyz",
    };
    let asked = tokio::time::timeout(PROBE_WITHIN, get(at, path)).await;
    let answer = match asked {
        Ok(Ok(answer)) => answer,
        Ok(Err(error)) => return Err(format!("no response: {error}")),
        Err(_) => return Err(format!("no response within {} s", PROBE_WITHIN.as_secs())),
    };
    let (head, body) = answer.split_once("\r\n\r\n").unwrap_or((&answer, ""));
    match head.split(' ').nth(1) {
        Some("200") if member != Member::Etcd || body.contains("\"true\"") => Ok(()),
        _ => Err(body.trim().to_owned()),
    }
}

/// Sends an HTTP GET request and returns the whole response.
pub(in crate::backend) async fn get(at: &str, path: &str) -> std::io::Result<String> {
    let mut stream = TcpStream::connect(at).await?;
    let request = format!("GET {path} HTTP/1.1\r\nHost: {at}\r\nConnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await?;
    let mut answer = String::new();
    stream.take(LONGEST_ANSWER).read_to_string(&mut answer).await?;
    Ok(answer)
}

/// Appends to a file until the disk is full.
pub(super) fn fill(file: &Path, chunk: usize) -> Result<()> {
    let mut filler = File::options().create(true).append(true).open(file)?;
    let bytes = vec![0_u8; chunk];
    let mut piece = chunk;
    // Write large pieces first, then smaller ones, down to the last byte.
    while piece > 0 {
        match filler.write_all(&bytes[..piece]) {
            Ok(()) => {}
            Err(error) if is_full(&error) => piece /= 8,
            Err(error) => return Err(error).with_context(|| format!("cannot write {}", file.display())),
        }
    }
    Ok(())
}

/// Whether the disk still accepts a file of this size.
pub(super) fn takes_data(file: &Path, chunk: usize) -> Result<bool> {
    let attempt = file.with_extension("attempt");
    let written = std::fs::write(&attempt, vec![0_u8; chunk]);
    // A failed write can leave a partial file, so always remove it.
    let removed = std::fs::remove_file(&attempt);
    match written {
        Ok(()) => removed.map(|()| true).with_context(|| format!("cannot remove {}", attempt.display())),
        Err(error) if is_full(&error) => Ok(false),
        Err(error) => Err(error).with_context(|| format!("cannot write {}", attempt.display())),
    }
}

fn is_full(error: &std::io::Error) -> bool {
    matches!(error.kind(), std::io::ErrorKind::StorageFull | std::io::ErrorKind::WriteZero)
}
