//! The sockets and threads of clients and services.
//!
//! Asynchronous code gets both only from its thread's [`Platform`]. That is the operating system, unless a simulator
//! has called [`replace`]. Clocks, random numbers and disks have seams of the same kind.

mod system;

use futures::future::{BoxFuture, LocalBoxFuture};
use std::cell::Cell;
use std::fmt::Debug;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};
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

/// An open connection.
pub type Socket = Box<dyn ByteStream>;

/// Both directions of a connection.
pub trait ByteStream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> ByteStream for T {}

/// A platform's part of a [`ReservedPort`](crate::sockets::ReservedPort).
pub trait Port: Debug + Send + Sync {
    /// Returns the bound address.
    fn address(&self) -> io::Result<SocketAddr>;

    /// Begins to accept connections.
    fn listen(self: Box<Self>) -> io::Result<Box<dyn Listener>>;
}

/// A port that accepts connections.
pub trait Listener: Send + Sync {
    /// Waits for the next connection. A cancelled wait loses none.
    fn accept(&self) -> BoxFuture<'_, io::Result<Accepted>>;
}

/// An accepted connection. No runtime has registered it yet, so any thread can serve it.
pub struct Accepted {
    /// The address of the client.
    pub peer: SocketAddr,
    /// See [`fulcrum_os::open_files::leaves_reserve`].
    pub leaves_reserve: bool,
    /// Registers the connection with the current runtime.
    pub open: Box<dyn FnOnce() -> io::Result<Socket> + Send>,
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
