//! The retry policy of one request: where to send it, and how to handle each result.

use super::view::{RoutingTable, RoutingView};
use fulcrum_api::error::AttemptError;
use fulcrum_types::{
    CutOperation, Epoch, ErrorAction, GroupId, Level, LogPosition, MoveRequest, NodeId, Operation, RequestError,
    TransactionOperation,
};
use std::time::Duration;

/// Longest pause between two attempts.
const PAUSE_MAX: Duration = Duration::from_millis(100);
/// First pause between two attempts. Each further pause is twice as long.
const PAUSE_MIN: Duration = Duration::from_millis(4);
/// Longest of the first [`FAILOVER_PAUSES`] pauses of a request that finds no primary. Nothing tells the request when a
/// new primary becomes ready, so a longer pause would add to the failover.
const FAILOVER_PAUSE_MAX: Duration = Duration::from_millis(20);
/// These pauses last about 0.5 s, which covers the failover after a killed process.
const FAILOVER_PAUSES: u32 = 25;
/// How long a request is retried while the group has too few in-sync replicas. The timeout is long enough to wait out a
/// failover, but not an outage. It counts from the first `NotEnoughReplicas` error, because earlier attempts may have
/// spent time waiting for a primary.
const IN_SYNC_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a request is retried while the replicas of a `leaderless` group report `NoQuorum`. It lets replicas that
/// have just started find each other.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(1);
/// After this time, a request that meets `NotReady` or `WrongGroup` also asks the other replicas. The node may lack the
/// cluster map, and the group may have a new primary that the metadata store cannot report.
const ASK_OTHERS_AFTER: Duration = Duration::from_millis(100);
/// Shortest pause while a slot is moving.
const MOVE_PAUSE_MIN: Duration = Duration::from_millis(2);
/// Longest pause while a slot is moving. A seal normally lasts less than 50 ms, so longer pauses would add to it.
const MOVE_PAUSE_MAX: Duration = Duration::from_millis(10);
/// After a request has waited this long for a moving slot, its pauses grow like all others.
const MOVE_IS_SLOW: Duration = Duration::from_secs(1);
/// How long a prepare waits for a moving slot before its coordinator is told. The transaction may hold locks in other
/// groups, and the seal may be waiting for a transaction that needs these locks.
const PREPARE_WAITS_FOR_MOVE: Duration = Duration::from_millis(100);
/// Shortest pause before a `session` read asks a near replica again.
const CATCH_UP_PAUSE_MIN: Duration = Duration::from_millis(1);

/// Returns whether a coalesced request must be split after this error, because the error may concern only one
/// operation. The caller must then send each operation separately.
#[must_use]
pub fn requires_split(error: &RequestError) -> bool {
    matches!(
        error,
        RequestError::Invalid { .. }
            | RequestError::WrongGroup { .. }
            | RequestError::SlotMoving
            | RequestError::Locked { .. }
            | RequestError::HistoryLost { .. }
            | RequestError::DiskFull { .. }
    )
}

/// Determines which replicas of an ordered group can serve a request, and whether it can be repeated. Every replica of
/// a `leaderless` group serves every kind.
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
    /// Returns which replicas can serve an operation and whether it can be repeated.
    #[must_use]
    pub fn of(operation: &Operation) -> Self {
        match operation {
            Operation::Read(read) => Self::of_read(read.level, read.seen),
            Operation::Outcome { .. } => Self::ReadAtPrimary(Level::Linearizable),
            Operation::Write(requests) => {
                Self::Write { idempotent: requests.iter().all(|request| request.idempotency.is_some()) }
            }
            // Any replica may report a decision. A replica that does not know the decision redirects to the primary.
            Operation::Transaction(TransactionOperation::LookUp(_) | TransactionOperation::LookUpBySlot { .. }) => {
                Self::Read(Level::Eventual)
            }
            Operation::Transaction(step) if step.is_read() => Self::ReadAtPrimary(Level::Linearizable),
            // Only replicas that keep a pinned snapshot of the cut can serve these operations. Other replicas redirect
            // the request.
            Operation::Cut(CutOperation::Read { .. } | CutOperation::LookUp { .. }) => Self::Read(Level::Eventual),
            Operation::Move(step) if matches!(step.request, MoveRequest::Pull { .. }) => {
                Self::ReadAtPrimary(Level::Linearizable)
            }
            // The group detects duplicates by the id of the transaction, the cut or the move.
            Operation::Transaction(_)
            | Operation::Cut(CutOperation::Step(_) | CutOperation::Probe)
            | Operation::Move(_) => Self::Write { idempotent: true },
        }
    }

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
    /// See [`Self::with_fallback`].
    has_fallback: bool,
    /// An arbitrary number that spreads reads over the replicas.
    rotation: u64,
    count: u32,
    pauses: u32,
    /// Number of attempts that ended without a result.
    losses: u32,
    /// The epoch of the group's primary in the last view.
    epoch: Option<Epoch>,
    /// Whether an earlier attempt may have been applied.
    in_doubt: bool,
    hint: Option<NodeId>,
    /// Nodes that failed to serve the request since the last pause.
    unable: Vec<NodeId>,
    /// See [`Self::avoid`].
    suspects: Vec<NodeId>,
    /// See [`Self::avoid_stale`].
    stale: Vec<NodeId>,
    /// The node of the last attempt.
    node: Option<NodeId>,
    /// Time from the start of the request until the group first reported too few in-sync or reachable replicas.
    short_since: Option<Duration>,
    /// Time from the start of the request until it first met a moving slot.
    moving_since: Option<Duration>,
    /// Whether the request fails after `PREPARE_WAITS_FOR_MOVE`.
    is_prepare: bool,
    last: Option<Box<RequestError>>,
    /// The last `Compacted` or `BackupCutExpired` error. It becomes the final error if no other replica still has the
    /// requested data.
    gone: Option<Box<RequestError>>,
    /// The `NoMajority` or lasting `NoQuorum` error, if a replica has returned one since the last pause. The request
    /// fails with this error if no replica gives a different response.
    too_few_replicas: Option<Box<RequestError>>,
    /// Whether a replica has responded with an error other than `NoMajority` since the last pause.
    others_respond: bool,
    /// The largest size that a [`RequestError::Throttled`] has named.
    needed_bytes: usize,
}

impl Attempts {
    /// Creates the state of a request that has not been sent yet.
    #[must_use]
    pub fn new(group: GroupId, kind: RequestKind, rotation: u64) -> Self {
        Self {
            group,
            kind,
            coalesced: false,
            has_fallback: false,
            rotation,
            count: 0,
            pauses: 0,
            losses: 0,
            epoch: None,
            in_doubt: false,
            hint: None,
            unable: Vec::new(),
            suspects: Vec::new(),
            stale: Vec::new(),
            node: None,
            short_since: None,
            moving_since: None,
            is_prepare: false,
            last: None,
            gone: None,
            too_few_replicas: None,
            others_respond: false,
            needed_bytes: 0,
        }
    }

    /// Like [`Self::new`], with the retry policy that fits `operation`.
    #[must_use]
    pub fn for_operation(group: GroupId, operation: &Operation, rotation: u64) -> Self {
        Self {
            is_prepare: matches!(operation, Operation::Transaction(TransactionOperation::Prepare(_))),
            ..Self::new(group, RequestKind::of(operation), rotation)
        }
    }

    /// Marks the request as coalesced. If a single operation may have caused an error, the request fails without a
    /// retry, so that the caller can send each operation separately. See [`requires_split`].
    #[must_use]
    pub fn coalesced(self) -> Self {
        Self { coalesced: true, ..self }
    }

    /// Marks a read that can continue at a weaker level. It fails as soon as all replicas of a `leaderless` group have
    /// rejected its level, because such a group has no failover to wait for.
    #[must_use]
    pub fn with_fallback(self) -> Self {
        Self { has_fallback: true, ..self }
    }

    /// Sets whether an earlier attempt may have been applied. Use it for an operation that was sent before as part of a
    /// coalesced request.
    #[must_use]
    pub fn of_doubt(self, in_doubt: bool) -> Self {
        Self { in_doubt, ..self }
    }

    /// Sets the nodes that seem to be down or unreachable. A request that any replica can serve asks them last, or
    /// in a `leaderless` group only if all replicas are among them.
    pub fn avoid(&mut self, suspects: Vec<NodeId>) {
        self.suspects = suspects;
    }

    /// Sends a bounded read to the primary if the nearest replica has recently failed to prove its bound.
    pub fn avoid_stale(&mut self, table: &RoutingTable) {
        if let RequestKind::Read(Level::Bounded(bound)) = self.kind {
            self.stale = table.stale_replicas(self.group, bound);
        }
    }

    /// Returns whether [`Self::avoid_stale`] has found a replica.
    #[must_use]
    pub fn avoids_stale(&self) -> bool {
        !self.stale.is_empty()
    }

    /// Returns the node of the last attempt, if there was one.
    #[must_use]
    pub fn last_node(&self) -> Option<NodeId> {
        self.node
    }

    /// Returns whether an attempt may have been applied.
    #[must_use]
    pub fn is_in_doubt(&self) -> bool {
        self.in_doubt
    }

    /// Returns the size of the response that the next attempt must have memory for, if a node has named one.
    #[must_use]
    pub fn needed_bytes(&self) -> Option<usize> {
        (self.needed_bytes > 0).then_some(self.needed_bytes)
    }

    /// Returns the time limit of the next attempt, if that of the first one was `first`. The limit doubles for the third
    /// and the fourth attempt without a result, because a slow link would otherwise fail every attempt. The second limit
    /// stays short, so that it does not outlast a failover.
    #[must_use]
    pub fn timeout(&self, first: Duration) -> Duration {
        first * (1 << self.losses.saturating_sub(1).min(2))
    }

    /// Returns the number of attempts so far.
    #[must_use]
    pub fn count(&self) -> u32 {
        self.count
    }

    /// Returns the first step, or the step after a pause.
    pub fn next(&mut self, view: &RoutingView) -> Next {
        self.note_epoch(view);
        let Some(node) = self.choose(view) else {
            return self.pause();
        };
        self.send(node)
    }

    /// Returns the step after a failed attempt. `spent` is the time since the start of the request.
    pub fn after(&mut self, view: &RoutingView, node: NodeId, failure: AttemptError, spent: Duration) -> Next {
        self.hint = None;
        self.note_epoch(view);
        match failure {
            AttemptError::NotSent(reason) => {
                // `NoQuorum` says more than the failure of one of the replicas that it counts as unreachable.
                if !matches!(self.last.as_deref(), Some(RequestError::NoQuorum { .. })) {
                    self.last = Some(Box::new(RequestError::Unreachable { reason }));
                }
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
        self.losses += 1;
        self.in_doubt |= matches!(self.kind, RequestKind::Write { .. });
        self.last = Some(Box::new(unknown));
        self.another(view, node)
    }

    fn rejected(&mut self, view: &RoutingView, node: NodeId, error: RequestError, spent: Duration) -> Next {
        if self.coalesced && requires_split(&error) {
            return Next::Fail(error);
        }
        if let RequestError::Throttled { bytes } = error {
            return self.throttled(node, bytes as usize);
        }
        if let RequestError::Compacted { .. } | RequestError::BackupCutExpired { .. } = error {
            // Another replica may still have the requested data: replicas remove old data at different times.
            self.gone = Some(Box::new(error));
            return self.another(view, node);
        }
        if let RequestError::NoMajority { .. } = error {
            // Try another replica: this one may be cut off by a partition, and the majority on the other side may have
            // a primary.
            self.too_few_replicas = Some(Box::new(error.clone()));
            self.last = Some(Box::new(error));
            return self.another(view, node);
        }
        if self.other_peer_may_serve(view, &error) {
            return self.another_peer(view, node, error, spent);
        }
        self.others_respond = true;
        if let RequestError::Locked { .. } = error {
            // The node has already waited for the lock. Ask the same node again, so that the wait continues there.
            self.last = Some(Box::new(error));
            return self.send(node);
        }
        let may_lack_map = |error: &_| matches!(error, RequestError::NotReady | RequestError::WrongGroup { .. });
        if may_lack_map(&error) && spent >= ASK_OTHERS_AFTER {
            self.last = Some(Box::new(error));
            return self.another(view, node);
        }
        if let RequestError::NotPrimary { hint: Some(primary) } = error
            && self.unable.contains(&primary)
            && self.last.as_deref().is_some_and(may_lack_map)
        {
            // That node is still the primary, so its error stays the cause.
            return self.pause();
        }
        if self.waits_for_move(view, &error) {
            return self.pause_for_move(error, spent);
        }
        if let Some(pause) = self.catch_up_pause(view, node, &error, spent) {
            self.last = Some(Box::new(error));
            return self.pause_for(pause);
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

    /// Returns the pause after which a `session` read asks a replica again that lacks the session's position. The read
    /// waits at most a quarter of the additional time that the way to the primary would take.
    fn catch_up_pause(
        &self,
        view: &RoutingView,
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

    /// A read that needs more memory than it had reserved continues at once. Otherwise the node lacks the memory.
    fn throttled(&mut self, node: NodeId, bytes: usize) -> Next {
        self.last = Some(Box::new(RequestError::Overloaded));
        if self.kind.read_level().is_none() || bytes <= self.needed_bytes {
            return self.pause();
        }
        self.needed_bytes = bytes;
        self.send(node)
    }

    /// Returns whether the group is leaderless and the error concerns only the replica that returned it.
    fn other_peer_may_serve(&self, view: &RoutingView, error: &RequestError) -> bool {
        matches!(error.action(), ErrorAction::Redirect | ErrorAction::Retry)
            && *error != RequestError::Overloaded
            && view.map.is_leaderless(self.group)
            && !self.waits_for_move(view, error)
    }

    /// Continues at another replica of a `leaderless` group, without a pause.
    fn another_peer(&mut self, view: &RoutingView, node: NodeId, error: RequestError, spent: Duration) -> Next {
        match &error {
            RequestError::NoQuorum { .. } | RequestError::CannotServe { .. } if self.has_fallback => {
                self.too_few_replicas = Some(Box::new(error.clone()));
            }
            RequestError::NoQuorum { .. } => {
                let waited = spent.saturating_sub(*self.short_since.get_or_insert(spent));
                self.too_few_replicas = (waited >= QUORUM_TIMEOUT).then(|| Box::new(error.clone()));
            }
            RequestError::NotPrimary { hint } | RequestError::CannotServe { hint, .. } => self.hint = *hint,
            _ => {}
        }
        self.last = Some(Box::new(error));
        self.another(view, node)
    }

    /// Returns whether the error will end with the current step of a slot move. During a move, `WrongGroup` means that
    /// the node or this process has not received the newest map yet.
    fn waits_for_move(&self, view: &RoutingView, error: &RequestError) -> bool {
        match error {
            RequestError::SlotMoving => true,
            RequestError::WrongGroup { .. } => {
                let keyspace = view.map.keyspace_of(self.group);
                keyspace.is_some_and(|keyspace| keyspace.scaling.current.is_some())
            }
            _ => false,
        }
    }

    fn pause_for_move(&mut self, error: RequestError, spent: Duration) -> Next {
        let waited = spent.saturating_sub(*self.moving_since.get_or_insert(spent));
        let gives_up = self.is_prepare && error == RequestError::SlotMoving && waited >= PREPARE_WAITS_FOR_MOVE;
        self.last = Some(Box::new(error));
        if gives_up {
            return Next::Fail(self.verdict());
        }
        if waited >= MOVE_IS_SLOW {
            return self.pause();
        }
        self.pause_for((waited / 4).clamp(MOVE_PAUSE_MIN, MOVE_PAUSE_MAX))
    }

    /// Returns the error for a request whose deadline has passed.
    #[must_use]
    pub fn out_of_time(&self) -> RequestError {
        match (self.last.as_deref(), self.in_doubt) {
            (Some(last), true) => {
                RequestError::Unknown { reason: format!("the deadline passed; last error: {}", last.why()) }
            }
            (None | Some(RequestError::Unknown { .. }), false) => RequestError::DeadlineExceeded,
            (Some(RequestError::Unreachable { reason }), false) => RequestError::Unreachable {
                reason: format!("{reason}; the request was not applied; see `fulcrum status`"),
            },
            (Some(last), false) => last.clone(),
            (None, true) => RequestError::Unknown { reason: "the deadline passed".into() },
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
        // `NotIncremented` is the stored outcome of the write, so it also holds for the earlier attempts.
        if !self.in_doubt || matches!(error, RequestError::NotIncremented { .. }) {
            return error;
        }
        RequestError::Unknown { reason: format!("an earlier attempt got no response; last error: {}", error.why()) }
    }

    fn another(&mut self, view: &RoutingView, node: NodeId) -> Next {
        if !self.unable.contains(&node) {
            self.unable.push(node);
        }
        match self.choose(view) {
            Some(next) => self.send(next),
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
        let too_few_replicas = self.too_few_replicas.take().filter(|_| !self.others_respond)?;
        Some(self.finally(*too_few_replicas))
    }

    fn choose(&self, view: &RoutingView) -> Option<NodeId> {
        let able = |node: &NodeId| !self.unable.contains(node);
        if let Some(hint) = self.hint.filter(able) {
            return Some(hint);
        }
        let replicas = view.map.replicas(self.group);
        let is_trusted = |node: &NodeId| !self.suspects.contains(node);
        if view.map.is_leaderless(self.group) {
            // Requests do not rotate among equally near replicas, so that one replica has the writes of a session.
            let trusts_none = !replicas.iter().any(is_trusted);
            return view
                .distances
                .nearest(&view.map, replicas, 0, |node| able(node) && (trusts_none || is_trusted(node)));
        }
        let primary = view.primary(self.group).map(|primary| primary.node).filter(able);
        if self.kind.needs_primary() {
            return primary.or_else(|| self.rotate(replicas).find(able));
        }
        let nearest = view.distances.nearest(&view.map, replicas, self.rotation, |node| able(node) && is_trusted(node));
        // The primary can prove every level, so it takes over from a replica that has failed.
        let has_failed = !self.unable.is_empty() || nearest.is_some_and(|node| self.stale.contains(&node));
        let fallback = primary.filter(|node| has_failed && is_trusted(node));
        fallback.or(nearest).or_else(|| self.rotate(replicas).find(able))
    }

    fn send(&mut self, node: NodeId) -> Next {
        self.count += 1;
        self.node = Some(node);
        Next::Send(node)
    }

    fn rotate<'a>(&self, replicas: &'a [NodeId]) -> impl Iterator<Item = NodeId> + use<'a> {
        let count = replicas.len().max(1);
        let start = usize::try_from(self.rotation % count as u64).unwrap_or(0);
        replicas.iter().cycle().skip(start).take(replicas.len()).copied()
    }

    /// Starts with short pauses again if the group has a new primary, which will be ready soon.
    fn note_epoch(&mut self, view: &RoutingView) {
        let epoch = view.primary(self.group).map(|primary| primary.epoch);
        if std::mem::replace(&mut self.epoch, epoch) != epoch {
            self.pauses = 0;
        }
    }

    fn pause(&mut self) -> Next {
        let finds_no_primary = matches!(
            self.last.as_deref(),
            Some(RequestError::NotPrimary { .. } | RequestError::NotReady | RequestError::Unreachable { .. })
        );
        let longest = if finds_no_primary && self.pauses < FAILOVER_PAUSES { FAILOVER_PAUSE_MAX } else { PAUSE_MAX };
        let pause = (PAUSE_MIN * 2u32.saturating_pow(self.pauses.min(10))).min(longest);
        self.pauses += 1;
        self.pause_for(pause)
    }

    fn pause_for(&mut self, pause: Duration) -> Next {
        self.unable.clear();
        self.too_few_replicas = None;
        self.others_respond = false;
        self.hint = None;
        self.rotation = self.rotation.wrapping_add(1);
        Next::Pause(pause)
    }
}

#[cfg(test)]
mod tests;
