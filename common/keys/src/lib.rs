//! Tuple keys, and the readable form of all keys. The Rust package, the command line and the console share them.

pub mod text;

mod into_bytes;
mod tuple_key;
mod tuple_parser;

pub use into_bytes::IntoBytes;
pub use tuple_key::{KeyPart, Part, Partition, TupleKey};
pub use tuple_parser::InvalidTuple;
