//! What clients and services share to call each other.
//!
//! - [`wire`]: the protocol buffers, and their conversions to and from Fulcrum's types.
//! - [`tls`] encrypts a client's connections. [`secret`] is the text form of tokens.
//! - [`watch_token`] is the state from which a watch resumes.
//! - [`recipient`] ensures that an internal call reaches the intended node.
//! - [`in_flight_table`] tracks requests in flight.
//! - [`sockets`] opens connections and ports on the [`platform`]. [`task`] spawns and joins futures. [`trace`] records spans.
//! - [`config`] and [`error`]: the forms of settings, and the text of errors.

pub mod config;
pub mod error;
pub mod in_flight_table;
pub mod platform;
pub mod recipient;
pub mod secret;
pub mod sockets;
pub mod task;
pub mod tls;
pub mod trace;
pub mod watch_token;
pub mod wire;
