//! Invariants that one coordinator can check on its own state. They hold whatever clients and groups send.
//!
//! Debug builds check all of them after every step. Release builds check those whose cost does not grow with the work
//! in flight.

use super::TwoPhase;
use crate::context::Subject;
use crate::contract::{BrokenInvariant, CallId, Effect, Ending, RequestId, TransactionKey, ensure};
use crate::outbox::PendingCall;
use crate::reads::ReadPart;
use crate::resolve_queues::ResolveQueue;
use crate::timers::{Timer, Wait};
use crate::transaction::{Evidence, Resolving, Stage, Transaction, Voting};
use std::collections::BTreeSet;

/// Stops the coordinator if a step has broken an invariant. The effects of that step never run.
pub(super) fn enforce(core: &TwoPhase) {
    panic_if_broken(if cfg!(debug_assertions) { check(core) } else { counts_match(core) });
}

/// The same for the decision of one transaction, after an event has changed it.
pub(super) fn enforce_for(transaction: &Transaction) {
    panic_if_broken(decisions_are_proved(transaction));
}

fn panic_if_broken(result: Result<(), BrokenInvariant>) {
    if let Err(broken) = result {
        panic!("coordinator invariant violated: {broken}");
    }
}

/// Checks all invariants.
pub(super) fn check(core: &TwoPhase) -> Result<(), BrokenInvariant> {
    counts_match(core)?;
    every_request_has_one_owner(core)?;
    every_call_is_waited_for(core)?;
    every_timer_is_waited_for(core)?;
    nothing_is_stuck(core)?;
    core.transactions.values().try_for_each(decisions_are_proved)?;
    no_request_is_answered_twice(core)
}

/// Checks by their numbers that each read and lookup has a request, and each request and transaction a timer.
fn counts_match(core: &TwoPhase) -> Result<(), BrokenInvariant> {
    let requests = core.context.requests.len();
    let readers = core.reads.len() + core.look_ups.len();
    ensure!(readers <= requests, "{readers} reads and lookups for {requests} requests");

    let transactions = core.transactions.len();
    let timers = core.context.timers.count();
    ensure!(
        timers >= requests.max(transactions),
        "{timers} timers for {requests} requests and {transactions} transactions"
    );
    Ok(())
}

/// Checks that each open request has a deadline, and belongs to exactly one transaction, read or lookup.
fn every_request_has_one_owner(core: &TwoPhase) -> Result<(), BrokenInvariant> {
    for (request, open) in &core.context.requests {
        let belongs = match open.subject {
            Subject::Transaction(key) => {
                core.transactions.get(&key).is_some_and(|transaction| transaction.attempt.callers.contains(request))
            }
            Subject::Read => core.reads.contains_key(request),
            Subject::LookUp => core.look_ups.contains_key(request),
        };
        ensure!(belongs, "{request:?} belongs to no transaction, read or lookup");
        ensure!(core.context.timers.has(open.deadline, Timer::Deadline(*request)), "{request:?} has no deadline");
    }

    // Each request has an owner, so equal numbers show that no owner has a request that is closed.
    let callers: usize = core.transactions.values().map(|transaction| transaction.attempt.callers.len()).sum();
    let owners = callers + core.reads.len() + core.look_ups.len();
    ensure!(owners == core.context.requests.len(), "{owners} owners for {} requests", core.context.requests.len());
    Ok(())
}

fn every_call_is_waited_for(core: &TwoPhase) -> Result<(), BrokenInvariant> {
    for (call, pending) in core.context.outbox.pending_calls() {
        ensure!(is_waited_for(core, *call, pending), "no owner for the response of {call:?}: {pending:?}");
    }
    Ok(())
}

/// Whether the owner of a call in flight still waits for its response.
fn is_waited_for(core: &TwoPhase, call: CallId, pending: &PendingCall) -> bool {
    let wait = Some(Wait::Answer(call));
    match *pending {
        PendingCall::Vote(key, part) => wait_of(core, Timer::Vote(key, part)) == wait,
        PendingCall::Close(key, group) => wait_of(core, Timer::Close(key, group)) == wait,
        PendingCall::Read(request, part) => wait_of(core, Timer::Read(request, part)) == wait,
        PendingCall::LookUp(request, candidate) => wait_of(core, Timer::LookUp(request, candidate)) == wait,
        PendingCall::Resolve(group, _) | PendingCall::Forget(group, _) => {
            core.resolve_queues.get(group).is_some_and(|queue| queue.awaits(call))
        }
        PendingCall::Intent(request, part, ..) | PendingCall::ResolveIntent(request, part) => {
            read_part(core, request, part).is_some_and(|part| part.intent_calls.contains(&call))
        }
        PendingCall::Heartbeat(_) => true,
    }
}

/// Returns what the owner of a timer waits for, or `None` if the timer has no owner.
fn wait_of(core: &TwoPhase, timer: Timer) -> Option<Wait> {
    Some(match timer {
        Timer::Deadline(request) => Wait::Until(core.context.deadline_of(request)?),
        Timer::Votes(key) | Timer::Vote(key, _) | Timer::Close(key, _) => {
            match (timer, &core.transactions.get(&key)?.stage) {
                (Timer::Votes(_), Stage::Voting(voting)) => Wait::Until(voting.until),
                (Timer::Vote(_, part), Stage::Voting(voting)) => voting.voters.get(part)?.wait,
                (Timer::Close(_, group), Stage::Closing(closing)) => *closing.closes.get(&group)?,
                _ => return None,
            }
        }
        Timer::Abandon(key) => Wait::Until(core.transactions.get(&key)?.attempt.abandon_at?),
        Timer::Resolve(group) => Wait::Until(core.resolve_queues.get(group)?.paused_until()?),
        Timer::Read(request, part) => read_part(core, request, part)?.wait,
        Timer::LookUp(request, candidate) => core.look_ups.get(&request)?.candidates.get(candidate)?.wait,
    })
}

fn read_part(core: &TwoPhase, request: RequestId, part: usize) -> Option<&ReadPart> {
    core.reads.get(&request)?.parts.get(part)
}

fn every_timer_is_waited_for(core: &TwoPhase) -> Result<(), BrokenInvariant> {
    for (at, timer) in core.context.timers.iter() {
        ensure!(wait_of(core, timer) == Some(Wait::Until(at)), "no owner for {timer:?} at {at}");
    }
    Ok(())
}

/// Checks that everything in flight has a pending call or timer, so that nothing can get stuck.
fn nothing_is_stuck(core: &TwoPhase) -> Result<(), BrokenInvariant> {
    for (key, Transaction { attempt, stage }) in &core.transactions {
        let id = key.id;
        ensure!(can_advance(core, *key, stage), "{id} is stuck in {stage:?}: no timer or call advances it");
        let will_end = !attempt.callers.is_empty() || attempt.abandon_at.is_some();
        ensure!(will_end, "{id} has no clients and no timer that removes it");
    }

    // An unfinished part of a read waits for its group, for a retry, or for the lookup of an intent.
    for (request, read) in &core.reads {
        let advances = |part: &ReadPart| part.is_done || part.wait != Wait::Nothing || !part.intent_calls.is_empty();
        ensure!(
            read.parts.iter().all(advances),
            "{request:?} is stuck: one of its parts has neither a timer nor a call"
        );
    }

    // So does each group that a lookup has asked.
    for (request, look_up) in &core.look_ups {
        let advances = look_up.candidates.iter().all(|group| group.response.is_some() || group.wait != Wait::Nothing);
        ensure!(advances, "{request:?} is stuck: one of its groups has neither a timer nor a call");
    }
    Ok(())
}

/// Whether a call or a timer drives the transaction's stage, and each unresolved participant is being notified.
fn can_advance(core: &TwoPhase, key: TransactionKey, stage: &Stage) -> bool {
    let is_being_notified = |group: &_| core.resolve_queues.get(*group).is_some_and(ResolveQueue::is_resolving);
    match stage {
        Stage::Voting(voting) => {
            core.context.timers.has(voting.until, Timer::Votes(key)) && awaits_missing_votes(voting)
        }
        Stage::Closing(closing) => !closing.closes.is_empty(),
        Stage::Resolving(Resolving { unresolved, .. }) => {
            !unresolved.is_empty() && unresolved.iter().all(is_being_notified)
        }
    }
}

/// Whether each missing vote has a call or a timer. A home group that votes last is not asked before.
fn awaits_missing_votes(voting: &Voting) -> bool {
    voting.voters.iter().enumerate().all(|(part, voter)| {
        let votes_later = voting.deciding_since.is_none() && voting.last_part == Some(part);
        voter.yes.is_some() || voter.wait != Wait::Nothing || votes_later
    })
}

/// Checks that a requested commit has all votes, that an abort has evidence, and a reported abort a no vote.
fn decisions_are_proved(transaction: &Transaction) -> Result<(), BrokenInvariant> {
    let id = transaction.attempt.key.id;
    match &transaction.stage {
        Stage::Voting(voting) => {
            let has_votes = voting.deciding_since.is_none() || voting.has_first_votes();
            ensure!(has_votes, "{id} requests the commit without the votes of all other participants");
        }
        Stage::Closing(_) => {}
        Stage::Resolving(Resolving { result: Ok(_), decision, .. }) => {
            ensure!(decision.is_commit(), "{id}: participants received an abort without evidence for it");
        }
        Stage::Resolving(Resolving { result: Err(abort), .. }) => {
            let reports_abort = matches!(Ending::of(&abort.response), Ending::Aborted(_));
            ensure!(!reports_abort || abort.evidence == Evidence::NoVote, "{id}: no vote proves {abort:?}");
        }
    }
    Ok(())
}

/// Checks that this step answers each request at most once, and closes it.
fn no_request_is_answered_twice(core: &TwoPhase) -> Result<(), BrokenInvariant> {
    let mut answered = BTreeSet::new();
    for effect in core.context.outbox.effects() {
        let Effect::Reply { request, .. } = effect else { continue };
        let is_first_reply = answered.insert(*request);
        ensure!(is_first_reply && !core.context.requests.contains_key(request), "{request:?} is answered twice");
    }
    Ok(())
}
