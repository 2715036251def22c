//! Chooses the level of a read that accepts several (Terry et al., *Consistency-based service level agreements for
//! cloud storage*, SOSP 2013). This module uses no clock and no I/O.
//!
//! Each level is a plain read with its own retries. [`LevelChoice`] decides when to send which, and which response wins:
//!
//! 1. It sends the strongest level that is expected to arrive by the target.
//! 2. If that read is overdue, it **hedges**: it also sends the weaker levels. A weaker response waits for a stronger
//!    one until shortly before the target.
//! 3. Later reads skip a level that was late twice in a row. Some of them **probe** it, to notice its recovery.
//! 4. Hedges and probes have budgets, because they would add to an overload. At half of the deadline, a read without a
//!    response sends the weaker levels regardless.
//!
//! # Times
//! The first two are durations from the start of the read. The others are timers.
//!
//! | Time | Meaning |
//! | --- | --- |
//! | target | The latency that the client wants. It is raised if no level can meet it. |
//! | patience | The target without a margin for the way to the client. A weaker response waits at most this long. |
//! | `hedge_at` | The preferred level is **overdue**: the read hedges if the budget allows. |
//! | `late_at` | The patience has ended. The history records the initially preferred level as **late**. |
//! | `last_call_at` | The read sends all weaker levels, whatever the budget is. |

mod history;

pub use history::{ReadHistory, ReadPath};

use fulcrum_types::{LoweredBy, Mono};
use history::STALLED_AFTER;
use std::time::Duration;

/// A level counts as silent if it has not responded this long after the read has stopped waiting for it.
pub const SILENT_AFTER: Duration = Duration::from_secs(1);
/// The longest [`deadline_margin`]. It covers a round trip between continents.
const DEADLINE_MARGIN_MAX: Duration = Duration::from_millis(250);
/// The shortest [`target_margin`], unless the target itself is very short.
const TARGET_MARGIN_MIN: Duration = Duration::from_millis(5);
/// Timers and scheduling delay a response by about this time.
const JITTER: Duration = Duration::from_millis(2);
/// A weaker response waits at most this long for a probe, in addition to two round trips.
const PROBE_WAIT: Duration = Duration::from_millis(20);

const _: () = {
    assert!(JITTER.as_millis() < TARGET_MARGIN_MIN.as_millis(), "a late timer must not use up the margin");
    assert!(JITTER.as_millis() < PROBE_WAIT.as_millis(), "a late timer must not fail a probe");
    assert!(
        STALLED_AFTER.as_millis() < SILENT_AFTER.as_millis(),
        "a read must hedge against a stall before its last call"
    );
};

/// One of the levels of a read.
#[derive(Clone, Copy, Debug)]
pub struct Candidate {
    /// The level, and the replica that would be asked first.
    pub path: ReadPath,
    /// The time that the network needs for this level. Zero if it is not measured yet.
    pub round_trip: Duration,
    /// Why no nearer replica serves the level.
    pub far_because: LoweredBy,
    /// Set if the read must not use this level.
    pub excluded: Option<LoweredBy>,
}

/// The next step of a read. Numbers are positions in its list of candidates.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LevelStep {
    /// Send a plain read at this level, and ask for the next step.
    Send(usize),
    /// Wait for a result, at most until this time.
    Wait(Option<Mono>),
    /// Return the response of this level. The reason is set unless it is the first level.
    Respond(usize, Option<LoweredBy>),
    /// All levels have failed.
    Fail,
}

/// The state of the plain read at one level.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Progress {
    Unsent,
    /// One of the next steps sends it.
    Due,
    Sent(Mono),
    Answered,
    Failed,
}

/// The plain read at one level.
#[derive(Debug)]
struct LevelRead {
    candidate: Candidate,
    progress: Progress,
    /// The longer of the round trip and the recent latency.
    expected: Duration,
    /// Whether the response is expected in time.
    is_timely: bool,
    /// The reason to report if a weaker level wins.
    reason: LoweredBy,
    /// A weaker response waits for this level until then.
    awaited_until: Mono,
    /// Number of weaker levels that were sent because this one was overdue.
    hedges: u32,
}

impl LevelRead {
    fn new(now: Mono, candidate: Candidate, history: &ReadHistory) -> Self {
        Self {
            candidate,
            progress: if candidate.excluded.is_some() { Progress::Failed } else { Progress::Unsent },
            expected: candidate.round_trip.max(history.latency(now, &candidate.path)),
            is_timely: false,
            reason: LoweredBy::Silence,
            awaited_until: now,
            hedges: 0,
        }
    }

    /// Whether the response is expected within `target`. A level that queues for half of the deadline never counts,
    /// because each of its reads would reach the last call and send the weaker levels too.
    fn is_expected_within(&self, target: Duration, deadline: Duration) -> bool {
        self.expected < target && self.expected < self.candidate.round_trip + last_call_delay(deadline)
    }

    /// Decides whether the level is expected in time, and why a weaker level would win.
    fn assess(&mut self, target: Duration, deadline: Duration, history: &ReadHistory) {
        self.is_timely = self.is_expected_within(target, deadline);
        self.reason = match self.candidate.excluded {
            Some(reason) => reason,
            None if self.is_timely => LoweredBy::Silence,
            None if self.candidate.round_trip >= target => self.candidate.far_because,
            None => history.reason(&self.candidate.path),
        };
    }

    /// Whether the read was sent, and its node has stopped answering all reads at this level.
    fn is_stalled(&self, now: Mono, history: &ReadHistory) -> bool {
        let Progress::Sent(sent_at) = self.progress else { return false };
        history.is_stalled(now, &self.candidate.path, sent_at + self.candidate.round_trip)
    }

    fn is_unsent_and_reachable_within(&self, target: Duration) -> bool {
        self.progress == Progress::Unsent && self.candidate.round_trip < target
    }
}

/// The state of one read that accepts several levels.
#[derive(Debug)]
pub struct LevelChoice {
    /// In order of preference.
    levels: Vec<LevelRead>,
    /// The time in which a response should arrive.
    target: Duration,
    /// When the preferred level counts as overdue.
    hedge_at: Option<Mono>,
    /// Position of the level that was preferred at the start.
    initial: usize,
    /// When that level counts as late.
    late_at: Option<Mono>,
    /// When the read sends the weaker levels regardless of the budget.
    last_call_at: Option<Mono>,
}

impl LevelChoice {
    /// Plans a read. `candidates` are in order of preference. `within` and `deadline` count from `now`.
    pub fn new(
        now: Mono,
        candidates: impl IntoIterator<Item = Candidate>,
        within: Option<Duration>,
        deadline: Duration,
        history: &mut ReadHistory,
    ) -> Self {
        history.count_read();
        let mut levels: Vec<_> =
            candidates.into_iter().map(|candidate| LevelRead::new(now, candidate, history)).collect();
        let limit = deadline - deadline_margin(deadline);
        let wanted = within.map_or(limit, |within| within.max(JITTER).min(limit));

        let usable = levels.iter().filter(|level| level.progress == Progress::Unsent);
        let fastest = usable.map(|level| level.expected).min().unwrap_or_default();
        let target = if fastest < wanted { wanted } else { limit.min(raised_target(fastest)) };
        for level in &mut levels {
            level.assess(target, deadline, history);
        }

        let mut choice = Self { levels, target, initial: 0, hedge_at: None, late_at: None, last_call_at: None };
        if let Some(initial) = choice.preferred() {
            // The limit already leaves a margin before the deadline.
            let margin = if target < limit { target_margin(target) } else { Duration::ZERO };
            choice.set_timers(now, initial, margin, deadline);
            choice.plan_probes(now, initial, wanted, deadline, history);
        }
        choice
    }

    /// Sets the three timers, and how long a weaker response waits for each level.
    fn set_timers(&mut self, now: Mono, initial: usize, margin: Duration, deadline: Duration) {
        // The patience is how long the read waits for a stronger level. The margin takes at most half of the slack.
        let expected = self.levels[initial].expected;
        let patience = self.target - margin.min(self.target.saturating_sub(expected) / 2);
        for level in &mut self.levels {
            let probe_patience = level.candidate.round_trip * 2 + PROBE_WAIT.min(patience / 2);
            level.awaited_until = now + if level.is_timely { patience } else { patience.min(probe_patience) };
        }

        // Hedges start early enough to arrive within two thirds of the patience. The rest covers their queueing.
        // They also start well before the last call, which ignores the budget.
        let hedges =
            self.levels[initial + 1..].iter().filter(|level| level.is_unsent_and_reachable_within(self.target));
        let hedge_round_trip = hedges.map(|level| level.candidate.round_trip).max().unwrap_or_default();
        let hedge_delay = (patience * 2 / 3).saturating_sub(hedge_round_trip).min(last_call_delay(deadline) / 2);
        self.hedge_at = Some(now + hedge_delay);

        self.initial = initial;
        self.late_at = Some(now + patience);
        self.last_call_at = Some(now + last_call_delay(deadline).saturating_sub(JITTER).min(patience + SILENT_AFTER));
    }

    /// Probes the slow levels whose recovery would change the choice.
    fn plan_probes(
        &mut self,
        now: Mono,
        initial: usize,
        wanted: Duration,
        deadline: Duration,
        history: &mut ReadHistory,
    ) {
        let all_are_slow = !self.levels[initial].is_expected_within(wanted, deadline);
        for (position, level) in self.levels.iter_mut().enumerate() {
            let matters = position < initial || (all_are_slow && position > initial);
            if !matters || !level.is_unsent_and_reachable_within(wanted) {
                continue;
            }

            let may_probe = history.try_start_probe(now, &level.candidate.path, all_are_slow);
            if may_probe {
                level.progress = Progress::Due;
            }
        }
    }

    /// Returns the first timely level that has not failed, or else the last one that has not failed.
    fn preferred(&self) -> Option<usize> {
        let is_open = |level: &LevelRead| level.progress != Progress::Failed;
        let timely = self.levels.iter().position(|level| level.is_timely && is_open(level));
        timely.or_else(|| self.levels.iter().rposition(is_open))
    }

    /// Returns the next step.
    pub fn step(&mut self, now: Mono, history: &mut ReadHistory) -> LevelStep {
        let is_late = fire_timer(&mut self.late_at, now);
        if is_late {
            self.record_late(now, self.initial, history);
        }

        if let Some(best) = self.levels.iter().position(|level| level.progress == Progress::Answered) {
            return self.respond(now, best);
        }
        let Some(preferred) = self.preferred() else {
            return LevelStep::Fail;
        };

        self.mark_due(now, preferred, history);
        if let Some(due) = self.levels.iter().position(|level| level.progress == Progress::Due) {
            self.levels[due].progress = Progress::Sent(now);
            return LevelStep::Send(due);
        }

        let timers = [self.hedge_at, self.late_at, self.last_call_at];
        LevelStep::Wait(timers.into_iter().flatten().min())
    }

    /// Returns the response of the level `best`, unless a stronger one is still worth waiting for.
    fn respond(&self, now: Mono, best: usize) -> LevelStep {
        let stronger = &self.levels[..best];
        let pending = stronger.iter().filter(|level| matches!(level.progress, Progress::Sent(_)));
        match pending.map(|level| level.awaited_until).max() {
            Some(until) if now < until => LevelStep::Wait(Some(until)),
            _ => LevelStep::Respond(best, stronger.iter().map(|level| level.reason).max()),
        }
    }

    /// Marks the levels to send now: the preferred one, and weaker ones if a timer has fired.
    fn mark_due(&mut self, now: Mono, preferred: usize, history: &ReadHistory) {
        if self.levels[preferred].progress == Progress::Unsent {
            let expected = self.levels[preferred].expected;
            self.hedge_at = self.hedge_at.map(|at| at.max(now + longest_usual_latency(expected)));
        }

        // An overdue read without a budget asks again later, when its node may count as stalled.
        let is_overdue = fire_timer(&mut self.hedge_at, now);
        let is_last_call = fire_timer(&mut self.last_call_at, now);
        let may_hedge = history.may_hedge() || self.levels[preferred].is_stalled(now, history);
        if is_overdue && !may_hedge {
            self.hedge_at = Some(now + STALLED_AFTER);
        }

        let mut hedges = 0;
        for (position, level) in self.levels.iter_mut().enumerate().skip(preferred) {
            if level.progress == Progress::Unsent && (position == preferred || is_last_call) {
                level.progress = Progress::Due;
            } else if is_overdue && level.is_unsent_and_reachable_within(self.target) && may_hedge {
                level.progress = Progress::Due;
                hedges += 1;
            }
        }
        self.levels[preferred].hedges += hedges;
    }

    fn record_late(&self, now: Mono, position: usize, history: &mut ReadHistory) {
        let level = &self.levels[position];
        if let Progress::Sent(sent_at) = level.progress {
            history.record_late(now, level.candidate.path, sent_at, self.target, level.reason);
        }
    }

    /// Notes that a replica was too far behind for a level. The read at that level may continue at other replicas.
    pub fn lagged(&mut self, position: usize) {
        self.levels[position].reason = LoweredBy::Lag;
    }

    /// Notes the response of a level. Call it also after [`LevelStep::Respond`], for up to [`SILENT_AFTER`].
    pub fn answered(&mut self, now: Mono, position: usize, history: &mut ReadHistory) {
        let level = &mut self.levels[position];
        let before = std::mem::replace(&mut level.progress, Progress::Answered);
        let Progress::Sent(sent_at) = before else { return };
        let Candidate { path, round_trip, .. } = level.candidate;

        // Without a measured round trip, distance is the likely cause of a slow response.
        let is_far = round_trip.is_zero() && level.reason != LoweredBy::Lag;
        let reason = if is_far { LoweredBy::Distance } else { level.reason };
        history.record_response(now, path, sent_at, reason);
        history.record_node_response(now, &path, sent_at + round_trip);
        history.charge_hedges(&path, sent_at, level.hedges);

        let has_recovered = !level.is_timely && now.since(sent_at) < self.target;
        if has_recovered {
            history.record_timely_probe(now, &path);
        }
    }

    /// Notes that a level has failed after its retries.
    pub fn failed(&mut self, now: Mono, position: usize, history: &mut ReadHistory) {
        let level = &self.levels[position];
        // A quick failure costs later reads little, and may concern only this read.
        if let Progress::Sent(sent_at) = level.progress
            && now.since(sent_at) >= self.target.min(SILENT_AFTER)
        {
            self.record_late(now, position, history);
            history.record_silence(&level.candidate.path, sent_at);
        }
        self.levels[position].progress = Progress::Failed;
    }

    /// Ends the read. The levels without a result count as failed.
    pub fn finish(mut self, now: Mono, history: &mut ReadHistory) {
        for position in 0..self.levels.len() {
            self.failed(now, position, history);
        }
    }
}

/// The latest time for the last call. It leaves the weaker levels as much time as the preferred one has had.
fn last_call_delay(deadline: Duration) -> Duration {
    deadline / 2
}

/// The target if no level can meet the client's. A stronger level still wins unless it takes half as long again as the
/// fastest one, because only a much faster level is worth its weaker guarantee.
fn raised_target(fastest: Duration) -> Duration {
    fastest * 3 / 2 + JITTER
}

/// A read is not overdue before this time, which allows its latency to vary by a tenth.
fn longest_usual_latency(expected: Duration) -> Duration {
    expected + expected / 10 + JITTER
}

/// The part of a deadline that is left for the way between client and router. The read keeps three quarters or more.
fn deadline_margin(deadline: Duration) -> Duration {
    DEADLINE_MARGIN_MAX.min(deadline / 4)
}

/// The part of a target that is left for that way: a tenth, or up to a quarter of a short target.
fn target_margin(target: Duration) -> Duration {
    let least = TARGET_MARGIN_MIN.min(target / 4);
    least.max(target / 10)
}

/// Clears a timer if it is due. Returns whether it was due.
fn fire_timer(timer: &mut Option<Mono>, now: Mono) -> bool {
    timer.take_if(|due_at| *due_at <= now).is_some()
}
