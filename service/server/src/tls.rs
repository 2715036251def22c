//! TLS, and which processes may connect. See `docs/guides/security.md`.
//!
//! # Guarantees
//! With `[tls]`, all connections of a service use TLS 1.3. Services authenticate each other in both directions. There
//! is no fallback to plain text or to older versions. Without `[tls]`, connections use plain text. A service then
//! listens only on the loopback interface unless the operator explicitly allows other addresses.
//!
//! A [`Transition`] suspends these guarantees, so that a running cluster can move from one to the other.
//!
//! # Modules
//! - `config`: the settings.
//! - `material`: creates rustls configurations from the files and rejects files that would not work.
//! - `live`: reloads changed files for new connections, and ignores invalid ones.
//! - `serve`: accepts connections. A slow client cannot block others.
//! - `connect`: opens connections. [`fulcrum_api::tls`] does the same for client programs.
//! - `role`: recognises the cluster's own processes by a name in their certificates.
//! - `peers`: remembers the peers that use plain text, or a certificate that expires soon.
//! - `handshake_failures`: counts and logs rejected connections.
//!
//! # Limitations
//! Revocation lists are not supported, so certificates should be short-lived. The rights of a connected client are
//! handled elsewhere, in [`auth`](crate::auth).

mod config;
mod connect;
mod handshake_failures;
mod live;
mod material;
mod peers;
mod role;
mod serve;

pub use config::{ClientCertificates, TlsConfig, Transition};
pub use connect::{Detour, Dialer};
pub use live::Tls;
pub use material::Port;
pub use peers::merge_peers;
pub use role::{ConnectionInfo, OnlyServices, PeerRole};
pub use serve::{Acceptor, Connection};
pub(crate) use serve::{Negotiated, accepted, connections};
