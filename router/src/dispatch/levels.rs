//! Runs a read that accepts several consistency levels.
//!
//! The router prepares one [`PlainRead`] per level, strongest first. The pure [`LevelChoice`] decides which of them to
//! send, how long to wait, and which result the client gets. [`LevelReads`] executes these decisions.
//!
//! For example, a client asks for `linearizable`, but accepts `eventual` after 20 ms. The router asks the primary. If
//! that response is overdue, it also asks a near replica. If the client gets the weaker result, the read is *lowered*,
//! and its receipt says why. A `position` is the index of a level in the list, so 0 is the strongest.
//!
//! The strongest level can be a local read. If that fails, all levels end, and the request chooses again with the
//! distance of the primary. A dirty key thus does not make the near backup count as slow for other keys.

use super::Dispatch;
use crate::dispatch::RoutedRequest;
use fulcrum_api::wire::shard::Reply;
use fulcrum_routing::levels::{Candidate, LevelChoice, LevelStep, ReadPath, SILENT_AFTER};
use fulcrum_routing::{AttemptError, Attempts, Fallback, Next, RequestKind, requires_split};
use fulcrum_types::{Level, LoweredBy, Mono, NodeId, Operation, Query, ReadRequest, RequestError};
use futures::future::BoxFuture;
use futures::stream::{FuturesUnordered, StreamExt};
use std::iter::once;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

/// A batch of more keys is [bulk](ReadPath::is_bulk). No coalesced get is that large.
const BULK_KEYS: usize = 64;

/// An ordinary read at one level, without a fallback.
pub(super) struct PlainRead {
    request: RoutedRequest,
    /// What [`LevelChoice`] knows of this read: its first node and the round-trip time.
    candidate: Candidate,
    /// The retry state before the first attempt.
    attempts: Attempts,
    /// Whether a replica was too far behind for the level.
    has_lagged: AtomicBool,
}

/// The result of the plain read at `position`.
pub(super) struct LevelResult {
    position: usize,
    pub(super) result: Result<Reply, RequestError>,
    pub(super) attempts: Attempts,
    /// Why the client gets this result instead of one at a stronger level.
    pub(super) lowered: Option<LoweredBy>,
}

/// Where a plain read would go first.
struct FirstAttempt {
    /// The retry state before that attempt.
    attempts: Attempts,
    /// `NodeId::ZERO` if no replica can be asked at the moment.
    node: NodeId,
    /// Whether the read avoids a replica that is too stale.
    avoids_stale: bool,
}

/// The plain reads of one request.
pub(super) struct LevelReads<'a> {
    dispatch: &'a Dispatch,
    reads: &'a [PlainRead],
    choice: LevelChoice,
    /// The first node of each read that was sent.
    asked_nodes: Vec<NodeId>,
    in_flight: FuturesUnordered<BoxFuture<'a, LevelResult>>,
}

impl<'a> LevelReads<'a> {
    /// Sends nothing yet. `target` is what remains of the client's latency target.
    pub(super) fn new(
        dispatch: &'a Dispatch,
        reads: &'a [PlainRead],
        now: Instant,
        target: Option<Duration>,
        until: Instant,
    ) -> Self {
        let choice = LevelChoice::new(
            dispatch.mono(now),
            reads.iter().map(|read| read.candidate),
            target,
            until.saturating_duration_since(now),
            &mut dispatch.read_history.lock(),
        );
        Self { dispatch, reads, choice, asked_nodes: Vec::new(), in_flight: FuturesUnordered::new() }
    }

    /// The node that received the first read.
    pub(super) fn first_node(&self) -> Option<NodeId> {
        self.asked_nodes.first().copied()
    }

    /// Returns the result for a client that has `asked` for a level, and counts lowered and extra reads.
    pub(super) async fn run(&mut self, asked: Level) -> LevelResult {
        let mut best =
            self.choose_result().await.expect("the last level is never excluded, so a read ends with a result");

        let PlainRead { request, candidate, .. } = &self.reads[best.position];
        let requests = request.operation.requests();
        if let Some(reason) = best.lowered {
            best.result = best.result.map(|reply| mark_lowered(reply, asked, reason));
            self.dispatch.metrics.lowered(&request.keyspace, asked, candidate.path.level, reason, requests);
        }
        if self.asked_nodes.len() > 1 {
            self.dispatch.metrics.extra_reads(&request.keyspace, (self.asked_nodes.len() - 1) * requests);
        }
        best
    }

    /// Follows the choice until it selects a result. If all levels fail, that is the error of the weakest one.
    async fn choose_result(&mut self) -> Option<LevelResult> {
        let mut results: Vec<LevelResult> = Vec::new();

        loop {
            let step = self.choice.step(self.dispatch.mono(Instant::now()), &mut self.dispatch.read_history.lock());
            match step {
                LevelStep::Send(position) => self.send(position),
                LevelStep::Wait(until) => {
                    let until = until.map(|until| self.dispatch.started + until.since(Mono(0)));
                    let Some(ended) = self.next_result(until).await else { continue };
                    if self.ends_all_levels(&ended) {
                        return Some(ended);
                    }
                    results.push(ended);
                }
                LevelStep::Respond(position, lowered) => {
                    let best = results.into_iter().find(|ended| ended.position == position)?;
                    return Some(LevelResult { lowered, ..best });
                }
                LevelStep::Fail => return results.into_iter().max_by_key(|ended| ended.position),
            }
        }
    }

    /// Whether the error concerns the request and not its level, so that the caller must handle it.
    fn ends_all_levels(&self, ended: &LevelResult) -> bool {
        match &ended.result {
            Ok(_) => false,
            Err(_) if self.reads[ended.position].request.kind.is_local() => true,
            Err(RequestError::Locked { .. } | RequestError::SlotMoving) => {
                self.reads[ended.position].request.must_split(&ended.result)
            }
            Err(error) => requires_split(error),
        }
    }

    fn send(&mut self, position: usize) {
        // Probe the node of the previous read, so that routing learns if it is silent. Reads at the primary cause no
        // such probe, and the weaker read could then wait for the same node.
        if let Some(overdue) = self.asked_nodes.last() {
            self.dispatch.table.view().check_soon(*overdue);
        }
        let read = &self.reads[position];
        self.asked_nodes.push(read.candidate.path.node);
        self.in_flight.push(Box::pin(read.run(self.dispatch, position)));
    }

    /// Waits for a plain read to end, and tells the choice what has happened.
    async fn next_result(&mut self, until: Option<Instant>) -> Option<LevelResult> {
        let ended = match until {
            Some(until) => timeout_at(until, self.in_flight.next()).await.ok().flatten(),
            None => self.in_flight.next().await,
        };
        for (position, read) in self.reads.iter().enumerate() {
            if read.has_lagged.load(Ordering::Relaxed) {
                self.choice.lagged(position);
            }
        }

        let ended = ended?;
        let now = self.dispatch.mono(Instant::now());
        let mut history = self.dispatch.read_history.lock();
        match ended.result {
            Ok(_) => self.choice.answered(now, ended.position, &mut history),
            Err(_) => self.choice.failed(now, ended.position, &mut history),
        }
        Some(ended)
    }

    /// Waits for the remaining reads, because their responses tell a slow replica from a silent one.
    pub(super) async fn await_remaining(mut self) {
        let until = Instant::now() + SILENT_AFTER;
        while self.next_result(Some(until)).await.is_some() {}
        self.choice.finish(self.dispatch.mono(Instant::now()), &mut self.dispatch.read_history.lock());
    }
}

impl PlainRead {
    async fn run(&self, dispatch: &Dispatch, position: usize) -> LevelResult {
        let note_lag = |failure: &AttemptError| {
            if matches!(failure, AttemptError::Rejected(RequestError::CannotServe { .. })) {
                self.has_lagged.store(true, Ordering::Relaxed);
            }
        };

        let mut attempts = self.attempts.clone();
        let first = dispatch.groups.next_step(&self.request, &dispatch.table.view(), &mut attempts);
        let reply = dispatch.groups.run_from(&self.request, first, &mut attempts, Instant::now(), note_lag).await;
        let result = reply.and_then(|reply| dispatch.check_receipt(&self.request, reply));
        LevelResult { position, result, attempts, lowered: None }
    }
}

impl Dispatch {
    /// Prepares one plain read per level.
    pub(super) fn plain_reads(
        &self,
        request: &RoutedRequest,
        read: &ReadRequest,
        fallback: &Fallback,
    ) -> Vec<PlainRead> {
        let rotation = self.rotation.fetch_add(1, Ordering::Relaxed);
        let mut lowered_to = fallback.lowered_to;
        let mut reads = Vec::with_capacity(fallback.levels.len() + 1);

        for level in once(read.level).chain(fallback.levels.iter().copied()) {
            // A replica rejects a position from a later epoch, which an eventual read does not need.
            let seen = if level == Level::Eventual { None } else { read.seen };
            let is_local = read.is_local && level == Level::Linearizable;
            let mut plain =
                self.plain_read(request, ReadRequest { level, seen, is_local, ..read.clone() }, rotation, &reads);

            // A scan that was lowered earlier skips all levels above the one that it has achieved.
            if lowered_to.is_some_and(|(achieved, _)| achieved == level) {
                lowered_to = None;
            }
            let has_weaker_level = reads.len() < fallback.levels.len();
            if has_weaker_level {
                let is_illegal = level == Level::Linearizable && !request.keyspace.options.mode.is_strict();
                plain.candidate.excluded = match lowered_to {
                    Some((_, reason)) => Some(reason),
                    None if is_illegal => Some(LoweredBy::Lag),
                    None => None,
                };
                plain.attempts = plain.attempts.with_fallback();
            }
            reads.push(plain);
        }
        reads
    }

    /// Prepares `read`, which is the `original` request at one level.
    fn plain_read(
        &self,
        original: &RoutedRequest,
        read: ReadRequest,
        rotation: u64,
        stronger: &[PlainRead],
    ) -> PlainRead {
        let level = read.level;
        let quorum = read.quorum.max(original.keyspace.options.read_quorum_at(level));
        let is_bulk = !matches!(&read.query, Query::Get { keys, .. } if keys.len() <= BULK_KEYS);
        let request = RoutedRequest {
            failed_attempt: None,
            keyspace: original.keyspace.clone(),
            kind: if read.is_local { original.kind } else { RequestKind::of_read(level, read.seen) },
            operation: Operation::Read(read),
            session: None,
            fallback: None,
            ..*original
        };

        let FirstAttempt { attempts, node, avoids_stale } = self.first_attempt(&request, rotation, stronger);
        let candidate = Candidate {
            path: ReadPath { group: request.group, node, level, is_bulk },
            round_trip: self.round_trip(&request, node, quorum),
            far_because: if avoids_stale { LoweredBy::Lag } else { LoweredBy::Distance },
            excluded: None,
        };
        let attempts = if request.is_coalesced() { attempts.coalesced() } else { attempts };
        PlainRead { request, candidate, attempts, has_lagged: AtomicBool::new(false) }
    }

    /// Plans the first attempt of a read. Among equally near replicas, it prefers one that the `stronger` levels do not
    /// ask, so that one silent node cannot delay all levels.
    fn first_attempt(&self, request: &RoutedRequest, rotation: u64, stronger: &[PlainRead]) -> FirstAttempt {
        for offset in 0..=stronger.len() as u64 {
            let attempt = self.preview_attempt(request, rotation.wrapping_add(offset));
            if stronger.iter().all(|read| read.candidate.path.node != attempt.node) {
                return attempt;
            }
        }
        self.preview_attempt(request, rotation)
    }

    /// Finds the node that a read would ask first, without sending it. `rotation` chooses among equally good replicas.
    fn preview_attempt(&self, request: &RoutedRequest, rotation: u64) -> FirstAttempt {
        let attempts = Attempts::new(request.group, request.kind, rotation);
        let mut trial = attempts.clone();
        match self.groups.next_step(request, &self.table.view(), &mut trial) {
            Next::Send(node) => FirstAttempt { attempts, node, avoids_stale: trial.avoids_stale() },
            Next::Pause(_) | Next::Fail(_) => FirstAttempt { attempts, node: NodeId::ZERO, avoids_stale: false },
        }
    }

    /// Returns the time that the network needs for a read at `node`. A `leaderless` read also waits for its quorum.
    fn round_trip(&self, request: &RoutedRequest, node: NodeId, quorum: u32) -> Duration {
        let view = self.table.view();
        let round_trip_to = |node: &NodeId| view.round_trip(*node).unwrap_or_default();
        if quorum <= 1 || !request.keyspace.is_leaderless() {
            return round_trip_to(&node);
        }

        let mut all: Vec<Duration> = view.map.replicas(request.group).iter().map(round_trip_to).collect();
        all.sort_unstable();
        all.into_iter().take(quorum as usize).fold(round_trip_to(&node), Duration::max)
    }
}

/// Writes the client's level and the reason into the receipt. The node knows only the level that it has served.
fn mark_lowered(mut reply: Reply, asked: Level, reason: LoweredBy) -> Reply {
    reply.receipt.asked = asked;
    reply.receipt.lowered = Some(reason);
    reply
}
