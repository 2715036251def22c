//! Layer 3: sends a message until it succeeds, fails permanently or runs out of time.
//!
//! [`client_inner`] has the loop for the [`unary`] methods, and [`pages`] the loop for streams. Both follow the
//! decision table in [`retry`].

pub(crate) mod backoff;
pub(crate) mod client_inner;
pub(crate) mod contexts;
mod current_id;
pub(crate) mod history;
pub(crate) mod mirrors;
pub(crate) mod pages;
pub(crate) mod read_snapshot;
pub(crate) mod repeats;
pub(crate) mod retry;
pub(crate) mod unary;
