//! Pins the groups for one reader, without a pause. [`WholeRead`] decides whether the pins are of one moment.

use super::snapshots::{Wanted, owners_of};
use super::{CutFailure, Farewell, Reader, Snapshots, describe_group, slots_of};
use crate::dispatch::KnownPositions;
use fulcrum_api::task;
#[cfg(doc)]
use fulcrum_types::WholeRead;
use fulcrum_types::{
    ClusterVersion, CutAnswer, CutOperation, CutPin, CutStep, GroupCut, RequestError, SnapshotToken, Wholeness,
};
use std::collections::BTreeMap;
use std::sync::Arc;
use tokio::time::{Instant, timeout_at};

/// Why a round of pins is of no use.
pub(crate) enum PinFailure {
    /// A group has too many pins.
    Crowded,
    /// A group has returned an error, or has not responded.
    Failed(RequestError),
    /// Only a cut can help: a group has an unknown child, or a node cannot pin without a pause.
    NeedsCut,
}

impl Snapshots {
    /// Makes one round of pins. Dropping the reader ends them.
    pub(crate) async fn pin(
        self: &Arc<Self>,
        wanted: &Wanted,
        known: &KnownPositions,
        until: Instant,
    ) -> Result<(Reader, Wholeness), PinFailure> {
        let map = self.cutter().table.view().map.clone();
        if map.cluster_version < ClusterVersion::THIRD && !self.all_nodes_can_pin(until).await {
            return Err(PinFailure::NeedsCut);
        }
        let groups = owners_of(&map, &wanted.keyspaces, wanted.slots);
        let token = SnapshotToken { id: wanted.new_reader(), map_version: map.version(), groups: BTreeMap::new() };
        let pin = CutPin { reader: token.id, retention: wanted.retention, scope: wanted.scope.clone() };
        let mut reader = Reader { snapshots: self.clone(), groups, token, farewell: Some(Farewell::Release) };

        let mut proof = known.begin_read(reader.groups.iter().map(|at| at.group));
        let time_limit = until.saturating_duration_since(Instant::now());
        let ask = |at| self.cutter().ask(at, CutOperation::Step(CutStep::Pin(Box::new(pin.clone()))), time_limit);
        for (at, answer) in task::join_all(reader.groups.iter().copied().map(ask)).await {
            let pinned = match answer {
                Ok(CutAnswer::Pinned(pinned)) => pinned,
                Ok(_) => return Err(PinFailure::Crowded),
                Err(error) => {
                    let silent = CutFailure::Silent { at, group: describe_group(&map, at), error };
                    return Err(PinFailure::Failed(silent.into_error(wanted.advice())));
                }
            };
            if pinned.has_split(slots_of(&map, at).len()) {
                return Err(PinFailure::NeedsCut);
            }
            proof.add_pin(at.group, &pinned);
            known.learn_position(at.group, pinned.position);
            reader.token.groups.insert(at.group, GroupCut { position: pinned.position, committed: Vec::new() });
        }
        Ok((reader, proof.wholeness()))
    }

    /// A node of the previous release cannot decode the request.
    async fn all_nodes_can_pin(&self, until: Instant) -> bool {
        let Ok(Ok(nodes)) = timeout_at(until, self.cutter().store.node_processes()).await else { return false };
        nodes.iter().all(|node| node.release.newest >= ClusterVersion::THIRD)
    }
}
