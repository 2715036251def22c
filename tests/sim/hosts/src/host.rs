//! Hosts and their faults.

use crate::network::{Link, LinkState};
use crate::scheduler::SimulatedThread;
use crate::world;
use futures::FutureExt;
use std::fmt;
use std::net::SocketAddr;
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::task::JoinHandle;

/// A limited host runs at the start of each such period. Linux enforces the CPU limit of a container in this way.
const CPU_PERIOD_MS: u64 = 100;

/// A simulated machine. Its links, its disks and its share of a CPU outlast a crash. The default is the test's host.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Host(usize);

pub(crate) struct HostState {
    name: String,
    cpu_percent: u64,
    /// Number of crashes. A thread ends when it changes.
    pub(crate) crashes: u64,
    /// Number of live threads.
    pub(crate) threads: usize,
    pub(crate) fsync: Duration,
    /// The runtime of [`Host::spawn`], once it exists.
    runtime: Option<Handle>,
}

impl Host {
    /// Returns the host with this name, and creates it if necessary.
    #[must_use]
    pub fn named(name: &str) -> Self {
        world::with(|world| {
            if let Some(index) = world.hosts.iter().position(|host| host.name == name) {
                return Self(index);
            }
            let name = name.to_owned();
            let fsync = Duration::from_millis(1);
            world.hosts.push(HostState { name, cpu_percent: 100, crashes: 0, threads: 0, fsync, runtime: None });
            Self(world.hosts.len() - 1)
        })
    }

    /// Returns the host that listens at an address.
    #[must_use]
    pub fn at(address: SocketAddr) -> Self {
        world::with(|world| world.network.host_at(address)).expect("no host has listened at this address")
    }

    /// Returns the host of the calling task.
    #[must_use]
    pub fn current() -> Self {
        world::with(|world| world.current)
    }

    /// Returns the host for a thread that the current host starts.
    pub(crate) fn for_thread(name: &str) -> Self {
        if Self::current() != Self::default() {
            return Self::current();
        }
        let names = std::iter::once(name.to_owned()).chain((2..u32::MAX).map(|number| format!("{name}-{number}")));
        let mut hosts = names.map(|name| Self::named(&name));
        hosts.find(|host| host.state(|state| state.threads) == 0).expect("a new host has no threads")
    }

    pub(crate) fn state<T>(self, work: impl FnOnce(&mut HostState) -> T) -> T {
        world::with(|world| work(&mut world.hosts[self.0]))
    }

    /// Starts a task on this host. A crash cancels it. Each thread has its own `tokio::time::Instant`, so tasks must
    /// share [`elapsed`](crate::elapsed) instead.
    pub fn spawn<T: Send + 'static>(self, task: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
        self.runtime().spawn(task.boxed())
    }

    fn runtime(self) -> Handle {
        if let Some(runtime) = self.state(|state| state.runtime.clone()) {
            return runtime;
        }
        let runtime = SimulatedThread::new(self, Box::pin(std::future::pending())).start();
        self.state(|state| state.runtime = Some(runtime.clone()));
        runtime
    }

    /// Kills all threads. The peers learn that their connections have closed, unless the links are cut.
    pub fn crash(self) {
        let runtime = self.state(|state| {
            state.crashes += 1;
            state.runtime.take()
        });
        drop(runtime);
    }

    /// Like [`Self::crash`], but the disks also lose a random part of their unsynced data.
    pub fn lose_power(self) {
        self.crash();
        crate::disks::lose_power(self);
    }

    /// Lets the host run for this many milliseconds of every 100. With 0, it is frozen: its sockets still accept
    /// connections and data, and all its due timers fire together afterwards.
    pub fn limit_cpu(self, percent: u64) {
        self.state(|state| state.cpu_percent = percent);
    }

    /// Whether the host runs in this step.
    pub(crate) fn has_cpu(self) -> bool {
        world::now_ms() % CPU_PERIOD_MS < self.state(|state| state.cpu_percent)
    }

    /// Sets the duration of an fsync. The default is 1 ms.
    pub fn set_fsync(self, duration: Duration) {
        self.state(|state| state.fsync = duration);
    }

    /// Number of connections that this host has tried to open to another.
    #[must_use]
    pub fn connections_to(self, server: Self) -> usize {
        world::with(|world| world.network.connections(self, server))
    }

    /// Returns the link from this host to another.
    #[must_use]
    pub fn link_to(self, to: Self) -> Link {
        world::with(|world| *world.network.link(self, to))
    }

    /// Replaces the link from this host to another. The opposite direction does not change.
    pub fn set_link_to(self, to: Self, link: Link) {
        world::with(|world| world.network.set_link(self, to, link));
    }

    /// Sets the state of both directions between two hosts.
    pub fn set_link_state(self, other: Self, state: LinkState) {
        self.set_link_to(other, Link { state, ..self.link_to(other) });
        other.set_link_to(self, Link { state, ..other.link_to(self) });
    }
}

impl fmt::Debug for Host {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.state(|state| state.name.clone()))
    }
}
