//! Operator requests that change the number of groups of a keyspace and report the progress.

use crate::admin::{Admin, KeyspaceInfo, keyspace, known_node};
use crate::error::Error;
use fulcrum_api::wire::v1;
use fulcrum_types::{GroupId, MoveId, NodeId};
use std::time::Duration;

/// A change of the number of groups of a keyspace.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ScaleInfo {
    /// Id of the scale. A later scale of the keyspace has a higher id.
    pub id: u64,
    /// Number of groups before the scale.
    pub from_groups: u32,
    /// The requested number of groups.
    pub to_groups: u32,
    /// Number of slots that the scale planned to move.
    pub slots: u32,
    /// Number of slots that have moved.
    pub slots_moved: u32,
    /// Whether an operator has cancelled the scale.
    pub cancelled: bool,
}

/// The progress of a scale. `keys`, `bytes` and `pauses` lack the share of nodes that are unreachable or have
/// restarted.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ScaleReport {
    /// Name of the keyspace.
    pub keyspace: String,
    /// The scale.
    pub scale: ScaleInfo,
    /// The unfinished moves. The first one is in progress. Empty if the scale has ended.
    pub moves: Vec<MoveInfo>,
    /// Estimated share of the work that is done, from 0 to 1.
    pub done: f64,
    /// Estimated time until the scale ends.
    pub time_left: Option<Duration>,
    /// Number of keys that were copied. A key that changes during a move can count several times.
    pub keys: u64,
    /// Size of the copied records, in bytes.
    pub bytes: u64,
    /// How long batches of slots were unavailable.
    pub pauses: SlotPauses,
}

/// A move of slots from one group to another.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MoveInfo {
    /// Id of the move. [`MoveId::ZERO`] until it starts.
    pub id: MoveId,
    /// The source group.
    pub from: GroupId,
    /// The destination group.
    pub to: GroupId,
    /// Number of slots.
    pub slots: u32,
    /// Number of slots that the destination already owns.
    pub slots_moved: u32,
    /// `queued`, `starting`, `copying`, `switching` or `cleaning`.
    pub phase: String,
    /// The node that drives the move.
    pub driver: Option<NodeId>,
    /// The limit that protects the latency of clients, in bytes per second.
    pub rate_limit: Option<u64>,
    /// Why the move makes no progress. `None` while it does.
    pub waiting: Option<String>,
    /// For how long the move has been waiting. `None` if it makes progress, or if no node knows the time.
    pub waiting_for: Option<Duration>,
}

/// How long batches of slots were unavailable.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SlotPauses {
    /// Number of batches.
    pub count: u64,
    /// The median.
    pub p50: Duration,
    /// The 99th percentile.
    pub p99: Duration,
    /// The longest pause.
    pub max: Duration,
}

impl Admin {
    /// Starts to change the number of groups of a keyspace. The cluster moves the slots in the background.
    /// [`KeyspaceInfo::scaling`] is `None` once the scale has ended. Repeating the call changes nothing.
    ///
    /// # Errors
    /// Another change of the keyspace is in progress, too few nodes are running, or a limit is exceeded.
    pub async fn scale_keyspace(&self, name: &str, groups: u32) -> Result<KeyspaceInfo, Error> {
        let (name, cancel) = (name.to_owned(), false);
        keyspace(self.call(v1::ScaleKeyspaceRequest { name, groups, cancel }).await?)
    }

    /// Cancels the scale of a keyspace, if one is in progress. Slots that have moved stay in their new groups.
    /// [`KeyspaceInfo::scaling`] is `None` once the groups have deleted the unused copies.
    ///
    /// # Errors
    /// No keyspace has this name.
    pub async fn cancel_scale(&self, name: &str) -> Result<KeyspaceInfo, Error> {
        let (name, groups, cancel) = (name.to_owned(), 0, true);
        keyspace(self.call(v1::ScaleKeyspaceRequest { name, groups, cancel }).await?)
    }

    /// Returns the scale in progress, or else the last scale, of one keyspace or of all keyspaces.
    ///
    /// # Errors
    /// No keyspace has this name.
    pub async fn list_moves(&self, keyspace: Option<&str>) -> Result<Vec<ScaleReport>, Error> {
        let keyspace = keyspace.unwrap_or_default().to_owned();
        let answer = self.call(v1::ListMovesRequest { keyspace }).await?;
        Ok(answer.scales.into_iter().map(report).collect())
    }
}

pub(crate) fn scale(wire: v1::Scale) -> ScaleInfo {
    ScaleInfo {
        id: wire.id,
        from_groups: wire.from_groups,
        to_groups: wire.to_groups,
        slots: wire.slots,
        slots_moved: wire.slots_moved,
        cancelled: wire.cancelled,
    }
}

fn report(wire: v1::list_moves_response::Report) -> ScaleReport {
    let moves = wire.moves.into_iter().map(|one| MoveInfo {
        id: MoveId(one.id),
        from: GroupId(one.from),
        to: GroupId(one.to),
        slots: one.slots,
        slots_moved: one.slots_moved,
        phase: one.phase,
        driver: known_node(one.driver),
        rate_limit: one.rate_limit,
        waiting_for: one.waiting_ms.map(Duration::from_millis),
        waiting: Some(one.waiting).filter(|reason| !reason.is_empty()),
    });
    let pauses = wire.pauses.unwrap_or_default();
    ScaleReport {
        keyspace: wire.keyspace,
        scale: scale(wire.scale.unwrap_or_default()),
        moves: moves.collect(),
        done: wire.done,
        time_left: wire.time_left_ms.map(Duration::from_millis),
        keys: wire.keys,
        bytes: wire.bytes,
        pauses: SlotPauses {
            count: pauses.count,
            p50: Duration::from_micros(pauses.p50_us),
            p99: Duration::from_micros(pauses.p99_us),
            max: Duration::from_micros(pauses.max_us),
        },
    }
}
