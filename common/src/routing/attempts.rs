//! The retry policy of one request: where to send it, and how to handle each result.

use super::view::RoutingView;
use fulcrum_types::{ErrorAction, GroupId, Level, LogPosition, NodeId, RequestError};
use std::time::Duration;

/// Longest pause between two attempts.
const PAUSE_MAX: Duration = Duration::from_millis(100);
/// First pause between two attempts. Each further pause is twice as long.
const PAUSE_MIN: Duration = Duration::from_millis(4);
/// How long a request is retried while the group has too few in-sync replicas. The timeout is long enough to wait out a
/// failover, but not an outage. It counts from the first `NotEnoughReplicas` error, because earlier attempts may have
/// spent time waiting for a primary.
const IN_SYNC_TIMEOUT: Duration = Duration::from_secs(3);

/// Returns whether a coalesced request must be split after this error, because the error may concern only one
/// operation. The caller must then send each operation separately.
#[must_use]
pub fn requires_split(error: &RequestError) -> bool {
    matches!(
        error,
        RequestError::Invalid { .. }
            | RequestError::WrongGroup { .. }
            | RequestError::Locked { .. }
            | RequestError::HistoryLost { .. }
    )
}

/// Determines which replicas can serve a request and whether it can be repeated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RequestKind {
    /// A read that any replica may serve at this level.
    Read(Level),
    /// A read that only the primary can serve at this level.
    ReadAtPrimary(Level),
    /// A write.
    Write {
        /// Whether the write can be retried safely, because the group detects duplicates (for example by an idempotency
        /// key).
        idempotent: bool,
    },
}

impl RequestKind {
    /// Returns the kind of a read at `level` by a client that has seen the group at position `seen`.
    ///
    /// If `seen` is `None`, a session read needs the primary, because a backup cannot prove that it has the client's
    /// earlier writes.
    #[must_use]
    pub fn of_read(level: Level, seen: Option<LogPosition>) -> Self {
        match level {
            Level::Linearizable => RequestKind::ReadAtPrimary(level),
            Level::Session if seen.is_none() => RequestKind::ReadAtPrimary(level),
            _ => RequestKind::Read(level),
        }
    }

    /// Returns the level of a read, or `None` for a write.
    #[must_use]
    pub fn read_level(self) -> Option<Level> {
        match self {
            RequestKind::Read(level) | RequestKind::ReadAtPrimary(level) => Some(level),
            RequestKind::Write { .. } => None,
        }
    }

    /// Converts an error into the error that the caller receives. A read changes nothing, so it never reports an
    /// unknown outcome.
    #[must_use]
    pub fn final_error(self, error: RequestError) -> RequestError {
        match self {
            RequestKind::Read(_) | RequestKind::ReadAtPrimary(_) => error.of_read(),
            RequestKind::Write { .. } => error,
        }
    }

    fn may_repeat(self) -> bool {
        !matches!(self, RequestKind::Write { idempotent: false })
    }

    fn needs_primary(self) -> bool {
        !matches!(self, RequestKind::Read(_))
    }
}

/// Why an attempt failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AttemptError {
    /// The node answered with an error.
    Rejected(RequestError),
    /// The request was not sent, so it was not applied.
    NotSent(String),
    /// The request was sent but no response arrived. It may have been applied.
    Lost(String),
}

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
    group: GroupId,
    kind: RequestKind,
    /// Whether this is a coalesced request. See [`requires_split`].
    coalesced: bool,
    /// An arbitrary number that spreads reads over the replicas.
    rotation: u64,
    count: u32,
    pauses: u32,
    /// Whether an earlier attempt may have been applied.
    in_doubt: bool,
    hint: Option<NodeId>,
    /// Nodes that failed to serve the request since the last pause.
    unable: Vec<NodeId>,
    /// Time from the start of the request until the group first reported too few in-sync replicas.
    short_since: Option<Duration>,
    last: Option<Box<RequestError>>,
    /// The last `Compacted` or `BackupCutExpired` error. It becomes the final error if no other replica still has the
    /// requested data.
    gone: Option<Box<RequestError>>,
    /// The `NoMajority` error, if a replica has returned one since the last pause between attempts. The request fails
    /// with this error if no replica gives a different response.
    no_majority: Option<Box<RequestError>>,
    /// Whether a replica has responded with an error other than `NoMajority` since the last pause.
    others_respond: bool,
}

impl Attempts {
    /// Creates the state of a request that has not been sent yet.
    #[must_use]
    pub fn new(group: GroupId, kind: RequestKind, rotation: u64) -> Self {
        Self {
            group,
            kind,
            coalesced: false,
            rotation,
            count: 0,
            pauses: 0,
            in_doubt: false,
            hint: None,
            unable: Vec::new(),
            short_since: None,
            last: None,
            gone: None,
            no_majority: None,
            others_respond: false,
        }
    }

    /// Marks the request as coalesced. If a single operation may have caused an error, the request fails without a
    /// retry, so that the caller can send each operation separately. See [`requires_split`].
    #[must_use]
    pub fn coalesced(self) -> Self {
        Self {
            coalesced: true,
            ..self
        }
    }

    /// Sets whether an earlier attempt may have been applied. Use it for an operation that was sent before as part of a
    /// coalesced request.
    #[must_use]
    pub fn of_doubt(self, in_doubt: bool) -> Self {
        Self { in_doubt, ..self }
    }

    /// Returns whether an attempt may have been applied.
    #[must_use]
    pub fn is_in_doubt(&self) -> bool {
        self.in_doubt
    }

    /// Returns the number of attempts so far.
    #[must_use]
    pub fn count(&self) -> u32 {
        self.count
    }

    /// Returns the first step, or the step after a pause.
    pub fn next(&mut self, view: &RoutingView) -> Next {
        let Some(node) = self.choose(view) else {
            return self.pause();
        };
        self.count += 1;
        Next::Send(node)
    }

    /// Returns the step after a failed attempt. `spent` is the time since the start of the request.
    pub fn after(&mut self, view: &RoutingView, node: NodeId, failure: AttemptError, spent: Duration) -> Next {
        self.hint = None;
        match failure {
            AttemptError::NotSent(reason) => {
                self.last = Some(Box::new(RequestError::Unreachable { reason }));
                self.another(view, node)
            }
            AttemptError::Lost(reason) => self.lost(view, node, reason),
            AttemptError::Rejected(RequestError::Unknown { reason }) => self.lost(view, node, reason),
            AttemptError::Rejected(error) => self.rejected(view, node, error, spent),
        }
    }

    fn lost(&mut self, view: &RoutingView, node: NodeId, reason: String) -> Next {
        let unknown = RequestError::Unknown { reason };
        if !self.kind.may_repeat() {
            return Next::Fail(unknown);
        }
        self.in_doubt |= matches!(self.kind, RequestKind::Write { .. });
        self.last = Some(Box::new(unknown));
        self.another(view, node)
    }

    fn rejected(&mut self, view: &RoutingView, node: NodeId, error: RequestError, spent: Duration) -> Next {
        if self.coalesced && requires_split(&error) {
            return Next::Fail(error);
        }
        if let RequestError::Compacted { .. } | RequestError::BackupCutExpired { .. } = error {
            // Another replica may still have the requested data: replicas remove old data at different times.
            self.gone = Some(Box::new(error));
            return self.another(view, node);
        }
        if let RequestError::NoMajority { .. } = error {
            // Try another replica: this one may be cut off by a partition, and the majority on the other side may have
            // a primary.
            self.no_majority = Some(Box::new(error.clone()));
            self.last = Some(Box::new(error));
            return self.another(view, node);
        }
        self.others_respond = true;
        if let RequestError::Locked { .. } = error {
            // The node has already waited for the lock. Ask the same node again, so that the wait continues there.
            self.last = Some(Box::new(error));
            self.count += 1;
            return Next::Send(node);
        }
        let action = error.action();
        let hint = match &error {
            RequestError::NotPrimary { hint } | RequestError::CannotServe { hint, .. } => {
                hint.filter(|hinted| *hinted != node)
            }
            _ => None,
        };
        let is_final = match &error {
            RequestError::Overloaded | RequestError::DeadlineExceeded => true,
            RequestError::NotEnoughReplicas { .. } => {
                spent.saturating_sub(*self.short_since.get_or_insert(spent)) >= IN_SYNC_TIMEOUT
            }
            _ => !matches!(action, ErrorAction::Redirect | ErrorAction::Retry),
        };
        self.last = Some(Box::new(error));
        if is_final {
            return Next::Fail(self.verdict());
        }
        if action == ErrorAction::Redirect && !matches!(self.last.as_deref(), Some(RequestError::WrongGroup { .. })) {
            self.hint = hint;
            return self.another(view, node);
        }
        self.pause()
    }

    /// Returns the error for a request whose deadline has passed.
    #[must_use]
    pub fn out_of_time(&self) -> RequestError {
        match (self.last.as_deref(), self.in_doubt) {
            (Some(last), true) => RequestError::Unknown {
                reason: format!("the deadline passed; last error: {}", last.why()),
            },
            (None | Some(RequestError::Unknown { .. }), false) => RequestError::DeadlineExceeded,
            (Some(RequestError::Unreachable { reason }), false) => RequestError::Unreachable {
                reason: format!("{reason}; the request was not applied; see `fulcrum status`"),
            },
            (Some(last), false) => last.clone(),
            (None, true) => RequestError::Unknown {
                reason: "the deadline passed".into(),
            },
        }
    }

    /// Returns the last attempt's error as the request's final error. Returns `Unknown` instead if an earlier attempt
    /// may have been applied.
    fn verdict(&self) -> RequestError {
        self.finally(self.last.as_deref().cloned().unwrap_or(RequestError::DeadlineExceeded))
    }

    /// Converts a final error for the caller. If an earlier attempt may have been applied, the result is
    /// [`RequestError::Unknown`], because most errors state that nothing was applied.
    #[must_use]
    pub fn finally(&self, error: RequestError) -> RequestError {
        if !self.in_doubt {
            return error;
        }
        RequestError::Unknown {
            reason: format!("an earlier attempt got no response; last error: {}", error.why()),
        }
    }

    fn another(&mut self, view: &RoutingView, node: NodeId) -> Next {
        if !self.unable.contains(&node) {
            self.unable.push(node);
        }
        match self.choose(view) {
            Some(next) => {
                self.count += 1;
                Next::Send(next)
            }
            None => match self.exhausted() {
                Some(error) => Next::Fail(error),
                None => self.pause(),
            },
        }
    }

    /// Returns the final error if every replica was asked and a retry would not help.
    fn exhausted(&mut self) -> Option<RequestError> {
        if let Some(gone) = self.gone.take() {
            return Some(*gone);
        }
        let no_majority = self.no_majority.take().filter(|_| !self.others_respond)?;
        Some(self.finally(*no_majority))
    }

    fn choose(&self, view: &RoutingView) -> Option<NodeId> {
        let able = |node: &NodeId| !self.unable.contains(node);
        if let Some(hint) = self.hint.filter(able) {
            return Some(hint);
        }
        let primary = view.primary(self.group).map(|primary| primary.node);
        let replicas = view.map.replicas(self.group);
        if self.kind.needs_primary() {
            return primary.filter(able).or_else(|| self.rotate(replicas).find(able));
        }
        // The first attempt of a read goes to any replica. After a replica has failed to serve the read, prefer the
        // primary.
        let fallback = if self.unable.is_empty() {
            None
        } else {
            primary.filter(able)
        };
        fallback.or_else(|| self.rotate(replicas).find(able))
    }

    fn rotate<'a>(&self, replicas: &'a [NodeId]) -> impl Iterator<Item = NodeId> + use<'a> {
        let count = replicas.len().max(1);
        let start = usize::try_from(self.rotation % count as u64).unwrap_or(0);
        replicas.iter().cycle().skip(start).take(replicas.len()).copied()
    }

    fn pause(&mut self) -> Next {
        let pause = (PAUSE_MIN * 2u32.saturating_pow(self.pauses.min(10))).min(PAUSE_MAX);
        self.pauses += 1;
        self.unable.clear();
        self.no_majority = None;
        self.others_respond = false;
        self.hint = None;
        self.rotation = self.rotation.wrapping_add(1);
        Next::Pause(pause)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::keyspace::KeyspaceOptions;
    use crate::map::{ClusterId, ClusterMap, NodeInfo};
    use crate::routing::{Primary, RoutingTable};
    use fulcrum_types::{Epoch, Index, LogPosition, MapVersion, Mode};
    use std::sync::Arc;

    const EARLY: Duration = Duration::ZERO;

    fn table() -> (RoutingTable, GroupId) {
        let mut map = ClusterMap::new(ClusterId::new("test").unwrap());
        for node in 1..=3 {
            let info = NodeInfo::new(format!("127.0.0.1:{node}"));
            map.set_node(NodeId(node), info);
        }
        let options = KeyspaceOptions {
            groups: 1,
            ..KeyspaceOptions::of(Mode::Sync, 3)
        };
        let id = map.add_keyspace("orders", options).unwrap();
        let group = map.groups_of(id).next().unwrap();
        (RoutingTable::new(Arc::new(map.with_version(MapVersion(1)))), group)
    }

    fn led_by(node: u64) -> (Arc<RoutingView>, GroupId) {
        let (table, group) = table();
        let primary = Primary {
            node: NodeId(node),
            epoch: Epoch(1),
        };
        table.set_primary(group, primary);
        (table.view(), group)
    }

    fn rejected(error: RequestError) -> AttemptError {
        AttemptError::Rejected(error)
    }

    const SAFE: RequestKind = RequestKind::Write { idempotent: true };
    const UNSAFE: RequestKind = RequestKind::Write { idempotent: false };

    #[test]
    fn a_write_goes_to_the_primary_and_follows_the_hint() {
        let (view, group) = led_by(2);
        let mut write = Attempts::new(group, SAFE, 0);
        assert_eq!(write.next(&view), Next::Send(NodeId(2)));
        let hinted = rejected(RequestError::NotPrimary { hint: Some(NodeId(3)) });
        assert_eq!(write.after(&view, NodeId(2), hinted, EARLY), Next::Send(NodeId(3)));
    }

    #[test]
    fn only_writes_have_an_unknown_outcome() {
        let unknown = || RequestError::Unknown { reason: "lost".into() };
        assert_eq!(SAFE.final_error(unknown()), unknown());
        let read = RequestKind::Read(Level::Eventual).final_error(unknown());
        assert_eq!((read.code(), read.action()), ("UNREACHABLE", ErrorAction::Retry));
    }

    #[test]
    fn a_circle_of_hints_ends_in_a_pause() {
        let (view, group) = led_by(1);
        let mut write = Attempts::new(group, SAFE, 0);
        let mut next = write.next(&view);
        for _ in 0..3 {
            let Next::Send(node) = next else { break };
            let hint = Some(NodeId(node.0 % 3 + 1));
            next = write.after(&view, node, rejected(RequestError::NotPrimary { hint }), EARLY);
        }
        assert!(matches!(next, Next::Pause(_)), "{next:?}");
    }

    #[test]
    fn a_write_without_an_idempotency_key_is_not_repeated_if_it_may_have_been_applied() {
        let (view, group) = led_by(1);
        let mut write = Attempts::new(group, UNSAFE, 0);
        write.next(&view);
        let next = write.after(&view, NodeId(1), AttemptError::Lost("reset".into()), EARLY);
        assert!(matches!(next, Next::Fail(RequestError::Unknown { .. })), "{next:?}");
    }

    #[test]
    fn a_write_without_an_idempotency_key_is_repeated_if_it_was_not_sent() {
        let (view, group) = led_by(1);
        let mut write = Attempts::new(group, UNSAFE, 0);
        write.next(&view);
        let next = write.after(&view, NodeId(1), AttemptError::NotSent("refused".into()), EARLY);
        assert!(matches!(next, Next::Send(_)), "{next:?}");
    }

    #[test]
    fn an_error_after_a_lost_attempt_leaves_the_outcome_unknown() {
        let (view, group) = led_by(1);
        let mut write = Attempts::new(group, SAFE, 0);
        write.next(&view);
        write.after(&view, NodeId(1), AttemptError::Lost("reset".into()), EARLY);
        let next = write.after(&view, NodeId(2), rejected(RequestError::Overloaded), EARLY);
        assert!(matches!(next, Next::Fail(RequestError::Unknown { .. })), "{next:?}");
        assert_eq!(write.out_of_time().action(), ErrorAction::CheckOutcome);
    }

    #[test]
    fn an_unreachable_node_is_reported_as_not_applied_unless_an_earlier_attempt_may_have_been() {
        let (view, group) = led_by(1);
        let mut write = Attempts::new(group, SAFE, 0);
        let not_sent = || AttemptError::NotSent("n1 cannot be reached: connection refused".into());
        write.next(&view);
        write.after(&view, NodeId(1), not_sent(), EARLY);
        let reported = "n1 cannot be reached: connection refused; the request was not applied; see `fulcrum status`";
        assert_eq!(write.out_of_time().to_string(), reported);
        write.after(&view, NodeId(2), AttemptError::Lost("reset".into()), EARLY);
        write.after(&view, NodeId(1), not_sent(), EARLY);
        let reported = write.out_of_time().to_string();
        assert!(
            reported.contains("may have been applied") && !reported.contains("not applied"),
            "{reported}"
        );
    }

    #[test]
    fn an_error_states_only_once_that_the_outcome_is_unknown() {
        let (view, group) = led_by(1);
        let mut write = Attempts::new(group, SAFE, 0);
        write.next(&view);
        write.after(&view, NodeId(1), AttemptError::Lost("reset".into()), EARLY);
        let unknown = RequestError::Unknown {
            reason: "the lease expired".into(),
        };
        write.after(&view, NodeId(2), rejected(unknown.clone()), EARLY);
        for (reported, reason) in [
            (
                write.out_of_time(),
                "the deadline passed; last error: the lease expired",
            ),
            (
                write.finally(unknown),
                "an earlier attempt got no response; last error: the lease expired",
            ),
        ] {
            assert_eq!(reported, RequestError::Unknown { reason: reason.into() });
            assert_eq!(
                reported.to_string().matches("may have been applied").count(),
                1,
                "{reported}"
            );
        }
    }

    #[test]
    fn a_read_tries_a_replica_and_then_the_primary() {
        let (view, group) = led_by(2);
        let replicas = view.map.replicas(group);
        let not_primary = replicas.iter().position(|node| *node != NodeId(2)).unwrap();
        let mut read = Attempts::new(group, RequestKind::Read(Level::Session), not_primary as u64);
        let Next::Send(first) = read.next(&view) else { panic!() };
        assert_ne!(first, NodeId(2));
        let behind = RequestError::CannotServe {
            level: Level::Session,
            bound: None,
            hint: None,
        };
        assert_eq!(read.after(&view, first, rejected(behind), EARLY), Next::Send(NodeId(2)));
    }

    #[test]
    fn reads_spread_over_all_replicas() {
        let (view, group) = led_by(2);
        let mut seen: Vec<_> = (0..3)
            .map(|rotation| Attempts::new(group, RequestKind::Read(Level::Eventual), rotation).next(&view))
            .map(|next| if let Next::Send(node) = next { node.0 } else { 0 })
            .collect();
        seen.sort_unstable();
        assert_eq!(seen, [1, 2, 3]);
    }

    #[test]
    fn a_write_is_retried_for_3_s_while_too_few_replicas_are_in_sync() {
        let (view, group) = led_by(1);
        let few = || rejected(RequestError::NotEnoughReplicas { have: 1, need: 2 });
        let mut write = Attempts::new(group, SAFE, 0);
        write.next(&view);
        let first = 2 * IN_SYNC_TIMEOUT;
        assert!(matches!(write.after(&view, NodeId(1), few(), first), Next::Pause(_)));
        write.next(&view);
        let next = write.after(&view, NodeId(1), few(), first + IN_SYNC_TIMEOUT);
        assert_eq!(next, Next::Fail(RequestError::NotEnoughReplicas { have: 1, need: 2 }));
    }

    #[test]
    fn a_lost_majority_is_final_only_if_no_other_replica_responds() {
        let (view, group) = led_by(1);
        let no_majority = || RequestError::NoMajority {
            group,
            have: 1,
            need: 2,
        };
        let unreachable = || AttemptError::NotSent("connection refused".into());
        let run = |second: AttemptError, third: AttemptError| {
            let mut write = Attempts::new(group, SAFE, 0);
            let mut next = write.next(&view);
            for failure in [rejected(no_majority()), second, third] {
                let Next::Send(node) = next else { panic!("{next:?}") };
                next = write.after(&view, node, failure, EARLY);
            }
            next
        };
        assert_eq!(run(unreachable(), unreachable()), Next::Fail(no_majority()));
        assert_eq!(run(unreachable(), rejected(no_majority())), Next::Fail(no_majority()));
        let elects = rejected(RequestError::NotPrimary { hint: None });
        assert!(matches!(run(unreachable(), elects), Next::Pause(_)));
        let lost = run(AttemptError::Lost("no answer".into()), unreachable());
        assert!(matches!(lost, Next::Fail(RequestError::Unknown { .. })), "{lost:?}");
    }

    #[test]
    fn a_write_that_found_a_lock_is_sent_to_the_same_node_again_without_a_pause() {
        let (view, group) = led_by(2);
        let mut write = Attempts::new(group, SAFE, 0);
        write.next(&view);
        let locked = RequestError::Locked {
            by: fulcrum_types::TransactionId::default(),
        };
        for _ in 0..3 {
            let next = write.after(&view, NodeId(2), rejected(locked.clone()), EARLY);
            assert_eq!(next, Next::Send(NodeId(2)));
        }
        assert_eq!(write.out_of_time(), locked);
    }

    #[test]
    fn a_coalesced_request_fails_if_one_operation_fails_and_is_retried_after_other_errors() {
        let (view, group) = led_by(2);
        let mut coalesced = Attempts::new(group, RequestKind::ReadAtPrimary(Level::Linearizable), 0).coalesced();
        assert_eq!(coalesced.next(&view), Next::Send(NodeId(2)));
        let lost = coalesced.after(&view, NodeId(2), AttemptError::Lost("reset".into()), EARLY);
        assert!(matches!(lost, Next::Send(_)), "{lost:?}");
        for error in [
            RequestError::Locked {
                by: fulcrum_types::TransactionId::default(),
            },
            RequestError::WrongGroup {
                map_version: MapVersion(9),
            },
            RequestError::Invalid {
                reason: "the request is too large".into(),
            },
        ] {
            let next = coalesced.after(&view, NodeId(2), rejected(error.clone()), EARLY);
            assert_eq!(next, Next::Fail(error));
        }
    }

    #[test]
    fn an_invalid_request_fails_without_a_retry() {
        let (view, group) = led_by(1);
        let mut write = Attempts::new(group, SAFE, 0);
        write.next(&view);
        let invalid = RequestError::Invalid {
            reason: "key is empty".into(),
        };
        assert_eq!(
            write.after(&view, NodeId(1), rejected(invalid.clone()), EARLY),
            Next::Fail(invalid)
        );
    }

    #[test]
    fn an_older_map_or_epoch_never_replaces_a_newer_one() {
        let (table, group) = table();
        let newer = Primary {
            node: NodeId(3),
            epoch: Epoch(5),
        };
        table.set_primary(group, newer);
        table.set_primary(
            group,
            Primary {
                node: NodeId(1),
                epoch: Epoch(4),
            },
        );
        assert_eq!(table.view().primary(group), Some(newer));
        let older = ClusterMap::new(ClusterId::new("test").unwrap());
        table.set_map(Arc::new(older));
        assert_eq!(table.view().map.version(), MapVersion(1));
    }

    #[test]
    fn a_read_of_compacted_log_entries_tries_the_other_replicas() {
        let (view, group) = led_by(1);
        let mut attempts = Attempts::new(group, RequestKind::ReadAtPrimary(Level::Linearizable), 0);
        let compacted = |kept_after| RequestError::Compacted {
            group,
            after: LogPosition::default(),
            kept_after: Index(kept_after),
        };
        let rejected = |kept_after| AttemptError::Rejected(compacted(kept_after));
        assert_eq!(attempts.next(&view), Next::Send(NodeId(1)));
        let Next::Send(second) = attempts.after(&view, NodeId(1), rejected(9), EARLY) else {
            panic!("the request must try another replica")
        };
        let unreachable = AttemptError::NotSent("connection refused".into());
        let Next::Send(third) = attempts.after(&view, second, unreachable, EARLY) else {
            panic!("the request must try another replica")
        };
        assert!(third != second && third != NodeId(1));
        assert_eq!(
            attempts.after(&view, third, rejected(7), EARLY),
            Next::Fail(compacted(7))
        );
    }
}
