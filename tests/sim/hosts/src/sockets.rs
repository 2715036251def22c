//! The sockets through which the code under test uses the simulated network.

use crate::host::Host;
use crate::network::{Network, PipeId, PortState, Segment, wake};
use crate::world;
use fulcrum_api::platform::{Accepted, Listener, Port, Socket};
use futures::future::BoxFuture;
use std::collections::VecDeque;
use std::future::poll_fn;
use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::pin::Pin;
use std::task::{Context, Poll, Waker};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// A writer waits while this much of its data is unread. It is the largest send buffer of Linux.
const UNREAD_BYTES_MAX: usize = 4 << 20;
const SEGMENT_BYTES_MAX: usize = 64 << 10;

fn with_network<T>(work: impl FnOnce(&mut Network) -> T) -> T {
    world::with(|world| work(&mut world.network))
}

fn wait<T>(waiting: &mut Option<Waker>, context: &Context<'_>) -> Poll<T> {
    *waiting = Some(context.waker().clone());
    Poll::Pending
}

pub(crate) async fn connect(address: SocketAddr) -> io::Result<Socket> {
    let stream = Stream(world::with(|world| world.network.open(world.current, address))?);
    let handshake = poll_fn(|context| {
        with_network(|network| match network.pipe(stream.0.opposite()) {
            pipe if pipe.is_accepted => Poll::Ready(Ok(())),
            pipe if pipe.is_reset => Poll::Ready(Err(ErrorKind::ConnectionRefused)),
            pipe => wait(&mut pipe.reader, context),
        })
    });
    handshake.await?;
    Ok(Box::new(stream))
}

pub(crate) fn bind(mut address: SocketAddr) -> io::Result<Box<dyn Port>> {
    if address.port() == 0 {
        address.set_port(with_network(|network| network.unused_port()));
    }
    take_port(address.port(), None)?;
    Ok(Box::new(BoundPort(address)))
}

/// Assigns a port to the current host, unless it has a listener.
fn take_port(number: u16, backlog: Option<VecDeque<PipeId>>) -> io::Result<()> {
    let host = Host::current();
    with_network(|network| {
        let port = network.port(number);
        if port.backlog.is_some() {
            return Err(ErrorKind::AddrInUse.into());
        }
        *port = PortState { host, backlog, acceptor: None };
        Ok(())
    })
}

#[derive(Debug)]
struct BoundPort(SocketAddr);

impl Port for BoundPort {
    fn address(&self) -> io::Result<SocketAddr> {
        Ok(self.0)
    }

    fn listen(self: Box<Self>) -> io::Result<Box<dyn Listener>> {
        take_port(self.0.port(), Some(VecDeque::new()))?;
        Ok(Box::new(ListeningPort(self.0.port())))
    }
}

struct ListeningPort(u16);

impl Listener for ListeningPort {
    fn accept(&self) -> BoxFuture<'_, io::Result<Accepted>> {
        let next = poll_fn(|context| {
            with_network(|network| {
                let port = network.port(self.0);
                match port.backlog.as_mut().and_then(VecDeque::pop_front) {
                    Some(id) => Poll::Ready(id),
                    None => wait(&mut port.acceptor, context),
                }
            })
        });
        Box::pin(async {
            let id = next.await;
            let socket: Socket = Box::new(Stream(id));
            let peer = SocketAddr::from(([127, 0, 0, 1], id.0 as u16));
            Ok(Accepted { peer, leaves_reserve: true, open: Box::new(|| Ok(socket)) })
        })
    }
}

impl Drop for ListeningPort {
    fn drop(&mut self) {
        with_network(|network| {
            for id in network.port(self.0).backlog.take().unwrap_or_default() {
                network.close(id);
            }
        });
    }
}

/// One end of a connection.
struct Stream(PipeId);

impl AsyncRead for Stream {
    fn poll_read(self: Pin<&mut Self>, context: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        with_network(|network| match network.pipe(self.0.opposite()) {
            pipe if !pipe.arrived.is_empty() || pipe.is_finished => {
                let length = pipe.arrived.len().min(buffer.remaining());
                buffer.put_slice(&pipe.arrived.split_to(length));
                pipe.unread_bytes -= length;
                wake(&mut pipe.writer);
                Poll::Ready(Ok(()))
            }
            pipe if pipe.is_reset => Poll::Ready(Err(ErrorKind::ConnectionReset.into())),
            pipe => wait(&mut pipe.reader, context),
        })
    }
}

impl AsyncWrite for Stream {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        with_network(|network| {
            if network.pipe(self.0.opposite()).is_reset {
                return Poll::Ready(Err(ErrorKind::BrokenPipe.into()));
            }
            let pipe = network.pipe(self.0);
            let room = UNREAD_BYTES_MAX - pipe.unread_bytes;
            if room == 0 {
                return wait(&mut pipe.writer, context);
            }

            let length = bytes.len().min(room).min(SEGMENT_BYTES_MAX);
            pipe.unread_bytes += length;
            network.send(self.0, Segment::Data(bytes[..length].to_vec()));
            Poll::Ready(Ok(length))
        })
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        with_network(|network| network.send(self.0, Segment::Finish));
        Poll::Ready(Ok(()))
    }
}

impl Drop for Stream {
    fn drop(&mut self) {
        with_network(|network| network.close(self.0));
    }
}
