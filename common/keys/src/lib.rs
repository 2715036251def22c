//! Tuple keys, the readable form of all keys, and the check of bounds, whose errors show keys in that form.

pub mod text;

mod bounds;
mod into_bytes;
mod tuple_key;
mod tuple_parser;
mod typed_parts;

pub use bounds::{validate_bounds, validate_within_prefix};
pub use into_bytes::IntoBytes;
pub use tuple_key::{KeyPart, Part, Partition, TupleKey};
pub use tuple_parser::InvalidTuple;
pub use typed_parts::{Float, Timestamp, Uuid};
