//! Layer 4: the handles from which an application creates requests, and the options of a request.

pub(crate) mod client;
pub(crate) mod keyspace;
pub(crate) mod options;
