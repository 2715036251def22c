//! Serves batches of gets, and the gets of a snapshot. At `linearizable`, the result of a batch is whole.
//!
//! The keys of a group that has failed keep their error, and the later rounds and the snapshot omit that group.

use super::{by_group, cut_off_error, run_parts};
use crate::calls::read_map_version;
use crate::cuts::{Farewell, Reader, Wanted, decode_with_map, names_snapshot, reads_at};
use crate::dispatch::{Dispatch, RoutedRequest};
use crate::kv::whole::{Claim, Parts, Reads, explain_lost_cut, overtaken};
use crate::replies::{read_items, unexpected_answer};
use bytes::Bytes;
use fulcrum_api::wire::kv::KeyValues;
use fulcrum_api::wire::v1;
use fulcrum_cluster::Keyspace;
use fulcrum_cluster::key::{validate_batch, validate_key};
use fulcrum_routing::{ReadConsistency, RequestKind, RequestPurpose, other_history};
use fulcrum_server::batch_get::BatchGetCollector;
use fulcrum_two_phase::moment::MomentInput;
use fulcrum_types::{
    Answer, Answered, CutScope, GroupId, Query, ReadMoment, RequestError, SlotSet, SnapshotToken, TraceContext,
    WholeRead, Wholeness,
};
use futures::stream::{FuturesUnordered, StreamExt};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};

/// How long the first call of a batch waits for a group that seems down, if only a later call could need it.
const DOWN_GROUP_WAIT: Duration = Duration::from_millis(250);

/// Serves `Kv.BatchGet`.
pub(crate) async fn get(
    reads: &Reads,
    request: v1::BatchGetRequest,
    until: Instant,
    trace: Option<TraceContext>,
) -> Result<v1::BatchGetResponse, RequestError> {
    let dispatch = &reads.dispatch;
    let v1::BatchGetRequest { keyspace, keys, mut options, has_more, moment } = request;
    validate_batch(keys.len(), keys.iter().map(Bytes::len).sum())?;

    // A snapshot replaces all other options. The routing table must be at least as new as the map that the client has.
    let snapshot = match options.take_if(|options| names_snapshot(Some(options))) {
        Some(options) => Some(decode_with_map(dispatch, &options.snapshot, until).await?),
        None => None,
    };
    dispatch.catch_up(read_map_version(options.as_ref()), until).await?;
    let keyspace = dispatch.keyspace(&keyspace)?;
    let consistency = ReadConsistency::decode(&keyspace, options)?;
    let fallback = consistency.fallback.clone();
    let positions = (0..keys.len()).collect();
    let mut batch = Batch {
        reads,
        keyspace: keyspace.clone(),
        keys,
        consistency,
        has_more,
        positions,
        failed: Vec::new(),
        groups: None,
        until,
        trace,
    };

    let (mut values, claim) = match snapshot {
        Some(token) => (Box::pin(batch.read_at(token, |_| false)).await?, Claim::Whole { repeats: 0 }),
        None if !moment.is_empty() && batch.consistency.wants_whole() => Box::pin(batch.continue_at(&moment)).await?,
        None if reads.promises(&batch.consistency) => {
            reads.first_part(&mut batch, &keyspace, fallback.as_deref(), until).await?
        }
        None => (batch.round(batch.parts(), RoundGoal::Values).await?.values, Claim::Torn),
    };
    claim.apply(&mut values.response_mut().receipts);
    Ok(values.finish())
}

/// Serves a `Kv.Get` that names a snapshot.
pub(crate) async fn get_at_snapshot(
    dispatch: &Arc<Dispatch>,
    request: v1::GetRequest,
    until: Instant,
    trace: Option<TraceContext>,
) -> Result<v1::GetResponse, RequestError> {
    validate_key(&request.key)?;
    let token = decode_with_map(dispatch, &request.options.unwrap_or_default().snapshot, until).await?;
    let keyspace = dispatch.keyspace(&request.keyspace)?;
    let mut reads = reads_at(&token, RequestPurpose::Get, &keyspace, &[request.key], &[0], until)?;
    drop(token);

    let Answered { answer, receipt } = dispatch.ask(reads.pop().expect("one key needs one read").1, trace).await?;
    match answer {
        Answer::Values(mut values) if values.len() == 1 => {
            Ok(KeyValues::from(values.remove(0)).into_response(Some(receipt.into())))
        }
        other => Err(unexpected_answer(&other)),
    }
}

/// A batch in progress.
struct Batch<'a> {
    reads: &'a Reads,
    keyspace: Arc<Keyspace>,
    keys: Vec<Bytes>,
    consistency: ReadConsistency,
    /// Whether a further call continues the batch.
    has_more: bool,
    /// The positions of the keys that have not failed.
    positions: Vec<usize>,
    /// The other positions, with their errors.
    failed: Vec<(Vec<usize>, RequestError)>,
    /// The groups that have responded to the last round.
    groups: Option<Vec<GroupId>>,
    until: Instant,
    trace: Option<TraceContext>,
}

/// What a round must find out.
enum RoundGoal {
    /// Only the values.
    Values,
    /// The values, and whether they are whole. A further round can follow.
    Whole(WholeRead),
    /// Which groups respond, and their positions. The values will come from a snapshot.
    Positions(WholeRead),
    /// The values of a batch that a router of 0.2.0 has begun without a snapshot.
    Continued(WholeRead),
}

/// The result of one read of each group.
struct Round {
    values: BatchGetCollector,
    proof: WholeRead,
}

impl Parts for Batch<'_> {
    type Part = BatchGetCollector;

    async fn read_round(&mut self) -> Result<(BatchGetCollector, MomentInput), RequestError> {
        // A later call can have keys of any group.
        let mut parts = self.parts();
        if self.has_more {
            let slots = self.slots();
            for (group, _) in self.keyspace.slots.sets().iter().filter(|(_, owned)| owned.is_subset(&slots)) {
                parts.entry(*group).or_default();
            }
        }
        let proof = self.reads.dispatch.positions.begin_read(parts.keys().copied());
        // The round is the result only if the batch ends with it, or accepts a weaker level.
        let needs_values = !self.has_more || self.consistency.fallback.is_some();
        let goal = if needs_values { RoundGoal::Whole(proof) } else { RoundGoal::Positions(proof) };
        let Round { values, proof } = self.round(parts, goal).await?;

        let is_part = self.has_more || values.may_omit_values();
        Ok((
            values,
            if is_part { MomentInput::ReadPart(proof.wholeness()) } else { MomentInput::Read(proof.wholeness()) },
        ))
    }

    fn wanted(&self) -> Wanted {
        self.reads.wanted(self.keyspace.id, self.slots(), CutScope::Settled)
    }

    async fn read_snapshot(&mut self, reader: Reader, wanted: Wanted) -> Result<BatchGetCollector, RequestError> {
        self.follow_splits();
        self.read_own(reader, wanted.slots).await
    }
}

impl Batch<'_> {
    /// Reads a later call of a whole batch. Its moment begins with the id of the keyspace, because the name can pass to
    /// another one.
    async fn continue_at(&mut self, moment: &[u8]) -> Result<(BatchGetCollector, Claim), RequestError> {
        let moment = moment.strip_prefix(&self.keyspace.id.0.to_be_bytes()).ok_or_else(other_history)?;
        match ReadMoment::decode(moment)? {
            ReadMoment::Cut { slots, snapshot } => {
                let reader = self.reads.resume(self.keyspace.id, &snapshot, self.until).await?;
                self.follow_splits();
                let is_pinned = |position: &usize| slots.contains(self.keyspace.slot_of(&self.keys[*position]));
                let (pinned, others) = self.positions.iter().copied().partition(is_pinned);
                self.positions = pinned;
                self.failed.push((others, silent_group()));
                Ok((self.read_own(reader, *slots).await.map_err(explain_lost_cut)?, Claim::Cut { repeats: 0 }))
            }
            ReadMoment::CutOfRange { .. } => {
                Err(RequestError::Invalid { reason: "the moment belongs to a scan; start the batch again".into() })
            }
            ReadMoment::Begin(applied) => {
                let goal = RoundGoal::Continued(WholeRead::continue_at_begin(applied));
                let Round { values, proof } = self.round(self.parts(), goal).await?;
                if proof.is_whole() {
                    return Ok((values, Claim::Whole { repeats: 0 }));
                }
                Ok((values, Claim::lowered_or(self.consistency.fallback.as_deref(), overtaken())?))
            }
        }
    }

    fn follow_splits(&mut self) {
        if let Some(newest) = self.reads.dispatch.table.view().map.keyspace(self.keyspace.id) {
            self.keyspace = newest.clone();
        }
    }

    /// Returns the positions that each group must serve.
    fn parts(&self) -> BTreeMap<GroupId, Vec<usize>> {
        by_group(&self.keyspace, &self.keys, &self.positions)
    }

    /// Returns the slots of the groups that have responded, and of those whose keys have not failed. The child of a
    /// split can have responded for its parent.
    fn slots(&self) -> SlotSet {
        let Some(groups) = &self.groups else { return SlotSet::ALL };
        let parts = self.parts();
        groups
            .iter()
            .chain(parts.keys())
            .fold(SlotSet::EMPTY, |slots, group| slots | self.keyspace.slots.set_of(*group))
    }

    /// Starts a response with the errors of earlier rounds.
    fn new_collector(&self) -> BatchGetCollector {
        let mut values = BatchGetCollector::new(self.keys.len());
        for (positions, error) in &self.failed {
            values.add(positions, Err(error.clone()));
        }
        values
    }

    /// Reads each group once.
    async fn round(&mut self, parts: BTreeMap<GroupId, Vec<usize>>, goal: RoundGoal) -> Result<Round, RequestError> {
        let (proof, reads_values, may_repeat) = match goal {
            RoundGoal::Values => (WholeRead::default(), true, false),
            RoundGoal::Whole(proof) => (proof, true, true),
            RoundGoal::Positions(proof) => (proof, false, true),
            RoundGoal::Continued(proof) => (proof, true, false),
        };
        let Self { reads: Reads { dispatch, .. }, keyspace, keys, consistency, until, .. } = &*self;
        let session = consistency.session.clone().map(Arc::new);
        let create_request = |newest: &Keyspace, group, positions: &[usize]| {
            let keys = positions.iter().filter(|_| reads_values).map(|position| keys[*position].clone());
            let operation = consistency.request(newest, group, Query::get(keys.collect()));
            let kind = RequestKind::of(&operation);
            let is_spare = positions.is_empty() && dispatch.table.view().is_down(group);
            let until = if is_spare { (*until).min(Instant::now() + DOWN_GROUP_WAIT) } else { *until };
            RoutedRequest {
                session: session.clone(),
                // A backup would not tell the newest position.
                may_be_local: reads_values && consistency.may_be_local(group),
                fallback: consistency.fallback.clone(),
                ..RoutedRequest::new(RequestPurpose::BatchGet, kind, keyspace.clone(), group, operation, until)
            }
        };

        // The collector puts the values back into the requested order.
        let mut round = Round { values: self.new_collector(), proof };
        let mut groups = Vec::new();
        let mut failed = Vec::new();
        let mut cut_off = None;
        let needs_time = Notify::new();
        let on_result = |positions: Vec<usize>, result: Result<Answered, RequestError>| {
            cut_off = cut_off.take().or_else(|| cut_off_error(dispatch, &result));
            match &result {
                Ok(Answered { receipt, .. }) => {
                    groups.push(receipt.group);
                    if receipt.last_transaction.is_some() {
                        dispatch.positions.learn(receipt);
                    }
                    round.proof.add(receipt);
                }
                Err(error) => failed.push((positions.clone(), error.clone())),
            }
            round.values.add(&positions, result.and_then(|answered| read_items(answered, positions.len())));
            let wholeness = round.proof.wholeness();
            if may_repeat && wholeness != Wholeness::Lowered && (self.has_more || wholeness != Wholeness::Whole) {
                needs_time.notify_one();
            }
        };

        // A silent group must not take the time that the others need for a further round or call.
        let give_up = async {
            needs_time.notified().await;
            sleep(until.saturating_duration_since(Instant::now()) * 3 / 4).await;
        };
        tokio::select! {
            biased;
            () = run_parts(dispatch, keyspace, keys, parts, self.trace, create_request, on_result) => {}
            () = give_up => {
                let silent = round.values.missing_positions();
                round.values.add(&silent, Err(silent_group()));
                failed.push((silent, silent_group()));
            }
        }

        for (positions, _) in &failed {
            self.positions.retain(|position| positions.binary_search(position).is_err());
        }
        self.failed.append(&mut failed);
        self.groups = Some(groups);
        cut_off.map_or(Ok(round), Err)
    }

    /// Reads the keys from the batch's own snapshot of these slots.
    async fn read_own(&self, mut reader: Reader, slots: SlotSet) -> Result<BatchGetCollector, RequestError> {
        let is_lost = |error: &RequestError| matches!(error, RequestError::SnapshotLost { .. });
        let mut values = self.read_at(reader.token.clone(), is_lost).await?;
        if !self.has_more && !values.may_omit_values() {
            reader.farewell = reader.farewell.or(Some(Farewell::Leave));
            return Ok(values);
        }

        reader.farewell = None;
        let moment = ReadMoment::Cut { slots: Box::new(slots), snapshot: reader.token.encode() };
        let response = values.response_mut();
        response.moment = [&self.keyspace.id.0.to_be_bytes()[..], &moment.encode()].concat().into();
        response.snapshot = reader.handle();
        Ok(values)
    }

    /// Reads the keys from a snapshot, whose map `keyspace` must know. An error that `ends_call` fails all keys.
    async fn read_at(
        &self,
        token: SnapshotToken,
        ends_call: fn(&RequestError) -> bool,
    ) -> Result<BatchGetCollector, RequestError> {
        let Self { reads: Reads { dispatch, .. }, keyspace, keys, positions, until, trace, .. } = self;
        let reads = reads_at(&token, RequestPurpose::BatchGet, keyspace, keys, positions, *until)?;
        drop(token);
        let send = |(positions, read): (Vec<usize>, _)| async move { (positions, dispatch.ask(read, *trace).await) };
        let mut in_flight: FuturesUnordered<_> = reads.into_iter().map(send).collect();

        let mut values = self.new_collector();
        while let Some((positions, result)) = in_flight.next().await {
            if let Some(error) = cut_off_error(dispatch, &result) {
                return Err(error);
            }
            match result {
                Err(error) if ends_call(&error) => return Err(error),
                result => values.add(&positions, result.and_then(|answered| read_items(answered, positions.len()))),
            }
        }
        Ok(values)
    }
}

/// The error of the keys whose group the batch has stopped waiting for.
fn silent_group() -> RequestError {
    let reason = "the group of this key did not respond in time for the rest of the batch; read the key again".into();
    RequestError::Unreachable { reason }
}
