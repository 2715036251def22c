//! Logs failed conditions for the checkers. A failed condition reveals state to the client, like a read.

use super::Item;
use super::{ActiveTransaction, Client, Ticket};
use crate::environment::time::Time;
use bytes::Bytes;
use fulcrum_checker::{TransactionKey, TransactionOutcome};
use fulcrum_types::{CommittedPart, GroupId, InKeyspace, Mutation, Version};

impl ActiveTransaction {
    /// Finds the item of a key in the commit. Keys in different keyspaces can have the same name.
    fn item<T>(&self, named: &InKeyspace<T>, key: &Bytes) -> Option<&Item> {
        let mut items = self.items.iter();
        items.find(|item| item.keyspace == named.keyspace && item.key.key == *key)
    }
}

impl Client {
    /// Logs the new version of each list that the commit wrote.
    pub(super) fn note_written(&mut self, parts: &[CommittedPart]) {
        let Some(open) = &self.open else { return };
        let (Ticket::Lists(_), Some(commit)) = (&open.ticket, &open.commit) else {
            return;
        };
        for write in &commit.writes {
            let item = open.item(write, &write.what.key);
            let Some((item, Mutation::Put { value, .. })) = item.zip(Some(&write.what.mutation)) else {
                continue;
            };
            if let Some(part) = parts.iter().find(|part| part.participant == item.at) {
                let length = value.split(|byte| *byte == b',').count();
                self.log.saw_version(&item.key, part.version, length);
            }
        }
    }

    /// Ends a list-append transaction whose condition failed, and logs the version that the condition found.
    /// `condition` is the index among the conditions sent to `group`. Does nothing if the failed condition cannot be
    /// identified.
    pub(super) fn condition_failed(&mut self, now: Time, group: GroupId, condition: u32, found: Option<Version>) {
        let Some(open) = &mut self.open else { return };
        let Some(commit) = open.commit.as_ref().filter(|_| !open.is_reused) else {
            return;
        };
        let in_group = commit.conditions.iter().filter_map(|test| open.item(test, &test.what.key));
        let mut in_group = in_group.filter(|item| item.at.group == group);
        let Some(failed) = in_group.nth(condition as usize).map(|item| item.key.clone()) else {
            return;
        };
        let read = commit.reads.iter().filter_map(|read| open.item(read, &read.what.key));
        let held: Vec<TransactionKey> = read.map(|item| item.key.clone()).collect();
        if let Ticket::Lists(ticket) = std::mem::replace(&mut open.ticket, Ticket::None) {
            self.log.end_on_condition(ticket, now, &held, failed, found);
        }
        self.end(now, TransactionOutcome::Failed);
    }
}
