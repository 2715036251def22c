//! Consistent cuts: one moment across several groups, from which a backup is made.
//!
//! A **paused** group accepts no new prepares and commits no transactions. All other requests continue. The coordinator
//! pauses every group of a cut and then **resumes** them. If every group stayed paused until it was resumed, there was
//! one moment at which all groups were paused. Each transaction commits either entirely before or entirely after that
//! moment.
//!
//! Each replica **pins** a snapshot of its state at the pause, and serves reads of the cut from it.
//! `docs/guides/backup.md` states what a backup guarantees. `docs/design/backups.md` gives the
//! reasons.

use crate::entry::LogPosition;
use crate::slots::SlotSet;
use crate::time::ReplicatedTime;
use crate::transaction::{Fingerprint, Participant, TransactionId};
use crate::write::VersionedValue;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

/// Duration of a pause that never ends. The groups of a dropped keyspace use it, so they never prepare or commit a
/// transaction again.
pub const PAUSE_FOREVER: Duration = Duration::from_millis(u64::MAX);

/// Identifies one attempt to make a cut. Never reused.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct CutId(pub u64);

impl CutId {
    /// The id of the pause that closes the groups of a dropped keyspace. No client can use it.
    pub const OF_DROP: Self = Self(0);
    /// The bits that are set in a restricted id.
    const RESTRICTED_BITS: u64 = 0xffff << 48;

    /// Returns the id that replaces this one if the client cannot read all keyspaces. Its cut also pins snapshots of
    /// other keyspaces, so replicas limit such cuts.
    #[must_use]
    pub const fn restricted(self) -> Self {
        Self(self.0 | Self::RESTRICTED_BITS)
    }

    /// Whether this is a result of [`CutId::restricted`].
    #[must_use]
    pub fn is_restricted(self) -> bool {
        self == self.restricted()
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
    /// The log entry that paused the group. The pinned snapshot contains this entry and all before it.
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
}

/// A step of a cut that goes through the log. Every step is idempotent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CutStep {
    /// Pauses the group and pins a snapshot of its state. The response is [`CutAnswer::Paused`].
    Pause {
        /// Id of the cut.
        id: CutId,
        /// Longest duration of the pause, in replicated time. The pause then ends by itself.
        pause: Duration,
    },
    /// Resumes the group. The response is [`CutAnswer::Paused`] if the group was still paused when it applied this
    /// step, otherwise [`CutAnswer::Lapsed`].
    Resume {
        /// Id of the cut.
        id: CutId,
    },
    /// Postpones the expiry of the pinned snapshot on every replica. The response is [`CutAnswer::Done`].
    Keep {
        /// Id of the cut.
        id: CutId,
    },
    /// Drops the pinned snapshot and ends the pause. The response is [`CutAnswer::Done`].
    End {
        /// Id of the cut.
        id: CutId,
    },
}

/// A request to a group for a cut. Every request is idempotent.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CutOperation {
    /// A step that goes through the group's log. Only the primary accepts it.
    Step(CutStep),
    /// Reads a page of the pinned snapshot, from any replica that has it. The response is [`CutAnswer::Page`].
    Read {
        /// Id of the cut.
        id: CutId,
        /// The point of the cut in this group.
        at: LogPosition,
        /// The first key to return.
        start: Bytes,
        /// Approximate limit in bytes.
        max_bytes: u32,
    },
    /// Asks which of these transactions were committed as of the cut. Any replica of the home group that has the pinned
    /// snapshot can answer. The response is [`CutAnswer::Verdicts`], with one verdict per transaction.
    LookUp {
        /// Id of the cut.
        id: CutId,
        /// The point of the cut in this group.
        at: LogPosition,
        /// Ids of the transactions.
        transactions: Vec<TransactionId>,
    },
    /// Asks whether a backup still needs the group. The response is [`CutAnswer::Pinned`] or [`CutAnswer::Done`].
    Probe,
}

impl CutOperation {
    /// The operation's name in metrics.
    #[must_use]
    pub const fn name(&self) -> &'static str {
        match self {
            CutOperation::Step(CutStep::Pause { .. }) => "cut_pause",
            CutOperation::Step(CutStep::Resume { .. }) => "cut_resume",
            CutOperation::Step(CutStep::Keep { .. }) => "cut_keep",
            CutOperation::Step(CutStep::End { .. }) => "cut_end",
            CutOperation::Read { .. } => "cut_read",
            CutOperation::LookUp { .. } => "cut_look_up",
            CutOperation::Probe => "cut_probe",
        }
    }
}

/// Response of a group to a [`CutOperation`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CutAnswer {
    /// In response to `Pause`: the group is paused now. In response to `Resume`: the group stayed paused until it was
    /// resumed, so the pause did not end early. Contains the point at which the group paused.
    Paused(CutPoint),
    /// The pause for this cut has already ended, or the group is paused for another cut.
    Lapsed,
    /// The step was applied. In response to `Probe`: the replica pins no snapshot.
    Done,
    /// One page of the pinned snapshot, in key order.
    Page(CutPage),
    /// One verdict per transaction, in the order of the request.
    Verdicts(Vec<CutVerdict>),
    /// The replica pins the snapshot of at least one cut.
    Pinned,
}

/// One page of a pinned snapshot, in key order.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CutPage {
    /// Committed values, without the effect of any intents.
    pub rows: Vec<(Bytes, VersionedValue)>,
    /// Intents on keys in this page's key range.
    pub intents: Vec<CutIntent>,
    /// Start key of the next page. `None` on the last page.
    pub next: Option<Bytes>,
    /// The slots that the snapshot holds. `None` if the group had not taken part in a split before the cut.
    pub slots: Option<Box<SlotSet>>,
}

/// An intent in a pinned snapshot. The home group's snapshot decides whether it was committed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CutIntent {
    /// The key.
    pub key: Bytes,
    /// Id of the transaction.
    pub id: TransactionId,
    /// Fingerprint of the transaction.
    pub fingerprint: Fingerprint,
    /// The home group, which holds the decision.
    pub home: Participant,
    /// The key's value if the transaction is committed. `None` if the transaction deletes the key or the value has
    /// expired.
    pub becomes: Option<VersionedValue>,
}

/// State of a transaction in the home group's pinned snapshot. It resolves the transaction's intents in the snapshots
/// of other groups.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CutVerdict {
    /// Committed before the cut.
    Committed(Fingerprint),
    /// Not committed before the cut. If the transaction commits later, that commit is not part of the cut.
    NotCommitted,
    /// The snapshot has no record of the transaction. The transaction is so old that its commit record may have been
    /// deleted, so the cut cannot determine the outcome.
    Expired,
}
