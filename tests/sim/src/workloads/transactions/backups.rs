//! Simulated backups that run concurrently with transactions and faults. The production core creates the cuts. Any
//! replica with a pinned snapshot serves the pages of a cut.
//!
//! A *competing* cut simulates one that another backup process has abandoned. The steps of both cuts reach the groups
//! in any order.

mod checks;

pub(super) use checks::{as_reads, check_cuts};

use super::TransactionEvent;
use crate::plan::features::Feature;
use crate::plan::zones::WARM_UP;
use crate::run::situations::Situation;
use crate::world::group_calls::{BACKUP_CLIENT, Owner};
use fulcrum_checker::TransactionKey;

use crate::environment::rng::Rng;
use crate::environment::time::{MS, SEC, Time};
use crate::plan::Plan;
use crate::world::World;
use bytes::Bytes;
use fulcrum_cluster::ClusterMap;
use fulcrum_two_phase::cut::{CutAttempt, CutRequests, SettleError, Verdicts};
use fulcrum_types::{
    Answer, Answered, Cut, CutAnswer, CutId, CutOperation, CutPage, CutStep, Operation, Participant, RequestError,
    VersionedValue,
};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// How long to wait for a group to answer a [`CutOperation`], such as a pause or a read of the pinned snapshot.
const STEP_WITHIN: Time = 1_200 * MS;
/// Number of retries of a read before the cut is abandoned.
const RETRIES_MAX: u32 = 5;
/// Maximum size of a page. It is small, because the simulation has few keys but needs several pages.
const PAGE_BYTES: u32 = 12;
/// The ids of competing cuts lie above this one.
const FIRST_COMPETING_CUT: u64 = 1_000_000;
/// Attempt number for steps whose response is ignored. Real attempts start at 1.
const UNAWAITED: u64 = 0;

/// The backups of a run.
pub struct Backups {
    rng: Rng,
    /// Number of the current call. Responses to earlier calls are ignored.
    attempt: u64,
    last_cut: u64,
    /// The id of the last competing cut, if its `End` step has not been sent yet.
    competing: Option<CutId>,
    in_flight: Option<InProgressBackup>,
    /// The newest map whose groups the current cut has considered.
    map: Arc<ClusterMap>,
    /// The cuts that were read completely.
    pub read: Vec<ReadCut>,
}

struct InProgressBackup {
    began: Time,
    phase: Phase,
}

enum Phase {
    Cutting(CutAttempt),
    Reading(Box<CutReadState>),
}

struct CutReadState {
    cut: Cut,
    made: Time,
    /// The groups that are not fully read yet, each with the next key to read.
    unread: BTreeMap<Participant, Bytes>,
    request: (Participant, CutOperation),
    retries: u32,
    /// The page just read and its group. The page is kept here while the decisions for its intents are looked up.
    page: Option<(Participant, CutPage)>,
    look_ups: CutRequests,
    verdicts: Verdicts,
    found: BTreeMap<TransactionKey, VersionedValue>,
}

/// A cut that was read completely.
pub struct ReadCut {
    /// When the first group received the request to pause.
    pub began: Time,
    /// When the cut was complete.
    pub made: Time,
    /// The groups in the cut. In runs with splits, a cut has all keys, and these are the first groups.
    pub groups: BTreeSet<Participant>,
    /// All values in the cut.
    pub found: BTreeMap<TransactionKey, VersionedValue>,
}

impl Backups {
    pub(super) fn new(plan: &Plan) -> Self {
        Self {
            rng: Rng::new(plan.seed ^ 0x00ba_c4b5),
            attempt: 0,
            last_cut: 0,
            map: plan.map.clone(),
            competing: None,
            in_flight: None,
            read: Vec::new(),
        }
    }

    /// Returns whether a backup is in progress.
    #[must_use]
    pub fn is_busy(&self) -> bool {
        self.in_flight.is_some()
    }
}

impl World {
    pub(super) fn schedule_backup(&mut self) {
        let pause = self.transactions.backups.rng.range(50 * MS, 500 * MS) + 4 * self.plan.travel();
        self.schedule_transaction_event(self.now + pause, TransactionEvent::Backup);
    }

    pub(super) fn begin_backup(&mut self) {
        if !self.has_load || self.transactions.backups.is_busy() {
            return;
        }
        let map = self.map_at(BACKUP_CLIENT);
        let mut groups: Vec<Participant> = map.transactional_groups().collect();
        let backups = &mut self.transactions.backups;
        backups.map = map;
        if self.plan.has(Feature::PartialCuts) {
            let kept = backups.rng.one_of(&groups);
            groups.retain(|group| *group == kept || backups.rng.percent(50));
        }
        backups.last_cut += 1;
        let drawn = backups.rng.one_of(&[30, 100, 400, 1_500]) * MS + self.plan.travel();
        // A router pauses the groups for at most 2 s.
        let pause = Duration::from_nanos(if self.plan.has_only_distance() { 2 * SEC } else { drawn });
        let id = CutId(backups.last_cut);
        self.restart_competing_cut(id, pause, &groups);
        let (attempt, requests) = CutAttempt::new(id, pause, groups);
        self.record.event(self.now, &[id.0], || format!("{id} starts with a pause of {pause:?}"));
        let began = self.now;
        let phase = Phase::Cutting(attempt);
        self.transactions.backups.in_flight = Some(InProgressBackup { began, phase });
        self.transactions.backups.attempt += 1;
        self.send_cut_requests(requests);
    }

    /// Ends the previous competing cut. In half of the cases, starts one that competes with the cut `id`.
    fn restart_competing_cut(&mut self, id: CutId, pause: Duration, groups: &[Participant]) {
        let backups = &mut self.transactions.backups;
        let mut steps: Vec<CutStep> = backups.competing.take().map(|id| CutStep::End { id }).into_iter().collect();
        if self.plan.has(Feature::CompetingCuts) && backups.rng.below(2) == 0 {
            let id = CutId(FIRST_COMPETING_CUT + id.0);
            steps.extend([CutStep::Pause { id, pause }, CutStep::Resume { id }]);
            backups.competing = Some(id);
            self.record.count(Situation::CompetingCut);
        }
        for step in steps {
            let request = |at: &Participant| (*at, CutOperation::Step(step));
            self.send_cut_requests_as(UNAWAITED, groups.iter().map(request).collect());
        }
    }

    fn send_cut_requests(&mut self, requests: CutRequests) {
        self.send_cut_requests_as(self.transactions.backups.attempt, requests);
    }

    fn send_cut_requests_as(&mut self, attempt: u64, requests: CutRequests) {
        for (at, cut) in requests {
            self.call_group(Owner::Backup(attempt), at, Operation::Cut(cut), STEP_WITHIN);
        }
    }

    fn release_cut(&mut self, cut: Cut) {
        let end = CutOperation::Step(CutStep::End { id: cut.id });
        self.send_cut_requests(cut.points.into_keys().map(|at| (at, end.clone())).collect());
        self.end_backup();
    }

    pub(crate) fn on_cut_response(&mut self, attempt: u64, at: Participant, result: Result<Answered, RequestError>) {
        let backups = &mut self.transactions.backups;
        if attempt != backups.attempt {
            return;
        }
        let Some(InProgressBackup { began, phase }) = backups.in_flight.take() else {
            return;
        };
        let answer = result.and_then(|answered| match answered.answer {
            Answer::Cut(answer) => Ok(answer),
            other => Err(RequestError::Invalid { reason: format!("unexpected response to a cut: {other:?}") }),
        });
        match phase {
            Phase::Cutting(attempt) => self.continue_cut(began, attempt, at, answer),
            Phase::Reading(reading) => self.continue_cut_read(began, reading, answer),
        }
    }

    fn continue_cut(
        &mut self,
        began: Time,
        mut attempt: CutAttempt,
        at: Participant,
        answer: Result<CutAnswer, RequestError>,
    ) {
        let mut progress = attempt.answered(at, answer);
        if attempt.is_paused()
            && !progress.requests.is_empty()
            && let Some(pauses) = self.add_children(&mut attempt)
        {
            progress.requests = pauses;
        }
        match progress.ended {
            None => {
                let phase = Phase::Cutting(attempt);
                self.transactions.backups.in_flight = Some(InProgressBackup { began, phase });
                self.send_cut_requests(progress.requests);
            }
            Some(Err(why)) => {
                self.record.event(self.now, &[], || format!("the cut failed: {why}"));
                self.record.count(Situation::CutFailed);
                if self.plan.splits.is_none() && began > WARM_UP {
                    self.fail_if_only_distance(|| format!("the cut failed: {why}"));
                }
                self.send_cut_requests(progress.requests);
                self.end_backup();
            }
            Some(Ok(cut)) => {
                let id = cut.id;
                self.record.event(self.now, &[id.0], || format!("{id} is complete"));
                let unread = cut.points.keys().map(|at| (*at, Bytes::new())).collect();
                let reading = Box::new(CutReadState {
                    made: self.now,
                    unread,
                    request: (at, CutOperation::Step(CutStep::Keep { id })),
                    retries: 0,
                    page: None,
                    look_ups: CutRequests::new(),
                    verdicts: Verdicts::default(),
                    found: BTreeMap::new(),
                    cut,
                });
                self.continue_reading(began, reading);
            }
        }
    }

    /// Reads the stored map while all groups are paused, like a router. Returns the pauses of its further children.
    fn add_children(&mut self, attempt: &mut CutAttempt) -> Option<CutRequests> {
        self.plan.splits.as_ref()?;
        let known = std::mem::replace(&mut self.transactions.backups.map, self.plan.map.clone());
        let is_new = |at: &Participant| !known.groups().contains_key(&at.group);
        let children: Vec<_> = self.plan.map.transactional_groups().filter(is_new).collect();
        if children.is_empty() {
            return None;
        }
        self.record.count(Situation::CutAddedChild);
        Some(attempt.add(children))
    }

    fn continue_cut_read(
        &mut self,
        began: Time,
        mut reading: Box<CutReadState>,
        answer: Result<CutAnswer, RequestError>,
    ) {
        let at = reading.request.0;
        match (answer, &reading.request.1) {
            (Ok(CutAnswer::Page(mut page)), _) => {
                let map = &self.transactions.backups.map;
                if self.plan.splits.is_some() {
                    page.rows.retain(|(key, _)| map.keyspaces()[&at.keyspace].group_of(key) == at.group);
                }
                let may_lack = || {
                    let is_outdated = map.version() < self.plan.map.version();
                    is_outdated || reading.cut.points.len() < self.plan.groups.len()
                };
                match reading.verdicts.missing(&reading.cut, &page, 2) {
                    Ok(requests) => reading.look_ups = requests,
                    // The cut omits the transaction's home group, which had no primary or is new. No
                    // other group can tell whether the cut contains the transaction, so the backup fails.
                    Err(SettleError::Outside { .. }) if may_lack() => {
                        self.record.count(Situation::CutWithoutHomeGroup);
                        return self.release_cut(reading.cut);
                    }
                    Err(why) => return self.fail("backup", why.to_string()),
                }
                reading.page = Some((at, page));
            }
            (Ok(CutAnswer::Verdicts(verdicts)), CutOperation::LookUp { transactions, .. }) => {
                reading.verdicts.learn(transactions, &verdicts);
                self.record.count(Situation::CutWithIntent);
            }
            (Ok(CutAnswer::Done), _) => {}
            (Ok(other), request) => {
                return self.fail("backup", format!("unexpected response to {request:?}: {other:?}"));
            }
            (Err(error), _) if reading.retries >= RETRIES_MAX => {
                self.record.event(self.now, &[], || format!("the cut is abandoned: {error}"));
                self.record.count(Situation::CutAbandoned);
                return self.release_cut(reading.cut);
            }
            (Err(_), _) => {
                reading.retries += 1;
                let request = reading.request.clone();
                return self.send_read_request(began, reading, request);
            }
        }
        reading.retries = 0;
        self.continue_reading(began, reading);
    }

    /// Sends the next request needed to read a cut: a decision lookup for an intent on the current page, or a read of
    /// the next page or group.
    fn continue_reading(&mut self, began: Time, mut reading: Box<CutReadState>) {
        if let Some(look_up) = reading.look_ups.pop() {
            return self.send_read_request(began, reading, look_up);
        }
        if let Some((at, mut page)) = reading.page.take() {
            let next = page.next.take();
            let rows = match reading.verdicts.settle(page) {
                Ok(rows) => rows,
                Err(why) => {
                    self.record.event(self.now, &[], || format!("the cut is unusable: {why}"));
                    self.record.count(Situation::CutWithUndeterminedTransaction);
                    return self.release_cut(reading.cut);
                }
            };
            let named = rows.into_iter().map(|(key, value)| (TransactionKey { keyspace: at.keyspace, key }, value));
            reading.found.extend(named);
            match next {
                Some(next) => reading.unread.insert(at, next),
                None => reading.unread.remove(&at),
            };
        }
        let unread = reading.unread.iter().next().map(|(at, start)| (*at, start.clone()));
        if let Some((at, start)) = unread {
            let read = CutOperation::Read {
                id: reading.cut.id,
                at: reading.cut.points[&at].position,
                start,
                max_bytes: PAGE_BYTES,
            };
            return self.send_read_request(began, reading, (at, read));
        }
        self.complete_cut_read(began, *reading);
    }

    /// Keeps a cut whose pages are all read, unless it is a partial cut of a run with splits.
    fn complete_cut_read(&mut self, began: Time, reading: CutReadState) {
        let is_whole =
            self.transactions.backups.map.transactional_groups().all(|at| reading.cut.points.contains_key(&at));
        if self.plan.splits.is_some() && !is_whole {
            return self.release_cut(reading.cut);
        }
        self.record.event(self.now, &[reading.found.len() as u64], || {
            format!("{} is read: {:?}", reading.cut.id, reading.found)
        });
        self.record.count(Situation::CutRead);
        let CutReadState { cut, made, found, .. } = reading;
        let first = self.plan.first_groups().iter();
        let mut groups: BTreeSet<_> = first.map(|plan| Participant::new(plan.keyspace, plan.group)).collect();
        if self.plan.splits.is_none() && cut.points.len() < groups.len() {
            self.record.count(Situation::PartialCutRead);
            groups.retain(|at| cut.points.contains_key(at));
        }
        self.transactions.backups.read.push(ReadCut { began, made, groups, found });
        self.release_cut(cut);
    }

    fn send_read_request(&mut self, began: Time, mut reading: Box<CutReadState>, request: (Participant, CutOperation)) {
        reading.request = request.clone();
        let phase = Phase::Reading(reading);
        self.transactions.backups.in_flight = Some(InProgressBackup { began, phase });
        self.transactions.backups.attempt += 1;
        self.send_cut_requests(vec![request]);
    }

    fn end_backup(&mut self) {
        self.transactions.backups.attempt += 1;
        self.transactions.backups.in_flight = None;
        self.schedule_backup();
    }
}
