//! Consistent cuts: one moment across several groups, which backups and snapshots read.
//!
//! A **paused** group accepts no new prepares and commits no transactions. All other requests continue. A router
//! pauses every group of a cut and then **resumes** them. If every group stayed paused until it was resumed, there was
//! one moment at which all groups were paused. Each transaction commits either entirely before or entirely after that
//! moment.
//!
//! Each replica **pins** its state at the pause, and serves the **readers** of the cut from it.
//! `internals/backups.md` gives the reasons.
//!
//! Most snapshots need no pause. They only pin each group, and [`WholeRead`](crate::WholeRead) checks that no
//! transaction lies between the pins.

use crate::range::after_prefix;
use crate::{
    Fingerprint, GroupId, KeyRange, KeyspaceId, LastTransaction, LogPosition, MapVersion, Participant, PlanOutline,
    Query, ReplicatedTime, RequestError, SlotSet, TransactionId, Version, codec,
};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

/// Duration of a pause that never ends. The groups of a dropped keyspace use it, so they never prepare or commit a
/// transaction again.
pub const PAUSE_FOREVER: Duration = Duration::from_millis(u64::MAX);
/// How long a replica keeps a pin unless a `Keep` entry renews it.
pub const PIN_LEASE: Duration = Duration::from_secs(60);
/// How often a reader renews its cut. The pins then survive two failed renewals.
pub const KEEP_EVERY: Duration = Duration::from_secs(PIN_LEASE.as_secs() / 4);

/// How long a replica keeps the pin of a whole read after its last use. A client can pause a scan for this long.
pub const READ_PIN_LEASE: Duration = Duration::from_secs(10 * 60);
/// How often a router renews the cut of an open scan.
pub const READ_KEEP_EVERY: Duration = Duration::from_secs(60);

/// Identifies one attempt to make a cut, or one of its readers. It is random, and never reused.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct CutId(pub u64);

impl CutId {
    /// The id of the pause that closes the groups of a dropped keyspace. No client can use it.
    pub const OF_DROP: Self = Self(0);
    /// The bits that are set in a restricted id.
    const RESTRICTED_BITS: u64 = 0xffff << 48;

    /// Returns the id that replaces this one if the client cannot read all keyspaces. Replicas limit such
    /// backups, so that they cannot prevent a backup of the cluster.
    #[must_use]
    pub const fn restricted(self) -> Self {
        Self(self.0 | Self::RESTRICTED_BITS)
    }

    /// Whether this is a result of [`CutId::restricted`].
    #[must_use]
    pub fn is_restricted(self) -> bool {
        self == self.restricted()
    }

    /// Returns the id of a snapshot's reader with this [token id](Self::token_id). Its other 48 bits stay.
    #[must_use]
    pub const fn with_token_id(self, token_id: u16) -> Self {
        Self((self.0 & (u64::MAX >> 16)) | ((token_id as u64) << 48))
    }

    /// The short id of the access token that has created this reader. Replicas use it to share their pins fairly.
    #[must_use]
    pub const fn token_id(self) -> u16 {
        (self.0 >> 48) as u16
    }
}

impl fmt::Display for CutId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "cut-{:016x}", self.0)
    }
}

/// The position and time of a cut in one group's log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CutPoint {
    /// The log entry that paused the group. The pin contains this entry and all before it.
    pub position: LogPosition,
    /// Replicated time of that entry.
    pub time: ReplicatedTime,
}

/// A completed cut. Each transaction is either completely included or completely excluded.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Cut {
    /// Id of the cut.
    pub id: CutId,
    /// The point of the cut in each group.
    pub points: BTreeMap<Participant, CutPoint>,
    /// See [`GroupCut::committed`]. Groups without such transactions are absent.
    pub committed: BTreeMap<GroupId, Vec<Version>>,
    /// The other keyspaces whose votes the cut has counted. Clients do not learn them.
    pub home_keyspaces: BTreeSet<KeyspaceId>,
}

impl Cut {
    /// Returns the token of one reader. The cluster map of `map_version` must have all groups of the cut.
    #[must_use]
    pub fn token(&self, reader: CutId, map_version: MapVersion) -> SnapshotToken {
        let groups = self.points.iter().map(|(at, point)| {
            let committed = self.committed.get(&at.group).cloned().unwrap_or_default();
            (at.group, GroupCut { position: point.position, committed })
        });
        SnapshotToken { id: reader, map_version, groups: groups.collect() }
    }
}

/// What a cut contains of one group.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupCut {
    /// The cut contains the log up to this entry, which paused the group.
    pub position: LogPosition,
    /// It also contains the intents with these versions, in ascending order. Their transactions had committed, but
    /// the group resolves them after `position`.
    pub committed: Vec<Version>,
}

/// All that a router needs to read a cut. Clients hold it, so it is not trustworthy.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SnapshotToken {
    /// Id of the reader. The token does not reveal the ids of the cut's other readers.
    pub id: CutId,
    /// A version of the cluster map that has all `groups`.
    pub map_version: MapVersion,
    /// The groups that owned the slots of the keyspaces at the cut.
    pub groups: BTreeMap<GroupId, GroupCut>,
}

impl SnapshotToken {
    /// Limits the memory that decoding needs.
    const BYTES_MAX: usize = 256 * 1024;

    /// Encodes the token. Group ids are large but adjacent, so it stores their differences.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let mut previous = 0;
        let groups = self.groups.iter().map(|(group, cut)| (group.0 - std::mem::replace(&mut previous, group.0), cut));
        codec::encode_versioned(&(self.id, self.map_version, groups.collect::<Vec<_>>()))
    }

    /// Decodes a client's token.
    ///
    /// # Errors
    /// The bytes are not a token.
    pub fn decode(bytes: &[u8]) -> Result<Self, RequestError> {
        let malformed = || RequestError::Invalid {
            reason: "the snapshot token is malformed; nothing was read; take a new snapshot".into(),
        };
        if bytes.len() > Self::BYTES_MAX {
            return Err(malformed());
        }

        let (id, map_version, differences): (_, _, Vec<(u64, GroupCut)>) =
            codec::decode_versioned(bytes).map_err(|_| malformed())?;
        let mut group = 0u64;
        let groups = differences.into_iter().map(|(difference, cut)| {
            group = group.wrapping_add(difference);
            (GroupId(group), cut)
        });
        Ok(Self { id, map_version, groups: groups.collect() })
    }

    /// Returns the read of a group at the cut, or `None` if the cut lacks that group.
    #[must_use]
    pub fn read(&self, group: GroupId, slots: Option<SlotSet>, query: Query) -> Option<CutOperation> {
        let cut = self.groups.get(&group)?.clone();
        let read = CutRead { reader: self.id, cut, slots, query, is_background: false };
        Some(CutOperation::Read(Box::new(read)))
    }
}

/// The request to pause a group. The pauses of several cuts can overlap.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CutPause {
    /// Id of the cut.
    pub id: CutId,
    /// Longest duration of the pause, in replicated time. The pause then ends by itself.
    pub duration: Duration,
    /// The readers of the cut. Without readers, the replicas pin nothing.
    pub readers: Vec<CutId>,
    /// Whether the cut serves snapshots. A group limits the time of such pauses, and the space of their pins.
    pub is_limited: bool,
    /// What the replicas keep for the readers.
    pub retention: CutRetention,
}

/// What the replicas keep for the readers of a cut.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum CutRetention {
    /// The state at the cut. For a snapshot, they also keep the later changes, until 60 s after its end.
    #[default]
    State,
    /// The state and the later changes. After the end of the cut, the groups count as watched.
    StateAndHistory,
    /// Only the changes. Such a cut begins or ends a watch, and cannot be read.
    History,
    /// Only the state, for batches and scans that must be whole. Such a pin gives way to all others.
    WholeReads,
}

impl CutRetention {
    /// Whether the cut has asked for the later changes.
    #[must_use]
    pub const fn asks_for_history(self) -> bool {
        matches!(self, Self::StateAndHistory | Self::History)
    }
}

impl CutPause {
    /// Returns the pause of a backup. Its only reader has the id of the cut.
    #[must_use]
    pub fn of_backup(id: CutId, duration: Duration) -> Self {
        Self { id, duration, readers: vec![id], is_limited: false, retention: CutRetention::State }
    }
}

/// The keys for which a snapshot must have whole transactions.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum CutScope {
    /// Those of a range. Its readers must read no others.
    Range(KeyRange),
    /// All keys, except those of transactions that have long been in doubt. A get of such a key fails.
    Settled,
}

impl CutScope {
    /// All keys.
    pub const ALL: Self = Self::Range(KeyRange { start: Bytes::new(), end: Bytes::new() });
    /// Maximum length of a bound. The scope is part of a log entry, and readers must not fill the log.
    const BOUND_BYTES: usize = 128;

    /// Returns a scope that contains a range.
    #[must_use]
    pub fn around(range: &KeyRange) -> Self {
        let start = Bytes::copy_from_slice(&range.start[..range.start.len().min(Self::BOUND_BYTES)]);
        let end = range.end.get(..Self::BOUND_BYTES).map_or_else(|| Bytes::copy_from_slice(&range.end), after_prefix);
        Self::Range(KeyRange { start, end })
    }
}

/// The request to pin a group for one reader, without a pause.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CutPin {
    /// Id of the reader.
    pub reader: CutId,
    /// What the replicas keep for it.
    pub retention: CutRetention,
    /// The keys about which the response reports.
    pub scope: CutScope,
}

/// A step of a cut that goes through the log. Every step is safe to repeat.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CutStep {
    /// Pauses the group and pins its state. The response is [`CutAnswer::Paused`].
    Pause(CutPause),
    /// Ends a pause. The response is [`CutAnswer::Resumed`] if the group was still paused.
    Resume {
        /// Id of the cut.
        id: CutId,
        /// The transactions that are prepared in the cut, and whose decision depends on this group.
        transactions: Vec<TransactionId>,
    },
    /// Postpones the expiry of a pin on every replica. The response is [`CutAnswer::Done`].
    Keep {
        /// Id of a reader.
        id: CutId,
    },
    /// Ends the pause, and drops the pin for all its readers. The response is [`CutAnswer::Done`].
    End {
        /// Id of the cut.
        id: CutId,
    },
    /// Removes readers, and drops the pins that have no other ones. The response is [`CutAnswer::Done`].
    Release {
        /// Ids of the readers.
        readers: Vec<CutId>,
    },
    /// Shows that the group can commit entries. The response is [`CutAnswer::Resting`].
    Probe,
    /// Marks readers of [`CutRetention::WholeReads`] that will probably not return. A pin with only such readers is
    /// the first to give way. The response is [`CutAnswer::Done`].
    Leave {
        /// Ids of the readers.
        readers: Vec<CutId>,
    },
    /// Pins the state without a pause. The response is [`CutAnswer::Pinned`], or [`CutAnswer::Resting`] if the reader
    /// must share a cut instead. Before cluster version 3, and on a full disk, only the primary pins, without an entry.
    Pin(Box<CutPin>),
    /// A [`Self::Pause`] whose response names only the transactions in a scope. It needs cluster version 3.
    PauseFor(Box<(CutPause, CutScope)>),
}

/// A read of a pin. Its response is that of an ordinary read.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CutRead {
    /// Id of the reader.
    pub reader: CutId,
    /// The cut in this group.
    pub cut: GroupCut,
    /// The slots that a scan returns. A parent's pin can still have the rows of a child.
    pub slots: Option<SlotSet>,
    /// A [`Query::Get`] or a [`Query::Scan`].
    pub query: Query,
    /// Whether the read yields to other requests, as that of a backup does.
    pub is_background: bool,
}

/// A request to a group for a cut.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CutOperation {
    /// A step that goes through the group's log. Only the primary accepts it.
    Step(CutStep),
    /// A read, which any replica with the pin serves.
    Read(Box<CutRead>),
}

impl CutOperation {
    /// The operation's name in metrics.
    #[must_use]
    pub const fn name(&self) -> &'static str {
        match self {
            CutOperation::Step(CutStep::Pin(_)) => "cut_pin",
            CutOperation::Step(CutStep::Pause(_) | CutStep::PauseFor(_)) => "cut_pause",
            CutOperation::Step(CutStep::Resume { .. }) => "cut_resume",
            CutOperation::Step(CutStep::Keep { .. }) => "cut_keep",
            CutOperation::Step(CutStep::End { .. } | CutStep::Release { .. } | CutStep::Leave { .. }) => "cut_end",
            CutOperation::Step(CutStep::Probe) => "cut_probe",
            CutOperation::Read(_) => "cut_read",
        }
    }
}

/// Response of a group to a [`CutStep`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CutAnswer {
    /// The group is paused.
    Paused(Box<PausedGroup>),
    /// The group stayed paused until it was resumed.
    Resumed {
        /// The entry that began the pause.
        since: LogPosition,
        /// One verdict per transaction, in the order of the request.
        verdicts: Vec<CutVerdict>,
    },
    /// The pause has already ended, or the group cannot reproduce its first response to a repeated step.
    Lapsed,
    /// The step was applied.
    Done,
    /// The next limited pause should wait this long. In response to `Pause`, the group has not paused.
    Resting(Duration),
    /// The group has pinned its state.
    Pinned(PinnedGroup),
}

/// The state of a group at a pin without a pause.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PinnedGroup {
    /// The last entry in the pin.
    pub position: LogPosition,
    /// See [`PausedGroup::slots`].
    pub slots: Option<u32>,
    /// The last transaction in the scope. Every intent there counts as [`LastTransaction::Unresolved`].
    pub last_transaction: LastTransaction,
}

impl PinnedGroup {
    /// Whether the group serves fewer slots than the reader's map gives it. Its child then has no pin.
    #[must_use]
    pub fn has_split(&self, mapped_slots: usize) -> bool {
        self.slots.is_some_and(|slots| (slots as usize) < mapped_slots)
    }
}

/// The state of a group at its pause.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PausedGroup {
    /// The entry that paused the group.
    pub point: CutPoint,
    /// The number of slots that the group serves. `None` if it has not taken part in a split.
    pub slots: Option<u32>,
    /// The transactions that have intents in the pin.
    pub prepared: Vec<CutTransaction>,
    /// The transactions that it has prepared as their home group. The votes of the other participants decide them.
    pub plans: BTreeMap<TransactionId, PlanOutline>,
}

/// A transaction with intents in a pin.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CutTransaction {
    /// Id of the transaction.
    pub id: TransactionId,
    /// Fingerprint of the transaction.
    pub fingerprint: Fingerprint,
    /// The home group.
    pub home: Participant,
    /// The version of its intents.
    pub version: Version,
}

/// The vote of a paused group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CutVerdict {
    /// It had voted yes before its pause, and has applied the commit.
    Committed(Fingerprint),
    /// It had voted yes for this plan before its pause, and does not know the decision.
    Prepared(PlanOutline),
    /// It has not voted yes, or the transaction is aborted. A later commit is not part of the cut.
    NotCommitted,
    /// The transaction has no record, and is so old that its commit record may have been deleted.
    Expired,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_scope_contains_its_range_and_has_short_bounds() {
        let key = |last: u8| [&[b'k'; 200][..], &[last]].concat();
        let CutScope::Range(wide) = CutScope::around(&KeyRange::new(key(1), key(9))) else { panic!("a range") };
        assert_eq!(wide, KeyRange::prefix(&[b'k'; 128]));
        assert_eq!(CutScope::around(&KeyRange::new("a", "b")), CutScope::Range(KeyRange::new("a", "b")));
        assert_eq!(CutScope::around(&KeyRange::new("", vec![0xff; 200])), CutScope::ALL);
    }

    #[test]
    fn the_token_of_many_groups_is_small_and_a_truncated_one_is_rejected() {
        let cut = GroupCut { position: LogPosition::new(3, 100_000_000), committed: Vec::new() };
        let mut groups: BTreeMap<_, _> = (0..1_000).map(|number| (GroupId((1 << 50) + number), cut.clone())).collect();
        groups.insert(GroupId(1), GroupCut { committed: vec![Version(4), Version(9)], ..cut });
        let token = SnapshotToken { id: CutId(u64::MAX), map_version: MapVersion(5), groups };

        let bytes = token.encode();
        assert!(bytes.len() < 7_100, "{} bytes", bytes.len());
        assert_eq!(SnapshotToken::decode(&bytes), Ok(token));
        assert!(SnapshotToken::decode(&bytes[..bytes.len() - 1]).is_err());
    }
}
