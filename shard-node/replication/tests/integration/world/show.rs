//! Formats effects and status for golden scripts.

use fulcrum_replication::ordered::Body;
use fulcrum_replication::{Effect, HardState, LogChange, Message, ReadAnswer, Status};
use fulcrum_types::{ConfigVersion, Entry, Epoch, GroupConfiguration, Index, Member, NodeId, Payload, Role};

/// Formats a configuration version. In voting groups, `v2.1` means change 1 of epoch 2.
pub fn version(version: ConfigVersion) -> String {
    let changes = ConfigVersion::first_of(Epoch(1)).0;
    if version.is_assigned_by_group() {
        format!("v{}.{}", version.0 / changes, version.0 % changes)
    } else {
        version.to_string()
    }
}

pub fn configuration(c: &GroupConfiguration) -> String {
    let primary = c.primary.map_or("none".to_string(), |p| p.to_string());
    let member = |m: &Member| format!("{}{}", m.node, if m.is_placeholder() { "?" } else { "" });
    let in_sync: Vec<_> = c.in_sync.iter().map(member).collect();
    let mode = c.mode_change.map_or(String::new(), |change| format!(" mode={}", change.to));
    let leaving_votes = if c.leaving_votes { " leaving_votes" } else { "" };
    format!("{} {} primary={primary} in_sync=[{}]{mode}{leaving_votes}", version(c.version), c.epoch, in_sync.join(" "))
}

pub fn entry(e: &Entry) -> String {
    match &e.payload {
        Payload::Noop => format!("{} noop", e.position),
        Payload::Command(b) => format!("{} {}", e.position, String::from_utf8_lossy(b)),
    }
}

pub fn entries<'a>(all: impl IntoIterator<Item = &'a Entry>) -> String {
    all.into_iter().map(entry).collect::<Vec<_>>().join(", ")
}

fn change(change: &LogChange) -> Option<String> {
    Some(match change {
        LogChange::HardState(_) | LogChange::Append(_) => return None,
        LogChange::Truncate { from } => format!("truncates from {from}"),
        LogChange::Compact { through, .. } => format!("compacts through {through}"),
        LogChange::OpenCertificate { old_epoch, new_epoch, promotion, .. } => {
            format!("opens a certificate: {old_epoch} -> {new_epoch} at {promotion}")
        }
        LogChange::EpochNeverLed { first, last, .. } => format!("records that it led none of {first} to {last}"),
        LogChange::EmptyEpoch { epoch } => format!("records that {epoch} acknowledged nothing"),
        LogChange::Diverged(d) => format!(
            "records {} -> {} diverged after {}: [{}], acknowledged through {}{}",
            d.old_epoch,
            d.new_epoch,
            d.common,
            entries(&d.entries),
            d.acknowledged_through,
            if d.complete { "" } else { ", possibly incomplete" }
        ),
        LogChange::InstallSnapshot { meta, .. } => format!("installs a snapshot at {}", meta.position),
        LogChange::DropState { .. } => "deletes its state and log".to_string(),
    })
}

/// Formats election messages. Returns `None` for other messages, which are too numerous to show.
pub fn message(to: NodeId, message: &Message) -> Option<String> {
    let epoch = message.header.epoch;
    Some(match &message.body {
        Body::RequestVote { last, .. } => format!("requests the vote of {to} in {epoch}, with a log up to {last}"),
        Body::Vote { .. } => format!("votes for {to} in {epoch}"),
        Body::Fetch { last, .. } => format!("asks {to} for the entries after {last}"),
        Body::Fetched { entries: all, .. } => format!("sends {to} the entries [{}]", entries(all)),
        _ => return None,
    })
}

pub fn answer(answer: &ReadAnswer) -> String {
    match answer {
        ReadAnswer::Permit(p) => format!("may read at {} by {}", p.at, p.basis.name()),
        ReadAnswer::Rejected(r) => format!("rejects the read: {r:?}"),
    }
}

pub fn effect(effect: &Effect) -> Option<String> {
    Some(match effect {
        Effect::Write { change: c, .. } => return change(c),
        Effect::Send { .. } | Effect::AnnounceCommit { .. } | Effect::ReadConfiguration => return None,
        Effect::Probation { .. } => return None,
        Effect::ReadLease { node } => format!("asks whether {node} has a lease"),
        Effect::Commit { through } => format!("commits {through}"),
        Effect::Proposed { position, .. } => format!("orders {position}"),
        Effect::ProposalRejected { reason, .. } => format!("rejects the write: {reason:?}"),
        Effect::Acknowledge { through, by, .. } => {
            let by: Vec<_> = by.iter().map(ToString::to_string).collect();
            format!("acknowledges {through}, durable on {}", by.join(" "))
        }
        Effect::AcknowledgeAlone { at, by } => {
            let [at, by] =
                [at.iter().map(ToString::to_string).collect::<Vec<_>>(), by.iter().map(ToString::to_string).collect()];
            format!("acknowledges {} alone, durable on {}", at.join(" "), by.join(" "))
        }
        Effect::Abandon { through, reason } => format!("answers UNKNOWN through {through}: {reason}"),
        Effect::AnswerRead { answer: a, .. } => answer(a),
        Effect::CompareAndSwap { expected, proposal, .. } => {
            let shown = configuration(&GroupConfiguration { version: *expected, ..proposal.clone() });
            format!("proposes from {shown}")
        }
        Effect::KeepEntries { after: Some(after) } => format!("keeps the entries after {after} on disk"),
        Effect::KeepEntries { after: None } => "releases the entries on disk".to_owned(),
        Effect::ReadEntries { to, first, .. } => format!("reads from {first} for {to}"),
        Effect::SnapshotWanted { to, .. } => format!("starts a snapshot for {to}"),
        Effect::SnapshotDone { to, .. } => format!("ends the snapshot for {to}"),
        Effect::SnapshotNext { .. } | Effect::SnapshotStage { .. } => return None,
    })
}

pub fn status(id: NodeId, s: &Status) -> String {
    let mut line = format!(
        "{id} {} {} {} last={} persisted={} commit={} applied={}",
        s.role,
        s.epoch,
        version(s.version),
        s.last,
        s.persisted,
        s.commit,
        s.applied
    );
    if s.role == Role::Primary {
        line += if s.ready { " ready" } else { " taking-over" };
        line += if s.lease_left.is_some() { " lease" } else { " no-lease" };
    }
    if s.compacted.index > Index::ZERO {
        line += &format!(" compacted={}", s.compacted);
    }
    if s.needs_forced_start {
        line += " needs_forced_start";
    }
    line
}

/// Formats the durable state, which a replica would still have after a crash.
pub fn disk(id: NodeId, hard: &HardState, log: &[Entry]) -> String {
    let voted = match hard.voted {
        Some((epoch, candidate)) => format!("voted for {candidate} in {epoch}"),
        None => "never voted".to_string(),
    };
    let led = match hard.led {
        Epoch::ZERO => "never led".to_string(),
        epoch => format!("led {epoch}"),
    };
    let known = configuration(&hard.configuration);
    format!("{id} disk: {}, {voted}, {led}, knows {known}, log [{}]", hard.epoch, entries(log))
}
