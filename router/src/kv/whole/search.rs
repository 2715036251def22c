//! Executes the effects of [`MomentSearch`], which decides how a read finds its moment.

use super::Reads;
use crate::cuts::{PendingReader, PinFailure, Reader, Wanted};
use fulcrum_two_phase::moment::{Moment, MomentEffect, MomentGoal, MomentInput, MomentSearch};
use fulcrum_types::{Mono, RequestError, SlotSet};
use std::time::Duration;
use tokio::time::{Instant, sleep_until, timeout_at};

/// A read whose result can have several parts.
pub(in crate::kv) trait Parts {
    /// The first part.
    type Part;

    /// Reads the first part from the present state, and returns what it proves.
    async fn read_round(&mut self) -> Result<(Self::Part, MomentInput), RequestError>;

    /// The snapshot that the read needs after its last round.
    fn wanted(&self) -> Wanted;

    /// Reads the first part from a snapshot.
    async fn read_snapshot(&mut self, reader: Reader, wanted: Wanted) -> Result<Self::Part, RequestError>;
}

/// The end of a search.
pub(super) enum Found<T> {
    At(T, Moment),
    /// `failure` says why the last pins or the last cut have failed.
    TooLate {
        last_round: Option<T>,
        failure: Option<RequestError>,
    },
}

/// The attempts of one search to get a snapshot.
#[derive(Default)]
struct SnapshotAttempts {
    /// The snapshot that the search reads next.
    ready: Option<(Reader, Wanted)>,
    /// The cut that the search has asked for, with its slots.
    pending: Option<(SlotSet, PendingReader)>,
    failure: Option<RequestError>,
}

impl Reads {
    /// Searches for at most `time`.
    pub(super) async fn search<P: Parts>(
        &self,
        parts: &mut P,
        goal: MomentGoal,
        time: Duration,
    ) -> Result<Found<P::Part>, RequestError> {
        let began = Instant::now();
        let instant = |at: Mono| began + at.since(Mono(0));
        let pinning = self.snapshots.pinning();
        let (mut search, mut effect) = MomentSearch::begin(Mono(0), goal, pinning, Mono(0) + time);

        // Most reads end after one round. The boxes keep their futures small.
        let mut attempts: Option<Box<SnapshotAttempts>> = None;
        let mut part = None;
        loop {
            let input = match effect {
                MomentEffect::Read => {
                    drop(part.take());
                    let (read, input) = parts.read_round().await?;
                    part = Some(read);
                    input
                }
                MomentEffect::Pin { until } => {
                    Box::pin(attempts.get_or_insert_default().pin(self, parts.wanted(), instant(until))).await
                }
                MomentEffect::AwaitCut { until } => {
                    Box::pin(attempts.get_or_insert_default().await_cut(self, goal, parts.wanted(), instant(until)))
                        .await?
                }
                MomentEffect::ReadSnapshot => {
                    drop(part.take());
                    let attempts = attempts.get_or_insert_default();
                    let (reader, wanted) = attempts.ready.take().expect("the search reads only a snapshot that it has");
                    match Box::pin(parts.read_snapshot(reader, wanted)).await {
                        Err(lost @ RequestError::SnapshotLost { .. }) => {
                            attempts.failure = Some(lost);
                            MomentInput::SnapshotLost
                        }
                        read => {
                            part = Some(read?);
                            MomentInput::SnapshotRead
                        }
                    }
                }
                MomentEffect::Finish(moment) => {
                    return Ok(Found::At(part.expect("a search ends after a read"), moment));
                }
                MomentEffect::GiveUp => {
                    return Ok(Found::TooLate {
                        last_round: part,
                        failure: attempts.and_then(|attempts| attempts.failure),
                    });
                }
            };
            effect = search.step(Mono(0) + began.elapsed(), input);
            if effect != MomentEffect::ReadSnapshot
                && let Some(attempts) = &mut attempts
            {
                // Rejected pins must not crowd the groups while the search goes on.
                attempts.ready = None;
            }
        }
    }
}

impl SnapshotAttempts {
    async fn pin(&mut self, reads: &Reads, wanted: Wanted, until: Instant) -> MomentInput {
        match reads.snapshots.pin(&wanted, &reads.dispatch.positions, until).await {
            Ok((reader, wholeness)) => {
                self.ready = Some((reader, wanted));
                MomentInput::Pinned(wholeness)
            }
            Err(PinFailure::Crowded) => MomentInput::Crowded,
            Err(PinFailure::NeedsCut) => MomentInput::NotPinned,
            Err(PinFailure::Failed(failure)) => {
                self.failure = Some(failure);
                MomentInput::NotPinned
            }
        }
    }

    async fn await_cut(
        &mut self,
        reads: &Reads,
        goal: MomentGoal,
        wanted: Wanted,
        until: Instant,
    ) -> Result<MomentInput, RequestError> {
        // The slots shrink if a group fails, and the cut must not wait for that group.
        let pending = match self.pending.take() {
            Some((slots, pending)) if slots == wanted.slots => Ok(pending),
            _ => reads.snapshots.enqueue(&wanted),
        };
        let failure = match pending {
            Ok(mut pending) => {
                let wait = async { Ok(timeout_at(until, &mut pending).await) };
                match reads.dispatch.backends.contact().read_until_cut_off(wait).await? {
                    Ok(Ok(Ok(reader))) => {
                        self.ready = Some((reader, wanted));
                        return Ok(MomentInput::Cut);
                    }
                    Ok(Ok(Err(failure))) => failure,
                    Ok(Err(_)) => return Err(RequestError::Reconnect),
                    Err(_) => {
                        self.pending = Some((wanted.slots, pending));
                        return Ok(MomentInput::NoCut);
                    }
                }
            }
            Err(full) if goal == MomentGoal::Snapshot => return Err(full),
            Err(full) => {
                sleep_until(until).await;
                full
            }
        };

        // A read can still succeed without a cut. A client learns at once why it gets no snapshot.
        if goal == MomentGoal::Snapshot && !matches!(failure, RequestError::Unreachable { .. }) {
            return Err(failure);
        }
        self.failure = Some(failure);
        Ok(MomentInput::NoCut)
    }
}
