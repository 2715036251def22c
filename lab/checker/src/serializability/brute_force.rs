//! A brute-force check of strict serializability, for a few transactions. It tries every order of every subset that
//! contains all acknowledged transactions. It shares no code with the real checker.

use crate::transactions::{Element, Step, Transaction, TransactionKey, TransactionOutcome};
use std::collections::BTreeMap;

type Store = BTreeMap<TransactionKey, Vec<Element>>;

/// Whether some serial order explains every read of the transactions in it. The order must contain all acknowledged
/// transactions and may contain those with an unknown outcome.
pub(super) fn is_strictly_serializable(transactions: &[Transaction]) -> bool {
    let counts = |t: &&Transaction| t.outcome != TransactionOutcome::Failed;
    let transactions: Vec<&Transaction> = transactions.iter().filter(counts).collect();
    extend(&transactions, &Store::new(), &mut vec![false; transactions.len()])
}

fn extend(transactions: &[&Transaction], store: &Store, used: &mut [bool]) -> bool {
    let missing = |i: usize, used: &[bool]| !used[i] && transactions[i].outcome == TransactionOutcome::Committed;
    if !(0..transactions.len()).any(|i| missing(i, used)) {
        return true;
    }
    for i in 0..transactions.len() {
        let overtakes = (0..transactions.len()).any(|j| !used[j] && transactions[j].precedes(transactions[i]));
        if used[i] || overtakes {
            continue;
        }
        let Some(after) = run(transactions[i], store) else {
            continue;
        };
        used[i] = true;
        if extend(transactions, &after, used) {
            return true;
        }
        used[i] = false;
    }
    false
}

/// Applies a transaction to the store. Returns `None` if its reads do not match the store.
fn run(transaction: &Transaction, store: &Store) -> Option<Store> {
    let mut store = store.clone();
    for step in &transaction.steps {
        let list = store.entry(step.key().clone()).or_default();
        match step {
            Step::Append { element, .. } => list.push(*element),
            Step::Read { seen, .. } if seen != list => return None,
            Step::Read { .. } => {}
        }
    }
    Some(store)
}
