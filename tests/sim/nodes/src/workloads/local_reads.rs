//! Routes linearizable gets and the key reads of transactions to near backups, in runs with [`Feature::LocalReads`].
//!
//! The production policy chooses the backup. It gets no reports of health, so clients keep asking a backup that its
//! primary has lost. Every third session sends no token, and the others sometimes begin with an empty one.

use crate::environment::network::{Endpoint, Zones};
use crate::environment::time::MS;
use crate::plan::features::Feature;
use crate::workloads::single_keys::Attempt;
use crate::world::World;
use fulcrum_cluster::ClusterMap;
use fulcrum_routing_policy::local_reads::{near_backup, session_allows};
use fulcrum_routing_policy::{ClusterView, Primary};
use fulcrum_types::{GroupId, Level, Mode, NodeId, Operation, Query, ReadRequest, SessionToken};
use std::time::Duration;

/// The distances that routers believe in if the run has no zones.
const ASSUMED_ZONES: Zones =
    Zones { delays: [[0, 15 * MS, 40 * MS], [15 * MS, 0, 15 * MS], [40 * MS, 15 * MS, 0]], store: 0 };

/// One group as a router in a zone sees it.
struct ZonedView<'a> {
    map: &'a ClusterMap,
    primary: Primary,
    router: Endpoint,
    zones: Zones,
}

impl ClusterView for ZonedView<'_> {
    fn map(&self) -> &ClusterMap {
        self.map
    }

    fn primary(&self, _: GroupId) -> Option<Primary> {
        Some(self.primary)
    }

    fn round_trip(&self, node: NodeId) -> Option<Duration> {
        let node = Endpoint::Node(node);
        Some(Duration::from_nanos(self.zones.delay(self.router, node) + self.zones.delay(node, self.router)))
    }

    fn is_outside_zone(&self, node: NodeId) -> bool {
        self.zones.zone_of(Endpoint::Node(node)) != self.zones.zone_of(self.router)
    }

    fn is_avoided(&self, _: NodeId) -> bool {
        false
    }
}

/// Returns whether the session with this number sends a token.
pub(crate) fn sends_token(session: usize) -> bool {
    session % 3 != 1
}

/// Makes a local read an ordinary one. Returns whether it was local.
pub(crate) fn end_local(operation: &mut Operation) -> bool {
    match operation {
        Operation::Read(read) => std::mem::take(&mut read.is_local),
        Operation::Transaction(step) if step.is_local() => {
            step.set_local(false);
            true
        }
        _ => false,
    }
}

impl World {
    /// Turns a linearizable get into a local read if the policy allows that. Returns its backup.
    pub(crate) fn make_local(
        &mut self,
        router: Endpoint,
        group: GroupId,
        token: Option<&SessionToken>,
        operation: &mut Operation,
    ) -> Option<NodeId> {
        let Operation::Read(ReadRequest { level: Level::Linearizable, query: Query::Get { .. }, is_local, .. }) =
            operation
        else {
            return None;
        };
        if !session_allows(token, group) {
            return None;
        }
        let backup = self.choose_backup(router, group)?;
        *is_local = true;
        Some(backup)
    }

    /// Keeps a coordinator's read or validation local only if its group has a near backup. Returns that backup.
    pub(crate) fn keep_local(&mut self, router: Endpoint, group: GroupId, operation: &mut Operation) -> Option<NodeId> {
        let Operation::Transaction(step) = operation else { return None };
        let backup = if step.is_local() { self.choose_backup(router, group) } else { None };
        step.set_local(backup.is_some());
        backup
    }

    fn choose_backup(&mut self, router: Endpoint, group: GroupId) -> Option<NodeId> {
        if !self.plan.has(Feature::LocalReads) {
            return None;
        }
        let map = self.map_at(router);
        if map.keyspace_of(group)?.options.mode != Mode::Sync {
            return None;
        }

        let stored = self.metadata.read(group);
        let primary = Primary { node: stored.primary?, epoch: stored.epoch };
        let view = ZonedView { map: &map, primary, router, zones: self.plan.zones.unwrap_or(ASSUMED_ZONES) };
        near_backup(&view, group, self.rng.next(), |_| true)
    }

    /// Sends the first attempt of a session's get to a near backup. Later attempts go to the primary.
    pub(crate) fn route_locally(&mut self, number: usize, attempt: &mut Attempt) {
        let session = &self.sessions[number];
        if !self.plan.has(Feature::LocalReads) || !session.is_first_attempt() {
            return;
        }

        let token = sends_token(number).then(|| session.token());
        let router = Endpoint::Client(number as u64);
        let backup = self.make_local(router, attempt.request.group, token.as_ref(), &mut attempt.request.operation);
        attempt.to = backup.unwrap_or(attempt.to);
    }

    /// Empties the token of a session before some operations. Without tokens, each operation is a session of its own.
    pub(crate) fn vary_session(&mut self, number: usize) {
        if self.plan.has(Feature::LocalReads) && (!sends_token(number) || self.rng.percent(3)) {
            self.sessions[number].restart();
        }
    }
}
