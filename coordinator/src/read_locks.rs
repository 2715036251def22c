//! Shared locks for a consistent read whose keys change faster than it can validate them.
//!
//! The locks only let the read succeed. Its validation still proves its result, so a lock may be lost at any time.
//! Each group is the home of its own locks, and releases them by itself after its in-doubt timeout.

use fulcrum_api::entropy::random_u64;
use fulcrum_server::routing::{GroupCall, GroupClient};
use fulcrum_two_phase::PlannedRead;
use fulcrum_types::{
    AbortCause, Answer, Fingerprint, Observed, Operation, Part, Participant, PrepareRequest, Priority, RangeCheck,
    RangeQuery, Resolution, TransactionAnswer, TransactionId, TransactionOperation, Verdict, Vote,
};
use futures::future::try_join_all;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, timeout};

/// Time limit for taking the locks, and for releasing them. Writers wait meanwhile for the locks that the read has.
const WITHIN: Duration = Duration::from_millis(500);

/// The locks of one read in all its groups. Dropping it releases them.
pub(crate) struct ReadLocks {
    groups: Arc<dyn GroupClient>,
    id: TransactionId,
    participants: Vec<Participant>,
}

impl ReadLocks {
    /// Locks the keys and ranges of the read `reader`. Returns `None` if a group refuses or is too slow. The locks have
    /// the priority of `reader`, so a later attempt eventually wins every conflict.
    pub(crate) async fn acquire(
        groups: Arc<dyn GroupClient>,
        reader: TransactionId,
        parts: &[PlannedRead],
        until: Instant,
    ) -> Option<Self> {
        // The release aborts this id, and the client may still commit under its own.
        let id = TransactionId::new(reader.begun_at_ms, random_u64(), 0_u64);
        let locks = Self { groups, id, participants: parts.iter().map(|part| part.participant).collect() };
        let within = WITHIN.min(until.saturating_duration_since(Instant::now()));
        let all = try_join_all(parts.iter().map(|part| locks.lock(Priority(reader), part, within)));
        timeout(within, all).await.ok()?.ok()?;
        Some(locks)
    }

    async fn lock(&self, priority: Priority, read: &PlannedRead, within: Duration) -> Result<(), ()> {
        let unchecked = |query: &RangeQuery| RangeCheck { range: query.range.clone(), ..RangeCheck::default() };
        let part = Part {
            reads: read.keys.iter().map(|key| Observed::default().check(key.clone())).collect(),
            ranges: read.ranges.iter().map(unchecked).collect(),
            ..Part::default()
        };
        let request = PrepareRequest {
            id: self.id,
            priority,
            fingerprint: Fingerprint::default(),
            home: read.participant,
            participants: vec![read.participant],
            seen: None,
            votes: Vec::new(),
            part,
        };
        let operation = Operation::Transaction(TransactionOperation::Prepare(Box::new(request)));
        match self.groups.ask(read.participant, operation, within).await.map(|answered| answered.answer) {
            Ok(Answer::Transaction(TransactionAnswer::Vote(Vote::Prepared { .. }))) => Ok(()),
            _ => Err(()),
        }
    }
}

impl Drop for ReadLocks {
    /// The abort leaves a marker, which also rejects a prepare that is still in flight.
    fn drop(&mut self) {
        let abort = Resolution { id: self.id, verdict: Verdict::Abort { of: None, cause: AbortCause::Client } };
        for to in self.participants.drain(..) {
            let operation = Operation::Transaction(TransactionOperation::Resolve(vec![abort]));
            self.groups.clone().submit(GroupCall { to, operation, deadline: WITHIN, trace: None }, Box::new(drop));
        }
    }
}
