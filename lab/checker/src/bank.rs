//! A bank: transfers between accounts, and statements of all balances. The checker verifies that every transfer is
//! applied completely, and only once, and that no money appears or disappears.
//!
//! Source: the bank workload of Jepsen. A statement is one read-only transaction that reads all balances. The balances
//! must be the sum of:
//!
//! - the opening balances,
//! - every transfer that was acknowledged before the statement began,
//! - some of the open transfers: those that overlap the statement in time or have an unknown outcome.
//!
//! These rules imply the correct total. A transfer with an unknown outcome counts as applied once a statement cannot be
//! explained without it. All later statements must then include it. A failed transfer must never be visible. The last
//! statement of a run is taken after all load has ended. It shows transfers that were lost or applied twice.
//!
//! This check is weaker than [`serializability`](crate::serializability), because it does not verify the order of
//! transfers. If two transfers were open during a statement, the statement may include the later one without the
//! earlier one. The check has no false positives. Its advantage is that it sees balances as an application does.

mod choice;
mod ledger;

#[cfg(test)]
mod tests;

pub use ledger::{Account, BankLog, BankOperation, Call, Ledger, TransferTicket};

use crate::transactions::TransactionOutcome;
use crate::violation::Violation;
use choice::{Choice, Move, choose};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap, HashSet};

/// Maximum number of search steps for one statement. Beyond it, the statement counts as undecided.
const BUDGET: u64 = 200_000;
/// Maximum number of search steps for optional results, such as a more precise explanation.
const SMALL_BUDGET: u64 = 1_000;
/// After this many statements without a verdict, the search uses only `SMALL_BUDGET` steps for each remaining
/// statement.
const UNDECIDED_MAX: usize = 10;
/// Maximum number of transfers that are tested as the cause of a violation. The newest are tested first.
const SUSPECTS: usize = 500;
/// Maximum number of violations that the report explains. The limit is needed because one lost transfer makes every
/// later statement a violation.
const EXPLAINED: usize = 10;
/// Maximum number of accounts named in an explanation.
const NAMED: usize = 4;

/// The result of the check, with counts of what was checked.
#[derive(Clone, Debug, Default)]
pub struct Report {
    /// Number of checked statements.
    pub statements: usize,
    /// Number of acknowledged transfers.
    pub transfers: usize,
    /// Number of unknown-outcome transfers that must have been applied, because a read of all balances shows their
    /// effect.
    pub observed_unknown: usize,
    /// Maximum number of transfers that were open during one statement (a read of all balances). A transfer is open if
    /// the statement may or may not include it.
    pub open_at_most: usize,
    /// Violations for the first statements whose balances no set of transfers explains.
    pub violations: Vec<Violation>,
    /// Number of further statements with unexplained balances, beyond those in `violations`.
    pub more: usize,
    /// Statements for which the search reached no decision.
    pub undecided: Vec<String>,
}

/// Checks every statement.
#[must_use]
pub fn check(ledger: &Ledger) -> Report {
    let mut judge = Judge::new(ledger);
    for (place, operation) in ledger.operations().iter().enumerate() {
        if let (Call::Statement { balances }, Some(end)) = (&operation.call, operation.returned) {
            judge.statement(place, operation.invoked, end, balances);
        }
    }
    judge.report
}

struct Judge<'a> {
    ledger: &'a Ledger,
    /// The balances after all settled transfers. A transfer is settled if it is known to have been applied before the
    /// current statement (a read of all balances) began.
    settled: Vec<i128>,
    /// Transfers that are not yet known to be applied, keyed by start time and index in the ledger. Failed transfers
    /// are not included.
    open: BTreeMap<(u64, usize), Move>,
    /// The time by which each transfer is known to have been applied. This is the time of its acknowledgement, or the
    /// end of a statement whose balances must include the transfer.
    applied_by: BinaryHeap<Reverse<(u64, usize)>>,
    /// Unknown-outcome transfers that must have been applied, because a read of all balances shows their effect.
    observed_unknown: HashSet<usize>,
    report: Report,
}

impl<'a> Judge<'a> {
    fn new(ledger: &'a Ledger) -> Self {
        let mut judge = Judge {
            ledger,
            settled: ledger.accounts().iter().map(|a| i128::from(a.opening)).collect(),
            open: BTreeMap::new(),
            applied_by: BinaryHeap::new(),
            observed_unknown: HashSet::new(),
            report: Report::default(),
        };

        for (place, operation) in ledger.operations().iter().enumerate() {
            let Some((transfer, outcome)) = as_transfer(operation) else {
                continue;
            };
            if outcome == TransactionOutcome::Committed {
                judge.report.transfers += 1;
                judge.applied_by.extend(operation.returned.map(|end| Reverse((end, place))));
            }
            // A transfer from an account to itself changes nothing.
            if outcome != TransactionOutcome::Failed && transfer.from != transfer.to {
                judge.open.insert((operation.invoked, place), transfer);
            }
        }
        judge
    }

    fn statement(&mut self, place: usize, begin: u64, end: u64, balances: &[Option<i64>]) {
        self.report.statements += 1;
        self.settle(begin);
        if let Some(why) = self.incomplete(balances) {
            return self.violation("missing account", vec![place], format!("statement #{place} {why}"));
        }

        let seen = balances.iter().flatten().map(|balance| i128::from(*balance));
        let difference: Vec<i128> = seen.zip(&self.settled).map(|(seen, settled)| seen - settled).collect();
        let (places, moves): (Vec<usize>, Vec<Move>) =
            self.open.range(..=(end, usize::MAX)).map(|((_, place), transfer)| (*place, *transfer)).unzip();
        self.report.open_at_most = self.report.open_at_most.max(moves.len());

        // If many statements were undecided, the full budget would probably be wasted on the next one too.
        let budget = if self.report.undecided.len() < UNDECIDED_MAX { BUDGET } else { SMALL_BUDGET };
        match choose(&difference, &moves, budget) {
            Choice::Subset(chosen) => self.learn(end, &difference, &places, &moves, &chosen),
            Choice::Impossible => self.unexplained(place, &difference, &moves),
            Choice::Undecided => self.report.undecided.push(format!(
                "statement #{place}: cannot verify the balances within {budget} search steps; they may or may not \
                 include each of {} transfers",
                moves.len()
            )),
        }
    }

    /// Applies all transfers that are known to have happened before `begin`.
    fn settle(&mut self, begin: u64) {
        while let Some(&Reverse((when, place))) = self.applied_by.peek() {
            if when >= begin {
                break;
            }
            self.applied_by.pop();
            let key = (self.ledger.operations()[place].invoked, place);
            // The transfer may already be included in `settled`: a read of all balances can show its effect before its
            // acknowledgement arrives.
            if let Some(transfer) = self.open.remove(&key) {
                self.settled[transfer.from] -= transfer.amount;
                self.settled[transfer.to] += transfer.amount;
            }
        }
    }

    fn incomplete(&self, balances: &[Option<i64>]) -> Option<String> {
        let accounts = self.ledger.accounts().len();
        if balances.len() != accounts {
            return Some(format!("shows {} of {accounts} accounts", balances.len()));
        }
        let missing = balances.iter().position(Option::is_none)?;
        Some(format!("shows no balance of {}", self.ledger.name(missing)))
    }

    /// Finds the open transfers that the balances of a statement must include. Records each of these transfers as
    /// applied by `end`, the time at which the statement ended.
    fn learn(&mut self, end: u64, difference: &[i128], places: &[usize], moves: &[Move], chosen: &[usize]) {
        for &n in chosen {
            let others: Vec<Move> =
                moves.iter().enumerate().filter(|(m, _)| *m != n).map(|(_, transfer)| *transfer).collect();
            if choose(difference, &others, SMALL_BUDGET) != Choice::Impossible {
                continue;
            }

            self.applied_by.push(Reverse((end, places[n])));
            let is_unknown = self.ledger.operations()[places[n]].returned.is_none();
            if is_unknown {
                self.observed_unknown.insert(places[n]);
                self.report.observed_unknown = self.observed_unknown.len();
            }
        }
    }

    fn unexplained(&mut self, place: usize, difference: &[i128], moves: &[Move]) {
        if self.report.violations.len() >= EXPLAINED {
            self.report.more += 1;
            return;
        }

        let off = difference.iter().enumerate().filter(|(_, off)| **off != 0);
        let mut named: Vec<String> = off.map(|(a, off)| format!("{} by {off:+}", self.ledger.name(a))).collect();
        let accounts = named.len();
        named.truncate(NAMED);
        if accounts > NAMED {
            named.push(format!("{} more", accounts - NAMED));
        }

        let total: i128 = difference.iter().sum();
        let facts = format!(
            "the total is off by {total:+}; given the transfers acknowledged earlier, these balances are off: {}; \
             no subset of the {} transfers open at that time explains this",
            named.join(", "),
            moves.len()
        );

        match self.culprit(place, difference, moves) {
            Some((property, culprit, what)) => {
                let why = format!("statement #{place} looks as if transfer #{culprit} was {what}: {facts}");
                self.violation(property, vec![place, culprit], why);
            }
            None if total != 0 => self.violation("wrong total", vec![place], format!("statement #{place}: {facts}")),
            None => self.violation("unexplained balances", vec![place], format!("statement #{place}: {facts}")),
        }
    }

    /// Searches for one transfer whose incorrect execution would explain the statement.
    fn culprit(
        &self,
        place: usize,
        difference: &[i128],
        moves: &[Move],
    ) -> Option<(&'static str, usize, &'static str)> {
        let operations = self.ledger.operations();
        let end = operations[place].returned;
        let newest_first = operations.iter().enumerate().rev().filter(|(_, o)| Some(o.invoked) <= end);
        let transfers =
            newest_first.filter_map(|(place, o)| as_transfer(o).map(|(transfer, outcome)| (place, transfer, outcome)));
        let suspects = transfers.filter(|(_, transfer, _)| transfer.from != transfer.to).take(SUSPECTS);

        for (suspect, transfer, outcome) in suspects {
            let is_open = self.open.contains_key(&(operations[suspect].invoked, suspect));
            for &(property, what, source, destination) in possible_errors(is_open, outcome) {
                let mut otherwise = difference.to_vec();
                otherwise[transfer.from] -= source * transfer.amount;
                otherwise[transfer.to] -= destination * transfer.amount;
                if matches!(choose(&otherwise, moves, SMALL_BUDGET), Choice::Subset(_)) {
                    return Some((property, suspect, what));
                }
            }
        }
        None
    }

    fn violation(&mut self, property: &'static str, places: Vec<usize>, why: String) {
        if self.report.violations.len() < EXPLAINED {
            self.report.violations.push(Violation::new(property, places, why))
        } else {
            self.report.more += 1
        }
    }
}

/// One way in which a transfer can be executed incorrectly. The fields are the violated property, a description, and
/// the resulting errors in the source and destination balances. The errors are multiples of the transfer's amount.
type PossibleError = (&'static str, &'static str, i128, i128);

const fn possible_errors(is_open: bool, outcome: TransactionOutcome) -> &'static [PossibleError] {
    match (is_open, outcome) {
        (_, TransactionOutcome::Failed) => &[
            ("failed transfer applied", "applied, although it failed", -1, 1),
            ("partial transfer", "partly applied, although it failed", -1, 0),
            ("partial transfer", "partly applied, although it failed", 0, 1),
        ],
        (true, _) => &[
            ("repeated transfer", "applied twice", -2, 2),
            ("partial transfer", "applied only to the source account", -1, 0),
            ("partial transfer", "applied only to the destination account", 0, 1),
        ],
        (false, _) => &[
            ("lost transfer", "lost", 1, -1),
            ("repeated transfer", "applied twice", -1, 1),
            ("partial transfer", "applied only to the destination account", 1, 0),
            ("partial transfer", "applied only to the source account", 0, -1),
        ],
    }
}

fn as_transfer(operation: &BankOperation) -> Option<(Move, TransactionOutcome)> {
    match operation.call {
        Call::Transfer { from, to, amount, outcome } => {
            let amount = i128::from(amount);
            Some((Move { from, to, amount }, outcome))
        }
        Call::Statement { .. } => None,
    }
}
