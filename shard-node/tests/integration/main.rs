//! Tests of shard-nodes with real sockets and disks. They form one program, because each further program costs build time.

mod api;
mod cluster;
mod support;
mod transactions;
mod trouble;
