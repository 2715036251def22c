//! The sockets and threads of clients and services.
//!
//! Asynchronous code gets both only from its thread's [`Platform`]. That is the operating system, unless a simulator
//! has called [`replace`]. Clocks, random numbers and disks have seams of the same kind.

mod system;

use crate::sockets::{Port, Socket};
use futures::future::{BoxFuture, LocalBoxFuture};
use std::cell::Cell;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;
use tokio::task::JoinHandle;

thread_local! {
    static CURRENT: Cell<&'static dyn Platform> = const { Cell::new(&system::System) };
}

/// A function that runs once, on any thread.
pub type Job = Box<dyn FnOnce() + Send + Sync>;

/// A thread with a single-threaded runtime, before its start.
pub struct Thread {
    /// The name for panics and profiles.
    pub name: String,
    /// Creates the future of the thread. Its result runs after the runtime has dropped all tasks and their sockets.
    pub main: Box<dyn FnOnce() -> LocalBoxFuture<'static, Job> + Send>,
    /// How long the thread waits at its end for blocking work.
    pub blocking_wait: Duration,
}

/// Provides sockets and threads.
pub trait Platform {
    /// Opens a TCP connection without Nagle's algorithm.
    fn connect(&self, address: SocketAddr) -> BoxFuture<'static, io::Result<Socket>>;

    /// Binds an address, and does not listen yet. Port 0 selects any free port.
    fn bind(&self, address: SocketAddr) -> io::Result<Box<dyn Port>>;

    /// Number of threads that can run at the same time.
    fn cores(&self) -> usize;

    /// Starts a thread. The result blocks until that thread has ended, unless both share a real thread.
    fn start_thread(&self, thread: Thread) -> io::Result<Job>;

    /// Starts work that may block.
    fn spawn_blocking(&self, work: Box<dyn FnOnce() + Send>) -> JoinHandle<()>;
}

/// Returns the platform of this thread.
#[must_use]
pub fn current() -> &'static dyn Platform {
    CURRENT.get()
}

/// Replaces the platform of this thread.
pub fn replace(platform: &'static dyn Platform) {
    CURRENT.set(platform);
}

/// Runs work that may block, without blocking the runtime.
///
/// # Errors
/// The work has panicked, or the runtime is stopping.
pub async fn run_blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> io::Result<T> {
    let (sender, result) = tokio::sync::oneshot::channel();
    let running = current().spawn_blocking(Box::new(move || drop(sender.send(work()))));
    running.await?;
    result.await.map_err(io::Error::other)
}
