//! Layer 1: keys, values, responses and errors. These modules send nothing.

pub(crate) mod answer;
pub(crate) mod client_id;
pub(crate) mod codec;
pub(crate) mod error;
pub(crate) mod into_bytes;
pub(crate) mod session;
pub(crate) mod siblings;
pub(crate) mod ttl;
pub(crate) mod tuple_key;
pub(crate) mod tuple_parser;
pub(crate) mod unfinished;
