//! Layer 1: values, responses and errors. These modules send nothing.

pub(crate) mod answer;
pub(crate) mod batch_outcomes;
pub(crate) mod client_id;
pub(crate) mod codec;
pub(crate) mod error;
pub(crate) mod mirror_state;
pub(crate) mod session;
pub(crate) mod siblings;
pub(crate) mod ttl;
pub(crate) mod unfinished;
