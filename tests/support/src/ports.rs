//! Reserves loopback ports for child processes.

use rustix::net::{self, AddressFamily, SocketFlags, SocketType};
use std::net::{SocketAddr, TcpListener};

/// A port that is bound without listening. Outgoing connections cannot take it, but a server can listen on it.
pub(crate) struct ReservedPort(TcpListener);

impl ReservedPort {
    pub(crate) fn any() -> std::io::Result<Self> {
        #[cfg(not(target_vendor = "apple"))]
        let flags = SocketFlags::CLOEXEC;
        #[cfg(target_vendor = "apple")]
        let flags = SocketFlags::empty();
        let socket = net::socket_with(AddressFamily::INET, SocketType::STREAM, flags, None)?;
        net::sockopt::set_socket_reuseaddr(&socket, true)?;
        net::bind(&socket, &SocketAddr::from(([127, 0, 0, 1], 0)))?;
        Ok(Self(socket.into()))
    }

    pub(crate) fn address(&self) -> String {
        self.0.local_addr().expect("the socket is bound").to_string()
    }
}
