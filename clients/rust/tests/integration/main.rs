//! Tests of the client library against fake routers. They form one test binary, because each additional binary costs
//! build time.

mod contexts;
mod increments;
mod links;
mod mirror;
mod outside;
mod pipeline;
mod promises;
mod read_snapshots;
mod shared_stream;
mod support;
mod transactions;
mod watch;
