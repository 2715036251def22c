//! What batches and scans share to be whole. [`WholeRead`] decides whether a result is.
//!
//! A result that is not whole is read again, because its responses have brought newer positions. After a few rounds,
//! the read also asks for a cut, and takes whichever succeeds first. A cut never delays plain writes.

use crate::cuts::{PendingReader, Reader, Snapshots, decode_charged};
use crate::dispatch::Dispatch;
use fulcrum_api::wire::v1;
use fulcrum_cluster::Keyspace;
use fulcrum_routing::ReadConsistency;
#[cfg(doc)]
use fulcrum_types::WholeRead;
use fulcrum_types::{ClusterVersion, KeyspaceId, Level, RequestError, SlotSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep_until, timeout_at};

/// A read asks for a cut after this many rounds.
const ROUNDS_BEFORE_CUT: u32 = 4;
/// While it waits for the cut, it makes a further round after this time. A cut across regions can take seconds.
const ROUND_EVERY: Duration = Duration::from_millis(100);
/// A long read that is whole so far waits at most this long for a cut. A full disk, for example, never gives one.
const CUT_WAIT_MAX: Duration = Duration::from_secs(5);

/// What batches and scans need.
#[derive(Clone)]
pub(crate) struct Reads {
    pub(super) dispatch: Arc<Dispatch>,
    pub(super) snapshots: Arc<Snapshots>,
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

    /// Counts a whole read, by the way in which it has found its moment.
    pub(super) fn count(&self, keyspace: &Keyspace, claim: Result<Claim, &RequestError>) {
        let way = match claim {
            Ok(Claim::Whole { repeats: 0 }) => "one_round",
            Ok(Claim::Whole { .. }) => "repeated",
            Ok(Claim::Cut { .. }) => "snapshot",
            Ok(Claim::Lowered(_)) | Err(RequestError::NotWhole { .. }) => "failed",
            Ok(Claim::Torn) | Err(_) => return,
        };
        self.dispatch.metrics.whole_reads_total.with_label_values(&[keyspace.name.as_str(), way]).inc();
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
    /// The result comes from a cut that the router has made for it.
    Cut {
        repeats: u32,
    },
    /// The result is not whole, and the client accepts this weaker level.
    Lowered(Level),
}

impl Claim {
    /// Returns the claim of a read that accepts a weaker level, or else the error that has kept it from being whole.
    pub(super) fn lowered_or(consistency: &ReadConsistency, error: RequestError) -> Result<Self, RequestError> {
        let level = consistency.fallback.as_ref().and_then(|fallback| fallback.levels.first());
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
                // The pause was committed after the call began, so the pin has every write from before the call.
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

/// Decides what a read tries after a round whose result was not whole.
pub(super) struct Escalation<'a> {
    reads: &'a Reads,
    keyspace: KeyspaceId,
    began: Instant,
    until: Instant,
    /// The rounds that have failed.
    pub(super) repeats: u32,
    /// The cut that the read has asked for, with its slots.
    pending: Option<(SlotSet, PendingReader)>,
    /// Why the last cut has failed.
    failure: Option<RequestError>,
}

impl<'a> Escalation<'a> {
    /// `until` is the deadline of the read. It gives up earlier, to have time for a cut's reads or for a weaker result.
    pub(super) fn new(reads: &'a Reads, keyspace: KeyspaceId, consistency: &ReadConsistency, until: Instant) -> Self {
        let now = Instant::now();
        let time = until.saturating_duration_since(now) * 7 / 8;
        let target = consistency.fallback.as_ref().and_then(|fallback| fallback.within);
        let until = now + target.map_or(time, |target| target.min(time));
        Self { reads, keyspace, began: now, until, repeats: 0, pending: None, failure: None }
    }

    /// Returns a cut of these slots, or `None` if the read should make a further round. A result of several parts
    /// `needs_cut` if its keyspace has transactions, however its rounds end.
    pub(super) async fn next(&mut self, slots: SlotSet, needs_cut: bool) -> Result<Option<Reader>, RequestError> {
        self.check_time()?;
        self.repeats += 1;
        if needs_cut {
            return self.await_cut(slots, self.until.min(Instant::now() + CUT_WAIT_MAX)).await;
        }
        if self.repeats < ROUNDS_BEFORE_CUT {
            return Ok(None);
        }
        self.await_cut(slots, self.until.min(Instant::now() + ROUND_EVERY)).await
    }

    /// Whether a whole first part should go on without a cut, until a transaction overtakes it.
    pub(super) fn has_waited_enough(&self) -> bool {
        Instant::now() >= self.until.min(self.began + CUT_WAIT_MAX)
    }

    /// Returns the result of the first read of a cut, or `None` if the replicas have lost that cut.
    pub(super) fn unless_lost<T>(&mut self, result: Result<T, RequestError>) -> Result<Option<T>, RequestError> {
        if let Err(lost @ RequestError::SnapshotLost { .. }) = result {
            self.failure = Some(lost);
            return Ok(None);
        }
        result.map(Some)
    }

    fn check_time(&self) -> Result<(), RequestError> {
        if Instant::now() < self.until {
            return Ok(());
        }
        let cause = self.failure.as_ref().map_or(String::new(), |failure| format!(" ({})", failure.why()));
        Err(not_whole(&format!("transactions change its keys, and it got no snapshot in time{cause}")))
    }

    async fn await_cut(&mut self, slots: SlotSet, until: Instant) -> Result<Option<Reader>, RequestError> {
        // The slots shrink if a group fails, and the cut must not wait for that group.
        let pending = match self.pending.take() {
            Some((asked, pending)) if asked == slots => Ok(pending),
            _ => self.reads.snapshots.begin_for_read(self.keyspace, slots),
        };
        let mut pending = match pending {
            Ok(pending) => pending,
            Err(full) => {
                self.failure = Some(full);
                sleep_until(until.min(Instant::now() + ROUND_EVERY)).await;
                return Ok(None);
            }
        };
        let wait = async { Ok(timeout_at(until, &mut pending).await) };
        match self.reads.dispatch.backends.contact().read_until_cut_off(wait).await? {
            Ok(Ok(Ok(reader))) => return Ok(Some(reader)),
            Ok(Ok(Err(failure))) => self.failure = Some(failure),
            Ok(Err(_)) => return Err(RequestError::Reconnect),
            Err(_) => self.pending = Some((slots, pending)),
        }
        Ok(None)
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

/// Returns the error of a read without a cut, which a transaction has overtaken between two of its parts.
pub(super) fn overtaken() -> RequestError {
    not_whole("it began without a snapshot, and a transaction has since written keys that it has yet to read")
}

/// Explains the loss of a cut that the client has not asked for.
pub(super) fn explain_lost_cut(error: RequestError) -> RequestError {
    match error {
        RequestError::SnapshotLost { .. } => not_whole(
            "its snapshot was unused for 10 minutes, is 24 hours old, has given way to others, or a disk was filling",
        ),
        error => error,
    }
}
