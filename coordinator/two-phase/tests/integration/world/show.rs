//! Formats the trace.

use super::replica::Operation;
use super::{ClientResult, Output, Source};
use fulcrum_two_phase::{Observation, Reply};
use fulcrum_types::{
    AbortCause, Answer, CommittedPart, CutAnswer, CutStep, CutVerdict, Decision, LockPurpose, Observations,
    RequestError, Resolution, Resolved, TransactionAnswer, TransactionId, TransactionOperation, TransactionState,
    Validation, Vote,
};

pub fn group(number: u64) -> String {
    format!("g{number}")
}

pub fn source(source: Source) -> String {
    match source {
        Source::Core(name, _) => name.to_string(),
        Source::Group(number, _) => group(number),
        Source::Router => "router".into(),
        Source::Reader(request) => format!("r{}", request.0),
    }
}

/// Formats a transaction id as `t` followed by the number that the script gave the transaction.
pub fn id(id: TransactionId) -> String {
    format!("t{}", id.sequence.0)
}

fn ids(all: &[TransactionId]) -> String {
    all.iter().map(|one| id(*one)).collect::<Vec<_>>().join(" ")
}

fn parts(all: &[CommittedPart]) -> String {
    let part = |part: &CommittedPart| format!("{}@{}", group(part.participant.group.0), part.version.0);
    all.iter().map(part).collect::<Vec<_>>().join(" ")
}

fn cause(cause: AbortCause) -> String {
    match cause {
        AbortCause::Conflict { with } => format!("conflict with {}", id(with)),
        AbortCause::LockTimeout { by } => format!("lock_timeout by {}", id(by)),
        AbortCause::ReadInvalidated { group, read } => format!("read_invalidated g{} read {read}", group.0),
        AbortCause::ConditionFailed { group, condition, .. } => {
            format!("condition_failed g{} condition {condition}", group.0)
        }
        AbortCause::NotPrepared { group } => format!("not_prepared g{}", group.0),
        other => other.name().to_owned(),
    }
}

fn decision(decision: &Decision) -> String {
    match decision {
        Decision::Committed { parts: all, .. } => format!("commit of {}", parts(all)),
        Decision::Aborted(why) => format!("abort: {}", cause(*why)),
    }
}

fn resolution(resolution: &Resolution) -> String {
    let name = id(resolution.id);
    match resolution.decision {
        Decision::Committed { parts: ref votes, .. } if votes.is_empty() => format!("{name} committed"),
        Decision::Committed { parts: ref votes, .. } => format!("{name} committed by {}", parts(votes)),
        Decision::Aborted(why) => format!("{name} aborted: {}", cause(why)),
    }
}

pub fn operation(operation: &Operation) -> String {
    match operation {
        Operation::Transaction(operation) => transaction_operation(operation),
        Operation::Cut(CutStep::Pause(_)) => "pause".into(),
        Operation::Cut(CutStep::Resume { .. }) => "resume".into(),
        Operation::Cut(CutStep::End { .. }) => "end the cut".into(),
        Operation::Get(keys) => format!("get {} keys", keys.len()),
        Operation::Scan(_) => "scan".into(),
        other => format!("{other:?}"),
    }
}

fn transaction_operation(operation: &TransactionOperation) -> String {
    match operation {
        TransactionOperation::Transact(transact) => format!("transact {}", id(transact.id)),
        TransactionOperation::Prepare(prepare) if prepare.decides() => {
            format!("commit {} with {}", id(prepare.id), parts(&prepare.votes))
        }
        TransactionOperation::Prepare(prepare) if matches!(prepare.purpose, LockPurpose::VoteByDigest(_)) => {
            format!("prepare {} by digest", id(prepare.id))
        }
        TransactionOperation::Prepare(prepare) => format!("prepare {}", id(prepare.id)),
        TransactionOperation::Close(close) if close.home_slot.is_some() => {
            format!("close {} as the slot's owner: {}", id(close.id), cause(close.cause))
        }
        TransactionOperation::LookUpBySlot { id: one, .. } => format!("look up {} as the slot's owner", id(*one)),
        TransactionOperation::Close(close) => format!("close {}: {}", id(close.id), cause(close.cause)),
        TransactionOperation::Resolve(all) => {
            format!("resolve {}", all.iter().map(resolution).collect::<Vec<_>>().join(", "))
        }
        TransactionOperation::Forget(all) => format!("forget {}", ids(all)),
        TransactionOperation::Heartbeat(all) => format!("keep {} alive", ids(all)),
        TransactionOperation::LookUp(one) => format!("look up {}", id(*one)),
        TransactionOperation::Read { keys, ranges, .. } => {
            format!("read {} keys{}", keys.len(), and_ranges(ranges.len()))
        }
        TransactionOperation::Validate { reads, ranges, .. } => {
            format!("validate {} reads{}", reads.len(), and_ranges(ranges.len()))
        }
        TransactionOperation::List { .. } => "list".to_owned(),
    }
}

fn and_ranges(count: usize) -> String {
    if count == 0 { String::new() } else { format!(" and {count} ranges") }
}

fn state(state: &TransactionState) -> String {
    match state {
        TransactionState::Decided(known) => decision(known),
        TransactionState::Prepared { plan, version } => {
            format!("prepared@{}, home {}", version.0, group(plan.home.group.0))
        }
        TransactionState::Resolved { version, .. } => format!("resolved@{}", version.0),
        TransactionState::NotSeen => "not seen".into(),
        TransactionState::Expired => "expired".into(),
    }
}

fn values(values: &Observations) -> String {
    let value = |seen: &fulcrum_types::Observed| match &seen.value {
        Some(value) => format!("{}@{}", value.value.escape_ascii(), seen.version.0),
        None => format!("none@{}", seen.version.0),
    };
    let intents = if values.met_intents { " (found intents)" } else { "" };
    let ranges = values.ranges.iter().map(|range| format!("{} rows", range.rows.len()));
    values.observed.iter().map(value).chain(ranges).collect::<Vec<_>>().join(" ") + intents
}

pub fn answer(result: &Result<Answer, RequestError>) -> String {
    match result {
        Ok(Answer::Transaction(answer)) => transaction_answer(answer),
        Ok(Answer::Cut(CutAnswer::Paused(group))) => {
            format!("paused@{} with {} prepared", group.point.position.index.0, group.prepared.len())
        }
        Ok(Answer::Cut(CutAnswer::Resumed { verdicts, .. })) => {
            let committed = verdicts.iter().filter(|verdict| matches!(verdict, CutVerdict::Committed(_)));
            let prepared = verdicts.iter().filter(|verdict| matches!(verdict, CutVerdict::Prepared(_)));
            format!("resumed with {} committed and {} prepared", committed.count(), prepared.count())
        }
        Ok(Answer::Cut(CutAnswer::Lapsed)) => "lapsed".into(),
        Ok(_) => "done".into(),
        Err(error) => refused(error),
    }
}

fn transaction_answer(answer: &TransactionAnswer) -> String {
    match answer {
        TransactionAnswer::Vote(Vote::Prepared { version }) => format!("prepared@{}", version.0),
        TransactionAnswer::Vote(Vote::Refused(why)) => format!("refused: {}", cause(*why)),
        TransactionAnswer::Vote(Vote::Resolved { version }) => format!("resolved@{}", version.0),
        TransactionAnswer::Vote(Vote::Decided(known)) => decision(known),
        TransactionAnswer::Resolved(found) => {
            let word = |found: &Resolved| match found {
                Resolved::Now => "now",
                Resolved::Before => "before",
                Resolved::Nothing => "nothing",
            };
            found.iter().map(word).collect::<Vec<_>>().join(" ")
        }
        TransactionAnswer::Done => "done".into(),
        TransactionAnswer::State(known) => state(known),
        TransactionAnswer::Observations(seen) => values(seen),
        TransactionAnswer::Validation(Validation::Valid) => "valid".into(),
        TransactionAnswer::Validation(Validation::Invalidated { read }) => format!("read {read} has changed"),
        TransactionAnswer::Validation(Validation::Intents(seen)) => {
            let intent = |seen: &fulcrum_types::IntentSeen| format!("{} of home g{}", id(seen.id), seen.home.group.0);
            format!("intents: {}", seen.iter().map(intent).collect::<Vec<_>>().join(", "))
        }
        TransactionAnswer::List(list) => format!("{} pending", list.len()),
    }
}

fn refused(error: &RequestError) -> String {
    match error {
        RequestError::Aborted { id: one, cause: why } => format!("ABORTED {}: {}", id(*one), cause(*why)),
        RequestError::Unknown { reason } => format!("UNKNOWN: {reason}"),
        RequestError::Locked { by } => format!("LOCKED by {}", id(*by)),
        other => other.code().to_owned(),
    }
}

fn reply(reply: &Reply) -> String {
    let proofs = |receipts: &[fulcrum_types::Receipt]| {
        let proof = |receipt: &fulcrum_types::Receipt| format!("g{}:{}", receipt.group.0, receipt.index.0);
        receipts.iter().map(proof).collect::<Vec<_>>().join(" ")
    };
    match reply {
        Reply::Committed { parts: all, receipts, .. } if all.is_empty() => {
            format!("all reads valid, proved by {}", proofs(receipts))
        }
        Reply::Committed { parts: all, receipts, rounds, .. } => {
            format!("committed {} in {rounds} rounds, proved by {}", parts(all), proofs(receipts))
        }
        Reply::ConditionFailed { group, condition, .. } => format!("condition {condition} of g{} failed", group.0),
        Reply::Values { parts: all, receipts } => {
            let all = all.iter().map(values).collect::<Vec<_>>().join(", ");
            if receipts.is_empty() { all } else { format!("{all}; proved by {}", proofs(receipts)) }
        }
        Reply::State { state: known, .. } => state(known),
    }
}

pub fn client_result(result: &ClientResult) -> String {
    result.as_ref().map_or_else(refused, reply)
}

pub fn output(name: char, output: &Output) -> Option<String> {
    Some(match output {
        Output::Call { to, operation: asked, .. } => format!("{name} asks g{to} to {}", operation(asked)),
        Output::Reply(request, result) => format!("{name} answers r{}: {}", request.0, client_result(result)),
        Output::Observed(Observation::TransactionAbandoned { id: one, unresolved }) => {
            format!("{name} abandons {}, {unresolved} unresolved", id(*one))
        }
        Output::Observed(Observation::ReadRestarted { times }) => format!("{name} restarts the read ({times})"),
        Output::Observed(_) => return None,
    })
}
