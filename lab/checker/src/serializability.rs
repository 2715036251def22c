//! Checks strict serializability: transactions over any keys behave as if they had run one after the other, in an order
//! that respects real time.
//!
//! Sources: Adya, *Weak Consistency* (1999), for the anomalies. Kingsbury and Alvaro, *Elle* (2020), for deriving
//! dependencies from list-append histories. The longest list of a key shows the order of its appends. This gives three
//! kinds of edges:
//!
//! - ww: a transaction appended after another one.
//! - wr: a transaction read the append of another one.
//! - rw: a transaction read a list and did not see the append of another one.
//!
//! A serial order exists if and only if these edges and real time form no cycle. Before it searches for cycles, the
//! checker finds the errors that a single list reveals.
//!
//! The check covers these transactions:
//!
//! - Acknowledged transactions always count.
//! - A transaction with an unknown outcome counts only if a counted transaction has read from it, because nothing else
//!   proves that it committed. The checker then verifies its reads too.
//! - Failed transactions never count. Their elements must not be visible, and their reads are not checked.
//!
//! The verdict is exact: tests compare it to a brute-force implementation. The cost is linear, except for one sort. A
//! bounded search selects the simplest cycle of each strongly connected component. The report contains one cycle per
//! component and up to ten violations of each anomaly.
//!
//! Not checked: ranges (see `serial_order` in `tests/sim/nodes`), and the order of one client's transactions beyond real time.
//!
//! ```
//! use bytes::Bytes;
//! use fulcrum_checker::{Element, Step, TransactionKey, TransactionLog, TransactionHistory, TransactionOutcome, serializability};
//! use fulcrum_types::{ClientId, KeyspaceId};
//!
//! let key = TransactionKey { keyspace: KeyspaceId(1), key: Bytes::from_static(b"x") };
//! let mut log = TransactionLog::new(ClientId(1));
//! let append = log.begin(10);
//! log.step(&append, Step::Append { key: key.clone(), element: Element(1) });
//! log.end(append, 20, TransactionOutcome::Committed);
//! let read = log.begin(30);
//! log.step(&read, Step::Read { key, seen: vec![] });
//! log.end(read, 40, TransactionOutcome::Committed);
//!
//! let history = TransactionHistory::merge([log]);
//! let report = serializability::check(&history);
//! assert_eq!(report.violations[0].property, "lost append");
//! println!("{}", history.describe(&report.violations[0]));
//! ```

mod anomaly;
mod cycles;
mod explain;
mod findings;
mod graph;
mod order;
mod views;

#[cfg(test)]
mod anomalies;
#[cfg(test)]
mod brute_force;
#[cfg(test)]
mod random;

pub use anomaly::Anomaly;

use crate::transactions::{TransactionHistory, TransactionOutcome};
use crate::violation::Violation;
use findings::Findings;
use graph::Graph;
use std::collections::BTreeMap;
use views::Views;

/// The result of the check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// There is a serial order that respects real time.
    Serializable,
    /// There is no such order.
    Violation(Violation),
    /// The check reached no decision. This does not count as a pass.
    Undecided {
        /// The reason.
        why: String,
    },
}

/// The result of the check, with counts of what was checked.
#[derive(Clone, Debug, Default)]
pub struct Report {
    /// Number of checked transactions. Includes all acknowledged transactions, and each unknown-outcome transaction
    /// whose appends were read.
    pub transactions: usize,
    /// Number of unknown-outcome transactions that count as committed, because a checked transaction has read their
    /// appends.
    pub observed_unknown: usize,
    /// Number of dependencies between transactions.
    pub edges: usize,
    /// The violations: the simplest cycle of each strongly connected component, and a limited number of each anomaly.
    pub violations: Vec<Violation>,
    /// The total number of violations per anomaly, including those that are not in `violations`.
    pub counts: BTreeMap<Anomaly, usize>,
    /// Keys that cannot be checked, because the workload appended an element twice.
    pub undecided: Vec<String>,
}

impl Report {
    /// Summarises the report. A violation takes precedence over an undecided key.
    #[must_use]
    pub fn verdict(&self) -> Verdict {
        if let Some(violation) = self.violations.first() {
            return Verdict::Violation(violation.clone());
        }
        match self.undecided.first() {
            Some(why) => Verdict::Undecided { why: why.clone() },
            None => Verdict::Serializable,
        }
    }
}

/// Checks the whole history. All lists are empty at its start.
#[must_use]
pub fn check(history: &TransactionHistory) -> Report {
    // Derive the dependencies. Anomalies of single transactions and lists appear on the way.
    let transactions = history.transactions();
    let mut findings = Findings::default();
    let views = Views::of(transactions, &mut findings);
    let orders = order::orders(&views, &mut findings);
    let graph = Graph::of(transactions.len(), &orders);

    // Every cycle of dependencies is a violation.
    let found = cycles::find(&graph, transactions);
    for cycle in &found.cycles {
        let (anomaly, places, why) = explain::explain(cycle, &views, &orders);
        findings.add(anomaly, places, why);
    }
    if found.omitted_real_time > 0 {
        *findings.counts.entry(Anomaly::RealTime).or_default() += found.omitted_real_time;
    }

    let mut report = Report {
        edges: graph.edges.len(),
        violations: findings.violations,
        counts: findings.counts,
        undecided: findings.undecided,
        ..Report::default()
    };

    // Count what was checked, so that callers can reject a run that has proved too little.
    let judged = transactions.iter().zip(&views.committed);
    for (transaction, _) in judged.filter(|(_, committed)| **committed) {
        report.transactions += 1;
        if transaction.outcome == TransactionOutcome::Unknown {
            report.observed_unknown += 1;
        }
    }
    report
}
