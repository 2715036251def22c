//! Checks the cuts that backups have read.
//!
//! A cut contains each transaction completely or not at all. It contains all transactions that were acknowledged before
//! the cut began, and none that began after the cut was complete. Its bank balances are consistent. If all writes
//! belong to transactions, the cut also counts as a read of all lists, which must fit into the serial order.

use super::ReadCut;
use crate::workloads::transactions::workload::{Item, Workload, balance, decode};
use crate::world::World;
use fulcrum_checker::bank::BankLog;
use fulcrum_checker::{Element, Step, Transaction, TransactionKey, TransactionLog, TransactionOutcome};
use fulcrum_types::{ClientId, Observed};
use std::collections::BTreeMap;

/// The client id of backups in the checkers' logs.
const BACKUP: ClientId = ClientId(9_000);

impl ReadCut {
    fn observed(&self, item: &Item) -> Observed {
        let value = self.found.get(&item.key).cloned();
        let version = value.as_ref().map(|value| value.version).unwrap_or_default();
        Observed { version, value }
    }

    fn covers(&self, item: &Item) -> bool {
        self.groups.contains(&item.at)
    }

    /// Returns the lists in the groups of the cut.
    fn lists(&self, workload: &Workload) -> Result<BTreeMap<TransactionKey, Vec<Element>>, String> {
        let list = |item: &Item| Ok((item.key.clone(), decode(&self.observed(item))?));
        workload.lists.iter().filter(|item| self.covers(item)).map(list).collect()
    }
}

/// Converts the cuts to snapshot reads for the checkers. Each cut counts as a read of all accounts. If all writes
/// belong to transactions, it also counts as a read of all lists.
pub(crate) fn as_reads(world: &World) -> Result<(TransactionLog, BankLog), String> {
    let workload = &world.transactions.workload;
    let has_plain_writes = world.plan.transactions.as_ref().is_some_and(|plan| plan.plain > 0);
    let mut log = TransactionLog::new(BACKUP);
    let mut bank = BankLog::new(BACKUP);
    for cut in &world.transactions.backups.read {
        let balances: Vec<_> = workload.accounts.iter().map(|item| balance(&cut.observed(item))).collect();
        // Skip cuts that omit an account's group or have no balances yet. A transaction creates the accounts, so an
        // early cut may not contain them.
        let is_whole = workload.accounts.iter().all(|item| cut.covers(item));
        if is_whole && balances.iter().any(Option::is_some) {
            bank.statement(cut.began, cut.made, balances);
        }
        if has_plain_writes {
            continue;
        }
        let ticket = log.begin(cut.began);
        for (key, seen) in cut.lists(workload)? {
            log.step(&ticket, Step::Read { key, seen });
        }
        log.end(ticket, cut.made, TransactionOutcome::Committed);
    }
    Ok((log, bank))
}

/// Checks each cut against each transaction.
pub(crate) fn check_cuts(world: &World, transactions: &[Transaction]) -> Result<(), String> {
    for cut in &world.transactions.backups.read {
        let lists = cut.lists(&world.transactions.workload)?;
        for transaction in transactions {
            check_transaction(cut, &lists, transaction).map_err(|why| {
                let began = cut.began;
                let made = cut.made;
                format!("the cut [{began}..{made}] {why}: {transaction}")
            })?;
        }
    }
    Ok(())
}

fn check_transaction(
    cut: &ReadCut,
    lists: &BTreeMap<TransactionKey, Vec<Element>>,
    transaction: &Transaction,
) -> Result<(), &'static str> {
    let contains = |step: &Step| match step {
        Step::Append { key, element } => lists.get(key).map(|list| list.contains(element)),
        Step::Read { .. } => None,
    };
    let appended: Vec<bool> = transaction.steps.iter().filter_map(contains).collect();
    let contained = appended.iter().filter(|contained| **contained).count();
    if contained != 0 && contained != appended.len() {
        return Err("contains only a part of a transaction");
    }
    let reported_before = transaction.returned.is_some_and(|returned| returned < cut.began);
    match transaction.outcome {
        TransactionOutcome::Failed if contained > 0 => Err("contains a failed transaction"),
        TransactionOutcome::Committed if reported_before && contained < appended.len() => {
            Err("lacks a transaction that a client knew as committed before the cut began")
        }
        _ if transaction.invoked > cut.made && contained > 0 => Err("contains a transaction that began after the cut"),
        _ => Ok(()),
    }
}
