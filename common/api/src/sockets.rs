//! Helpers for TCP sockets.

use std::net::SocketAddr;
use tokio::net::{TcpListener, TcpSocket, TcpStream};

/// Maximum number of connections that wait to be accepted.
const BACKLOG: u32 = 1024;

/// Disables Nagle's algorithm on an accepted connection, because the algorithm would increase latency by a factor
/// of 100. The gRPC server does not set `TCP_NODELAY` itself on connections that are accepted elsewhere and passed to
/// it.
pub fn without_delay(accepted: &TcpStream) {
    if let Err(error) = accepted.set_nodelay(true) {
        tracing::debug!(%error, "cannot set TCP_NODELAY on an accepted connection");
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
pub struct ReservedPort(TcpSocket);

impl ReservedPort {
    /// Reserves this address. Port 0 selects any free port.
    ///
    /// # Errors
    /// The port is in use, or the address does not belong to this machine.
    pub fn at(address: SocketAddr) -> std::io::Result<Self> {
        let socket = match address {
            SocketAddr::V4(_) => TcpSocket::new_v4()?,
            SocketAddr::V6(_) => TcpSocket::new_v6()?,
        };
        socket.set_reuseaddr(true)?;
        socket.bind(address)?;
        Ok(Self(socket))
    }

    /// Reserves any free port on the loopback interface.
    ///
    /// # Errors
    /// The system has no free port.
    pub fn any() -> std::io::Result<Self> {
        Self::at(SocketAddr::from(([127, 0, 0, 1], 0)))
    }

    /// Returns the reserved address.
    ///
    /// # Errors
    /// The system cannot report the address.
    pub fn address(&self) -> std::io::Result<SocketAddr> {
        self.0.local_addr()
    }

    /// Listens on the reserved address. Call this within a Tokio runtime.
    ///
    /// # Errors
    /// Another process listens on the address.
    pub fn listen(self) -> std::io::Result<TcpListener> {
        self.0.listen(BACKLOG)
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
        assert_eq!(in_use.kind(), std::io::ErrorKind::AddrInUse);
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
