//! What Fulcrum needs from the operating system, without an async runtime or a network.
//!
//! - [`clock`] and [`entropy`]: the only sources of real time and randomness.
//! - [`durable_file`] replaces a small file atomically.
//! - [`machine`] identifies the host.
//! - [`open_files`] shares the limit on open files between connections and storage.
//! - [`private_directory`] keeps other users out of a directory.

pub mod clock;
pub mod durable_file;
pub mod entropy;
pub mod machine;
pub mod open_files;
pub mod private_directory;

pub use clock::{Clock, ManualClock, SystemClock};
