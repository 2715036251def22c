//! Checks plain reads and writes before they reach the replication core. A request that fails a check was not applied.

use super::LocalReplica;
use crate::context::NodeContext;
use bytes::Bytes;
use foldhash::fast::RandomState;
use fulcrum_cluster::key::{validate_append, validate_key, validate_keys, validate_writes};
use fulcrum_cluster::limits::{DEFAULT_SCAN_ROWS, MAX_CHANGES_BYTES, MAX_SCAN_BYTES, MAX_SCAN_ROWS};
use fulcrum_cluster::locks::needs_strict_mode;
use fulcrum_replication::Room;
use fulcrum_replication::ordered::members_for_writes;
use fulcrum_types::{
    Feature, Level, LogPosition, Mutation, NodeId, Query, ReadRequest, RequestError, Selection, WriteOp, WriteRequest,
};
use std::borrow::Cow;
use std::collections::HashSet;

impl LocalReplica {
    /// Checks a read, and reduces limits that are too large.
    pub(crate) fn check_read(&self, node: &NodeContext, request: &mut ReadRequest) -> Result<(), RequestError> {
        if let Some(slots) = &request.slots {
            self.check_slots(node, slots)?;
        }

        // Each kind of query has its own limits.
        match &mut request.query {
            Query::Get { keys, .. } => self.check_keys(node, keys, request.level)?,
            Query::Scan(scan) | Query::Current(scan) | Query::Count(scan) => {
                (scan.limit, scan.max_bytes) = scan_bounds(scan.limit, scan.max_bytes);
            }
            Query::Changes(poll) => {
                if let Selection::Key(key) = &poll.selection {
                    validate_key(key)?;
                    // A poll with a cursor reads the log, which still has the changes of slots that have left.
                    if poll.after.is_none() {
                        self.check_owner(node, key)?;
                    }
                }
                poll.max_bytes = poll.max_bytes.clamp(1, MAX_CHANGES_BYTES);
            }
        }
        Ok(())
    }

    fn check_keys(&self, node: &NodeContext, keys: &[Bytes], level: Level) -> Result<(), RequestError> {
        validate_keys(keys)?;
        if level == Level::Eventual {
            return keys.iter().try_for_each(|key| self.check_mapped(node, self.keyspace.slot_of(key)));
        }
        keys.iter().try_for_each(|key| self.check_owner(node, key))
    }

    /// Checks the write requests that will share one log entry.
    pub(crate) fn check_write_requests(
        &self,
        node: &NodeContext,
        requests: &[WriteRequest],
    ) -> Result<(), RequestError> {
        let ops = requests.iter().flat_map(|request| &request.ops);
        self.check_writes(node, ops.clone())?;
        if let [request] = requests {
            return self.check_seen(node, request.seen);
        }

        // Two writes of one key would get the same version.
        let ops = ops.filter(|op| !op.mutation.is_append());
        let mut keys = HashSet::with_capacity_and_hasher(requests.len(), RandomState::default());
        keys.extend(ops.clone().map(|op| &op.key));
        if keys.len() < ops.count() {
            return Err(RequestError::Invalid {
                reason: "a coalesced request writes a key twice; nothing was applied; send these writes one by one"
                    .into(),
            });
        }
        requests.iter().try_for_each(|request| self.check_seen_of_coalesced(node, request.seen))
    }

    fn check_writes<'a>(
        &self,
        node: &NodeContext,
        ops: impl Iterator<Item = &'a WriteOp> + Clone,
    ) -> Result<(), RequestError> {
        validate_writes(ops.clone())?;

        let mode = self.mode();
        for op in ops.clone() {
            self.check_owner(node, &op.key)?;
            self.check_mutation(node, &op.key, &op.mutation)?;
            // The router's cluster map may not show a change to `async` yet.
            if needs_strict_mode(op) && !mode.is_strict() {
                return Err(RequestError::NotInMode { feature: Feature::Renewals, mode });
            }
        }

        self.check_room(node, ops.map(|op| &op.mutation))
    }

    /// Checks that the group can store a mutation of this key.
    pub(crate) fn check_mutation(
        &self,
        node: &NodeContext,
        key: &[u8],
        mutation: &Mutation,
    ) -> Result<(), RequestError> {
        if mutation.is_append() {
            validate_append(key, self.keyspace.options.partitioning())?;
        }
        // The sender's map can be ahead of this log. An older release must stop at `Upgrade` before it meets the write.
        if mutation.check_version(self.machine.cluster_version()).is_err() {
            return Err(if self.log.is_primary() { RequestError::NotReady } else { self.not_primary(node) });
        }
        Ok(())
    }

    /// Checks that the members which would receive these writes have room for them.
    pub(crate) fn check_room<'a>(
        &self,
        node: &NodeContext,
        mutations: impl Iterator<Item = &'a Mutation>,
    ) -> Result<(), RequestError> {
        let status = self.log.last_status();
        let mut receivers = Cow::from(&status.in_sync);
        if !status.suspended.is_empty() {
            receivers.to_mut().retain(|member| !status.suspended.contains(member));
        }

        match node.check_room(&receivers, mutations) {
            // Only the primary knows without which members the group goes on.
            Err(_) if !self.log.is_primary() => Err(self.not_primary(node)),
            Err(RequestError::DiskFull { node: full }) if self.will_go_on_without(node, full) => {
                Err(RequestError::NotReady)
            }
            checked => checked,
        }
    }

    /// Whether the group is probably about to suspend a full member, so that a retry can succeed.
    fn will_go_on_without(&self, node: &NodeContext, full: NodeId) -> bool {
        let members = &self.log.last_status().in_sync;
        let min_in_sync = self.keyspace.options.min_in_sync as usize;
        let needed = members_for_writes(self.mode().is_voting(), members.len(), min_in_sync);
        let ample = members.iter().filter(|member| node.room_of(**member) == Room::Ample).count();
        ample >= needed && node.room_reports.is_newly_full(full, self.log.last_status().reconfigured_at)
    }

    /// Rejects a write if its session has seen a log position that this replica's history lacks (rule
    /// "session history"). Only the primary can conclude that the position was lost.
    pub(crate) fn check_seen(&self, node: &NodeContext, seen: Option<LogPosition>) -> Result<(), RequestError> {
        let Some(seen) = seen.filter(|seen| !self.log.history().holds(*seen)) else {
            return Ok(());
        };
        if !self.log.is_primary() || seen.epoch > self.log.last_status().epoch {
            return Err(self.not_primary(node));
        }
        Err(self.history_lost(seen))
    }

    /// The error for a lost position. It names the ancestor that has lost an inherited position, because clients remove
    /// that group from their tokens.
    pub(crate) fn history_lost(&self, seen: LogPosition) -> RequestError {
        RequestError::HistoryLost { group: self.keyspace.scaling.owner_of_epoch(self.id, seen.epoch), seen }
    }

    /// Runs [`LocalReplica::check_seen`] for one write of a coalesced request. If the write's session has seen an
    /// epoch that this primary does not know, returns `HistoryLost` instead of `NotPrimary`. The router then splits the
    /// coalesced request instead of redirecting all of it to another replica.
    fn check_seen_of_coalesced(&self, node: &NodeContext, seen: Option<LogPosition>) -> Result<(), RequestError> {
        match (self.check_seen(node, seen), seen) {
            (Err(RequestError::NotPrimary { .. }), Some(seen)) if self.log.is_primary() => Err(self.history_lost(seen)),
            (checked, _) => checked,
        }
    }
}

/// Clamps the row and byte limits of a scan. A limit of 0 selects the default.
pub(crate) fn scan_bounds(limit: u32, max_bytes: u32) -> (u32, u32) {
    let limit = if limit == 0 { DEFAULT_SCAN_ROWS } else { limit.min(MAX_SCAN_ROWS) };
    let max_bytes = if max_bytes == 0 { MAX_SCAN_BYTES } else { max_bytes.min(MAX_SCAN_BYTES) };
    (limit, max_bytes)
}
