//! Simulates client misbehaviour: using one id for two transactions, and resending a commit after its response has
//! arrived.

use super::clients::Client;
use super::jobs::require;
use super::workload::{decode, encode};
use crate::sim::time::Time;
use fulcrum_checker::{Element, Step, TransactionOutcome, TransactionTicket};
use fulcrum_coordinator::CommitRequest;
use fulcrum_two_phase::Reply;
use fulcrum_types::{RequestError, TransactionId};

/// Another transaction with an id that is already in use.
pub struct ReusedId {
    /// The id.
    pub id: TransactionId,
    /// The commit.
    pub commit: Box<CommitRequest>,
    ticket: TransactionTicket,
}

impl Client {
    /// Creates a second transaction that reuses the id of the current transaction. The second transaction appends to
    /// one list.
    pub(super) fn use_id_twice(&mut self, now: Time) {
        let Some(open) = &mut self.open else { return };
        let place = self.rng.below(open.items.len() as u64) as usize;
        let (item, seen) = (open.items[place].clone(), open.seen[place].clone());
        let Ok(mut list) = decode(&seen) else { return };
        open.reused = true;
        let ticket = self.log.begin(now);
        let (key, before) = (item.key.clone(), list.clone());
        self.log.step(&ticket, Step::Read { key, seen: before });
        self.elements += 1;
        let element = Element(self.number as u64 * 100_000 + self.elements);
        list.push(element);
        let key = item.key.clone();
        self.log.step(&ticket, Step::Append { key, element });
        let mut commit = CommitRequest { id: open.id, priority: open.priority, ..CommitRequest::default() };
        require(&mut commit, &item, &seen, Some(encode(&list)), false);
        self.twin = Some(ReusedId { id: open.id, commit: Box::new(commit), ticket });
    }

    /// Takes the second transaction with a reused id, if it has not been sent yet.
    pub fn take_twin(&mut self) -> Option<ReusedId> {
        self.twin.take()
    }

    /// Logs the outcome of a transaction that reused the id of another transaction.
    pub fn twin_ends(&mut self, now: Time, twin: ReusedId, result: &Result<Reply, RequestError>) {
        match result {
            Ok(Reply::Committed { .. }) => self.log.end(twin.ticket, now, TransactionOutcome::Committed),
            Ok(Reply::ConditionFailed { .. }) | Err(RequestError::Aborted { .. }) => {
                self.log.end(twin.ticket, now, TransactionOutcome::Failed);
            }
            _ => self.log.end(twin.ticket, now, TransactionOutcome::Unknown),
        }
    }

    /// Takes the client's last commit request. Returns it for resending in the configured percentage of cases,
    /// otherwise `None`.
    pub fn repeats(&mut self) -> Option<Box<CommitRequest>> {
        let commit = self.last_commit.take()?;
        self.rng.percent(self.chosen.repeated).then_some(commit)
    }
}
