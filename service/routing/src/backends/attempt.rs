//! The terms of one attempt: how long the sender waits, and what it does if the node falls silent.

use crate::timers::{ATTEMPT_TIMEOUT, LARGE_ATTEMPT_TIMEOUT, PATIENT_ATTEMPT_TIMEOUT};
use crate::{Attempts, RoutedRequest};
use fulcrum_cluster::ClusterMap;
use fulcrum_cluster::limits::LARGE_BYTES;
use fulcrum_types::{GroupRequest, MapVersion, Operation, Query, ReadRequest};
use std::time::Duration;
use tokio::time::Instant;

/// What happens to a request if its node stops responding.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum OnSilence {
    /// The request waits for its timeout.
    Wait,
    /// The request waits for its timeout, but the node is probed, so that later requests can avoid it.
    Suspect,
    /// The request fails as soon as the node is suspected, so that it can continue at another replica.
    Leave,
}

/// What differs between the attempts of one request.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Attempt {
    /// The version of the cluster map that chose the node.
    pub(super) map_version: MapVersion,
    /// How long the node has for its response.
    pub(super) timeout: Duration,
    /// When the attempt has started.
    pub(super) started: Instant,
    /// When to stop waiting for the response.
    pub(super) give_up: Instant,
    /// What happens if the node stops responding before `give_up`.
    pub(super) on_silence: OnSilence,
}

impl Attempt {
    /// Creates the next attempt of `request`, which starts at `now`.
    pub(crate) fn new(request: &RoutedRequest, earlier: &Attempts, map: &ClusterMap, now: Instant) -> Self {
        // An attempt may end before the deadline only if another one can follow.
        let is_repeatable = request.kind.may_repeat();
        let mut timeout = request.until.saturating_duration_since(now);
        if request.is_patient {
            timeout = PATIENT_ATTEMPT_TIMEOUT;
        } else if is_repeatable {
            let is_large = request.operation.bytes() >= LARGE_BYTES;
            let first_timeout = if is_large { LARGE_ATTEMPT_TIMEOUT } else { ATTEMPT_TIMEOUT };
            timeout = timeout.min(earlier.timeout(first_timeout) + planned_wait(&request.operation));
        }

        // Silence matters only if another replica could serve the request.
        let needs_this_node = !map.is_leaderless(request.group) && !is_read_at_any_replica(request);
        let on_silence = if needs_this_node {
            OnSilence::Wait
        } else if is_repeatable {
            OnSilence::Leave
        } else {
            OnSilence::Suspect
        };

        Self { map_version: map.version(), timeout, started: now, give_up: now + timeout, on_silence }
    }

    /// Call this for a node that is not the known primary. A get or write then only looks for a redirect.
    pub(crate) fn leave_on_silence(&mut self, request: &RoutedRequest) {
        if request.kind.needs_primary() && request.kind.may_repeat() && !request.is_patient {
            self.on_silence = OnSilence::Leave;
        }
    }

    /// Gives a write to a busy primary at least half of its remaining time. A retry would join the same queue and take
    /// another log entry, so a burst that outlasts the usual limit would multiply its own work.
    pub(super) fn extend_for_queue(&mut self, request: &RoutedRequest) {
        if self.on_silence == OnSilence::Wait {
            self.timeout = self.timeout.max(request.until.saturating_duration_since(self.started) / 2);
            self.give_up = self.started + self.timeout;
        }
    }

    /// Returns what the node receives in this attempt.
    pub(super) fn message<'a>(&self, request: &'a RoutedRequest) -> GroupRequest<&'a Operation> {
        GroupRequest {
            keyspace: request.keyspace.id,
            group: request.group,
            map_version: self.map_version,
            deadline: self.timeout,
            operation: &request.operation,
        }
    }
}

/// Returns how long the node may delay its response on purpose. Missed pings and a new primary still end the attempt.
fn planned_wait(operation: &Operation) -> Duration {
    match operation {
        Operation::Transaction(step) => step.reservation_wait(),
        _ => Duration::ZERO,
    }
}

/// Whether this is a get or scan that another replica can serve. The poll of a watch waits on purpose, so its silence
/// shows no fault.
fn is_read_at_any_replica(request: &RoutedRequest) -> bool {
    let is_get_or_scan = matches!(
        request.operation,
        Operation::Scan(_)
            | Operation::Read(ReadRequest { query: Query::Get { .. } | Query::Scan(_) | Query::Count(_), .. })
    );
    request.kind.is_local() || (!request.kind.needs_primary() && is_get_or_scan)
}
