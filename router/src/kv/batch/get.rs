//! Serves batches of gets. At `linearizable`, it repeats a batch or reads it from a cut until the result is whole.
//!
//! The keys of a group that has failed keep their error, and the later rounds omit that group.

use super::{by_group, cut_off_error, run_parts};
use crate::calls::read_map_version;
use crate::cuts::{Farewell, Reader, names_snapshot};
use crate::dispatch::RoutedRequest;
use crate::kv::snapshot_gets;
use crate::kv::whole::{Claim, Escalation, Reads, explain_lost_cut, overtaken};
use crate::replies::read_items;
use bytes::Bytes;
use fulcrum_api::wire::v1;
use fulcrum_cluster::Keyspace;
use fulcrum_cluster::key::validate_batch;
use fulcrum_routing::{ReadConsistency, RequestKind, RequestPurpose, other_history};
use fulcrum_server::batch_get::BatchGetCollector;
use fulcrum_types::{Answered, GroupId, Query, ReadMoment, RequestError, SlotSet, TraceContext, WholeRead};
use std::collections::BTreeMap;
use std::sync::Arc;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};

/// Serves `Kv.BatchGet`.
pub(crate) async fn get(
    reads: &Reads,
    request: v1::BatchGetRequest,
    until: Instant,
    trace: Option<TraceContext>,
) -> Result<v1::BatchGetResponse, RequestError> {
    let dispatch = &reads.dispatch;
    validate_batch(request.keys.len(), request.keys.iter().map(Bytes::len).sum())?;
    if names_snapshot(request.options.as_ref()) {
        let values = snapshot_gets::batch_get(dispatch, request, until, trace).await?;
        return Ok(finish(values, Claim::Whole { repeats: 0 }, Bytes::new()));
    }

    // The routing table must be at least as new as the map that the client's session has seen.
    dispatch.catch_up(read_map_version(request.options.as_ref()), until).await?;
    let v1::BatchGetRequest { keyspace, keys, options, has_more, moment } = request;
    let keyspace = dispatch.keyspace(&keyspace)?;
    let consistency = ReadConsistency::decode(&keyspace, options)?;
    let must_be_whole = reads.promises(&consistency);
    let positions = (0..keys.len()).collect();
    let mut batch = Batch { reads, keyspace, keys, consistency, has_more, positions, failed: Vec::new(), until, trace };

    if !moment.is_empty() && batch.consistency.wants_whole() {
        return Box::pin(batch.continue_at(&moment)).await;
    }
    if !must_be_whole {
        return Ok(batch.round(batch.parts(), None).await?.values.finish());
    }
    let result = batch.read_whole().await;
    reads.count(&batch.keyspace, result.as_ref().map(|(_, claim)| *claim));
    Ok(result?.0)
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
    until: Instant,
    trace: Option<TraceContext>,
}

/// The result of one read of each group.
struct Round {
    values: BatchGetCollector,
    proof: WholeRead,
    /// The groups that have responded.
    groups: Vec<GroupId>,
}

impl Batch<'_> {
    /// Reads the first call of a whole batch.
    async fn read_whole(&mut self) -> Result<(v1::BatchGetResponse, Claim), RequestError> {
        let mut escalation = Escalation::new(self.reads, self.keyspace.id, &self.consistency, self.until);
        let mut slots = SlotSet::ALL;
        loop {
            // A later call can have keys of any group, so each must say whether it has had transactions.
            let mut parts = self.parts();
            if self.has_more {
                for (group, _) in self.keyspace.slots.sets().iter().filter(|(_, owned)| owned.is_subset(&slots)) {
                    parts.entry(*group).or_default();
                }
            }
            let proof = self.reads.dispatch.positions.begin_read(parts.keys().copied());
            let Round { values, proof, groups } = self.round(parts, Some(proof)).await?;

            let is_part = self.has_more || values.may_omit_values();
            let claim = Claim::Whole { repeats: escalation.repeats };
            if proof.is_lowered() {
                return Ok((values.finish(), Claim::Torn));
            } else if !is_part && proof.is_whole() {
                return Ok((finish(values, claim, Bytes::new()), claim));
            }
            let needs_cut = is_part && proof.has_transactions();
            if is_part && proof.is_whole_part() && (!needs_cut || escalation.has_waited_enough()) {
                return Ok((finish(values, claim, self.encode(&proof.moment())), claim));
            }

            slots = self.slots_of(&groups);
            let cut = match Box::pin(escalation.next(slots, needs_cut)).await {
                Ok(cut) => cut,
                Err(error) => {
                    let claim = Claim::lowered_or(&self.consistency, error)?;
                    return Ok((finish(values, claim, Bytes::new()), claim));
                }
            };
            drop(values);
            self.follow_splits();
            if let Some(reader) = cut {
                let claim = Claim::Cut { repeats: escalation.repeats };
                if let Some(response) = escalation.unless_lost(Box::pin(self.read_cut(reader, slots, claim)).await)? {
                    return Ok((response, claim));
                }
            }
        }
    }

    /// Encodes a moment. It begins with the id of the keyspace, because the name can pass to another one.
    fn encode(&self, moment: &ReadMoment) -> Bytes {
        [&self.keyspace.id.0.to_be_bytes()[..], &moment.encode()].concat().into()
    }

    /// Reads a later call of a whole batch.
    async fn continue_at(&mut self, moment: &[u8]) -> Result<v1::BatchGetResponse, RequestError> {
        let moment = moment.strip_prefix(&self.keyspace.id.0.to_be_bytes()).ok_or_else(other_history)?;
        let mut proof = match ReadMoment::decode(moment)? {
            ReadMoment::Begin(applied) => WholeRead::begin(applied),
            ReadMoment::Cut { slots, snapshot } => {
                let reader = self.reads.resume(self.keyspace.id, &snapshot, self.until).await?;
                self.follow_splits();
                let is_pinned = |position: &usize| slots.contains(self.keyspace.slot_of(&self.keys[*position]));
                let (pinned, others) = self.positions.iter().copied().partition(is_pinned);
                self.positions = pinned;
                self.failed.push((others, silent_group()));
                return self.read_cut(reader, *slots, Claim::Cut { repeats: 0 }).await.map_err(explain_lost_cut);
            }
        };

        proof.continue_after_part();
        let Round { values, proof, .. } = self.round(self.parts(), Some(proof)).await?;
        let claim = if proof.is_whole_part() {
            Claim::Whole { repeats: 0 }
        } else {
            Claim::lowered_or(&self.consistency, overtaken())?
        };
        Ok(finish(values, claim, Bytes::new()))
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

    /// Returns the slots of these groups, and of those whose keys have not failed. The child of a split can have
    /// responded for its parent.
    fn slots_of(&self, groups: &[GroupId]) -> SlotSet {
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

    /// Reads each group once. `proof` is set if the result must be whole.
    async fn round(
        &mut self,
        parts: BTreeMap<GroupId, Vec<usize>>,
        proof: Option<WholeRead>,
    ) -> Result<Round, RequestError> {
        let Self { reads: Reads { dispatch, .. }, keyspace, keys, consistency, until, .. } = &*self;
        let session = consistency.session.clone().map(Arc::new);
        let create_request = |newest: &Keyspace, group, positions: &[usize]| {
            let keys = positions.iter().map(|position| keys[*position].clone());
            let operation = consistency.request(newest, group, Query::get(keys.collect()));
            let kind = RequestKind::of(&operation);
            RoutedRequest {
                session: session.clone(),
                may_be_local: consistency.may_be_local(group),
                fallback: consistency.fallback.clone(),
                ..RoutedRequest::new(RequestPurpose::BatchGet, kind, keyspace.clone(), group, operation, *until)
            }
        };

        // The collector puts the values back into the requested order.
        let may_repeat = proof.as_ref().is_some_and(|proof| !proof.is_continued());
        let mut round = Round { values: self.new_collector(), proof: proof.unwrap_or_default(), groups: Vec::new() };
        let mut failed = Vec::new();
        let mut keys_left = self.positions.len();
        let mut cut_off = None;
        let needs_time = Notify::new();
        let on_result = |positions: Vec<usize>, result: Result<Answered, RequestError>| {
            cut_off = cut_off.take().or_else(|| cut_off_error(dispatch, &result));
            match &result {
                Ok(Answered { receipt, .. }) => {
                    round.proof.add(receipt);
                    round.groups.push(receipt.group);
                    if receipt.last_transaction.is_some() {
                        dispatch.positions.learn(receipt);
                    }
                }
                Err(error) => failed.push((positions.clone(), error.clone())),
            }
            round.values.add(&positions, result.and_then(|answered| read_items(answered, positions.len())));
            keys_left -= positions.len();
            let has_more_work = self.has_more && (keys_left == 0 || round.proof.has_transactions());
            if may_repeat && !round.proof.is_lowered() && (has_more_work || !round.proof.is_whole_part()) {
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
        cut_off.map_or(Ok(round), Err)
    }

    /// Reads the keys from a cut of these slots. The map of `keyspace` must be at least as new as that of the cut.
    async fn read_cut(
        &self,
        mut reader: Reader,
        slots: SlotSet,
        claim: Claim,
    ) -> Result<v1::BatchGetResponse, RequestError> {
        let dispatch = &self.reads.dispatch;
        let parts = snapshot_gets::plan(
            &reader.token,
            RequestPurpose::BatchGet,
            &self.keyspace,
            &self.keys,
            &self.positions,
            self.until,
        )?;
        let mut values = self.new_collector();
        let is_lost = |error: &RequestError| matches!(error, RequestError::SnapshotLost { .. });
        snapshot_gets::collect(dispatch, parts, &mut values, is_lost, self.trace).await?;

        if !self.has_more && !values.may_omit_values() {
            reader.farewell = reader.farewell.or(Some(Farewell::Leave));
            return Ok(finish(values, claim, Bytes::new()));
        }
        reader.farewell = None;
        let moment = ReadMoment::Cut { slots: Box::new(slots), snapshot: reader.token.encode() };
        Ok(finish(values, claim, self.encode(&moment)))
    }
}

fn finish(mut values: BatchGetCollector, claim: Claim, moment: Bytes) -> v1::BatchGetResponse {
    let response = values.response_mut();
    claim.apply(&mut response.receipts);
    response.moment = moment;
    values.finish()
}

/// The error of the keys whose group the batch has stopped waiting for.
fn silent_group() -> RequestError {
    let reason = "the group of this key did not respond in time for the rest of the batch; read the key again".into();
    RequestError::Unreachable { reason }
}
