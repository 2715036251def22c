//! Starts, signals, monitors and stops the processes of members.

use super::super::{Condition, Member, Signal};
use super::folder::Folder;
use super::{Links, Setup};
use anyhow::{Context, Result, bail};
use fulcrum_test_support::cluster::{Launcher, Role};
use fulcrum_test_support::etcd;
use fulcrum_test_support::process::{self, Identity, Process};
use std::collections::BTreeMap;
use std::fs::File;
use std::io::Write;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

const CLUSTER: &str = "chaos";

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
    children: BTreeMap<Member, Process>,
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
        let mut command = process::wrapped(&wrapped, self.command(member, address));
        // Ctrl-C must reach only the chaos tool, which then stops the members itself.
        command.process_group(0);
        let child = Process::start(command, &self.folder.log(member))?;
        if self.keep_ledger {
            self.folder.enter(Identity::of(child.pid()))?;
        }
        self.children.insert(member, child);
        Ok(())
    }

    fn command(&self, member: Member, address: &Address) -> Command {
        let Address { listens, serves, probed, peers, .. } = address;
        let launcher =
            Launcher { programs: self.programs.clone(), etcd: address.etcd.clone(), cluster: CLUSTER.into() };
        let data = self.folder.data(member);
        let mut command = match member {
            Member::Etcd => {
                let (clients, peers) = (format!("http://{listens}"), format!("http://{peers}"));
                return etcd::member(&self.etcd, CLUSTER, &data, &clients, &peers);
            }
            Member::Router(_) => launcher.service(Role::Router, listens, probed),
            Member::Node(node) => {
                let mut command = launcher.node(node.0, node.0, &data, listens, probed);
                command.args(["--advertise", serves]);
                command.env("FULCRUM__SHARD_NODE__FAILPOINTS", self.folder.failpoints(node));
                command
            }
        };
        command.arg("--insecure-listen");
        command
    }

    pub(super) fn process(&self, member: Member) -> Result<&Process> {
        self.children.get(&member).with_context(|| format!("{member} is not running"))
    }

    pub(super) fn signal(&mut self, member: Member, signal: Signal) -> Result<()> {
        self.process(member)?.signal(match signal {
            Signal::Kill => process::Signal::KILL,
            Signal::Stop => process::Signal::STOP,
            Signal::Continue => process::Signal::CONT,
            Signal::Terminate => process::Signal::TERM,
        });
        Ok(())
    }

    /// Reads the state of a member's process from `/proc`.
    pub(super) fn condition(&mut self, member: Member) -> Result<Condition> {
        if self.children.get_mut(&member).is_none_or(|child| child.exit_status().is_some()) {
            self.children.remove(&member);
            return Ok(Condition::Gone);
        }
        Ok(match process::stat(self.process(member)?.pid()).first().map(String::as_str) {
            Some("T" | "t") => Condition::Stopped,
            Some("Z" | "X") | None => Condition::Gone,
            Some(_) => Condition::Running,
        })
    }

    /// Kills all members and waits for them to end.
    pub(super) fn end_all(&mut self) {
        self.children.clear();
    }
}

/// Checks whether a member reports that it is ready.
pub(in crate::backend) async fn ready(member: Member, at: &str) -> Result<(), String> {
    let role = match member {
        Member::Etcd => Role::Etcd,
        Member::Node(_) => Role::Node,
        Member::Router(_) => Role::Router,
    };
    let at = at.to_owned();
    tokio::task::spawn_blocking(move || role.ready(&at)).await.map_err(|error| error.to_string())?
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
