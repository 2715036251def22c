//! Keeps the outage of a group from locking the keys of other groups (rule "stopped groups").
//!
//! A commit across groups sends no prepare while one of them is [stopped]. It waits without locks instead. That is
//! only a hint, on which no outcome depends: a commit that has waited in vain still asks its home group for the abort,
//! because an earlier request may have committed the same id.
//!
//! [stopped]: fulcrum_routing::RoutingView::is_stopped

use crate::coordinator::Coordinator;
use crate::timers::STOPPED_GROUP_WAIT_MAX;
use backon::{BackoffBuilder, ExponentialBuilder};
use fulcrum_two_phase::{Ending, InternalAttempts, Observation, Plan, Reply, Shape};
use fulcrum_types::{AbortCause, GroupId, RequestError, TraceContext};
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// The pauses between two looks at the groups.
const BACKOFF: ExponentialBuilder =
    ExponentialBuilder::new().with_min_delay(PAUSE_MIN).with_max_delay(PAUSE_MAX).without_max_times();
const PAUSE_MIN: Duration = Duration::from_millis(2);
const PAUSE_MAX: Duration = Duration::from_millis(16);
/// Most time before the deadline that is reserved for the abort.
const ABORT_RESERVE: Duration = Duration::from_millis(500);
/// Longest wait of a commit whose client may hold read locks. It still lets the probes correct a wrong hint.
const WAIT_WITH_READ_LOCKS: Duration = Duration::from_millis(250);

impl Coordinator {
    /// Returns a stopped group of a commit that would hold locks in other groups.
    pub(crate) fn stopped_group(&self, plan: &Plan) -> Option<GroupId> {
        if plan.shape() != Shape::Spanning {
            return None;
        }
        // Each look at a stopped group has its nodes probed, so `find` would correct wrong hints one at a time.
        let view = self.view();
        plan.parts.iter().map(|planned| planned.participant.group).filter(|group| view.is_stopped(*group)).min()
    }

    /// Waits until no group of a commit is stopped, and leaves time for an abort before `until`.
    ///
    /// # Errors
    /// The group that is still stopped.
    pub(crate) async fn await_groups(&self, plan: &Plan, until: Instant) -> Result<(), GroupId> {
        let began = Instant::now();
        let time_left = until.saturating_duration_since(began);
        let longest = if self.blocked().may_hold_locks(plan) { WAIT_WITH_READ_LOCKS } else { STOPPED_GROUP_WAIT_MAX };
        let limit = longest.min(time_left - ABORT_RESERVE.min(time_left / 2));

        // The pauses have no jitter. Without a seed, the builder would still draw a random number.
        let mut pauses = BACKOFF.with_jitter_seed(0).build();
        while let Some(group) = self.stopped_group(plan) {
            if began.elapsed() >= limit {
                self.blocked().insert(plan.priority, group);
                return Err(group);
            }
            sleep(pauses.next().unwrap_or(PAUSE_MAX)).await;
        }
        Ok(())
    }

    /// Ends a commit that has waited in vain for `group`. Its outcome is unknown if the home group does not answer.
    pub(crate) async fn abort_unprepared(
        &self,
        plan: Plan,
        group: GroupId,
        until: Instant,
        trace: Option<TraceContext>,
    ) -> Result<Reply, RequestError> {
        let id = plan.id;
        let participants = plan.parts.len();
        let attempts = InternalAttempts::new(plan, Duration::ZERO);
        let reply = self.abort_client_id(attempts, AbortCause::NotPrepared { group }, until, trace).await;

        let how = Ending::of(&reply);
        self.metrics().observe(&Observation::Ended { id, how, participants, rounds: 1, took: Duration::ZERO });

        reply.map_err(|error| match error {
            RequestError::Unknown { reason } => RequestError::Unknown {
                reason: format!(
                    "group {group} accepts no writes (see `fulcrum status`); this request has applied nothing, but an \
                     earlier one with the same id may have committed; {reason}"
                ),
            },
            error => error,
        })
    }
}
