//! Simulated routers that make cuts for backups and snapshots, while clients work and faults occur.
//!
//! **Real code:** the core that makes a cut, its tokens, the choice of a replica, and the nodes. **Simulated:** the
//! routers' schedules, and the `readers`. The cuts of different routers overlap.
//!
//! A *competing* cut simulates one that another router has abandoned. Its steps reach the groups in any order.

mod checks;
mod readers;

use crate::environment::network::Endpoint;
use crate::environment::rng::Rng;
use crate::environment::time::{MS, SEC, Time};
use crate::plan::Plan;
use crate::plan::features::Feature;
use crate::plan::zones::WARM_UP;
use crate::run::situations::Situation;
use crate::world::group_calls::Owner;
use crate::world::{SimulationEvent, World};
use fulcrum_checker::snapshots::Snapshot;
use fulcrum_cluster::ClusterMap;
use fulcrum_two_phase::cut::{CutAttempt, CutError, CutRequests};
use fulcrum_types::{
    Answer, Answered, CutAnswer, CutId, CutOperation, CutPause, CutRetention, CutStep, KeyspaceId, Operation,
    Participant, RequestError,
};
use readers::Readers;
use std::sync::Arc;
use std::time::Duration;

/// How long a router waits for a group.
const STEP_WITHIN: Time = 1_200 * MS;
/// Attempt number for steps whose response is ignored. Real attempts start at 1.
const UNAWAITED: u64 = 0;

/// Returns the endpoint of a router that makes cuts. No other client has its number.
pub(crate) fn endpoint_of(router: usize) -> Endpoint {
    Endpoint::Client(9_000 + router as u64)
}

/// The backups and snapshots of a run.
pub(crate) struct Cuts {
    routers: Vec<Router>,
    last_id: u64,
    /// What the readers of each cut have seen.
    seen: Vec<Snapshot>,
}

/// A router, which works on one cut at a time.
struct Router {
    /// Whether its cuts serve snapshots instead of backups.
    takes_snapshots: bool,
    rng: Rng,
    /// Number of the current call. Responses to earlier calls are ignored.
    attempt: u64,
    /// The last competing cut and its groups, if it has not ended yet.
    competing: Option<(CutId, Vec<Participant>)>,
    phase: Option<Phase>,
}

enum Phase {
    Cutting(Box<PendingCut>),
    Reading(Box<Readers>),
}

struct PendingCut {
    began: Time,
    attempt: CutAttempt,
    readers: Vec<CutId>,
    keyspaces: Vec<KeyspaceId>,
    /// The newest map whose groups the attempt has considered.
    map: Arc<ClusterMap>,
}

impl Cuts {
    pub(crate) fn new(plan: &Plan) -> Self {
        let mut routers = Vec::new();
        for (feature, count) in [(Feature::Backups, 1), (Feature::Snapshots, 2)] {
            if !plan.has(feature) {
                continue;
            }
            let mut rng = feature.rng(plan.seed);
            let takes_snapshots = feature == Feature::Snapshots;
            let router = |_| Router { takes_snapshots, rng: rng.fork(), attempt: 0, competing: None, phase: None };
            routers.extend((0..count).map(router));
        }
        Self { routers, last_id: 0, seen: Vec::new() }
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.routers.iter().all(|router| router.phase.is_none())
    }

    pub(crate) fn new_id(&mut self) -> CutId {
        self.last_id += 1;
        CutId(self.last_id)
    }
}

fn groups_of(map: &ClusterMap, keyspaces: &[KeyspaceId]) -> Vec<Participant> {
    keyspaces.iter().flat_map(|keyspace| map.participants_of(*keyspace)).collect()
}

impl World {
    pub(crate) fn begin_cuts(&mut self) {
        for number in 0..self.cuts.routers.len() {
            self.schedule_cut(number);
        }
    }

    fn schedule_cut(&mut self, number: usize) {
        let router = &mut self.cuts.routers[number];
        router.attempt += 1;
        let pause = router.rng.range(50 * MS, 500 * MS) + 4 * self.plan.travel();
        self.queue.at(self.now + pause, SimulationEvent::Cut(number));
    }

    /// Continues a router after a pause between two cuts or two reads.
    pub(crate) fn wake_cut_router(&mut self, number: usize) {
        match self.cuts.routers[number].phase.take() {
            Some(Phase::Reading(readers)) => self.send_cut_read(number, readers),
            _ if self.has_load => self.begin_cut(number),
            _ => {}
        }
    }

    fn begin_cut(&mut self, number: usize) {
        let map = self.map_at(endpoint_of(number));
        let pause = self.draw_pause(number);
        let rng = &mut self.cuts.routers[number].rng;
        let mut keyspaces: Vec<KeyspaceId> = map.keyspaces().keys().copied().collect();
        if self.plan.has(Feature::PartialCuts) || (pause.is_limited && rng.percent(50)) {
            keyspaces = vec![rng.one_of(&keyspaces)];
        }

        let groups = groups_of(&map, &keyspaces);
        self.restart_competing_cut(number, pause.duration, &groups);
        self.record.event(self.now, &[pause.id.0], || format!("a cut of {keyspaces:?} starts: {pause:?}"));
        let readers = pause.readers.clone();
        let (attempt, requests) = CutAttempt::new(pause, groups);
        self.send_cut_steps(
            number,
            Box::new(PendingCut { began: self.now, attempt, readers, keyspaces, map }),
            requests,
        );
    }

    fn draw_pause(&mut self, number: usize) -> CutPause {
        let id = self.cuts.new_id();
        let router = &mut self.cuts.routers[number];
        let drawn = router.rng.one_of(&[30, 100, 400, 1_500]) * MS + self.plan.travel();
        // A router pauses the groups for at most 2 s.
        let duration = Duration::from_nanos(if self.plan.has_only_distance() { 2 * SEC } else { drawn });
        if !router.takes_snapshots {
            return CutPause::of_backup(id, duration);
        }
        CutPause {
            id,
            duration,
            readers: vec![self.cuts.new_id(), self.cuts.new_id()],
            is_limited: true,
            retention: CutRetention::StateAndHistory,
        }
    }

    /// Ends the previous competing cut. For half of the backups, starts another one.
    fn restart_competing_cut(&mut self, number: usize, duration: Duration, groups: &[Participant]) {
        if let Some((id, groups)) = self.cuts.routers[number].competing.take() {
            self.send_unawaited(number, &groups, &CutStep::End { id });
        }
        let router = &mut self.cuts.routers[number];
        if !self.plan.has(Feature::CompetingCuts) || router.takes_snapshots || router.rng.percent(50) {
            return;
        }

        let id = self.cuts.new_id();
        self.cuts.routers[number].competing = Some((id, groups.to_vec()));
        self.record.count(Situation::CompetingCut);
        self.send_unawaited(number, groups, &CutStep::Pause(CutPause::of_backup(id, duration)));
        self.send_unawaited(number, groups, &CutStep::Resume { id, transactions: Vec::new() });
    }

    fn send_unawaited(&mut self, number: usize, groups: &[Participant], step: &CutStep) {
        let requests = groups.iter().map(|at| (*at, CutOperation::Step(step.clone())));
        self.send_cut_requests(Owner::Cut(number, UNAWAITED), requests.collect());
    }

    fn send_cut_steps(&mut self, number: usize, pending: Box<PendingCut>, requests: CutRequests) {
        let router = &mut self.cuts.routers[number];
        router.phase = Some(Phase::Cutting(pending));
        let owner = Owner::Cut(number, router.attempt);
        self.send_cut_requests(owner, requests);
    }

    fn send_cut_requests(&mut self, owner: Owner, requests: CutRequests) {
        for (at, cut) in requests {
            self.call_group(owner, at, Operation::Cut(cut), STEP_WITHIN);
        }
    }

    pub(crate) fn on_cut_response(
        &mut self,
        number: usize,
        attempt: u64,
        at: Participant,
        result: Result<Answered, RequestError>,
    ) {
        let router = &mut self.cuts.routers[number];
        let Some(phase) = router.phase.take_if(|_| attempt == router.attempt) else { return };
        match (phase, result) {
            (Phase::Reading(readers), result) => self.on_cut_read(number, readers, result),
            (Phase::Cutting(pending), Ok(Answered { answer: Answer::Cut(answer), .. })) => {
                self.continue_cut(number, pending, at, Ok(answer));
            }
            (Phase::Cutting(pending), Err(error)) => self.continue_cut(number, pending, at, Err(error)),
            (Phase::Cutting(_), Ok(other)) => self.fail("snapshots", format!("unexpected response: {other:?}")),
        }
    }

    fn continue_cut(
        &mut self,
        number: usize,
        mut pending: Box<PendingCut>,
        at: Participant,
        answer: Result<CutAnswer, RequestError>,
    ) {
        if answer.is_ok() && !pending.keyspaces.contains(&at.keyspace) {
            self.record.count(Situation::CutPausedHomeGroup);
        }

        let progress = pending.attempt.answered(at, answer);
        match progress.ended {
            None => {
                let requests = self.add_children(&mut pending).unwrap_or(progress.requests);
                self.send_cut_steps(number, pending, requests);
            }
            Some(Ok(cut)) => self.begin_reading(number, &pending, cut),
            Some(Err(why)) => {
                self.note_failed_cut(pending.began, &why);
                self.send_cut_requests(Owner::Cut(number, UNAWAITED), progress.requests);
                self.schedule_cut(number);
            }
        }
    }

    fn note_failed_cut(&mut self, began: Time, why: &CutError) {
        self.record.event(self.now, &[], || format!("the cut failed: {why}"));
        if matches!(why, CutError::Resting { .. }) {
            return self.record.count(Situation::CutOverBudget);
        }
        self.record.count(Situation::CutFailed);
        if self.plan.splits.is_none() && began > WARM_UP {
            self.fail_if_only_distance(|| format!("the cut failed: {why}"));
        }
    }

    /// Reads the stored map if a paused group has split, like a router. Returns the pauses of its further children.
    fn add_children(&mut self, pending: &mut PendingCut) -> Option<CutRequests> {
        let mapped_slots = |at: Participant| pending.map.keyspaces()[&at.keyspace].slots.set_of(at.group).len();
        if !pending.attempt.is_paused() || !pending.attempt.has_split(mapped_slots) {
            return None;
        }

        pending.map = self.plan.map.clone();
        let pauses = pending.attempt.add(groups_of(&pending.map, &pending.keyspaces));
        if pauses.is_empty() {
            return None;
        }
        self.record.count(Situation::CutAddedChild);
        Some(pauses)
    }
}
