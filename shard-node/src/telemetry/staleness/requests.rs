//! Finds the keys that a request has changed, and the time at which its router acknowledged that.

use super::acknowledged::{AcknowledgedWrite, AcknowledgedWrites};
use fulcrum_api::wire::staleness::{key_hash, written_dot};
use fulcrum_types::{
    Answer, Answered, Decision, GroupId, Mono, Operation, Part, RequestError, Resolution, Resolved, TransactionAnswer,
    TransactionId, TransactionOperation, Vote, WriteOutcome,
};
use std::collections::BTreeMap;
use std::time::Duration;

/// The limit for the keys of prepared transactions, with their overhead.
const PREPARED_BYTES_MAX: usize = 1 << 20;

/// What the history needs to know about a request until its response.
pub(crate) struct UnansweredWrite {
    one_way: Duration,
    changes: Changes,
}

enum Changes {
    Plain(Vec<PlainWrite>),
    /// The hashes of the keys that a transaction writes in this group.
    Transaction(TransactionId, Vec<u32>),
    /// Decisions, and when the coordinator sent them. It answers its client at the same time.
    Resolutions(Vec<Resolution>, Mono),
}

/// A key, with the place of its outcome in the response.
struct PlainWrite {
    key_hash: u32,
    request: usize,
    op: usize,
}

impl PlainWrite {
    fn took_effect(&self, results: &[Result<Vec<WriteOutcome>, RequestError>]) -> bool {
        let outcome = results.get(self.request).and_then(|outcomes| outcomes.as_ref().ok()?.get(self.op));
        outcome.is_some_and(WriteOutcome::is_applied)
    }
}

impl UnansweredWrite {
    /// Returns `None` if the operation changes no key.
    pub(crate) fn of(operation: &Operation, arrived: Mono, one_way: Duration) -> Option<Self> {
        let transaction =
            |id, part: &Part| Changes::Transaction(id, part.writes.iter().map(|write| key_hash(&write.key)).collect());
        let changes = match operation {
            Operation::Write(requests) => {
                let mut writes = Vec::with_capacity(requests.len());
                for (request, contents) in requests.iter().enumerate() {
                    for (op, write) in contents.ops.iter().enumerate().filter(|(_, write)| !write.is_renewal()) {
                        writes.push(PlainWrite { key_hash: key_hash(&write.key), request, op });
                    }
                }
                Changes::Plain(writes)
            }
            Operation::Transaction(TransactionOperation::Transact(request)) => transaction(request.id, &request.part),
            Operation::Transaction(TransactionOperation::Prepare(request)) => transaction(request.id, &request.part),
            Operation::Transaction(TransactionOperation::Resolve(resolutions)) => {
                Changes::Resolutions(resolutions.clone(), arrived - one_way)
            }
            _ => return None,
        };
        Some(Self { one_way, changes })
    }

    /// Adds the writes that took effect to `history`. The node sends the response `now`.
    pub(super) fn record(
        self,
        now: Mono,
        answered: &Answered,
        prepared: &mut PreparedWrites,
        history: &mut AcknowledgedWrites,
    ) {
        let Answered { answer, receipt } = answered;
        let Some(dot) = written_dot(receipt) else { return };
        let at = now + self.one_way;
        let write = |key_hash| AcknowledgedWrite { key_hash, counter: dot.counter, intent_entries: 0, at };

        match (self.changes, answer) {
            (Changes::Plain(mut writes), Answer::Written(results)) => {
                writes.retain(|write| write.took_effect(results));
                // In `leaderless`, each write has its own dot. They travel together, so the first one stands for all.
                let further_dots = if receipt.quorum.is_some() { writes.len().saturating_sub(1) } else { 0 };
                let counter = dot.counter.saturating_sub(further_dots as u64);
                for plain in writes {
                    history.push(dot.actor, AcknowledgedWrite { counter, ..write(plain.key_hash) });
                }
            }
            (Changes::Transaction(id, keys), Answer::Transaction(TransactionAnswer::Vote(vote))) => match vote {
                Vote::Decided(Decision::Committed { .. }) => {
                    keys.into_iter().for_each(|key| history.push(dot.actor, write(key)));
                }
                Vote::Prepared { .. } => prepared.insert(id, receipt.group, PreparedPart { index: dot.counter, keys }),
                _ => {}
            },
            (Changes::Resolutions(resolutions, at), Answer::Transaction(TransactionAnswer::Resolved(results))) => {
                for (resolution, result) in resolutions.iter().zip(results) {
                    match (prepared.remove(resolution.id, receipt.group), resolution.decision.is_commit(), result) {
                        (Some(part), true, Resolved::Now) => {
                            let intent_entries = dot.counter.saturating_sub(part.index).try_into().unwrap_or(u32::MAX);
                            for key in part.keys {
                                history.push(dot.actor, AcknowledgedWrite { intent_entries, at, ..write(key) });
                            }
                        }
                        // The keys are unknown, or the entry at which they changed.
                        (None, true, Resolved::Now) | (Some(_), true, _) => {
                            history.mark_unknown(dot);
                        }
                        _ => {}
                    }
                }
            }
            _ => {}
        }
    }
}

/// The intents of one transaction in one group.
struct PreparedPart {
    index: u64,
    keys: Vec<u32>,
}

impl PreparedPart {
    fn bytes(&self) -> usize {
        size_of::<(TransactionId, GroupId, Self)>() + size_of_val(&self.keys[..])
    }
}

/// The transactions that this node has prepared, until it answers their resolutions.
#[derive(Default)]
pub(super) struct PreparedWrites {
    /// Oldest first.
    parts: BTreeMap<(TransactionId, GroupId), PreparedPart>,
    bytes: usize,
}

impl PreparedWrites {
    fn insert(&mut self, id: TransactionId, group: GroupId, part: PreparedPart) {
        self.parts.entry((id, group)).or_insert_with(|| {
            self.bytes += part.bytes();
            part
        });
        while self.bytes > PREPARED_BYTES_MAX
            && let Some((_, oldest)) = self.parts.pop_first()
        {
            self.bytes -= oldest.bytes();
        }
    }

    fn remove(&mut self, id: TransactionId, group: GroupId) -> Option<PreparedPart> {
        self.parts.remove(&(id, group)).inspect(|part| self.bytes -= part.bytes())
    }
}
