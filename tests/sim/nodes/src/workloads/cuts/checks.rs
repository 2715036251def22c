//! Gives what the readers of cuts have seen to the checkers.

use super::Cuts;
use crate::workloads::transactions::workload::{Item, balance, decode};
use crate::world::{RunFailure, World};
use fulcrum_checker::bank::BankLog;
use fulcrum_checker::snapshots::Snapshot;
use fulcrum_checker::{History, Step, SurvivingLog, TransactionHistory, TransactionLog, TransactionOutcome};
use fulcrum_types::{ClientId, GroupId, KeyspaceId, Observed};
use std::collections::BTreeMap;

/// The client id of all readers in the checkers' logs.
const READER: ClientId = ClientId(9_000);

/// Returns `None` if no reader has read the item.
fn observed(snapshot: &Snapshot, item: &Item) -> Option<Observed> {
    let value = snapshot.reads().get(&item.key)?.found.clone();
    let version = value.as_ref().map(|value| value.version).unwrap_or_default();
    Some(Observed { version, value })
}

fn failure(reason: String) -> RunFailure {
    RunFailure::new("snapshots", reason)
}

impl Cuts {
    /// Checks each cut against the writes of single keys.
    pub(crate) fn check_writes(
        &self,
        history: &History,
        logs: &BTreeMap<GroupId, SurvivingLog>,
    ) -> Result<(), RunFailure> {
        let checked = self.seen.iter().try_for_each(|snapshot| snapshot.check_writes(KeyspaceId(1), history, logs));
        checked.map_err(|violation| failure(violation.describe(history)))
    }
}

impl World {
    /// Checks each cut against each transaction. If all writes belong to transactions, returns the cuts as reads of
    /// the lists, which must fit into the serial order.
    pub(crate) fn check_lists_of_cuts(&self, history: &TransactionHistory) -> Result<TransactionLog, RunFailure> {
        let has_plain_writes = self.plan.transactions.as_ref().is_some_and(|plan| plan.plain > 0);
        let mut log = TransactionLog::new(READER);
        for snapshot in &self.cuts.seen {
            let list = |item: &Item| Some(decode(&observed(snapshot, item)?).map(|list| (item.key.clone(), list)));
            let lists = self.transactions.workload.lists.iter().filter_map(list);
            let lists = lists.collect::<Result<BTreeMap<_, _>, _>>().map_err(failure)?;
            snapshot.check_transactions(&lists, history).map_err(|violation| failure(history.describe(&violation)))?;
            if has_plain_writes {
                continue;
            }

            let ticket = log.begin(snapshot.invoked);
            for (key, seen) in lists {
                log.step(&ticket, Step::Read { key, seen });
            }
            log.end(ticket, snapshot.returned, TransactionOutcome::Committed);
        }
        Ok(log)
    }

    /// Returns the cuts with all accounts as statements of the bank. An early cut precedes the opening balances.
    pub(crate) fn statements_of_cuts(&self) -> BankLog {
        let mut bank = BankLog::new(READER);
        for snapshot in &self.cuts.seen {
            let accounts = self.transactions.workload.accounts.iter();
            let balances: Option<Vec<_>> = accounts.map(|item| Some(balance(&observed(snapshot, item)?))).collect();
            if let Some(balances) = balances.filter(|balances| balances.iter().any(Option::is_some)) {
                bank.statement(snapshot.invoked, snapshot.returned, balances);
            }
        }
        bank
    }
}
