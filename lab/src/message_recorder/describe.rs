//! Reduces messages, requests, responses and replicas to a kind and a few words of bounded size.
//!
//! The diagram labels its arrows with these descriptions, such as `cart = tea` for a write. Each description also has a
//! [`Traffic`] class, by which the page hides heartbeats and the background workload.

use super::event::{Content, DottedValue, Kind, Pairing, Party, Replica, Traffic};
use bytes::Bytes;
use fulcrum_keys::text::show_key;
use fulcrum_node::ReplicaView;
use fulcrum_replication::Message;
use fulcrum_replication::leaderless::{self, BodyKind, Outline, VisibleValue};
use fulcrum_replication::ordered::Body;
use fulcrum_types::{
    Answer, Answered, Command, Decision, Entry, Epoch, GroupConfiguration, KeyWrite, LogPosition, Mutation, Operation,
    Payload, Query, RequestError, TransactionAnswer, TransactionOperation, TransactionState, Vote, WriteOp,
    WriteOutcome,
};

/// The keys of the lab's workload begin with this text.
const WORKLOAD_PREFIX: &[u8] = b"item/";
/// Longer keys and values are cut.
const TEXT_BYTES: usize = 32;
/// Longer lists of keys, values, entries and epochs are cut.
const ITEMS: usize = 6;

pub(super) fn is_workload(key: &[u8]) -> bool {
    key.starts_with(WORKLOAD_PREFIX)
}

/// Describes a message that the page always shows.
fn content(kind: Kind, text: impl Into<String>) -> Content {
    Content { kind, traffic: Traffic::Foreground, text: text.into(), ..Content::default() }
}

/// Describes a periodic message, which the page hides by default.
fn heartbeat() -> Content {
    Content::default()
}

/// Describes a message that has a log position instead of a text.
fn at_position(kind: Kind, position: LogPosition) -> Content {
    Content { position: Some(position), ..content(kind, "") }
}

/// Formats at most [`TEXT_BYTES`] bytes of a key or value.
fn truncated(bytes: &[u8]) -> String {
    let end = if bytes.len() > TEXT_BYTES { "…" } else { "" };
    format!("{}{end}", String::from_utf8_lossy(&bytes[..bytes.len().min(TEXT_BYTES)]))
}

/// Joins at most [`ITEMS`] items with commas.
fn list(items: impl Iterator<Item = String>) -> String {
    items.take(ITEMS).collect::<Vec<_>>().join(", ")
}

/// Describes keys, each with the text that follows it. Keys of the workload are named only if there are no others.
fn with_keys<'a>(kind: Kind, keys: impl Iterator<Item = (&'a Bytes, String)>) -> Content {
    let (workload, other): (Vec<_>, Vec<_>) = keys.partition(|(key, _)| is_workload(key));
    let is_background = other.is_empty() && !workload.is_empty();
    let (traffic, named) = if is_background { (Traffic::Workload, workload) } else { (Traffic::Foreground, other) };
    Content {
        traffic,
        ..content(kind, list(named.into_iter().map(|(key, suffix)| truncated(show_key(key).as_bytes()) + &suffix)))
    }
}

/// The text that follows the key of a write, such as ` = tea`.
fn mutation_suffix(mutation: &Mutation) -> String {
    match mutation {
        Mutation::Put { value, .. } | Mutation::PutUntil { value, .. } | Mutation::PutKeepingExpiry { value } => {
            format!(" = {}", truncated(value))
        }
        Mutation::Append { value, .. } => format!(" appended {}", truncated(value)),
        Mutation::Increment { by, .. } | Mutation::IncrementUpTo { by, .. } => format!(" {by:+}"),
        Mutation::Delete => " deleted".to_owned(),
        Mutation::Renew { .. } => " renewed".to_owned(),
    }
}

fn writes<'a>(ops: impl Iterator<Item = &'a WriteOp>) -> Content {
    with_keys(Kind::Write, ops.map(|op| (&op.key, mutation_suffix(&op.mutation))))
}

fn transaction_writes(kind: Kind, writes: &[KeyWrite]) -> Content {
    with_keys(kind, writes.iter().map(|write| (&write.key, mutation_suffix(&write.mutation))))
}

fn reads(keys: &[Bytes]) -> Content {
    Content { is_read: true, ..with_keys(Kind::Read, keys.iter().map(|key| (key, String::new()))) }
}

/// Describes each body of a message between replicas.
pub(super) fn message(message: &Message) -> Vec<Content> {
    let described = match &message.body {
        // Only a leaderless message has several bodies. It has no epoch.
        Body::Leaderless { bytes, .. } => {
            return leaderless::Message(bytes.clone()).outline().iter().map(outline).collect();
        }
        // Replication of the log, and heartbeats.
        Body::Append { entries, .. } if entries.is_empty() => heartbeat(),
        Body::Append { previous, entries, .. } => log_entries(Kind::Append, previous.epoch, entries),
        Body::Commit { through } => Content { text: format!("commit {through}"), ..heartbeat() },
        Body::Fetched { previous, entries, .. } => {
            Content { traffic: Traffic::Foreground, ..log_entries(Kind::Fetched, previous.epoch, entries) }
        }
        Body::Acknowledge { persisted, .. } => Content {
            traffic: Traffic::Heartbeat,
            pairing: Pairing::Through(persisted.0),
            ..at_position(Kind::Acknowledge, LogPosition::new(message.header.epoch, *persisted))
        },
        Body::NodeHeartbeat(heartbeat) if heartbeat.is_acknowledgement => {
            Content { kind: Kind::Acknowledge, ..Content::default() }
        }
        Body::NodeHeartbeat(_) => heartbeat(),
        Body::Mismatch { try_next, .. } => at_position(Kind::Mismatch, *try_next),
        Body::Stale { .. } => content(Kind::Stale, ""),
        Body::Snapshot { .. } | Body::SnapshotProgress { .. } => content(Kind::Snapshot, ""),
        // Elections and changes of the primary.
        Body::Canvass { extent, .. } => at_position(Kind::Canvass, extent.last),
        Body::CanvassReply { extent, eligible, .. } => Content {
            text: if *eligible { "yes" } else { "no" }.to_owned(),
            ..at_position(Kind::CanvassReply, extent.last)
        },
        Body::RequestVote { last, .. } => at_position(Kind::RequestVote, *last),
        Body::Vote { last, .. } => at_position(Kind::Vote, *last),
        Body::Fetch { last, .. } => at_position(Kind::Fetch, *last),
        Body::TakeOver { last, .. } => at_position(Kind::TakeOver, *last),
        // Reports on the health of a replica.
        Body::Damaged { .. } => content(Kind::Heartbeat, "damaged"),
        Body::Backfill(_) => content(Kind::Heartbeat, "history"),
        Body::Probation { .. } => content(Kind::Heartbeat, "probation"),
        Body::Intact => content(Kind::Heartbeat, "intact"),
        Body::Stalls(_) => content(Kind::Heartbeat, "starved"),
        Body::Room(_) | Body::Sizes(_) | Body::StateSize(_) | Body::SnapshotRequest => {
            content(Kind::Heartbeat, "disk space")
        }
        Body::Scrub(_) | Body::Scrubbed { .. } => content(Kind::Heartbeat, "scrub"),
        Body::Split(_) | Body::Spare => Content { kind: Kind::Split, ..heartbeat() },
        _ => content(Kind::Other, ""),
    };

    vec![Content { epoch: message.header.epoch, ..described }]
}

/// Describes a message with log entries. `previous_epoch` is the epoch of the entry before them.
fn log_entries(kind: Kind, mut previous_epoch: Epoch, entries: &[Entry]) -> Content {
    let mut described = Content { kind, position: entries.last().map(|entry| entry.position), ..Content::default() };
    for Entry { position, payload, .. } in entries {
        let begins_epoch = position.epoch != previous_epoch;
        previous_epoch = position.epoch;
        let entry = match payload {
            Payload::Noop if begins_epoch => content(Kind::Other, "no-op"),
            Payload::Noop => heartbeat(),
            Payload::Command(encoded) => Command::decode(encoded).map(command).unwrap_or_default(),
        };

        // The message has the highest traffic class of its entries. So has the acknowledgement of the last such entry.
        if entry.traffic >= described.traffic {
            described.traffic = entry.traffic;
            described.pairing = Pairing::Awaits(position.index.0);
        }
        if entry.traffic == Traffic::Foreground && described.entries.len() < ITEMS {
            described.entries.push((*position, entry.kind, entry.text));
        }
    }
    described.text = list(described.entries.iter().map(|(.., text)| text.clone()));
    described
}

/// Describes the command in a log entry. A step of a transaction gets the same description as the request for it.
fn command(command: Command) -> Content {
    let step = match command {
        Command::Write(requests) => return writes(requests.iter().flat_map(|request| &request.ops)),
        Command::Split(step) => return content(Kind::Split, if step.plan.is_some() { "seal" } else { "settle" }),
        Command::Sweep { .. } => return content(Kind::Other, "sweep"),
        Command::Upgrade(_) => return content(Kind::Other, "upgrade"),
        Command::Cut(_) => return content(Kind::Other, "backup cut"),
        Command::Transact { request, .. } => TransactionOperation::Transact(request),
        Command::Prepare { request, .. } => TransactionOperation::Prepare(request),
        Command::Close(close) => TransactionOperation::Close(close),
        Command::Resolve(resolutions) => TransactionOperation::Resolve(resolutions),
        Command::Forget(ids) => TransactionOperation::Forget(ids),
    };
    transaction(&step)
}

/// Describes one body of a message between leaderless replicas.
fn outline(body: &Outline) -> Content {
    // A request and its response have the same id, by which the recorder pairs them.
    let awaits = body.id.map_or(Pairing::None, Pairing::Awaits);
    let answers = body.id.map_or(Pairing::None, Pairing::Answers);
    let (kind, pairing) = match body.kind {
        BodyKind::Store => (Kind::Store, awaits),
        BodyKind::Stored => (Kind::Acknowledge, answers),
        BodyKind::Get => (Kind::Read, awaits),
        BodyKind::Got => (Kind::Reply, answers),
        BodyKind::Repair => (Kind::Repair, Pairing::None),
        BodyKind::Compare => return heartbeat(),
    };

    // A body without keys counts as background traffic.
    let values_suffix = |values: &[VisibleValue]| match values {
        [] => String::new(),
        _ => format!(" = {}", list(values.iter().map(|value| truncated(&value.sibling.value)))),
    };
    let described = with_keys(kind, body.keys.iter().map(|(key, values)| (key, values_suffix(values))));
    Content {
        traffic: if body.keys.is_empty() { Traffic::Workload } else { described.traffic },
        values: dotted_values(&body.keys),
        is_read: matches!(body.kind, BodyKind::Get | BodyKind::Got),
        pairing,
        ..described
    }
}

/// Returns the first values outside the workload, each with the id of its write (its dot).
fn dotted_values(keys: &[(Bytes, Vec<VisibleValue>)]) -> Vec<DottedValue> {
    let values = keys.iter().filter(|(key, _)| !is_workload(key)).flat_map(|(key, values)| {
        values.iter().map(move |value| {
            let VisibleValue { sibling, dot } = value;
            let dot = dot.unwrap_or_default();
            DottedValue {
                key: truncated(show_key(key).as_bytes()),
                text: truncated(&sibling.value),
                actor: dot.actor.to_string(),
                counter: dot.counter,
            }
        })
    });
    values.take(ITEMS).collect()
}

/// Describes a request to a group.
pub(super) fn request(operation: &Operation) -> Content {
    match operation {
        Operation::Read(read) => match &read.query {
            Query::Get { keys, .. } => {
                let described = reads(keys);
                Content { text: format!("{} ({})", described.text, read.level.name()), ..described }
            }
            Query::Scan(_) | Query::Current(_) | Query::Count(_) => {
                Content { is_read: true, ..content(Kind::Read, "a range") }
            }
            Query::Changes(_) => heartbeat(),
        },
        Operation::Scan(_) => Content { is_read: true, ..content(Kind::Read, "a range") },
        Operation::Write(_) => writes(operation.write_ops()),
        Operation::Transaction(step) => Content { is_read: step.is_read(), ..transaction(step) },
        Operation::Outcome { .. } | Operation::Cut(_) => content(Kind::Other, ""),
    }
}

/// Describes a step of a transaction. The prepare that carries the decision appears as the commit.
fn transaction(step: &TransactionOperation) -> Content {
    use TransactionOperation as Step;
    match step {
        Step::Transact(request) => transaction_writes(Kind::Transact, &request.part.writes),
        Step::Prepare(request) if request.decides() => transaction_writes(Kind::Commit, &request.part.writes),
        Step::Prepare(request) => transaction_writes(Kind::Prepare, &request.part.writes),
        Step::Close(close) => content(Kind::Close, close.cause.name()),
        Step::Resolve(resolutions) => {
            let word = |decision: &Decision| if decision.is_commit() { "commit" } else { "abort" };
            content(Kind::Resolve, list(resolutions.iter().map(|resolution| word(&resolution.decision).to_owned())))
        }
        Step::Forget(_) => content(Kind::Forget, ""),
        Step::LookUp(_) | Step::LookUpBySlot { .. } => content(Kind::LookUp, ""),
        Step::Read { keys, .. } => reads(keys),
        Step::Validate { reads, .. } => with_keys(Kind::Read, reads.iter().map(|read| (&read.key, String::new()))),
        Step::Heartbeat(_) | Step::List { .. } => heartbeat(),
    }
}

/// Describes the response to a request.
pub(super) fn response(result: &Result<Answered, RequestError>) -> Content {
    let error = |error: &RequestError| content(Kind::Error, error.code());
    let value = |value: Option<&Bytes>| value.map_or_else(|| "no value".to_owned(), |value| truncated(value));
    let text = match result.as_ref().map(|answered| &answered.answer) {
        Err(failure) => return error(failure),
        Ok(Answer::Values(values)) => list(values.iter().map(|found| value(found.as_ref().map(|found| &found.value)))),
        Ok(Answer::Objects(keys)) if keys.iter().all(|key| key.values.is_empty()) => value(None),
        Ok(Answer::Objects(keys)) => {
            list(keys.iter().flat_map(|key| &key.values).map(|sibling| truncated(&sibling.value)))
        }
        Ok(Answer::Written(results)) => match results.first().map(|result| result.as_deref()) {
            Some(Err(failure)) => return error(failure),
            Some(Ok([WriteOutcome::ConditionFailed { .. } | WriteOutcome::RefusedUntil { .. }, ..])) => {
                "condition failed".to_owned()
            }
            _ => "ok".to_owned(),
        },
        Ok(Answer::Transaction(TransactionAnswer::Observations(read))) => {
            list(read.observed.iter().map(|observed| value(observed.value.as_ref().map(|found| &found.value))))
        }
        Ok(Answer::Transaction(answer)) => transaction_answer(answer),
        Ok(_) => "ok".to_owned(),
    };
    content(Kind::Reply, text)
}

fn transaction_answer(answer: &TransactionAnswer) -> String {
    match answer {
        TransactionAnswer::Vote(Vote::Prepared { .. } | Vote::Resolved { .. })
        | TransactionAnswer::State(TransactionState::Prepared { .. } | TransactionState::Resolved { .. }) => {
            "yes".to_owned()
        }
        TransactionAnswer::Vote(Vote::Refused(cause)) => format!("no: {}", cause.name()),
        TransactionAnswer::Vote(Vote::Decided(decision))
        | TransactionAnswer::State(TransactionState::Decided(decision)) => match decision {
            Decision::Committed { .. } => "committed".to_owned(),
            Decision::Aborted(cause) => format!("aborted: {}", cause.name()),
        },
        TransactionAnswer::State(_) => "undecided".to_owned(),
        _ => "ok".to_owned(),
    }
}

/// Describes a compare-and-swap.
pub(super) fn proposal(proposal: &GroupConfiguration) -> Content {
    let primary = proposal.primary.map_or_else(String::new, |node| format!("primary {node}, "));
    let in_sync = list(proposal.in_sync.iter().map(|member| member.node.to_string()));
    Content { epoch: proposal.epoch, ..content(Kind::CompareAndSwap, format!("{primary}in sync {in_sync}")) }
}

/// Describes the response of the metadata store.
pub(super) fn swap_outcome(has_won: bool) -> Content {
    content(Kind::Reply, if has_won { "won" } else { "lost" })
}

/// Describes the state of a replica on the node `at`.
pub(super) fn replica(at: Party, view: &ReplicaView) -> Replica {
    let status = &view.status;
    let core = &view.status.core;
    Replica {
        at,
        group: status.group,
        keyspace: status.name.clone(),
        mode: status.mode,
        role: core.role,
        epoch: core.epoch,
        in_sync: core.configuration.in_sync.iter().map(|member| member.node).collect(),
        last: core.last.index,
        commit: core.commit,
        epoch_starts: view.epoch_starts[view.epoch_starts.len().saturating_sub(ITEMS)..].to_vec(),
        locked_keys: status.transactions.locked_keys,
        actor: view.actor.to_string(),
        clock: view.clock.actors().map(|dot| (dot.actor.to_string(), dot.counter)).collect(),
        values: dotted_values(&view.values),
    }
}
