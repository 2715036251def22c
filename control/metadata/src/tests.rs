//! Tests of the embedded store and of `ClusterStore`. They include the conformance tests that every store must pass.

mod cluster;
mod durability;
mod embedded;
mod placing;
mod scaling;
mod stored_map;
mod tokens;
mod upgrade;

use super::conformance::{delete, leased, next, put, succeeded};
use super::*;
use fulcrum_cluster::map::ClusterId;
use fulcrum_os::clock::ManualClock;
use futures::StreamExt;
use std::path::Path;
use std::sync::Arc;

fn cluster_id() -> ClusterId {
    ClusterId::new("test").unwrap()
}

fn open(directory: &Path, clock: &Arc<ManualClock>) -> EmbeddedMetadata {
    EmbeddedMetadata::open(directory, Some(&cluster_id()), clock.clone()).unwrap()
}
