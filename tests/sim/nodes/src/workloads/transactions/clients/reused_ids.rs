//! Simulates client misbehaviour: using one id for two transactions, and resending a commit after its response has
//! arrived.

use super::{Client, add_to_commit, decode, encode};
use crate::environment::time::Time;
use fulcrum_checker::{Step, TransactionOutcome, TransactionTicket};
use fulcrum_two_phase::Reply;
use fulcrum_types::{CommitRequest, RequestError};

/// Another transaction with an id that is already in use.
pub struct ReusedId {
    /// The commit.
    pub commit: Box<CommitRequest>,
    ticket: TransactionTicket,
}

impl Client {
    /// Creates a second transaction with the id of the current one. It appends to one list.
    pub(super) fn reuse_id(&mut self, now: Time) {
        let element = self.next_element();
        let Some(open) = &mut self.open else { return };
        let index = self.rng.index(open.items.len());
        let item = &open.items[index];
        let Ok(mut list) = decode(&open.seen[index]) else { return };
        open.is_reused = true;

        let ticket = self.log.begin(now);
        self.log.step(&ticket, Step::Read { key: item.key.clone(), seen: list.clone() });
        self.log.step(&ticket, Step::Append { key: item.key.clone(), element });

        list.push(element);
        let mut commit = CommitRequest { id: open.id, priority: open.priority, ..CommitRequest::default() };
        add_to_commit(&mut commit, item, &open.seen[index], Some(encode(&list)), false);
        self.reused_id = Some(ReusedId { commit: Box::new(commit), ticket });
    }

    /// Takes the second transaction with a reused id, if it has not been sent yet.
    pub fn take_reused_id(&mut self) -> Option<ReusedId> {
        self.reused_id.take()
    }

    /// Logs the outcome of a transaction that reused the id of another transaction.
    pub fn end_reused_id(&mut self, now: Time, reused_id: ReusedId, result: &Result<Reply, RequestError>) {
        match result {
            Ok(Reply::Committed { .. }) => self.log.end(reused_id.ticket, now, TransactionOutcome::Committed),
            Ok(Reply::ConditionFailed { .. }) | Err(RequestError::Aborted { .. }) => {
                self.log.end(reused_id.ticket, now, TransactionOutcome::Failed);
            }
            _ => self.log.end(reused_id.ticket, now, TransactionOutcome::Unknown),
        }
    }

    /// Takes the client's last commit request. Returns it for resending in the configured percentage of cases,
    /// otherwise `None`.
    pub fn commit_to_repeat(&mut self) -> Option<Box<CommitRequest>> {
        let commit = self.last_commit.take()?;
        self.rng.percent(self.settings.repeated).then_some(commit)
    }
}
