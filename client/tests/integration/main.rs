//! Tests of the client library with simulated routers. They form one program, because each further program costs build time.

mod pipeline;
mod promises;
mod smart;
mod support;
mod transactions;
mod watch;
