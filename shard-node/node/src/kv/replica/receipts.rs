//! Builds receipts, which tell a client how its request was served.

use super::LocalReplica;
use crate::context::NodeContext;
use fulcrum_types::{Fsync, Level, LogPosition, Mono, NodeId, Receipt, Role, StalenessBasis};
use std::time::Duration;

/// The kind of request that a replica has served, with the facts that only its handler knows.
#[derive(Clone, Copy)]
pub(crate) enum ServedRequest<'a> {
    /// A read. `role` is the replica's role when it evaluated the read.
    Read { level: Level, role: Role, staleness: Option<Duration>, basis: StalenessBasis, rounds: u32 },
    /// A write. Waiting for backups counts as one round.
    Write { acknowledged_by: &'a [NodeId], has_waited: bool },
    /// A read from the cut of a backup or a snapshot.
    CutRead,
    /// The heartbeat of a transaction coordinator.
    Heartbeat,
}

impl LocalReplica {
    /// Returns the receipt of a request that was served at `position`.
    pub(crate) fn receipt(
        &self,
        node: &NodeContext,
        served: ServedRequest<'_>,
        position: LogPosition,
        arrived: Mono,
        now: Mono,
    ) -> Receipt {
        // Each kind of request adds what it can prove to the weakest receipt.
        let weakest = self.receipt_without_guarantees(node, position, arrived, now);

        match served {
            ServedRequest::Read { level, role, staleness, basis, rounds } => {
                let basis = if staleness.is_some() { basis } else { StalenessBasis::None };
                Receipt { asked: level, achieved: level, role, staleness, basis, rounds, ..weakest }
            }
            ServedRequest::Write { acknowledged_by, has_waited } => Receipt {
                asked: weakest.mode.level_of_writes(),
                achieved: weakest.mode.level_of_writes(),
                role: Role::Primary,
                durable: self.keyspace.options.fsync == Fsync::Always,
                rounds: has_waited.into(),
                acknowledged_by: acknowledged_by.to_vec(),
                ..weakest
            },
            ServedRequest::CutRead => Receipt { asked: Level::Snapshot, achieved: Level::Snapshot, ..weakest },
            ServedRequest::Heartbeat => Receipt { role: Role::Primary, ..weakest },
        }
    }

    /// A receipt that names the replica and its position, and claims the level `eventual`.
    fn receipt_without_guarantees(
        &self,
        node: &NodeContext,
        position: LogPosition,
        arrived: Mono,
        now: Mono,
    ) -> Receipt {
        // The caller raises the level if the request has proved more.
        let level = Level::Eventual;

        Receipt {
            mode: self.mode(),
            asked: level,
            achieved: level,
            lowered: None,
            group: self.id,
            replica: node.io.node,
            zone: node.zone(),
            role: self.log.last_status().role,
            epoch: position.epoch,
            index: position.index,
            acknowledged_by: Vec::new(),
            durable: false,
            staleness: None,
            basis: StalenessBasis::None,
            map_version: node.map_version(),
            rounds: 0,
            elapsed: now.since(arrived),
            quorum: None,
            is_whole: false,
            last_transaction: None,
        }
    }
}
