//! Tests of the services as real processes.

mod console;
mod encrypted;
mod end_to_end;
mod full_disk;
mod handshakes;
mod hostile;
mod identity;
mod locks;
mod placement;
mod readiness;
mod restored_metadata;
mod secrets;
mod support;
mod threads;
mod tokens;
mod traces;
mod trouble;
mod upgrade;
mod without_etcd;
