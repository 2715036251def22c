//! Runs a read that accepts several levels. [`LevelChoice`] decides, and each level is a plain read.

use super::{ClientRequest, Dispatch, RequestCallback};
use crate::requests::RoutedRequest;
use bytes::Bytes;
use fulcrum_api::wire::shard::Reply;
use fulcrum_api::wire::v1;
use fulcrum_server::pools::Account;
use fulcrum_server::routing::levels::{Candidate, LevelChoice, LevelStep, ReadPath, SILENT_AFTER};
use fulcrum_server::routing::{AttemptError, Attempts, Fallback, Next, RequestKind, RequestOwner, requires_split};
use fulcrum_types::{Level, LoweredBy, Mono, NodeId, Operation, Query, ReadRequest, RequestError, TraceContext};
use futures::future::BoxFuture;
use futures::stream::{FuturesUnordered, StreamExt};
use prost::Message;
use std::iter::once;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

/// A batch of more keys is [bulk](ReadPath::is_bulk). No coalesced get is that large.
const BULK_KEYS: usize = 64;

/// The plain read at one level.
struct PlainRead {
    request: RoutedRequest,
    candidate: Candidate,
    /// The retry state before the first attempt.
    attempts: Attempts,
    /// Whether a replica was too far behind for the level.
    has_lagged: AtomicBool,
}

/// The result of the plain read at `position`.
struct LevelResult {
    position: usize,
    result: Result<Reply, RequestError>,
    attempts: Attempts,
}

/// The plain reads of one request.
struct LevelReads<'a> {
    dispatch: &'a Dispatch,
    reads: &'a [PlainRead],
    trace: Option<TraceContext>,
    choice: LevelChoice,
    sent: Vec<NodeId>,
    in_flight: FuturesUnordered<BoxFuture<'a, LevelResult>>,
}

impl<D: RequestCallback> ClientRequest<D> {
    /// Completes the request with the strongest level that arrives in time.
    pub(super) async fn read_at_best_level(mut self, read: ReadRequest, fallback: Arc<Fallback>, started: Instant) {
        let dispatch = self.in_flight.dispatch.clone();
        let reads = dispatch.plain_reads(&self.request, &read, &fallback);
        let choice = LevelChoice::new(
            dispatch.mono(started),
            reads.iter().map(|read| read.candidate),
            fallback.within.map(|within| within.saturating_sub(self.earlier_time)),
            self.request.until.saturating_duration_since(started),
            &mut dispatch.read_history.lock(),
        );
        let mut running = LevelReads {
            dispatch: &dispatch,
            reads: &reads,
            trace: self.span.context(),
            choice,
            sent: Vec::new(),
            in_flight: FuturesUnordered::new(),
        };

        let (LevelResult { position, mut result, attempts }, lowered) = running.best().await;
        let chosen = reads[position].candidate.path;
        let keyspace = &self.request.keyspace;
        let requests = self.request.requests();
        if let Some(reason) = lowered {
            result = result.and_then(|reply| mark_lowered(reply, read.level, reason));
            dispatch.metrics.lowered(keyspace, read.level, chosen.level, reason, requests);
        }
        if running.sent.len() > 1 {
            dispatch.metrics.extra_reads(keyspace, (running.sent.len() - 1) * requests);
        }
        let first = running.sent.first().copied().unwrap_or_default();
        self.is_lowered = lowered.is_some();
        self.complete(result, &attempts, first, started.elapsed());
        running.finish().await;
    }
}

impl LevelReads<'_> {
    /// Returns the result for the client. If all levels fail, that is the error of the weakest one.
    async fn best(&mut self) -> (LevelResult, Option<LoweredBy>) {
        let mut results: Vec<LevelResult> = Vec::new();
        let (found, lowered) = loop {
            let step = self.choice.step(self.dispatch.mono(Instant::now()), &mut self.dispatch.read_history.lock());
            match step {
                LevelStep::Send(position) => self.send(position),
                LevelStep::Wait(until) => {
                    let until = until.map(|until| self.dispatch.started + until.since(Mono(0)));
                    match self.next_result(until).await {
                        Some(ended) if self.ends_all_levels(&ended) => return (ended, None),
                        ended => results.extend(ended),
                    }
                }
                LevelStep::Respond(best, lowered) => {
                    break (results.into_iter().find(|ended| ended.position == best), lowered);
                }
                LevelStep::Fail => break (results.into_iter().max_by_key(|ended| ended.position), None),
            }
        };
        (found.expect("the last level is never excluded, so a read ends with a result"), lowered)
    }

    /// Whether the error concerns the request and not its level, so that the caller must handle it.
    fn ends_all_levels(&self, ended: &LevelResult) -> bool {
        match &ended.result {
            Ok(_) => false,
            Err(RequestError::Locked { .. }) => self.reads[ended.position].request.must_split(&ended.result),
            Err(error) => requires_split(error),
        }
    }

    fn send(&mut self, position: usize) {
        // Reads at the primary cause no probes. Without one, a weaker read could wait for the same silent node.
        if let Some(overdue) = self.sent.last() {
            self.dispatch.backends.check_liveness(*overdue);
        }
        let read = &self.reads[position];
        self.sent.push(read.candidate.path.node);
        self.in_flight.push(Box::pin(read.run(self.dispatch, position, self.trace)));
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
    async fn finish(mut self) {
        let until = Instant::now() + SILENT_AFTER;
        while self.next_result(Some(until)).await.is_some() {}
        self.choice.finish(self.dispatch.mono(Instant::now()), &mut self.dispatch.read_history.lock());
    }
}

impl PlainRead {
    async fn run(&self, dispatch: &Dispatch, position: usize, trace: Option<TraceContext>) -> LevelResult {
        let note_lag = |failure: &AttemptError| {
            if matches!(failure, AttemptError::Rejected(RequestError::CannotServe { .. })) {
                self.has_lagged.store(true, Ordering::Relaxed);
            }
        };
        let mut attempts = self.attempts.clone();
        let routed = self.request.borrowed(trace);
        let next = routed.next(&dispatch.table, &dispatch.backends, &mut attempts);
        let reply = routed
            .run_observed(&dispatch.table, &dispatch.backends, &mut attempts, next, Instant::now(), note_lag)
            .await;
        LevelResult { position, result: reply.and_then(|reply| dispatch.proved(&self.request, reply)), attempts }
    }
}

impl Dispatch {
    /// Prepares one plain read per level.
    fn plain_reads(&self, request: &RoutedRequest, read: &ReadRequest, fallback: &Fallback) -> Vec<PlainRead> {
        let rotation = self.rotation.fetch_add(1, Ordering::Relaxed);
        let mut lowered_to = fallback.lowered_to;
        let mut reads = Vec::with_capacity(fallback.levels.len() + 1);
        for level in once(read.level).chain(fallback.levels.iter().copied()) {
            // A replica rejects a position from a later epoch, which an eventual read does not need.
            let seen = if level == Level::Eventual { None } else { read.seen };
            let mut plain = self.plain_read(request, ReadRequest { level, seen, ..read.clone() }, rotation, &reads);
            lowered_to.take_if(|(achieved, _)| *achieved == level);
            if reads.len() < fallback.levels.len() {
                let is_illegal = level == Level::Linearizable && !request.keyspace.options.mode.is_strict();
                plain.candidate.excluded =
                    lowered_to.map(|(_, reason)| reason).or(is_illegal.then_some(LoweredBy::Lag));
                plain.attempts = plain.attempts.with_fallback();
            }
            reads.push(plain);
        }
        reads
    }

    fn plain_read(&self, of: &RoutedRequest, read: ReadRequest, rotation: u64, stronger: &[PlainRead]) -> PlainRead {
        let level = read.level;
        let quorum = read.quorum.max(of.keyspace.options.read_quorum_at(level));
        let is_bulk = !matches!(&read.query, Query::Get { keys, .. } if keys.len() <= BULK_KEYS);
        let request = RoutedRequest {
            keyspace: of.keyspace.clone(),
            kind: RequestKind::of_read(level, read.seen),
            operation: Operation::Read(read),
            session: None,
            fallback: None,
            ..*of
        };

        let (attempts, node, avoids_stale) = self.first_attempt(&request, rotation, stronger);
        let candidate = Candidate {
            path: ReadPath { group: request.group, node, level, is_bulk },
            round_trip: self.round_trip(&request, node, quorum),
            far_because: if avoids_stale { LoweredBy::Lag } else { LoweredBy::Distance },
            excluded: None,
        };
        let attempts = if request.requests() > 1 { attempts.coalesced() } else { attempts };
        PlainRead { request, candidate, attempts, has_lagged: AtomicBool::new(false) }
    }

    /// Returns the retry state of a read, its first node, and whether it avoids a stale replica. Among equally near
    /// replicas, it prefers one that the `stronger` levels do not ask, so that one silent node cannot delay all levels.
    fn first_attempt(
        &self,
        request: &RoutedRequest,
        rotation: u64,
        stronger: &[PlainRead],
    ) -> (Attempts, NodeId, bool) {
        let plan = |offset: usize| {
            let attempts = Attempts::new(request.group, request.kind, rotation.wrapping_add(offset as u64));
            let mut trial = attempts.clone();
            match request.borrowed(None).next(&self.table, &self.backends, &mut trial) {
                Next::Send(node) => (attempts, node, trial.avoids_stale()),
                Next::Pause(_) | Next::Fail(_) => (attempts, NodeId::ZERO, false),
            }
        };
        let is_unused = |node: NodeId| stronger.iter().all(|read| read.candidate.path.node != node);
        (0..=stronger.len()).map(plan).find(|(_, node, _)| is_unused(*node)).unwrap_or_else(|| plan(0))
    }

    /// Returns the time that the network needs for a read at `node`. A `leaderless` read also waits for its quorum.
    fn round_trip(&self, request: &RoutedRequest, node: NodeId, quorum: u32) -> Duration {
        let view = self.table.view();
        let to = |node: &NodeId| view.round_trip(*node).unwrap_or_default();
        if quorum <= 1 || !request.keyspace.is_leaderless() {
            return to(&node);
        }
        let mut all: Vec<Duration> = view.map.replicas(request.group).iter().map(to).collect();
        all.sort_unstable();
        all.into_iter().take(quorum as usize).fold(to(&node), Duration::max)
    }
}

/// Writes the client's level and the reason into the receipts. The node knows only the level that it has served.
fn mark_lowered(mut reply: Reply, asked: Level, reason: LoweredBy) -> Result<Reply, RequestError> {
    let mark = |message: &mut Bytes| {
        let mut response = v1::GetResponse::decode(message.clone()).map_err(|error| RequestError::ReceiptViolated {
            reason: format!("cannot decode the response: {error}"),
        })?;
        let receipt = response.receipt.get_or_insert_default();
        receipt.asked = Some(asked.into());
        receipt.set_lowered(reason.into());
        *message = Account::current().charge_response(response.encode_to_vec().into());
        Ok::<(), RequestError>(())
    };
    match &mut reply {
        Reply::Answered(answered) => {
            answered.receipt.asked = asked;
            answered.receipt.lowered = Some(reason);
        }
        Reply::Passthrough { message, .. } => mark(message)?,
        Reply::PassthroughMany { messages, .. } => messages.iter_mut().try_for_each(mark)?,
    }
    Ok(reply)
}
