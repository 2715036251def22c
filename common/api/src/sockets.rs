//! TCP connections and ports of the current [platform].

use crate::platform::{self, Listener, Port, Socket};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;
use tokio::net::{ToSocketAddrs, lookup_host};

/// Time after which the next address of a name is tried, while earlier ones are silent. RFC 8305 recommends it.
pub const NEXT_ADDRESS_AFTER: Duration = Duration::from_millis(250);

/// Connects to the first address of `name` that answers.
///
/// # Errors
/// The name is unknown, or all its addresses have failed.
pub async fn connect(name: impl ToSocketAddrs) -> io::Result<Socket> {
    let addresses = lookup_host(name).await?.collect();
    let mut last_error = io::Error::other("the name has no address");
    let socket = connect_to_any(addresses, |address| platform::current().connect(address), |error| last_error = error);
    socket.await.ok_or(last_error)
}

/// Returns the first connection that `connect` opens. Tries the next address when one fails, or has been silent for
/// [`NEXT_ADDRESS_AFTER`]. Passes each error to `on_error` when it occurs.
pub async fn connect_to_any<T, E, F: Future<Output = Result<T, E>>>(
    addresses: Vec<SocketAddr>,
    connect: impl Fn(SocketAddr) -> F,
    mut on_error: impl FnMut(E),
) -> Option<T> {
    let mut untried = addresses.into_iter();
    let mut trying = FuturesUnordered::new();
    loop {
        trying.extend(untried.next().map(&connect));
        tokio::select! {
            result = trying.next() => match result? {
                Ok(connection) => return Some(connection),
                Err(error) => on_error(error),
            },
            () = tokio::time::sleep(NEXT_ADDRESS_AFTER), if untried.len() > 0 => {}
        }
    }
}

/// A port that is bound but not listening yet. Connections are refused until a process listens.
///
/// A service binds its port first, so that startup fails immediately if the port is in use. The service listens only
/// once it can respond. If it listened earlier, a client would wait for a response instead of trying another server.
///
/// A reservation can also hold a port for a process that has not started yet. It stops the operating system from
/// assigning the port to an outgoing connection in the meantime. On Linux, a server can still listen on the port if it
/// sets `SO_REUSEADDR`, as servers normally do.
#[derive(Debug)]
pub struct ReservedPort(Box<dyn Port>);

impl ReservedPort {
    /// Reserves this address. Port 0 selects any free port.
    ///
    /// # Errors
    /// The port is in use, or the address does not belong to this machine.
    pub fn at(address: SocketAddr) -> io::Result<Self> {
        platform::current().bind(address).map(Self)
    }

    /// Reserves any free port on the loopback interface.
    ///
    /// # Errors
    /// The system has no free port.
    pub fn any() -> io::Result<Self> {
        Self::at(SocketAddr::from(([127, 0, 0, 1], 0)))
    }

    /// Returns the reserved address.
    ///
    /// # Errors
    /// The system cannot report the address.
    pub fn address(&self) -> io::Result<SocketAddr> {
        self.0.address()
    }

    /// Listens on the reserved address. Call this within a Tokio runtime.
    ///
    /// # Errors
    /// Another process listens on the address.
    pub fn listen(self) -> io::Result<Box<dyn Listener>> {
        self.0.listen()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;
    use std::net::{TcpListener, TcpStream};

    #[test]
    fn a_reserved_port_accepts_connections_only_after_a_listener_starts() {
        let reserved: Vec<ReservedPort> = (0..50).map(|_| ReservedPort::any().unwrap()).collect();
        let ports: BTreeSet<u16> = reserved.iter().map(|port| port.address().unwrap().port()).collect();
        assert_eq!(ports.len(), reserved.len(), "a port was reserved twice");
        for port in &reserved {
            TcpStream::connect(port.address().unwrap()).expect_err("a port without a listener accepted a connection");
            let listener = TcpListener::bind(port.address().unwrap()).unwrap();
            let caller = TcpStream::connect(port.address().unwrap()).unwrap();
            drop((caller, listener));
            // A restarted process can listen on the same port again.
            TcpListener::bind(port.address().unwrap()).unwrap();
        }
    }

    #[tokio::test]
    async fn a_port_with_a_listener_cannot_be_reserved() {
        let reserved = ReservedPort::any().unwrap();
        let address = reserved.address().unwrap();
        TcpStream::connect(address).expect_err("a port without a listener accepted a connection");
        let listener = reserved.listen().unwrap();
        TcpStream::connect(address).unwrap();
        let in_use = ReservedPort::at(address).unwrap_err();
        assert_eq!(in_use.kind(), io::ErrorKind::AddrInUse);
        drop(listener);
        ReservedPort::at(address).unwrap();
    }

    #[test]
    fn the_system_does_not_assign_a_reserved_port_to_other_sockets() {
        let reserved: Vec<ReservedPort> = (0..200).map(|_| ReservedPort::any().unwrap()).collect();
        let ports: BTreeSet<u16> = reserved.iter().map(|port| port.address().unwrap().port()).collect();
        let server = TcpListener::bind(("127.0.0.1", 0)).unwrap();
        for _ in 0..1000 {
            let caller = TcpStream::connect(server.local_addr().unwrap()).unwrap();
            let other = TcpListener::bind(("127.0.0.1", 0)).unwrap();
            assert!(!ports.contains(&caller.local_addr().unwrap().port()));
            assert!(!ports.contains(&other.local_addr().unwrap().port()));
            drop(server.accept().unwrap());
        }
    }
}
