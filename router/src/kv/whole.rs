//! What batches, scans and the snapshots of clients share to be whole. [`search`] finds their moment.

mod search;

use search::Found;
pub(super) use search::Parts;

use crate::calls::{GROUP_BYTES, charge_call};
use crate::cuts::{Reader, Snapshots, Wanted, decode_charged, groups_of};
use crate::dispatch::Dispatch;
use fulcrum_api::wire::v1;
use fulcrum_cluster::Keyspace;
use fulcrum_routing::{Fallback, ReadConsistency};
use fulcrum_two_phase::moment::{Moment, MomentGoal, MomentInput};
use fulcrum_types::cut::KEEP_EVERY;
use fulcrum_types::{ClusterVersion, CutRetention, CutScope, KeyspaceId, Level, RequestError, SlotSet};
use std::sync::Arc;
use tokio::time::Instant;

/// What the batches and scans of one caller need.
#[derive(Clone)]
pub(crate) struct Reads {
    pub(super) dispatch: Arc<Dispatch>,
    pub(super) snapshots: Arc<Snapshots>,
    /// The short id of the caller's access token.
    pub(super) token_id: u16,
}

impl Reads {
    /// Whether a read must be whole.
    pub(super) fn promises(&self, consistency: &ReadConsistency) -> bool {
        let has_version = self.dispatch.table.view().map.cluster_version >= ClusterVersion::SECOND;
        has_version && consistency.wants_whole()
    }

    /// Continues the cut of an earlier call.
    pub(super) async fn resume(
        &self,
        keyspace: KeyspaceId,
        snapshot: &[u8],
        until: Instant,
    ) -> Result<Reader, RequestError> {
        let token = decode_charged(snapshot)?;
        self.dispatch.catch_up(token.map_version, until).await?;
        Ok(self.snapshots.resume(keyspace, token))
    }

    /// Describes the snapshot of a whole read.
    pub(super) fn wanted(&self, keyspace: KeyspaceId, slots: SlotSet, scope: CutScope) -> Wanted {
        let scope = self.snapshots.allowed(scope);
        Wanted {
            keyspaces: [keyspace].into(),
            slots,
            scope,
            retention: CutRetention::WholeReads,
            token_id: self.token_id,
        }
    }

    /// Reads the first part of a whole read. The search gives up before `until`, to have time for a snapshot's reads.
    pub(super) async fn first_part<P: Parts>(
        &self,
        parts: &mut P,
        keyspace: &Keyspace,
        fallback: Option<&Fallback>,
        until: Instant,
    ) -> Result<(P::Part, Claim), RequestError> {
        let time = until.saturating_duration_since(Instant::now()) * 7 / 8;
        let target = fallback.and_then(|fallback| fallback.within);
        let found = self.search(parts, MomentGoal::Read, target.map_or(time, |target| target.min(time))).await?;

        let count =
            |way| self.dispatch.metrics.whole_reads_total.with_label_values(&[keyspace.name.as_str(), way]).inc();
        match found {
            Found::At(part, Moment::Round { repeats }) => {
                count(if repeats == 0 { "one_round" } else { "repeated" });
                Ok((part, Claim::Whole { repeats }))
            }
            Found::At(part, Moment::Snapshot { repeats, has_paused }) => {
                count(if has_paused { "snapshot" } else { "pinned" });
                Ok((part, Claim::Cut { repeats }))
            }
            Found::At(part, Moment::None) => Ok((part, Claim::Torn)),
            Found::TooLate { last_round, failure } => {
                count("failed");
                let cause = failure
                    .map_or(" while transactions changed its keys".into(), |failure| format!(" ({})", failure.why()));
                let claim = Claim::lowered_or(fallback, not_whole(&format!("it got no snapshot in time{cause}")))?;
                Ok((last_round.expect("a read gives up only after a round"), claim))
            }
        }
    }

    /// Serves `Kv.BeginSnapshot`.
    pub(super) async fn begin_snapshot(
        &self,
        request: &v1::BeginSnapshotRequest,
        until: Instant,
    ) -> Result<v1::BeginSnapshotResponse, RequestError> {
        let keyspaces = self.snapshots.find_keyspaces(&request.keyspaces)?;
        charge_call(groups_of(&self.dispatch.table.view().map, &keyspaces).len() * GROUP_BYTES)?;
        let retention = if request.keep_history { CutRetention::StateAndHistory } else { CutRetention::State };
        let mut wanted =
            Wanted { keyspaces, slots: SlotSet::ALL, scope: CutScope::ALL, retention, token_id: self.token_id };

        match self.search(&mut wanted, MomentGoal::Snapshot, until.saturating_duration_since(Instant::now())).await? {
            Found::At(mut reader, _) => {
                reader.farewell = None;
                let keep_every_ms = KEEP_EVERY.as_millis() as u32;
                Ok(v1::BeginSnapshotResponse { snapshot: reader.token.encode(), keep_every_ms })
            }
            Found::TooLate { failure, .. } => Err(failure.unwrap_or_else(|| {
                let reason =
                    format!("the groups did not allow a pause of their transactions in time; {}", wanted.advice());
                RequestError::Unreachable { reason }
            })),
        }
    }
}

/// A client's snapshot is a read whose first part is the reader itself.
impl Parts for Wanted {
    type Part = Reader;

    async fn read_round(&mut self) -> Result<(Reader, MomentInput), RequestError> {
        unreachable!("the search for a client's snapshot reads no keys")
    }

    fn wanted(&self) -> Wanted {
        self.clone()
    }

    async fn read_snapshot(&mut self, reader: Reader, _: Wanted) -> Result<Reader, RequestError> {
        Ok(reader)
    }
}

/// What the receipts of a result say about its transactions. `repeats` counts the rounds whose results were dropped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Claim {
    /// The groups were read on their own.
    Torn,
    Whole {
        repeats: u32,
    },
    /// The result comes from a snapshot that the router has made for it.
    Cut {
        repeats: u32,
    },
    /// The result is not whole, and the client accepts this weaker level.
    Lowered(Level),
}

impl Claim {
    /// Returns the claim of a read that accepts a weaker level, or else the error that has kept it from being whole.
    pub(super) fn lowered_or(fallback: Option<&Fallback>, error: RequestError) -> Result<Self, RequestError> {
        let level = fallback.and_then(|fallback| fallback.levels.first());
        level.map(|level| Self::Lowered(*level)).ok_or(error)
    }

    /// Completes the receipts of the groups.
    pub(super) fn apply(self, receipts: &mut [v1::Receipt]) {
        let linearizable = Some(Level::Linearizable.into());
        for receipt in receipts {
            match self {
                Self::Whole { repeats } => {
                    receipt.whole = true;
                    receipt.rounds += repeats;
                }
                // The group has pinned after the call began, so the pin has every write from before the call.
                Self::Cut { repeats } => {
                    receipt.whole = true;
                    receipt.rounds += repeats + 1;
                    receipt.asked = linearizable;
                    receipt.achieved = linearizable;
                    receipt.set_basis(v1::StalenessBasis::ConfirmingRound);
                }
                Self::Lowered(level) if receipt.achieved == linearizable => {
                    receipt.achieved = Some(level.into());
                    receipt.set_lowered(v1::LoweredBy::Lag);
                }
                Self::Lowered(_) | Self::Torn => {}
            }
        }
    }
}

/// Returns the error of a read that cannot be whole.
pub(super) fn not_whole(cause: &str) -> RequestError {
    let reason = format!(
        "the read cannot show whole transactions: {cause}; start it again, or accept parts of transactions with the \
         option `allow_torn`"
    );
    RequestError::NotWhole { reason }
}

/// Returns the error of a read that a router of 0.2.0 has begun without a snapshot, once a transaction overtakes it.
pub(super) fn overtaken() -> RequestError {
    not_whole("it began without a snapshot, and a transaction has since written keys that it has yet to read")
}

/// Explains the loss of a cut that the client has not asked for.
pub(super) fn explain_lost_cut(error: RequestError) -> RequestError {
    match error {
        RequestError::SnapshotLost { .. } => not_whole(
            "its snapshot was unused for 10 minutes, is 24 hours old, has exceeded the limit of snapshots, or a disk was \
             filling",
        ),
        error => error,
    }
}
