//! TLS for clients. Services build their own half on it, in `fulcrum_server::tls`.
//!
//! [`pem`] reads the files, and [`material`] turns them into a configuration of rustls. [`ClientTls`] keeps that
//! configuration current, and [`handshake`] connects with it. [`explain`] turns failures into advice.

mod client;
mod connect;
pub mod explain;
pub mod material;
pub mod pem;

pub use client::{ClientFiles, ClientTls, check_server_name, name_of};
pub use connect::{EncryptedStream, ReportingStream, handshake};
