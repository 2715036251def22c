//! The console over HTTP, in front of a cluster in this process.

mod data;
mod security;
mod support;
mod tls;
