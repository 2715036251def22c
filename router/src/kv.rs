//! The key-value API. [`methods`] receives each gRPC call, and runs it itself or passes it on:
//!
//! - [`pipeline`] serves many operations on one stream. The client libraries send most requests this way.
//! - [`batch`] splits batches by group and merges the responses.
//! - [`scan`] merges the groups' keys in order, and [`delete_range`] deletes them.
//! - [`whole`] keeps batches and scans from showing a part of a transaction.
//! - [`watch`] follows the groups' logs, also for mirrors. [`silent_groups`] ends the reads of a mirror early.
//! - [`locks`] reads and writes locks, and wakes the clients that wait for one.
//! - [`counting`] records each call in the metrics.
//!
//! All of them reach the groups through [`Dispatch`]. None of them knows the [`KvService`].

pub(crate) mod scan;

mod batch;
mod counting;
mod delete_range;
mod locks;
mod methods;
mod pipeline;
mod silent_groups;
mod watch;
mod whole;

use crate::cuts::{Cutter, Snapshots};
use crate::dispatch::Dispatch;
use fulcrum_routing::ClusterClock;
use fulcrum_server::audit::Audit;
use fulcrum_server::auth::Caller;
use fulcrum_server::lifecycle::Lifecycle;
use locks::Locks;
use std::sync::Arc;
use std::time::Duration;
use watch::{Mirrors, Watches};
use whole::Reads;

/// The gRPC service `Kv`. Clones share their state.
#[derive(Clone)]
pub(crate) struct KvService {
    dispatch: Arc<Dispatch>,
    /// A clock that follows the groups' replicated time. It provides the issue time of client ids.
    clock: Arc<ClusterClock>,
    /// Deadline of requests that specify none.
    default_deadline: Duration,
    /// The clients that wait for snapshots.
    snapshots: Arc<Snapshots>,
    /// The open watches.
    watches: Arc<Watches>,
    mirrors: Arc<Mirrors>,
    /// The clients that wait for locks.
    locks: Arc<Locks>,
    /// The router's lifecycle. Range deletes end when the router stops.
    lifecycle: Lifecycle,
    /// Records the range deletes.
    audit: Audit,
}

impl KvService {
    pub(crate) fn new(
        dispatch: Arc<Dispatch>,
        cutter: Cutter,
        clock: Arc<ClusterClock>,
        default_deadline: Duration,
        lifecycle: Lifecycle,
        audit: Audit,
    ) -> Self {
        let snapshots = Snapshots::new(cutter);
        let watches = Watches::new(dispatch.clone(), snapshots.clone(), default_deadline);
        Self {
            mirrors: Mirrors::new(watches.clone()),
            watches,
            snapshots,
            locks: Locks::new(dispatch.clone(), default_deadline, lifecycle.clone()),
            dispatch,
            clock,
            default_deadline,
            lifecycle,
            audit,
        }
    }

    /// The service for the console's key browser. Its gets and scans would make an idle keyspace look used.
    pub(crate) fn uncounted(self) -> Self {
        Self { dispatch: Arc::new(self.dispatch.uncounted()), ..self }
    }

    fn reads(&self, caller: &Caller) -> Reads {
        Reads { dispatch: self.dispatch.clone(), snapshots: self.snapshots.clone(), token_id: caller.short_id() }
    }
}
