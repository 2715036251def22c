//! Simulates a router's choice between the levels of reads.
//!
//! The production [`LevelChoice`] reads from a model of the replicas. The model also knows how long the levels would
//! have taken that a read did not send, which the rules need and real nodes cannot tell.

use fulcrum_routing_policy::levels::{Candidate, LevelChoice, LevelStep, ReadHistory, ReadPath, SILENT_AFTER};
use fulcrum_sim_nodes::environment::queue::Queue;
use fulcrum_sim_nodes::environment::rng::Rng;
use fulcrum_sim_nodes::environment::time::{MS, SEC, Time};
use fulcrum_types::{GroupId, Level, LoweredBy, Mono, NodeId};
use std::collections::BTreeMap;
use std::time::Duration;

const SEEDS: u64 = 48;
const LEVELS: [Level; 3] = [Level::Linearizable, Level::Bounded(Duration::from_secs(1)), Level::Eventual];
const BOUNDED: usize = 1;
const WEAKEST: usize = 2;
/// Each condition lasts this long. The cluster is healthy in every second phase.
const PHASE: Time = 6 * SEC;
const PHASES: u64 = 7;

const NEEDED: &str = "lowered only when needed";
const AVAILABLE: &str = "as available as the weakest level";
const FEW_EXTRA: &str = "at most 5 % extra reads";
const IN_TIME: &str = "meets the target";
const REASON: &str = "names the reason";

/// The violated rule, and the details.
type Verdict = Result<(), (&'static str, String)>;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Condition {
    Healthy,
    /// All replicas respond, but many reads wait in queues. This is no fault.
    Overloaded,
    SilentPrimary,
    SlowPrimary,
    /// The group rejects linearizable reads.
    NoMajority,
    /// The near replica cannot prove the bound, so the primary serves bounded reads.
    Lagging,
    /// The primary is silent, and the near replica cannot prove the bound.
    CutOff,
    /// Like `CutOff`, and an eventual read takes almost half of the deadline.
    BarelyAvailable,
}

#[derive(Debug)]
struct Plan {
    has_faults: bool,
    phases: Vec<Condition>,
    groups: u64,
    /// Mean time between two reads.
    interval: Time,
    round_trips: [Time; 3],
    /// The router knows the round trips from this time on.
    measured_at: Time,
    within: Option<Time>,
    deadline: Time,
}

impl Plan {
    fn draw(seed: u64, rng: &mut Rng) -> Self {
        use Condition::{
            BarelyAvailable, CutOff, Healthy, Lagging, NoMajority, Overloaded, SilentPrimary, SlowPrimary,
        };
        let has_faults = !Rng::named(seed, "overload").percent(12);
        let faults = [SilentPrimary, SlowPrimary, NoMajority, Lagging, CutOff, BarelyAvailable];
        let troubles = if has_faults { &faults[..] } else { &[Overloaded] };
        Self {
            has_faults,
            phases: (0..PHASES).map(|phase| if phase % 2 == 0 { Healthy } else { rng.one_of(troubles) }).collect(),
            groups: if has_faults { rng.range(1, 3) } else { rng.one_of(&[1, 30, 1_000]) },
            interval: if has_faults { rng.one_of(&[10, 40, 300]) * MS } else { 3 * MS },
            round_trips: rng.one_of(&[[1, 1, 1], [80, 1, 1], [12, 2, 2], [60, 30, 30]]).map(|ms| ms * MS),
            measured_at: rng.one_of(&[0, 4 * SEC]),
            within: rng.one_of(&[None, Some(20 * MS), Some(20 * MS), Some(120 * MS)]),
            deadline: rng.one_of(&[400, 800, 2_000]) * MS,
        }
    }

    fn condition(&self, at: Time) -> Condition {
        self.phases.get((at / PHASE) as usize).copied().unwrap_or(Condition::Healthy)
    }

    /// Returns the latency of a plain read that is sent at this time, or `None` if it is rejected.
    fn latency(&self, level: usize, at: Time, queued: Time) -> Option<Time> {
        let until_healed = PHASE - at % PHASE;
        let delay = match (self.condition(at), level) {
            (Condition::Overloaded, _) => queued,
            (Condition::SlowPrimary, 0) => 150 * MS,
            (Condition::NoMajority, 0) => return None,
            (Condition::Lagging, BOUNDED) => self.round_trips[0],
            (Condition::BarelyAvailable, WEAKEST) => return Some(self.deadline / 2 - MS),
            (Condition::SilentPrimary, 0) | (Condition::CutOff | Condition::BarelyAvailable, 0 | BOUNDED) => {
                until_healed
            }
            _ => 0,
        };
        Some(self.round_trips[level] + delay)
    }

    /// Returns the time from the start of the phase after which a read must probe a level that the last fault has hit.
    fn probe_due(&self, at: Time) -> Option<Time> {
        match self.condition(at.saturating_sub(PHASE)) {
            Condition::Healthy | Condition::NoMajority => None,
            Condition::SilentPrimary | Condition::CutOff => Some(100 * MS),
            Condition::SlowPrimary | Condition::Lagging | Condition::BarelyAvailable => Some(2 * SEC),
            Condition::Overloaded => Some(PHASE),
        }
    }

    /// Checks a read that has ended at `now` with this level and reason.
    fn judge(&self, read: &Read, now: Time, response: Option<(usize, Option<LoweredBy>)>) -> Verdict {
        let took = now - read.began;
        let check = |rule, holds: bool| {
            if holds {
                return Ok(());
            }
            Err((rule, format!("the read at {} ms got {response:?} in {} ms", read.began / MS, took / MS)))
        };
        // In every condition, the weakest level alone succeeds in half of the deadline.
        let Some((achieved, reason)) = response else { return check(AVAILABLE, false) };
        check(REASON, reason.is_some() == (achieved > 0))?;

        let condition = self.condition(read.began);
        let is_steady = condition == self.condition(now) && read.is_after_probe;
        if !is_steady || condition == Condition::Overloaded {
            return Ok(());
        }
        let target = self.within.unwrap_or(self.deadline);
        let arrives_in = |level, time| self.latency(level, read.began, 0).is_some_and(|latency| latency < time);
        // A level that answers only because its fault is about to end cannot be foreseen.
        if condition == self.condition(read.began + target) {
            check(NEEDED, !(0..achieved).any(|level| arrives_in(level, target * 3 / 4)))?;
        }
        if read.began < self.measured_at || !arrives_in(WEAKEST, target / 3) {
            return Ok(());
        }
        check(IN_TIME, took <= target)?;
        let expected = match (self.round_trips[0] >= target, achieved) {
            (false, _) => LoweredBy::Silence,
            (true, WEAKEST) => LoweredBy::Lag,
            (true, _) => LoweredBy::Distance,
        };
        check(REASON, reason.is_none_or(|reason| reason == expected))
    }
}

struct Read {
    began: Time,
    choice: LevelChoice,
    /// Whether the router could have noticed the end of the last fault.
    is_after_probe: bool,
    has_ended: bool,
}

enum Event {
    Begin,
    Timer,
    Lagged,
    Answered(usize),
    Failed(usize),
    Finish,
}

struct Router {
    plan: Plan,
    rng: Rng,
    /// Each event belongs to the read with this number.
    queue: Queue<(u64, Event)>,
    history: ReadHistory,
    reads: BTreeMap<u64, Read>,
    /// The first read of each group and phase that had to probe.
    probes: BTreeMap<(GroupId, u64), Time>,
    begun: u64,
    sent: u64,
}

impl Router {
    fn run(&mut self) -> Verdict {
        self.queue.at(0, (0, Event::Begin));
        while let Some((now, (number, event))) = self.queue.next(Time::MAX) {
            if matches!(event, Event::Begin) {
                self.begin(now, number);
            }
            let Some(mut read) = self.reads.remove(&number) else { continue };
            match event {
                Event::Begin | Event::Timer => {}
                Event::Lagged => read.choice.lagged(BOUNDED),
                Event::Answered(level) => read.choice.answered(Mono(now), level, &mut self.history),
                Event::Failed(level) => read.choice.failed(Mono(now), level, &mut self.history),
                Event::Finish => {
                    read.choice.finish(Mono(now), &mut self.history);
                    continue;
                }
            }
            if !read.has_ended {
                self.advance(now, number, &mut read)?;
            }
            self.reads.insert(number, read);
        }

        if !self.reads.is_empty() {
            return Err((AVAILABLE, format!("{} reads never ended", self.reads.len())));
        }
        if !self.plan.has_faults && self.sent * 100 > self.begun * 105 {
            return Err((FEW_EXTRA, format!("{} reads caused {}", self.begun, self.sent)));
        }
        Ok(())
    }

    fn begin(&mut self, now: Time, number: u64) {
        let plan = &self.plan;
        let group = GroupId(self.rng.below(plan.groups));
        let candidates = LEVELS.into_iter().zip(plan.round_trips).map(|(level, round_trip)| Candidate {
            path: ReadPath { group, node: NodeId(1), level, is_bulk: false },
            round_trip: Duration::from_nanos(if now >= plan.measured_at { round_trip } else { 0 }),
            far_because: LoweredBy::Distance,
            excluded: None,
        });
        let within = plan.within.map(Duration::from_nanos);
        let deadline = Duration::from_nanos(plan.deadline);
        let choice = LevelChoice::new(Mono(now), candidates, within, deadline, &mut self.history);
        let is_after_probe = plan.probe_due(now).is_none_or(|due| {
            now % PHASE >= due && now > *self.probes.entry((group, now / PHASE)).or_insert(now) + plan.round_trips[0]
        });
        self.reads.insert(number, Read { began: now, choice, is_after_probe, has_ended: false });
        self.begun += 1;
        if now < PHASES * PHASE {
            self.queue.at(now + self.rng.below(2 * plan.interval), (number + 1, Event::Begin));
        }
    }

    fn advance(&mut self, now: Time, number: u64, read: &mut Read) -> Verdict {
        let response = loop {
            match read.choice.step(Mono(now), &mut self.history) {
                LevelStep::Send(level) => self.send(now, number, level, read.began + self.plan.deadline),
                LevelStep::Wait(None) => return Ok(()),
                LevelStep::Wait(Some(until)) => {
                    self.queue.at(until.0, (number, Event::Timer));
                    return Ok(());
                }
                LevelStep::Respond(level, reason) => break Some((level, reason)),
                LevelStep::Fail => break None,
            }
        };
        read.has_ended = true;
        self.queue.at((Mono(now) + SILENT_AFTER).0, (number, Event::Finish));
        let is_awaited = now < read.began + self.plan.deadline;
        self.plan.judge(read, now, if is_awaited { response } else { None })
    }

    fn send(&mut self, now: Time, number: u64, level: usize, until: Time) {
        self.sent += 1;
        let rejected_at = now + self.plan.round_trips[level];
        let lags = [Condition::Lagging, Condition::CutOff, Condition::BarelyAvailable];
        if level == BOUNDED && lags.contains(&self.plan.condition(now)) {
            self.queue.at(rejected_at, (number, Event::Lagged));
        }
        match self.plan.latency(level, now, self.rng.skewed(0, self.plan.deadline / 4)) {
            Some(latency) if now + latency < until => self.queue.at(now + latency, (number, Event::Answered(level))),
            Some(_) => self.queue.at(until, (number, Event::Failed(level))),
            None => self.queue.at(rejected_at, (number, Event::Failed(level))),
        }
    }
}

fn run(seed: u64) -> Verdict {
    let mut rng = Rng::new(seed);
    let mut router = Router {
        plan: Plan::draw(seed, &mut rng),
        rng,
        queue: Queue::default(),
        history: ReadHistory::default(),
        reads: BTreeMap::new(),
        probes: BTreeMap::new(),
        begun: 0,
        sent: 0,
    };
    router.run().map_err(|(rule, details)| (rule, format!("seed {seed}: {details}; {:?}", router.plan)))
}

#[test]
#[ignore = "slow"]
fn reads_get_the_strongest_level_that_arrives_in_time() {
    assert_eq!((1..=SEEDS).try_for_each(run), Ok(()));
}

/// Begins a read with a target of 20 ms whose primary does not answer. Returns the times at which it sends each level.
fn unanswered(began: Time, group: u64, history: &mut ReadHistory) -> (LevelChoice, [Option<Time>; 3]) {
    let candidates = LEVELS.map(|level| Candidate {
        path: ReadPath { group: GroupId(group), node: NodeId(1), level, is_bulk: false },
        round_trip: Duration::from_millis(1),
        far_because: LoweredBy::Distance,
        excluded: None,
    });
    let mut now = Mono(began);
    let mut choice =
        LevelChoice::new(now, candidates, Some(Duration::from_millis(20)), Duration::from_secs(5), history);
    let mut sent = [None; 3];
    loop {
        match choice.step(now, history) {
            LevelStep::Send(level) => sent[level] = Some(now.0 - began),
            LevelStep::Wait(Some(until)) => now = until,
            _ => return (choice, sent),
        }
    }
}

/// Returns the history after a node with 200 groups has answered nothing for this long.
fn after_a_pause(pause: Time) -> ReadHistory {
    let mut history = ReadHistory::default();
    let starts = (1..=200).flat_map(|group| [(SEC, group), (SEC + 20 * MS, group)]);
    let reads: Vec<_> = starts.map(|(began, group)| unanswered(began, group, &mut history).0).collect();
    for mut read in reads {
        read.answered(Mono(SEC + pause), 0, &mut history);
    }
    history
}

#[test]
fn a_stall_leaves_the_budget_for_the_next_fault() {
    let (_, sent) = unanswered(2 * SEC, 201, &mut after_a_pause(300 * MS));
    assert!(sent[BOUNDED].unwrap() < 20 * MS, "{sent:?}");
}

#[test]
fn a_read_without_budget_hedges_once_its_node_has_stalled() {
    let (_, sent) = unanswered(2 * SEC, 201, &mut after_a_pause(50 * MS));
    assert!((100 * MS..120 * MS).contains(&sent[BOUNDED].unwrap()), "{sent:?}");
}

#[test]
fn one_timely_probe_restores_all_groups_of_its_node() {
    let mut history = after_a_pause(300 * MS);
    let (mut probe, _) = unanswered(2 * SEC, 1, &mut history);
    probe.answered(Mono(2 * SEC + MS), 0, &mut history);
    assert!((2..=200).all(|group| unanswered(2 * SEC + MS, group, &mut history).1[0] == Some(0)));
}

#[cfg(planted)]
#[test]
fn each_planted_bug_violates_its_rule() {
    let bugs =
        [("FirstResponseWins", NEEDED), ("NeverProbe", NEEDED), ("NoLastCall", AVAILABLE), ("FreeHedges", FEW_EXTRA)];
    for (bug, rule) in bugs {
        let _active = fulcrum_types::planted::activate(bug);
        assert!((1..=SEEDS).any(|seed| run(seed).is_err_and(|(violated, _)| violated == rule)), "{bug}");
    }
}
