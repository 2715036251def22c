//! One whole read of a simulated router. It executes the effects of [`MomentSearch`], each until all groups have
//! responded.

use super::{FinishedRead, Values, endpoint_of};
use crate::environment::time::{MS, Time};
use crate::run::situations::Situation;
use crate::world::World;
use crate::world::group_calls::Owner;
use bytes::Bytes;
use fulcrum_checker::TransactionKey;
use fulcrum_cluster::ClusterMap;
use fulcrum_two_phase::cut::{CutAttempt, CutRequests};
use fulcrum_two_phase::moment::{Moment, MomentEffect, MomentGoal, MomentInput, MomentSearch, Pinning};
use fulcrum_types::{
    Answer, Answered, ClusterVersion, CutAnswer, CutId, CutOperation, CutPause, CutPin, CutRetention, CutScope,
    CutStep, Direction, GroupCut, KeyRange, Level, Mono, Operation, Participant, Query, ReadRequest, RequestError,
    ScanQuery, SlotSet, SnapshotToken, StalenessBasis, WholeRead,
};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// How long a router waits for a group.
const READ_WITHIN: Time = 600 * MS;
/// How long it searches for a moment.
const SEARCH_WITHIN: Time = 1_500 * MS;
/// The longest pause of its cuts.
const PAUSE: Duration = Duration::from_millis(400);

pub(super) struct PendingRead {
    began: Time,
    map: Arc<ClusterMap>,
    search: MomentSearch,
    /// Whether the result has several parts, so that no round can be the result.
    is_long: bool,
    scope: CutScope,
    parts: BTreeMap<Participant, Part>,
    stage: Stage,
    /// The number of requests in flight.
    in_flight: usize,
    /// The next query to each group that is being read.
    unread: BTreeMap<Participant, Query>,
    values: Values,
    /// The latest pins or cut, and the readers of all.
    token: SnapshotToken,
    readers: Vec<CutId>,
}

/// What the read wants from one group.
struct Part {
    query: Query,
    /// The keys of the workload that the group owns.
    keys: Vec<Bytes>,
}

/// The effect in progress, with its result so far.
enum Stage {
    Reading(WholeRead),
    Pinning(WholeRead, Option<MomentInput>),
    Cutting(Box<CutAttempt>, MomentInput),
    ReadingSnapshot,
    Releasing,
}

impl PendingRead {
    fn slots_of(&self, at: Participant) -> SlotSet {
        self.map.keyspaces()[&at.keyspace].slots.set_of(at.group)
    }

    /// Returns the request for the next page of a group.
    fn request(&self, at: Participant) -> Operation {
        let query = self.unread[&at].clone();
        let slots = matches!(query, Query::Scan(_)).then(|| self.slots_of(at));
        if matches!(self.stage, Stage::ReadingSnapshot) {
            return Operation::Cut(self.token.read(at.group, slots, query).expect("the snapshot has each group"));
        }
        Operation::Read(ReadRequest { slots: slots.map(Box::new), ..ReadRequest::new(Level::Linearizable, query) })
    }

    /// Stores the keys that a response covers. Returns whether a further page follows.
    fn store(&mut self, at: Participant, answer: Answer) -> Result<bool, String> {
        let named = |key: &Bytes| TransactionKey { keyspace: at.keyspace, key: key.clone() };
        match (self.unread.get_mut(&at), answer) {
            (Some(Query::Get { keys, .. }), Answer::Values(values)) => {
                self.values.extend(keys.iter().map(named).zip(values));
                Ok(false)
            }
            (Some(Query::Scan(scan)), Answer::Rows { rows, next }) => {
                let covered = scan.range.covered(scan.direction, next.as_ref());
                let keys = self.parts[&at].keys.iter().filter(|key| covered.contains(key));
                self.values.extend(keys.map(|key| (named(key), None)));
                self.values.extend(rows.into_iter().map(|(key, row)| (named(&key), Some(row))));
                let Some(next) = next else { return Ok(false) };
                scan.range = scan.range.rest(scan.direction, next);
                Ok(true)
            }
            (query, answer) => Err(format!("unexpected response to {query:?}: {answer:?}")),
        }
    }

    fn add_pin(&mut self, at: Participant, answer: Result<CutAnswer, RequestError>) {
        let mapped_slots = self.slots_of(at).len();
        let Stage::Pinning(proof, failure) = &mut self.stage else { return };
        match answer {
            Ok(CutAnswer::Pinned(pinned)) if !pinned.has_split(mapped_slots) => {
                proof.add_pin(at.group, &pinned);
                self.token.groups.insert(at.group, GroupCut { position: pinned.position, committed: Vec::new() });
            }
            Ok(CutAnswer::Resting(_)) => *failure = Some(MomentInput::Crowded),
            _ => *failure = Some(MomentInput::NotPinned),
        }
    }

    /// Returns the next steps of the cut. This router gives up a cut that meets a split.
    fn continue_cut(&mut self, at: Participant, answer: Result<CutAnswer, RequestError>) -> CutRequests {
        let Stage::Cutting(attempt, result) = &mut self.stage else { return Vec::new() };
        let progress = attempt.answered(at, answer);
        if attempt.is_paused()
            && attempt.has_split(|at| self.map.keyspaces()[&at.keyspace].slots.set_of(at.group).len())
        {
            return attempt.abandon();
        }
        if let Some(Ok(cut)) = progress.ended {
            self.token = cut.token(self.token.id, self.map.version());
            *result = MomentInput::Cut;
        }
        progress.requests
    }

    /// The result of the stage that has ended.
    fn result(&self) -> Option<MomentInput> {
        Some(match &self.stage {
            Stage::Reading(proof) if self.is_long => MomentInput::ReadPart(proof.wholeness()),
            Stage::Reading(proof) => MomentInput::Read(proof.wholeness()),
            Stage::Pinning(proof, failure) => failure.unwrap_or(MomentInput::Pinned(proof.wholeness())),
            Stage::Cutting(_, result) => *result,
            Stage::ReadingSnapshot => MomentInput::SnapshotRead,
            Stage::Releasing => return None,
        })
    }
}

impl World {
    /// Begins a batch or a scan. It covers all groups of the router's map, or some of them.
    pub(crate) fn wake_whole_reader(&mut self, number: usize) {
        if !self.has_load {
            return;
        }
        let map = self.map_at(endpoint_of(number));
        let workload = &self.transactions.workload;
        let items = Vec::from_iter(workload.lists.iter().chain(&workload.accounts).map(|item| &item.key));
        let rng = &mut self.whole_reads.rng;
        let mut groups = Vec::from_iter(map.keyspaces().keys().flat_map(|keyspace| map.participants_of(*keyspace)));
        if rng.percent(40) {
            rng.shuffle(&mut groups);
            groups.truncate(rng.range(1, 2) as usize);
        }

        let is_scan = rng.percent(50);
        let start = if rng.percent(25) && !items.is_empty() { rng.one_of(&items).key.clone() } else { Bytes::new() };
        let scan = ScanQuery::new(KeyRange::new(start, ""), rng.one_of(&[1, 2, 100]), 100_000);
        let scan = ScanQuery { direction: Direction::reverse_if(rng.percent(50)), ..scan };
        let part = |at: Participant| {
            let owned = items.iter().filter(|key| map.group_of(key.keyspace, &key.key) == Some(at.group));
            let keys = Vec::from_iter(owned.map(|key| key.key.clone()));
            (at, Part { query: if is_scan { Query::Scan(scan.clone()) } else { Query::get(keys.clone()) }, keys })
        };
        let parts = groups.into_iter().map(part).collect();

        let (pinning, scope) = match map.cluster_version {
            ClusterVersion::SECOND => (Pinning::AtPrimaries, CutScope::ALL),
            _ if is_scan => (Pinning::Replicated, CutScope::around(&scan.range)),
            _ => (Pinning::Replicated, CutScope::Settled),
        };
        let goal = if rng.percent(20) { MomentGoal::Snapshot } else { MomentGoal::Read };
        let (search, effect) = MomentSearch::begin(Mono(self.now), goal, pinning, Mono(self.now + SEARCH_WITHIN));
        let read = PendingRead {
            began: self.now,
            map,
            search,
            is_long: rng.percent(40),
            scope,
            parts,
            stage: Stage::Releasing,
            in_flight: 0,
            unread: BTreeMap::new(),
            values: Values::new(),
            token: SnapshotToken::default(),
            readers: Vec::new(),
        };
        self.execute(number, read, effect);
    }

    fn execute(&mut self, number: usize, mut read: PendingRead, effect: MomentEffect) {
        let groups = Vec::from_iter(read.parts.keys().copied());
        let proof = WholeRead::begin(self.whole_reads.routers[number].known.clone());
        let to_all = |step: CutStep| Vec::from_iter(groups.iter().map(|at| (*at, CutOperation::Step(step.clone()))));
        if matches!(effect, MomentEffect::Pin { .. } | MomentEffect::AwaitCut { .. }) {
            read.token = SnapshotToken { id: self.cuts.new_id(), ..SnapshotToken::default() };
            read.readers.push(read.token.id);
        }

        let (reader, retention) = (read.token.id, CutRetention::WholeReads);
        let steps;
        (read.stage, steps) = match effect {
            MomentEffect::Read => return self.read_parts(number, read, Stage::Reading(proof)),
            MomentEffect::ReadSnapshot => return self.read_parts(number, read, Stage::ReadingSnapshot),
            MomentEffect::Pin { .. } => {
                let pin = CutPin { reader, retention, scope: read.scope.clone() };
                (Stage::Pinning(proof, None), to_all(CutStep::Pin(Box::new(pin))))
            }
            MomentEffect::AwaitCut { .. } => {
                let pause =
                    CutPause { id: reader, duration: PAUSE, readers: vec![reader], is_limited: true, retention };
                let (attempt, steps) = CutAttempt::for_scope(pause, read.scope.clone(), groups.iter().copied());
                (Stage::Cutting(Box::new(attempt), MomentInput::NoCut), steps)
            }
            MomentEffect::Finish(_) | MomentEffect::GiveUp => {
                self.record_result(&mut read, effect);
                let release = CutStep::Release { readers: std::mem::take(&mut read.readers) };
                (Stage::Releasing, if read.token.id.0 == 0 { Vec::new() } else { to_all(release) })
            }
        };
        self.send_steps(number, &mut read, steps);
        self.await_responses(number, read);
    }

    fn read_parts(&mut self, number: usize, mut read: PendingRead, stage: Stage) {
        read.stage = stage;
        read.values.clear();
        read.unread = read.parts.iter().map(|(at, part)| (*at, part.query.clone())).collect();
        for at in read.parts.keys() {
            self.call_group(Owner::WholeRead(number), *at, read.request(*at), READ_WITHIN);
        }
        read.in_flight = read.parts.len();
        self.await_responses(number, read);
    }

    fn send_steps(&mut self, number: usize, read: &mut PendingRead, steps: CutRequests) {
        read.in_flight += steps.len();
        for (at, step) in steps {
            self.call_group(Owner::WholeRead(number), at, Operation::Cut(step), READ_WITHIN);
        }
    }

    /// Keeps the read until its requests have ended, and then continues the search.
    fn await_responses(&mut self, number: usize, mut read: PendingRead) {
        if read.in_flight > 0 {
            self.whole_reads.routers[number].read = Some(read);
            return;
        }
        let Some(input) = read.result() else { return self.schedule_whole_read(number) };
        let effect = read.search.step(Mono(self.now), input);
        if !matches!(effect, MomentEffect::Finish(_) | MomentEffect::ReadSnapshot) {
            self.record.count(Situation::ReadNotWhole);
        }
        self.execute(number, read, effect);
    }

    /// The keys of a group that has failed are missing from the result.
    pub(crate) fn on_whole_response(&mut self, number: usize, at: Participant, result: Result<Answered, RequestError>) {
        let router = &mut self.whole_reads.routers[number];
        let Some(mut read) = router.read.take() else { return };
        read.in_flight -= 1;

        match (&mut read.stage, result) {
            (Stage::Reading(_) | Stage::ReadingSnapshot, Ok(Answered { answer, receipt })) => {
                if let Stage::Reading(proof) = &mut read.stage {
                    router.learn(&receipt);
                    proof.add(&receipt);
                }
                if receipt.basis == StalenessBasis::ReadLease {
                    self.record.count(Situation::WholeReadAtBackup);
                }
                match read.store(at, answer) {
                    Ok(false) => {}
                    Ok(true) => {
                        read.in_flight += 1;
                        self.call_group(Owner::WholeRead(number), at, read.request(at), READ_WITHIN);
                    }
                    Err(reason) => return self.fail("whole reads", reason),
                }
            }
            (Stage::Reading(_) | Stage::ReadingSnapshot | Stage::Releasing, _) => {}
            (Stage::Pinning(..), result) => {
                let answer = cut_answer(result);
                if let Ok(CutAnswer::Pinned(pinned)) = &answer {
                    router.known.insert(at.group, pinned.position);
                }
                read.add_pin(at, answer);
            }
            (Stage::Cutting(..), result) => {
                let steps = read.continue_cut(at, cut_answer(result));
                self.send_steps(number, &mut read, steps);
            }
        }
        self.await_responses(number, read);
    }

    fn record_result(&mut self, read: &mut PendingRead, end: MomentEffect) {
        let situation = match end {
            _ if read.values.is_empty() => return,
            MomentEffect::Finish(Moment::Round { .. }) => Situation::WholeRead,
            MomentEffect::Finish(Moment::Snapshot { has_paused: false, .. }) => Situation::WholeReadAtPins,
            MomentEffect::Finish(Moment::Snapshot { has_paused: true, .. }) => Situation::WholeReadAtCut,
            _ => return,
        };
        self.record.count(situation);
        let values = std::mem::take(&mut read.values);
        self.whole_reads.results.push(FinishedRead { began: read.began, ended: self.now, values });
    }
}

fn cut_answer(result: Result<Answered, RequestError>) -> Result<CutAnswer, RequestError> {
    match result?.answer {
        Answer::Cut(answer) => Ok(answer),
        other => panic!("unexpected response to a step of a cut: {other:?}"),
    }
}
