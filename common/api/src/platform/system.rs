//! The sockets and threads of the operating system.

use super::{Accepted, Job, Listener, Platform, Port, Socket, Thread};
use fulcrum_os::open_files;
use futures::future::BoxFuture;
use std::io;
use std::net::SocketAddr;
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::task::JoinHandle;

/// Maximum number of connections that wait to be accepted.
const BACKLOG: u32 = 1024;

pub(super) struct System;

impl Platform for System {
    fn connect(&self, address: SocketAddr) -> BoxFuture<'static, io::Result<Socket>> {
        Box::pin(async move { without_delay(TcpStream::connect(address).await?) })
    }

    fn bind(&self, address: SocketAddr) -> io::Result<Box<dyn Port>> {
        let socket = match address {
            SocketAddr::V4(_) => TcpSocket::new_v4()?,
            SocketAddr::V6(_) => TcpSocket::new_v6()?,
        };
        socket.set_reuseaddr(true)?;
        socket.bind(address)?;
        Ok(Box::new(socket))
    }

    fn cores(&self) -> usize {
        std::thread::available_parallelism().map_or(1, usize::from)
    }

    fn start_thread(&self, Thread { name, main, blocking_wait }: Thread) -> io::Result<Job> {
        // The new thread builds the runtime, because an asynchronous caller could not drop it after an error.
        let run = move || match tokio::runtime::Builder::new_current_thread().enable_all().build() {
            Ok(runtime) => {
                let finish = runtime.block_on(async { main().await });
                runtime.shutdown_timeout(blocking_wait);
                finish();
            }
            Err(error) => tracing::error!(%error, "cannot create a runtime; check the limit on open files"),
        };
        let thread = std::thread::Builder::new().name(name).spawn(run)?;
        // A panic of the thread is already in the log.
        Ok(Box::new(move || drop(thread.join())))
    }

    fn spawn_blocking(&self, work: Box<dyn FnOnce() + Send>) -> JoinHandle<()> {
        tokio::task::spawn_blocking(work)
    }
}

impl Port for TcpSocket {
    fn address(&self) -> io::Result<SocketAddr> {
        self.local_addr()
    }

    fn listen(self: Box<Self>) -> io::Result<Box<dyn Listener>> {
        Ok(Box::new(TcpSocket::listen(*self, BACKLOG)?))
    }
}

impl Listener for TcpListener {
    fn accept(&self) -> BoxFuture<'_, io::Result<Accepted>> {
        Box::pin(async {
            let (stream, peer) = TcpListener::accept(self).await?;
            let leaves_reserve = open_files::leaves_reserve(&stream);
            let stream = stream.into_std()?;
            Ok(Accepted { peer, leaves_reserve, open: Box::new(|| without_delay(TcpStream::from_std(stream)?)) })
        })
    }
}

/// Disables Nagle's algorithm, which would increase latency by a factor of 100.
fn without_delay(stream: TcpStream) -> io::Result<Socket> {
    stream.set_nodelay(true)?;
    Ok(Box::new(stream))
}
