//! TLS for clients. Services build their own half on it, in `fulcrum_server::tls`.

mod client;
mod connect;
pub mod explain;
pub mod material;
pub mod pem;

pub use client::{ClientFiles, ClientTls, check_server_name, name_of};
pub use connect::{Encrypted, Heard, handshake};
