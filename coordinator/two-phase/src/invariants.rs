//! Invariants that one coordinator can check on its own state. Debug builds check them after every step.

use crate::contract::{CallId, Effect, RequestId};
use crate::core::{PendingCall, Subject, TwoPhase};
use crate::timers::{Timer, Wait};
use crate::transaction::{Evidence, Outcome, Stage, Transaction, VoteState};
use fulcrum_types::{RequestError, Verdict};
use std::collections::BTreeSet;

pub(crate) fn check(core: &TwoPhase) -> Result<(), String> {
    every_request_has_one_owner(core)?;
    every_call_is_waited_for(core)?;
    every_timer_is_waited_for(core)?;
    nothing_is_stuck(core)?;
    core.transactions.values().try_for_each(decisions_are_proved)?;
    no_request_is_answered_twice(core)
}

fn every_request_has_one_owner(core: &TwoPhase) -> Result<(), String> {
    for (request, known) in &core.requests {
        let belongs = match known.of {
            Subject::Transaction(key) => core.transactions.get(&key).is_some_and(|t| t.callers.contains(request)),
            Subject::Read => core.reads.contains_key(request),
            Subject::LookUp => core.look_ups.contains_key(request),
        };
        if !belongs {
            return Err(format!("{request:?} belongs to no transaction, read or lookup"));
        }
        if !core.timers.has(known.deadline, Timer::Deadline(*request)) {
            return Err(format!("{request:?} has no deadline"));
        }
    }
    let callers: usize = core.transactions.values().map(|t| t.callers.len()).sum();
    let owners = callers + core.reads.len() + core.look_ups.len();
    if owners != core.requests.len() {
        return Err(format!("{owners} owners for {} requests", core.requests.len()));
    }
    Ok(())
}

fn every_call_is_waited_for(core: &TwoPhase) -> Result<(), String> {
    for (call, pending) in &core.pending_calls {
        if !is_waited_for(core, *call, pending) {
            return Err(format!("no owner for the response of {call:?}: {pending:?}"));
        }
    }
    Ok(())
}

fn is_waited_for(core: &TwoPhase, call: CallId, pending: &PendingCall) -> bool {
    let wait = Some(Wait::Answer(call));
    let read_part = |request: &RequestId, part: &usize| core.reads.get(request).and_then(|r| r.parts.get(*part));
    match pending {
        PendingCall::Vote(id, part) => {
            core.transactions.get(id).and_then(|t| t.votes.get(*part)).map(|s| s.wait) == wait
        }
        PendingCall::Home(id) => core.transactions.get(id).map(|t| t.home) == wait,
        PendingCall::Resolve(group, _) => core.resolve_queues.get(group).is_some_and(|g| g.resolving.contains(&call)),
        PendingCall::Forget(group, _) => core.resolve_queues.get(group).is_some_and(|g| g.forgetting == Some(call)),
        PendingCall::Heartbeat(_) => true,
        PendingCall::Read(request, part) => read_part(request, part).map(|p| p.wait) == wait,
        PendingCall::Intent(request, part, _) | PendingCall::Cleared(request, part) => {
            read_part(request, part).is_some_and(|p| p.clearing.contains(&call))
        }
        PendingCall::LookUp(request, place) => {
            core.look_ups.get(request).and_then(|l| l.places.get(*place)).map(|p| p.wait) == wait
        }
    }
}

fn every_timer_is_waited_for(core: &TwoPhase) -> Result<(), String> {
    for (at, timer) in core.timers.iter() {
        let until = Some(Wait::Until(at));
        let is_set = match timer {
            Timer::Deadline(request) => core.requests.get(&request).is_some_and(|r| r.deadline == at),
            Timer::Votes(id) => core.transactions.get(&id).is_some_and(|t| t.votes_until == at),
            Timer::Vote(id, part) => {
                core.transactions.get(&id).and_then(|t| t.votes.get(part)).map(|s| s.wait) == until
            }
            Timer::Home(id) => core.transactions.get(&id).map(|t| t.home) == until,
            Timer::Leave(id) => core.transactions.get(&id).is_some_and(|t| t.leave == Some(at)),
            Timer::Resolve(group) => core.resolve_queues.get(&group).is_some_and(|g| g.resolve_after == Some(at)),
            Timer::Read(request, part) => {
                core.reads.get(&request).and_then(|r| r.parts.get(part)).map(|p| p.wait) == until
            }
            Timer::LookUp(request, place) => {
                core.look_ups.get(&request).and_then(|l| l.places.get(place)).map(|p| p.wait) == until
            }
        };
        if !is_set {
            return Err(format!("no owner for {timer:?} at {at}"));
        }
    }
    Ok(())
}

/// Checks that everything in flight has a pending call or timer, so that nothing can get stuck.
fn nothing_is_stuck(core: &TwoPhase) -> Result<(), String> {
    for (key, t) in &core.transactions {
        let id = t.plan.id;
        let moves = match t.stage {
            Stage::Preparing | Stage::Deciding => core.timers.has(t.votes_until, Timer::Votes(*key)),
            Stage::Finding(_) | Stage::Aborting { .. } => t.home != Wait::Nothing,
            Stage::Resolving => !t.unresolved.is_empty(),
        };
        let notified = t.unresolved.iter().all(|other| {
            core.resolve_queues.get(other).is_some_and(|g| !g.resolving.is_empty() || g.resolve_after.is_some())
        });
        let moves_on = |(part, s): (usize, &VoteState)| {
            let asked_later = t.stage == Stage::Preparing && t.home_part() == Some(part);
            s.yes.is_some() || s.wait != Wait::Nothing || asked_later
        };
        let preparing = matches!(t.stage, Stage::Preparing | Stage::Deciding);
        let asked = !preparing || t.votes.iter().enumerate().all(moves_on);
        if !moves || !notified || !asked {
            return Err(format!("{id} is stuck in {:?}: no timer or call advances it", t.stage));
        }
        if t.callers.is_empty() && t.leave.is_none() {
            return Err(format!("{id} has no clients and no timer that removes it"));
        }
    }
    for (request, read) in &core.reads {
        let idle = |p: &&crate::reads::ReadPart| !p.done && p.wait == Wait::Nothing && p.clearing.is_empty();
        if read.parts.iter().any(|p| idle(&p)) {
            return Err(format!("{request:?} is stuck: one of its parts has neither a timer nor a call"));
        }
    }
    for (request, looking) in &core.look_ups {
        if looking.places.iter().any(|p| p.found.is_none() && p.wait == Wait::Nothing) {
            return Err(format!("{request:?} is stuck: one of its groups has neither a timer nor a call"));
        }
    }
    Ok(())
}

/// Checks that a requested commit has all votes, that an abort has evidence, and that the outcome matches the evidence.
fn decisions_are_proved(t: &Transaction) -> Result<(), String> {
    let id = t.plan.id;
    if t.stage == Stage::Deciding && t.votes_of_others().is_none() {
        return Err(format!("{id} requests the commit without the votes of all other participants"));
    }
    let abort_is_sent = matches!(t.verdict, Some(Verdict::Abort { .. }));
    if abort_is_sent && t.evidence.is_none() {
        return Err(format!("{id}: participants received an abort without evidence for it"));
    }
    let known = match &t.outcome {
        None => t.verdict.is_none() && t.evidence.is_none() && t.stage != Stage::Resolving,
        Some(Outcome::Committed(_)) => t.evidence.is_none() && t.stage == Stage::Resolving,
        Some(Outcome::Aborted { .. } | Outcome::Rejected(RequestError::Aborted { .. })) => {
            matches!(t.evidence, Some(Evidence::NoVote | Evidence::Recorded))
        }
        Some(Outcome::Rejected(_)) => t.evidence.is_some(),
    };
    if known {
        Ok(())
    } else {
        Err(format!(
            "{id}: outcome {:?} in stage {:?} does not match the evidence {:?}",
            t.outcome, t.stage, t.evidence
        ))
    }
}

fn no_request_is_answered_twice(core: &TwoPhase) -> Result<(), String> {
    let mut answered = BTreeSet::new();
    for effect in &core.effects {
        if let Effect::Reply { request, .. } = effect
            && (!answered.insert(*request) || core.requests.contains_key(request))
        {
            return Err(format!("{request:?} is answered twice"));
        }
    }
    Ok(())
}
