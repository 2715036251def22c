//! The retry policy of one request: where to send it, and how to handle each result. It does no I/O.
//!
//! A request goes in **rounds**. In each round, it asks replicas until one serves it or none is left. It then pauses,
//! and the next round asks all replicas again. The policy repeats a request only if the earlier attempt was certainly
//! not applied, if the request changes nothing, or if it carries an idempotency key.
//!
//! | Result of an attempt | Usual next step |
//! | --- | --- |
//! | not sent | ask another replica |
//! | lost, so it may have been applied | fail, or repeat: once at a responsive primary, then at another replica |
//! | rejected for a reason of this replica | ask the replica that the error names, or another one |
//! | rejected for a passing state of the group | pause |
//! | any other error | fail |
//!
//! A write with a lost attempt is **in doubt**. If it fails later, the caller gets [`RequestError::Unknown`]. A
//! **coalesced** request combines several operations of a client.

mod choice;

use crate::combined::requires_split;
use crate::replica_wait::ReplicaWait;
use crate::request_kind::RequestKind;
use crate::timers::{IN_SYNC_TIMEOUT, QUORUM_TIMEOUT};
use crate::view::ClusterView;
use fulcrum_types::{
    AttemptError, Epoch, ErrorAction, GroupId, Level, NodeId, Operation, RequestError, TransactionOperation,
};
use std::time::Duration;

/// Longest pause between two attempts.
const PAUSE_MAX: Duration = Duration::from_millis(100);
/// First pause between two attempts. Each further pause is twice as long.
const PAUSE_MIN: Duration = Duration::from_millis(4);
/// Longest of the first [`FAILOVER_PAUSES`] pauses of a request that finds no primary, or meets a split. Nothing tells
/// the request when a primary becomes ready, so a longer pause would add to the outage.
const FAILOVER_PAUSE_MAX: Duration = Duration::from_millis(20);
/// These pauses last about 0.5 s, which covers the failover after a killed process.
const FAILOVER_PAUSES: u32 = 25;
/// These pauses last about 1 s. A read waits that long for a stale replica that may still have removed data.
const STALE_REPLICA_PAUSES: u32 = 14;
/// After this time, a request that meets `NotReady` or `WrongGroup` also asks the other replicas. The node may lack the
/// cluster map, and the group may have a new primary that the metadata store cannot report.
const ASK_OTHERS_AFTER: Duration = Duration::from_millis(100);
/// How long a prepare waits for a sealed slot before its coordinator is told. The transaction may hold locks in other
/// groups, and the seal may be waiting for a transaction that needs these locks.
const PREPARE_WAITS_FOR_SEAL: Duration = Duration::from_millis(100);
/// Shortest pause before a `session` read asks a near replica again.
const CATCH_UP_PAUSE_MIN: Duration = Duration::from_millis(1);

/// The next step for a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Next {
    /// Send the request to this node.
    Send(NodeId),
    /// Wait for this duration or until the routing view changes, then call [`Attempts::next`].
    Pause(Duration),
    /// Return this error to the caller.
    Fail(RequestError),
}

/// The retry state of one request.
#[derive(Clone, Debug)]
pub struct Attempts {
    // The properties of the request.
    group: GroupId,
    kind: RequestKind,
    /// Set if the request asks only this node. The caller handles its failure.
    only_node: Option<NodeId>,
    /// Whether this is a coalesced request. See [`requires_split`].
    coalesced: bool,
    /// Whether the read can continue at a weaker level.
    has_fallback: bool,
    /// Whether the request fails after `PREPARE_WAITS_FOR_SEAL`.
    is_prepare: bool,
    replica_wait: ReplicaWait,

    // The choice of the next replica.
    round: Round,
    /// An arbitrary number that spreads reads over the replicas.
    rotation: u64,
    /// The nodes that seem to be down or unreachable.
    suspects: Vec<NodeId>,
    /// The replicas that have recently failed to prove the staleness bound of this read.
    stale_replicas: Vec<NodeId>,

    waits: Waits,
    history: History,
}

/// How long a request has waited. This decides the length of the next pause, and when the request gives up.
#[derive(Clone, Debug, Default)]
struct Waits {
    /// Number of growing pauses since the group last got a new primary.
    pauses: u32,
    /// The epoch of the group's primary in the last view.
    epoch: Option<Epoch>,
    /// Time from the start of the request until the group first reported too few in-sync or reachable replicas.
    lacks_replicas_since: Option<Duration>,
    /// Time from the start of the request until it first met a sealed slot.
    sealed_since: Option<Duration>,
}

/// The results of the attempts of all rounds.
#[derive(Clone, Debug, Default)]
struct History {
    /// Number of attempts.
    count: u32,
    /// Number of attempts that ended without a result.
    lost_attempts: u32,
    /// Whether an earlier attempt may have been applied.
    in_doubt: bool,
    first_node: Option<NodeId>,
    last_node: Option<NodeId>,
    last_error: Option<Box<RequestError>>,
    /// The last `Compacted` or `SnapshotLost` error. It becomes the final error if no other replica still has the
    /// requested data.
    data_removed_error: Option<Box<RequestError>>,
    /// The largest size that a [`RequestError::Throttled`] has named.
    needed_bytes: usize,
}

/// What the replicas have answered since the last pause.
#[derive(Clone, Debug, Default)]
struct Round {
    /// The node that the last error has named as the one to ask.
    hint: Option<NodeId>,
    /// The nodes that have failed to serve the request.
    failed_nodes: Vec<NodeId>,
    /// A `NoMajority` or lasting `NoQuorum` error. The request fails with it if no replica gives a different response.
    too_few_replicas: Option<Box<RequestError>>,
    /// The nodes that have rejected the request, and are therefore running.
    responders: Vec<NodeId>,
    /// Whether a replica has returned `AwaitsNodes`.
    has_waiting_replica: bool,
    /// Whether a replica has responded with an error other than `NoMajority`.
    has_other_response: bool,
    /// Whether a replica could not prove the level of the read, so that it has not looked for the data.
    has_stale_replica: bool,
    /// How many replicas have removed the requested data.
    replicas_without_data: usize,
}

impl Attempts {
    /// Creates the state of a request that has not been sent yet.
    #[must_use]
    pub fn new(group: GroupId, kind: RequestKind, rotation: u64) -> Self {
        Self {
            group,
            kind,
            only_node: if let RequestKind::LocalRead(backup) = kind { Some(backup) } else { None },
            coalesced: false,
            has_fallback: false,
            is_prepare: false,
            replica_wait: ReplicaWait::NONE,
            round: Round::default(),
            rotation,
            suspects: Vec::new(),
            stale_replicas: Vec::new(),
            waits: Waits::default(),
            history: History::default(),
        }
    }

    /// Like [`Self::new`], with the retry policy that fits `operation`.
    #[must_use]
    pub fn for_operation(group: GroupId, operation: &Operation, rotation: u64) -> Self {
        Self {
            is_prepare: matches!(operation, Operation::Transaction(TransactionOperation::Prepare(_))),
            replica_wait: ReplicaWait::of(operation),
            ..Self::new(group, RequestKind::of(operation), rotation)
        }
    }

    /// Marks the request as coalesced. If a single operation may have caused an error, the request fails without a
    /// retry, so that the caller can send each operation separately. See [`requires_split`].
    #[must_use]
    pub fn coalesced(self) -> Self {
        Self { coalesced: true, ..self }
    }

    /// Makes a read ask only this node, and end with its first failure.
    #[must_use]
    pub fn only_at(self, node: NodeId) -> Self {
        Self { only_node: Some(node), ..self }
    }

    /// Makes the first round skip a node that has not answered an earlier attempt.
    #[must_use]
    pub fn after_silence_of(mut self, node: NodeId) -> Self {
        self.round.failed_nodes.push(node);
        self.history.lost_attempts += 1;
        self
    }

    /// Marks a read that can continue at a weaker level. It fails as soon as all replicas of a `leaderless` group have
    /// rejected its level, because such a group has no failover to wait for.
    #[must_use]
    pub fn with_fallback(self) -> Self {
        Self { has_fallback: true, ..self }
    }

    /// Sets how long a read of removed data waits for silent replicas.
    #[must_use]
    pub fn with_replica_wait(self, replica_wait: ReplicaWait) -> Self {
        Self { replica_wait, ..self }
    }

    /// Sets whether an earlier attempt may have been applied. Use it for an operation that was sent before as part of a
    /// coalesced request.
    #[must_use]
    pub fn of_doubt(mut self, in_doubt: bool) -> Self {
        self.history.in_doubt = in_doubt;
        self
    }

    /// Sets the nodes that seem to be down or unreachable. A request that any replica can serve asks them last, or
    /// in a `leaderless` group only if all replicas are among them.
    pub fn avoid(&mut self, suspects: Vec<NodeId>) {
        self.suspects = suspects;
    }

    /// Sends a bounded read to the primary if the nearest replica has recently failed to prove its bound.
    /// `stale_replicas` returns the replicas of the group that have failed to prove a bound.
    pub fn avoid_stale(&mut self, stale_replicas: impl FnOnce(Duration) -> Vec<NodeId>) {
        if let RequestKind::Read(Level::Bounded(bound)) = self.kind {
            self.stale_replicas = stale_replicas(bound);
        }
    }

    /// Returns whether [`Self::avoid_stale`] has found a replica.
    #[must_use]
    pub fn avoids_stale(&self) -> bool {
        !self.stale_replicas.is_empty()
    }

    /// Returns the node of the first attempt, if there was one.
    #[must_use]
    pub fn first_node(&self) -> Option<NodeId> {
        self.history.first_node
    }

    /// Returns the node of the last attempt, if there was one.
    #[must_use]
    pub fn last_node(&self) -> Option<NodeId> {
        self.history.last_node
    }

    /// Returns whether an attempt may have been applied.
    #[must_use]
    pub fn is_in_doubt(&self) -> bool {
        self.history.in_doubt
    }

    /// Returns the size of the response that the next attempt must have memory for, if a node has named one.
    #[must_use]
    pub fn needed_bytes(&self) -> Option<usize> {
        (self.history.needed_bytes > 0).then_some(self.history.needed_bytes)
    }

    /// Returns the time limit of the next attempt, if that of the first one was `first`. The limit doubles for the third
    /// and the fourth attempt without a result, because a slow link would otherwise fail every attempt. The second limit
    /// stays short, so that it does not outlast a failover.
    #[must_use]
    pub fn timeout(&self, first: Duration) -> Duration {
        match self.history.lost_attempts {
            0 | 1 => first,
            2 => first * 2,
            _ => first * 4,
        }
    }

    /// Returns the number of attempts so far.
    #[must_use]
    pub fn count(&self) -> u32 {
        self.history.count
    }

    /// Returns the first step, or the step after a pause.
    pub fn next(&mut self, view: &impl ClusterView) -> Next {
        self.reset_backoff_on_new_epoch(view);
        let Some(node) = self.choose(view) else {
            return self.pause();
        };
        self.send(node)
    }

    /// Returns the step after a failed attempt. `spent` is the time since the start of the request.
    pub fn after(&mut self, view: &impl ClusterView, node: NodeId, failure: AttemptError, spent: Duration) -> Next {
        if self.only_node.is_some() {
            return self.after_only_node(node, failure);
        }
        self.round.hint = None;
        self.reset_backoff_on_new_epoch(view);

        match failure {
            AttemptError::NotSent(reason) => {
                // `NoQuorum` says more than the failure of one of the replicas that it counts as unreachable.
                if !matches!(self.history.last_error.as_deref(), Some(RequestError::NoQuorum { .. })) {
                    self.record_error(RequestError::Unreachable { reason });
                }
                self.try_another(view, node)
            }
            AttemptError::Lost(reason) => self.after_loss(view, node, reason),
            AttemptError::Rejected(RequestError::Unknown { reason }) => self.after_loss(view, node, reason),
            AttemptError::Rejected(error) => self.after_rejection(view, node, error, spent),
        }
    }

    /// Ends a read that asks one node, unless it only needs more memory for its response.
    fn after_only_node(&mut self, node: NodeId, failure: AttemptError) -> Next {
        match failure {
            AttemptError::Rejected(RequestError::Throttled { bytes }) if bytes as usize > self.history.needed_bytes => {
                self.after_throttle(node, bytes as usize)
            }
            AttemptError::Rejected(error) => Next::Fail(error),
            AttemptError::NotSent(reason) | AttemptError::Lost(reason) => {
                Next::Fail(RequestError::Unreachable { reason })
            }
        }
    }

    fn after_loss(&mut self, view: &impl ClusterView, node: NodeId, reason: String) -> Next {
        let unknown = RequestError::Unknown { reason };
        if !self.kind.may_repeat() {
            return Next::Fail(unknown);
        }

        self.history.lost_attempts += 1;
        self.history.in_doubt |= matches!(self.kind, RequestKind::Write { .. });
        self.record_error(unknown);

        // A responsive primary probably waits for a silent backup, at which the request would wait much longer.
        if self.history.lost_attempts == 1 && self.kind.needs_primary() && self.responsive_primary(view) == Some(node) {
            return self.send(node);
        }
        self.try_another(view, node)
    }

    fn after_rejection(&mut self, view: &impl ClusterView, node: NodeId, error: RequestError, spent: Duration) -> Next {
        if self.coalesced && requires_split(&error) {
            return Next::Fail(error);
        }

        if !self.round.responders.contains(&node) {
            self.round.responders.push(node);
        }

        match error {
            RequestError::Throttled { bytes } => self.after_throttle(node, bytes as usize),
            // Another replica may still have the requested data: replicas remove old data at different times.
            RequestError::Compacted { .. } | RequestError::SnapshotLost { .. } => {
                self.history.data_removed_error = Some(Box::new(error));
                self.round.replicas_without_data += 1;
                self.try_another(view, node)
            }
            // This replica may be cut off by a partition, and the majority on the other side may have a primary.
            RequestError::NoMajority { .. } => {
                self.round.too_few_replicas = Some(Box::new(error.clone()));
                self.record_error(error);
                self.try_another(view, node)
            }
            // The awaited nodes may run, out of this replica's reach.
            RequestError::AwaitsNodes { .. } => {
                self.round.has_waiting_replica = true;
                self.round.has_stale_replica = true;
                self.record_error(error);
                self.try_another(view, node)
            }
            _ if self.is_local_to_leaderless_replica(view, &error, spent) => {
                self.after_leaderless_error(view, node, error, spent)
            }
            _ => {
                self.round.has_other_response = true;
                self.round.has_stale_replica |= matches!(error, RequestError::CannotServe { .. });
                self.after_group_error(view, node, error, spent)
            }
        }
    }

    /// Handles an error that shows the state of the group, and not only that of one replica.
    fn after_group_error(
        &mut self,
        view: &impl ClusterView,
        node: NodeId,
        error: RequestError,
        spent: Duration,
    ) -> Next {
        // The node has already waited for the lock. Ask the same node again, so that the wait continues there.
        if let RequestError::Locked { .. } = error {
            // A pin never changes.
            if self.kind == RequestKind::Read(Level::Snapshot) {
                return Next::Fail(error);
            }
            self.record_error(error);
            return self.send(node);
        }

        // A node that still lacks the map may no longer be the primary, so ask the other replicas.
        if may_lack_map(&error) && spent >= ASK_OTHERS_AFTER {
            self.record_error(error);
            return self.try_another(view, node);
        }

        // If they redirect to that same node, wait for it. Keep its error, which says more than the redirect.
        if let RequestError::NotPrimary { hint: Some(primary) } = error
            && self.round.failed_nodes.contains(&primary)
            && self.history.last_error.as_deref().is_some_and(may_lack_map)
        {
            return self.pause();
        }

        // The lag of a near replica ends sooner than the usual pause.
        if let Some(pause) = self.catch_up_pause(view, node, &error, spent) {
            self.record_error(error);
            return self.pause_for(pause);
        }

        self.follow_action(view, node, error, spent)
    }

    /// Fails, redirects or pauses, as the [`ErrorAction`] of the error says.
    fn follow_action(&mut self, view: &impl ClusterView, node: NodeId, error: RequestError, spent: Duration) -> Next {
        let is_final = match error {
            RequestError::Overloaded | RequestError::DeadlineExceeded => true,
            RequestError::NotEnoughReplicas { .. } => {
                time_since_first(&mut self.waits.lacks_replicas_since, spent) >= IN_SYNC_TIMEOUT
            }
            RequestError::SlotMoving => {
                self.is_prepare && time_since_first(&mut self.waits.sealed_since, spent) >= PREPARE_WAITS_FOR_SEAL
            }
            _ => !matches!(error.action(), ErrorAction::Redirect | ErrorAction::Retry),
        };
        // `WrongGroup` calls for a newer map, not for another replica.
        let is_redirect = error.action() == ErrorAction::Redirect && !matches!(error, RequestError::WrongGroup { .. });
        let hint = match error {
            RequestError::NotPrimary { hint } | RequestError::CannotServe { hint, .. } if hint != Some(node) => hint,
            _ => None,
        };
        self.record_error(error);

        if is_final {
            return self.fail_with_last_error();
        }
        if is_redirect {
            self.round.hint = hint;
            return self.try_another(view, node);
        }
        self.pause()
    }

    /// Returns the pause after which a `session` read asks a replica again that lacks the session's position. The read
    /// waits at most a quarter of the additional time that the way to the primary would take.
    fn catch_up_pause(
        &self,
        view: &impl ClusterView,
        node: NodeId,
        error: &RequestError,
        spent: Duration,
    ) -> Option<Duration> {
        if !matches!(error, RequestError::CannotServe { level: Level::Session, .. }) || self.kind.needs_primary() {
            return None;
        }

        let near = view.round_trip(node)?;
        let patience = view.round_trip(view.primary(self.group)?.node)?.saturating_sub(near) / 4;
        let pause = CATCH_UP_PAUSE_MIN.max(patience / 4);
        (spent + pause <= patience).then_some(pause)
    }

    /// Handles `Throttled`. If the response to a read exceeds the memory reserved for it, the read retries at once with
    /// `bytes`. In all other cases, the node or the way to it is overloaded, so the request pauses.
    fn after_throttle(&mut self, node: NodeId, bytes: usize) -> Next {
        self.record_error(RequestError::Overloaded);
        if self.kind.read_level().is_none() || bytes <= self.history.needed_bytes {
            return self.pause();
        }
        self.history.needed_bytes = bytes;
        self.send(node)
    }

    /// Returns whether the group is leaderless and the error concerns only the replica that returned it. A lasting
    /// seal can mean that this replica has missed the abort of a split.
    fn is_local_to_leaderless_replica(&self, view: &impl ClusterView, error: &RequestError, spent: Duration) -> bool {
        matches!(error.action(), ErrorAction::Redirect | ErrorAction::Retry)
            && *error != RequestError::Overloaded
            && view.map().is_leaderless(self.group)
            && (*error != RequestError::SlotMoving || spent >= ASK_OTHERS_AFTER)
    }

    /// Continues at another replica of a `leaderless` group, without a pause.
    fn after_leaderless_error(
        &mut self,
        view: &impl ClusterView,
        node: NodeId,
        error: RequestError,
        spent: Duration,
    ) -> Next {
        match &error {
            RequestError::NoQuorum { .. } | RequestError::CannotServe { .. } if self.has_fallback => {
                self.round.too_few_replicas = Some(Box::new(error.clone()));
            }
            RequestError::NoQuorum { .. } => {
                let waited = time_since_first(&mut self.waits.lacks_replicas_since, spent);
                self.round.too_few_replicas = (waited >= QUORUM_TIMEOUT).then(|| Box::new(error.clone()));
            }
            RequestError::NotPrimary { hint } | RequestError::CannotServe { hint, .. } => self.round.hint = *hint,
            _ => {}
        }
        self.record_error(error);
        self.try_another(view, node)
    }

    /// Returns the error for a request whose deadline has passed.
    #[must_use]
    pub fn out_of_time(&self) -> RequestError {
        match (self.history.last_error.as_deref(), self.history.in_doubt) {
            (Some(last_error), true) => {
                RequestError::Unknown { reason: format!("the deadline passed; last error: {}", last_error.why()) }
            }
            (None | Some(RequestError::Unknown { .. }), false) => RequestError::DeadlineExceeded,
            (Some(RequestError::Unreachable { reason }), false) => RequestError::Unreachable {
                reason: format!("{reason}; the request was not applied; see `fulcrum status`"),
            },
            (Some(last_error), false) => last_error.clone(),
            (None, true) => RequestError::Unknown { reason: "the deadline passed".into() },
        }
    }

    /// Ends the request with the last attempt's error, or with `Unknown` if it is in doubt.
    fn fail_with_last_error(&self) -> Next {
        let error = self.history.last_error.as_deref().cloned().unwrap_or(RequestError::DeadlineExceeded);
        Next::Fail(self.finally(error))
    }

    /// Converts a final error for the caller. If an earlier attempt may have been applied, the result is
    /// [`RequestError::Unknown`], because most errors state that nothing was applied.
    #[must_use]
    pub fn finally(&self, error: RequestError) -> RequestError {
        // `NotIncremented` is the stored outcome of the write, so it also holds for the earlier attempts.
        if !self.history.in_doubt || matches!(error, RequestError::NotIncremented { .. }) {
            return error;
        }
        RequestError::Unknown { reason: format!("an earlier attempt got no response; last error: {}", error.why()) }
    }

    /// Gives up on `node` for this round, and continues at another replica if one is left.
    fn try_another(&mut self, view: &impl ClusterView, node: NodeId) -> Next {
        if self.may_ask(node) {
            self.round.failed_nodes.push(node);
        }
        if let Some(next) = self.choose(view) {
            return self.send(next);
        }

        match self.take_lasting_error() {
            Some(error) => Next::Fail(error),
            None => self.pause(),
        }
    }

    /// Returns the final error if every replica was asked and a retry would not help.
    fn take_lasting_error(&mut self) -> Option<RequestError> {
        if let Some(data_removed_error) = self.history.data_removed_error.take() {
            let awaits_all = self.waits.pauses < self.replica_wait.pauses;
            if awaits_all && self.round.replicas_without_data < self.round.failed_nodes.len() {
                return None;
            }
            // A relocated primary has a short log. Its backups have more, but prove no bound just after it took over.
            let may_find_data = self.round.has_stale_replica && self.waits.pauses < STALE_REPLICA_PAUSES;
            return (!may_find_data).then_some(*data_removed_error);
        }
        if self.round.has_waiting_replica
            && let Some(error @ RequestError::AwaitsNodes { nodes, .. }) = self.history.last_error.as_deref()
            && !nodes.iter().any(|node| self.round.responders.contains(node))
        {
            return Some(self.finally(error.clone()));
        }
        let too_few_replicas = self.round.too_few_replicas.take()?;
        if self.round.has_other_response {
            return None;
        }
        Some(self.finally(*too_few_replicas))
    }

    /// Stores the last error. `AwaitsNodes` stays if the new error is only a symptom of that wait.
    fn record_error(&mut self, error: RequestError) {
        use RequestError::{AwaitsNodes, CannotServe, NotPrimary, Unknown, Unreachable};
        let is_symptom = matches!(error, NotPrimary { .. } | CannotServe { .. } | Unreachable { .. } | Unknown { .. });
        if !is_symptom || !matches!(self.history.last_error.as_deref(), Some(AwaitsNodes { .. })) {
            self.history.last_error = Some(Box::new(error));
        }
    }

    fn send(&mut self, node: NodeId) -> Next {
        self.history.count += 1;
        self.history.first_node.get_or_insert(node);
        self.history.last_node = Some(node);
        Next::Send(node)
    }

    /// Starts with short pauses again if the group has a new primary, which will be ready soon.
    fn reset_backoff_on_new_epoch(&mut self, view: &impl ClusterView) {
        let epoch = view.primary(self.group).map(|primary| primary.epoch);
        if self.waits.epoch != epoch {
            self.waits.epoch = epoch;
            self.waits.pauses = 0;
        }
    }

    /// Ends the round with a pause that is twice as long as the last one.
    fn pause(&mut self) -> Next {
        use RequestError::{NotPrimary, NotReady, SlotMoving, Unreachable, WrongGroup};
        let ends_soon = matches!(
            self.history.last_error.as_deref(),
            Some(NotPrimary { .. } | NotReady | Unreachable { .. } | SlotMoving | WrongGroup { .. })
        );
        let longest = if ends_soon && self.waits.pauses < FAILOVER_PAUSES { FAILOVER_PAUSE_MAX } else { PAUSE_MAX };

        let pause = PAUSE_MIN.saturating_mul(2u32.saturating_pow(self.waits.pauses)).min(longest);
        self.waits.pauses += 1;
        self.pause_for(pause)
    }

    fn pause_for(&mut self, pause: Duration) -> Next {
        self.round = Round::default();
        self.rotation = self.rotation.wrapping_add(1);
        Next::Pause(pause)
    }
}

/// Whether the node that returned this error may not have the newest cluster map yet.
fn may_lack_map(error: &RequestError) -> bool {
    matches!(error, RequestError::NotReady | RequestError::WrongGroup { .. })
}

/// Returns how long a condition has lasted. The first call notes its start in `first`.
fn time_since_first(first: &mut Option<Duration>, spent: Duration) -> Duration {
    spent.saturating_sub(*first.get_or_insert(spent))
}

#[cfg(test)]
mod tests;
