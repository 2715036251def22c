//! Tests of shard-nodes with real sockets and disks. They share one test binary, because each additional binary adds
//! build time.

mod api;
mod cluster;
mod relays;
mod support;
mod trouble;
