//! Slot moves: their record in the cluster map, the requests to the two groups, and the responses.
//!
//! A **move** transfers slots from a source group to a destination group while both serve requests. A **driver** copies
//! the keys of all these slots in one pass. It then transfers the slots in small batches. For each batch, the source
//! **seals** the slots, the driver copies the last changes, and one change of the cluster map **decides** the new
//! owner. The destination then **adopts** the slots, and the source **releases** them. `docs/design/scaling.md`
//! describes the protocol.

use crate::entry::LogPosition;
use crate::ids::{GroupId, Index, MoveId};
use crate::slots::SlotSet;
use crate::time::ReplicatedTime;
use crate::write::Version;
use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// A move in progress, as the cluster map records it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SlotMove {
    /// Id of the move. A later move of the keyspace has a higher id.
    pub id: MoveId,
    /// The source group.
    pub from: GroupId,
    /// The destination group.
    pub to: GroupId,
    /// The slots that the map still assigns to the source.
    pub remaining: SlotSet,
    /// Increases with every change of this record. A seal can be decided only in its own round.
    pub round: u64,
    /// Random id of the only driver that may seal slots in this round. 0 if there is none.
    pub driver: u64,
    /// The seal of the batch that was decided last. The groups may not have adopted and released it yet.
    pub decided: Option<Seal>,
    /// Whether the move was cancelled. The remaining slots then stay at the source.
    pub cancelled: bool,
    /// The slots that a leaderless source does not serve in this round. An ordered source has its seal in its log.
    pub sealed: SlotSet,
}

/// Identifies one beginning of a move at its source. A source that has lost its progress begins with another id, and
/// the driver then cancels the move.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MoveStartId {
    /// Names the replica that has begun the move: a primary by its epoch, or a leaderless one by its node's boot id.
    pub issuer: u64,
    /// A number that the issuer uses only once.
    pub sequence: u64,
}

impl From<LogPosition> for MoveStartId {
    /// The id of the move that the entry at this position has begun.
    fn from(position: LogPosition) -> Self {
        Self { issuer: position.epoch.0, sequence: position.index.0 }
    }
}

/// The point in the source's log after which the source neither reads nor writes some slots.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Seal {
    /// The round of the move in which the slots were sealed.
    pub round: u64,
    /// The slots.
    pub slots: SlotSet,
    /// Position of the entry that sealed them.
    pub position: LogPosition,
    /// The time by which the source has expired client ids and transaction ids. It is at least the time of that entry.
    pub time: ReplicatedTime,
    /// No key of the source had a higher version at that entry.
    pub version: Version,
}

/// The point in the destination's log after which the destination serves some slots.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Adoption {
    /// Position of the entry that adopted the slots.
    pub position: LogPosition,
    /// Position of the first entry that ever adopted slots in this group. A group that was created without slots has no
    /// changes before it.
    pub first: LogPosition,
}

/// A change that a driver makes to the record of its move. It applies only if the record is still in the round that the
/// driver names. Every change except `Finish` starts the next round.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MoveChange {
    /// Makes the sender the driver of the move. Seals of earlier rounds can then no longer be decided.
    Claim {
        /// Id of the sender.
        driver: u64,
    },
    /// Seals slots of a leaderless source, until the next change.
    Seal(Box<SlotSet>),
    /// Assigns the sealed slots to the destination.
    Decide(Box<Seal>),
    /// Cancels the move, because the copy no longer matches the source. A later move starts a new copy.
    Cancel,
    /// Removes the record. Both groups have ended the move and deleted the keys that they do not own.
    Finish,
}

/// A change of slot ownership in a group's log. Watches use it to follow keys from one group to another.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum OwnershipChange {
    /// The group released slots. Its log has no later changes of their keys.
    Released {
        /// The slots.
        slots: SlotSet,
        /// The new owner.
        to: GroupId,
        /// Where the changes of these slots continue in the new owner's log.
        adoption: Adoption,
        /// Whether the group owns no slots afterwards.
        was_last: bool,
    },
    /// The group adopted slots.
    Adopted {
        /// The slots.
        slots: SlotSet,
        /// The previous owner.
        from: GroupId,
        /// The previous owner's log has no changes of these slots after this position.
        sealed_at: LogPosition,
    },
}

/// A request to the source or the destination of a move. Every request is idempotent. Only the primary accepts it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MoveOperation {
    /// The move.
    pub id: MoveId,
    /// What the group must do.
    pub request: MoveRequest,
}

/// The two kinds of [`MoveOperation`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MoveRequest {
    /// A step that becomes a log entry. In `async` keyspaces, it commits as in `sync`.
    Step(MoveStep),
    /// Reads one page at the source. The response is [`MoveState::Page`].
    Pull {
        /// What to read.
        pull: Pull,
        /// Approximate limit for [`MovePage::cost`].
        budget: u32,
    },
}

/// A step of a move in a group's log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MoveStep {
    /// The source starts to record which keys of the moving slots are written.
    Begin {
        /// All slots of the group, according to the cluster map.
        owned: SlotSet,
        /// The moving slots.
        moving: SlotSet,
    },
    /// The destination starts to accept imports.
    Open {
        /// All slots of the group, according to the cluster map.
        owned: SlotSet,
        /// The moving slots.
        moving: SlotSet,
        /// The source's id of its `Begin`.
        begun: MoveStartId,
    },
    /// The source confirms that no failover can lose the state from which a page was read. `async` keyspaces need this
    /// step before each import.
    Confirm {
        /// [`MovePage::read_at`] of the page.
        read_at: LogPosition,
    },
    /// The destination stores a page. It refuses a page that is older than a page that it has already stored.
    Import {
        /// The page.
        page: MovePage,
        /// For a page of [`Pull::Copy`], the key at which the page starts.
        copy_start: Option<Bytes>,
        /// The destination refuses the page unless it has stored a page that was read at this index or later.
        after: Index,
    },
    /// The source seals slots. If transactions hold locks in them, it only stops new locks, for 1 s. A leaderless
    /// destination also gets this step, after the last import. It then accepts no further import in this round.
    Seal {
        /// The current round of the move.
        round: u64,
        /// The slots.
        slots: SlotSet,
    },
    /// The source serves again the slots that it sealed before this round. The sender must know that this seal was not
    /// decided and will never be decided.
    Unseal {
        /// The first round in which a seal remains valid.
        round: u64,
    },
    /// The destination starts to serve the slots of a decided seal.
    Adopt {
        /// The source.
        from: GroupId,
        /// The seal.
        seal: Seal,
    },
    /// The source gives up slots that the destination has adopted.
    Release {
        /// The slots.
        slots: SlotSet,
        /// The destination.
        to: GroupId,
        /// Where the destination adopted them.
        adoption: Adoption,
    },
    /// The group ends the move. It must then delete the keys of all slots that it does not own.
    End {
        /// All slots of the group, according to the cluster map.
        owned: SlotSet,
    },
    /// The group deletes some keys of slots that it does not own.
    Purge {
        /// Limits the work, in the unit of [`MovePage::cost`].
        budget: u32,
    },
}

/// What a driver reads at the source.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Pull {
    /// Values and tombstones of all moving slots, in key order. May omit keys that [`Pull::Changes`] returns.
    Copy {
        /// The first key to examine.
        start: Bytes,
    },
    /// Keys that were written since the move began, then retry outcomes, then transaction markers.
    Changes {
        /// The slots whose keys to return.
        slots: SlotSet,
        /// Omits keys whose last change has this version or a lower one.
        keys_after: Version,
        /// Omits keys whose last change has a higher version. A pass would otherwise follow the writes of clients.
        keys_through: Version,
        /// Omits retry outcomes and transaction markers that last changed at this index or earlier.
        markers_after: Index,
        /// [`MovePage::next`] of the previous page. Empty for the first page.
        resume: Bytes,
    },
}

/// Records of the source, for the destination.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MovePage {
    /// The last entry that the source had applied when it read the page.
    pub read_at: LogPosition,
    /// Every later change of a key will have a higher version than this.
    pub settled: Version,
    /// The records. Only shard-nodes know their encoding.
    pub records: Bytes,
    /// Number of keys in the page.
    pub keys: u32,
    /// Number of keys that the source examined, including those of other slots.
    pub examined: u32,
    /// Estimated work for the page: the size of the records in bytes, plus a share for the skipped keys.
    pub cost: u32,
    /// Where the next page starts. `None` for the last page.
    pub next: Option<Bytes>,
    /// How far the destination's replicated time is ahead of the source's, in milliseconds. The driver sets it. The
    /// destination adds it to each expiry time, so that values keep their remaining time to live.
    pub shift_ms: i64,
}

/// A group's response to a [`MoveOperation`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MoveAnswer {
    /// The state of the move in the group, after the operation.
    pub state: MoveState,
    /// The total [`MovePage::cost`] of the keys that clients have created at this replica. Only its growth counts.
    pub added: u64,
    /// The group's replicated time while it handled the request. `None` in a leaderless group.
    pub time: Option<ReplicatedTime>,
}

/// The state of a move in one group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(clippy::large_enum_variant, reason = "a move has one such value at a time")]
pub enum MoveState {
    /// The group is the source.
    Source {
        /// The id of its `Begin`.
        begun: MoveStartId,
        /// Whether the group has removed every value that a read can have found expired.
        is_swept: bool,
        /// The slots that the group owns, including sealed ones.
        owned: SlotSet,
        /// The current seal.
        seal: Option<Seal>,
    },
    /// The group is the destination.
    Destination {
        /// The `begun` with which the move was opened.
        begun: MoveStartId,
        /// Every imported value that expires by this time of the source has expired here, too.
        time: ReplicatedTime,
        /// The key at which the copy continues. `None` if the copy is complete.
        copy_start: Option<Bytes>,
        /// Index at which the newest imported page was read.
        imported: Index,
        /// Whether this operation was an import and its page was stored.
        stored: bool,
        /// The last adoption of this move.
        adoption: Option<Adoption>,
    },
    /// A page that the source has read.
    Page(MovePage),
    /// The group must delete keys of other groups before it can finish this move or start it.
    Purging,
    /// The move has ended in this group, and nothing is left to delete.
    Ended,
    /// The move has not begun in this group.
    NotBegun,
}

impl MoveOperation {
    /// The operation's name in metrics.
    #[must_use]
    pub const fn name(&self) -> &'static str {
        let MoveRequest::Step(step) = &self.request else {
            return "move_pull";
        };
        match step {
            MoveStep::Begin { .. } => "move_begin",
            MoveStep::Open { .. } => "move_open",
            MoveStep::Confirm { .. } => "move_confirm",
            MoveStep::Import { .. } => "move_import",
            MoveStep::Seal { .. } => "move_seal",
            MoveStep::Unseal { .. } => "move_unseal",
            MoveStep::Adopt { .. } => "move_adopt",
            MoveStep::Release { .. } => "move_release",
            MoveStep::End { .. } => "move_end",
            MoveStep::Purge { .. } => "move_purge",
        }
    }
}

/// Everything that a driver needs from one version of the cluster map.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MoveAssignment {
    /// The record of the move.
    pub record: SlotMove,
    /// All slots that the map assigns to the source.
    pub source_slots: SlotSet,
    /// All slots that the map assigns to the destination.
    pub destination_slots: SlotSet,
    /// Whether a failover of the source can lose applied entries.
    pub may_lose_writes: bool,
    /// Whether the keyspace is leaderless.
    pub is_leaderless: bool,
}
