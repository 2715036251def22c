//! The harness for clusters of real processes. The commands of xtask, the benchmarks, the chaos tool and the
//! end-to-end tests all use it.
//!
//! A caller adds each [`Member`] to a [`Cluster`], adjusts its [`ServerConfig`], and starts it. The cluster owns the
//! ports, the processes and these entries of its folder:
//!
//! - `data/MEMBER` and `logs/MEMBER.log`
//! - `processes.json`, through which a later command finds the processes that have outlived their parent

mod config;

pub use config::{Member, NO_ETCD, ServerConfig};

use crate::ports::ReservedPort;
use crate::process::{Identity, Process, Signal, last_lines};
use crate::wait::until;
use anyhow::{Context, Result, bail};
use serde::{Deserialize, Serialize};
use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::Duration;

const PROCESS_LIST: &str = "processes.json";
/// Time limit for a process to become ready. It is long enough for a busy machine.
const READY_WITHIN: Duration = Duration::from_secs(90);

/// The processes of one cluster. Dropping this value kills those that it has started and still owns.
///
/// A method panics if it gets a member that was never added.
#[derive(Serialize, Deserialize)]
pub struct Cluster {
    /// The directory with the programs, for the members that are added from now on.
    pub programs: PathBuf,
    id: String,
    #[serde(skip)]
    folder: PathBuf,
    servers: Vec<Server>,
    /// Keeps other processes from taking the ports of a member that is down.
    #[serde(skip)]
    ports: Vec<ReservedPort>,
}

#[derive(Serialize, Deserialize)]
struct Server {
    config: ServerConfig,
    /// Identifies the process of the last start, even if another command has started it.
    identity: Option<Identity>,
    /// That process, if this cluster owns it.
    #[serde(skip)]
    child: Option<Process>,
}

impl Cluster {
    /// Creates a cluster without members. Existing data in `folder` stays.
    ///
    /// # Errors
    /// The folder cannot be created.
    pub fn new(id: &str, programs: PathBuf, folder: &Path) -> Result<Self> {
        for path in [folder.join("data"), folder.join("logs")] {
            fs::create_dir_all(&path).with_context(|| format!("cannot create {}", path.display()))?;
        }
        Ok(Self { programs, id: id.to_owned(), folder: folder.to_owned(), servers: Vec::new(), ports: Vec::new() })
    }

    /// Finds the cluster that an earlier command has left running in `folder`. Returns `None` if no process runs.
    ///
    /// # Errors
    /// The list of processes cannot be read.
    pub fn find_running(folder: &Path) -> Result<Option<Self>> {
        let file = folder.join(PROCESS_LIST);
        let bytes = match fs::read(&file) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            other => other.with_context(|| format!("cannot read {}", file.display()))?,
        };

        let mut cluster: Self = serde_json::from_slice(&bytes).with_context(|| {
            format!("cannot read {}; stop the cluster's processes by hand, then remove the file", file.display())
        })?;
        cluster.folder = folder.to_owned();
        let is_running = cluster.members().into_iter().any(|member| cluster.is_running(member));
        Ok(is_running.then_some(cluster))
    }

    /// Adds a member on free loopback ports, which it keeps after a restart. Add etcd first, so that the other members
    /// get its address.
    ///
    /// # Errors
    /// The system has no free port.
    pub fn add(&mut self, member: Member) -> Result<&mut ServerConfig> {
        let ports = [ReservedPort::any()?, ReservedPort::any()?];
        let [listen, auxiliary] = ports.each_ref().map(ReservedPort::address);
        self.ports.extend(ports);
        Ok(self.add_at(member, listen, auxiliary))
    }

    /// Like [`Cluster::add`], with these addresses. A member that already exists keeps its process.
    pub fn add_at(&mut self, member: Member, listen: String, auxiliary: String) -> &mut ServerConfig {
        let mut config = ServerConfig::new(member, &self.id, &self.programs, &self.folder);
        config.listen = listen;
        config.auxiliary = auxiliary;
        if self.members().contains(&Member::Etcd) {
            config.etcd_url = format!("http://{}", self.config(Member::Etcd).address());
        }

        if self.members().contains(&member) {
            self.server_mut(member).config = config;
        } else {
            self.servers.push(Server { config, identity: None, child: None });
        }
        self.config_mut(member)
    }

    /// All members, in the order in which they were added.
    pub fn members(&self) -> Vec<Member> {
        self.servers.iter().map(|server| server.config.member).collect()
    }

    /// The shard-nodes.
    pub fn nodes(&self) -> Vec<Member> {
        self.members().into_iter().filter(|member| matches!(member, Member::Node(_))).collect()
    }

    /// The addresses at which clients reach the routers.
    pub fn router_addresses(&self) -> Vec<String> {
        let routers = self.members().into_iter().filter(|member| matches!(member, Member::Router(_)));
        routers.map(|router| self.config(router).address().to_owned()).collect()
    }

    /// The configuration of a member.
    pub fn config(&self, member: Member) -> &ServerConfig {
        &self.server(member).config
    }

    /// The configuration for the next start of a member.
    pub fn config_mut(&mut self, member: Member) -> &mut ServerConfig {
        &mut self.server_mut(member).config
    }

    /// Starts a member with its existing data, and returns the process id. First kills its previous process.
    ///
    /// # Errors
    /// The program cannot be started, or the list of processes cannot be written.
    pub fn start(&mut self, member: Member) -> Result<u32> {
        self.kill(member);

        let server = self.server_mut(member);
        let pid = server.child.insert(server.config.spawn()?).pid();
        server.identity = Some(Identity::of(pid));

        // Save after each start, so that the list is complete if this command is interrupted.
        replace_file(&self.folder.join(PROCESS_LIST), &serde_json::to_vec_pretty(self)?)?;
        Ok(pid)
    }

    /// Blocks until a started member is ready.
    ///
    /// # Errors
    /// The process has ended, or is not ready after 90 s. The error names its log.
    pub fn wait_until_ready(&mut self, member: Member) -> Result<()> {
        let config = self.config(member).clone();
        let mut readiness = Ok(());
        until(READY_WITHIN, || {
            readiness = config.ready();
            readiness.is_ok() || !self.is_running(member)
        });

        if !self.is_running(member) {
            bail!("{member} has ended; {}", last_lines(&config.log));
        }
        readiness.or_else(|reason| bail!("{member} is not ready: {reason}; see {}", config.log.display()))
    }

    /// Whether the process of a member exists. It may be paused.
    pub fn is_running(&mut self, member: Member) -> bool {
        let server = self.server_mut(member);
        match &mut server.child {
            Some(child) => child.exit_status().is_none(),
            None => server.identity.as_ref().is_some_and(Identity::is_running),
        }
    }

    /// The process id of the last start of a member.
    pub fn pid(&self, member: Member) -> Option<u32> {
        self.server(member).identity.as_ref().map(|identity| identity.pid)
    }

    /// Sends a signal to a member.
    ///
    /// # Errors
    /// The member is not running.
    pub fn signal(&mut self, member: Member, signal: Signal) -> Result<()> {
        if !self.is_running(member) {
            bail!("{member} is not running");
        }

        let server = self.server(member);
        if let Some(child) = &server.child {
            child.signal(signal);
        } else if let Some(identity) = &server.identity {
            identity.signal(signal);
        }
        Ok(())
    }

    /// Kills a member with SIGKILL if it runs. Waits for the end of a process that this cluster owns.
    pub fn kill(&mut self, member: Member) {
        let server = self.server_mut(member);
        if let Some(child) = &mut server.child {
            child.kill();
        } else if let Some(identity) = &server.identity {
            identity.signal(Signal::KILL);
        }
    }

    /// Kills all members.
    pub fn kill_all(&mut self) {
        for member in self.members() {
            self.kill(member);
        }
    }

    /// The process of a member, which this cluster must own.
    pub fn process(&self, member: Member) -> &Process {
        self.server(member).child.as_ref().expect("the cluster owns the process")
    }

    /// Hands the process of a member over to the caller. This cluster must own it.
    pub fn take_process(&mut self, member: Member) -> Process {
        self.server_mut(member).child.take().expect("the cluster owns the process")
    }

    /// The logs of all members, for the message of a failed test.
    pub fn logs(&self) -> String {
        let logs = self.servers.iter().filter_map(|server| fs::read_to_string(&server.config.log).ok());
        logs.collect::<Vec<_>>().join("\n--\n")
    }

    fn server(&self, member: Member) -> &Server {
        self.servers.iter().find(|server| server.config.member == member).expect("the member was added")
    }

    fn server_mut(&mut self, member: Member) -> &mut Server {
        self.servers.iter_mut().find(|server| server.config.member == member).expect("the member was added")
    }
}

/// Replaces a file atomically, so that another process never reads a part of it.
///
/// # Errors
/// The file cannot be written.
pub fn replace_file(file: &Path, content: &[u8]) -> Result<()> {
    let draft = file.with_extension("new");
    let written = fs::write(&draft, content).and_then(|()| fs::rename(&draft, file));
    written.with_context(|| format!("cannot write {}", file.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_list_of_processes_is_empty_and_an_invalid_one_is_rejected() {
        let folder = tempfile::tempdir().unwrap();
        assert!(Cluster::find_running(folder.path()).unwrap().is_none());
        fs::write(folder.path().join(PROCESS_LIST), "{").unwrap();
        assert!(Cluster::find_running(folder.path()).is_err());
    }
}
