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
//!
//! For example, A and B open with 100 each, and a transfer of 10 from A to B is open. A statement may show 100 and 100,
//! or 90 and 110. After a statement has shown 90 and 110, the transfer is *settled*: later statements must include it.
//!
//! A `place` is the index of an operation in the [`Ledger`]. Messages show it as `#place`.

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
const SUSPECTS_MAX: usize = 500;
/// Maximum number of violations that the report explains. The limit is needed because one lost transfer makes every
/// later statement a violation.
const EXPLAINED_MAX: usize = 10;
/// Maximum number of accounts named in an explanation.
const NAMED_ACCOUNTS_MAX: usize = 4;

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
    let mut checker = StatementChecker::new(ledger);
    for (place, operation) in ledger.operations().iter().enumerate() {
        if let (Call::Statement { balances }, Some(end)) = (&operation.call, operation.returned) {
            checker.check_statement(place, operation.invoked, end, balances);
        }
    }
    checker.report
}

/// Checks the statements in the order of their start times.
struct StatementChecker<'a> {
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

impl<'a> StatementChecker<'a> {
    fn new(ledger: &'a Ledger) -> Self {
        let mut checker = StatementChecker {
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
                checker.report.transfers += 1;
                checker.applied_by.extend(operation.returned.map(|end| Reverse((end, place))));
            }
            // A transfer from an account to itself changes nothing.
            if outcome != TransactionOutcome::Failed && transfer.from != transfer.to {
                checker.open.insert((operation.invoked, place), transfer);
            }
        }
        checker
    }

    /// Checks the statement at `place`, which has read `balances` between the times `begin` and `end`.
    fn check_statement(&mut self, place: usize, begin: u64, end: u64, balances: &[Option<i64>]) {
        self.report.statements += 1;
        self.settle_before(begin);
        if let Some(why) = self.describe_missing_balance(balances) {
            return self.add_violation("missing account", vec![place], format!("statement #{place} {why}"));
        }

        // The transfers that were open during the statement must explain its difference from the settled balances.
        let seen = balances.iter().flatten().map(|balance| i128::from(*balance));
        let difference: Vec<i128> = seen.zip(&self.settled).map(|(seen, settled)| seen - settled).collect();
        let (places, moves): (Vec<usize>, Vec<Move>) =
            self.open.range(..=(end, usize::MAX)).map(|((_, place), transfer)| (*place, *transfer)).unzip();
        self.report.open_at_most = self.report.open_at_most.max(moves.len());

        // If many statements were undecided, the full budget would probably be wasted on the next one too.
        let budget = if self.report.undecided.len() < UNDECIDED_MAX { BUDGET } else { SMALL_BUDGET };
        match choose(&difference, &moves, budget) {
            Choice::Subset(chosen) => self.record_required_transfers(end, &difference, &places, &moves, &chosen),
            Choice::Impossible => self.report_unexplained(place, &difference, &moves),
            Choice::Undecided => self.report.undecided.push(format!(
                "statement #{place}: cannot verify the balances within {budget} search steps; they may or may not \
                 include each of {} transfers",
                moves.len()
            )),
        }
    }

    /// Applies all transfers that are known to have happened before `begin`.
    fn settle_before(&mut self, begin: u64) {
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

    /// Says which account a statement lacks, if any.
    fn describe_missing_balance(&self, balances: &[Option<i64>]) -> Option<String> {
        let accounts = self.ledger.accounts().len();
        if balances.len() != accounts {
            return Some(format!("shows {} of {accounts} accounts", balances.len()));
        }
        let missing = balances.iter().position(Option::is_none)?;
        Some(format!("shows no balance of {}", self.ledger.name(missing)))
    }

    /// Finds the open transfers without which the statement has no explanation, and records them as applied by its
    /// `end`. `places` and `moves` are parallel lists of the open transfers. `chosen` has the indices of one
    /// explanation.
    fn record_required_transfers(
        &mut self,
        end: u64,
        difference: &[i128],
        places: &[usize],
        moves: &[Move],
        chosen: &[usize],
    ) {
        for &candidate in chosen {
            // A required transfer is part of every explanation, so only the chosen ones need a test.
            let others: Vec<Move> = moves
                .iter()
                .enumerate()
                .filter(|(index, _)| *index != candidate)
                .map(|(_, transfer)| *transfer)
                .collect();
            if choose(difference, &others, SMALL_BUDGET) != Choice::Impossible {
                continue;
            }

            // Every statement that begins after `end` must include the transfer.
            self.applied_by.push(Reverse((end, places[candidate])));
            let is_unknown = self.ledger.operations()[places[candidate]].returned.is_none();
            if is_unknown {
                self.observed_unknown.insert(places[candidate]);
                self.report.observed_unknown = self.observed_unknown.len();
            }
        }
    }

    /// Reports a statement that no subset of the open transfers explains, with the probable cause.
    fn report_unexplained(&mut self, place: usize, difference: &[i128], moves: &[Move]) {
        if self.report.violations.len() >= EXPLAINED_MAX {
            self.report.more += 1;
            return;
        }

        // State the facts: which balances differ from the settled ones, and by how much.
        let off = difference.iter().enumerate().filter(|(_, off)| **off != 0);
        let mut named: Vec<String> = off.map(|(a, off)| format!("{} by {off:+}", self.ledger.name(a))).collect();
        let accounts = named.len();
        named.truncate(NAMED_ACCOUNTS_MAX);
        if accounts > NAMED_ACCOUNTS_MAX {
            named.push(format!("{} more", accounts - NAMED_ACCOUNTS_MAX));
        }

        let total: i128 = difference.iter().sum();
        let facts = format!(
            "the total is off by {total:+}; given the transfers acknowledged earlier, these balances are off: {}; \
             no subset of the {} transfers open at that time explains this",
            named.join(", "),
            moves.len()
        );

        // Name the most specific cause.
        match self.find_faulty_transfer(place, difference, moves) {
            Some((culprit, PossibleError { property, description, .. })) => {
                let why = format!("statement #{place} looks as if transfer #{culprit} was {description}: {facts}");
                self.add_violation(property, vec![place, culprit], why);
            }
            None if total != 0 => {
                self.add_violation("wrong total", vec![place], format!("statement #{place}: {facts}"))
            }
            None => self.add_violation("unexplained balances", vec![place], format!("statement #{place}: {facts}")),
        }
    }

    /// Searches for one transfer whose incorrect execution would explain the statement.
    fn find_faulty_transfer(
        &self,
        statement: usize,
        difference: &[i128],
        moves: &[Move],
    ) -> Option<(usize, PossibleError)> {
        let operations = self.ledger.operations();
        let statement_end = operations[statement].returned?;
        let suspects = operations
            .iter()
            .enumerate()
            .rev()
            .filter(|(_, operation)| operation.invoked <= statement_end)
            .filter_map(|(place, operation)| Some((place, as_transfer(operation)?)))
            .filter(|(_, (transfer, _))| transfer.from != transfer.to)
            .take(SUSPECTS_MAX);

        for (suspect, (transfer, outcome)) in suspects {
            // Undo each possible error, and test whether the open transfers then explain the balances.
            for error in self.possible_errors(suspect, outcome) {
                let mut corrected = difference.to_vec();
                corrected[transfer.from] -= error.source * transfer.amount;
                corrected[transfer.to] -= error.destination * transfer.amount;
                if matches!(choose(&corrected, moves, SMALL_BUDGET), Choice::Subset(_)) {
                    return Some((suspect, *error));
                }
            }
        }
        None
    }

    /// Returns the errors that a transfer can have. They depend on whether the settled balances include it.
    fn possible_errors(&self, place: usize, outcome: TransactionOutcome) -> &'static [PossibleError] {
        let invoked = self.ledger.operations()[place].invoked;
        if outcome == TransactionOutcome::Failed {
            FAILED_TRANSFER_ERRORS
        } else if self.open.contains_key(&(invoked, place)) {
            OPEN_TRANSFER_ERRORS
        } else {
            SETTLED_TRANSFER_ERRORS
        }
    }

    fn add_violation(&mut self, property: &'static str, places: Vec<usize>, why: String) {
        if self.report.violations.len() < EXPLAINED_MAX {
            self.report.violations.push(Violation::new(property, places, why));
        } else {
            self.report.more += 1;
        }
    }
}

/// One way in which a transfer can be executed incorrectly.
#[derive(Clone, Copy)]
struct PossibleError {
    property: &'static str,
    /// Completes the sentence "the transfer was ...".
    description: &'static str,
    /// How far the source account then deviates from its settled balance, in multiples of the transfer's amount.
    source: i128,
    /// The same for the destination account.
    destination: i128,
}

/// The settled balances do not include these transfers, and no statement may.
const FAILED_TRANSFER_ERRORS: &[PossibleError] = &[
    PossibleError {
        property: "failed transfer applied",
        description: "applied, although it failed",
        source: -1,
        destination: 1,
    },
    PossibleError {
        property: "partial transfer",
        description: "partly applied, although it failed",
        source: -1,
        destination: 0,
    },
    PossibleError {
        property: "partial transfer",
        description: "partly applied, although it failed",
        source: 0,
        destination: 1,
    },
];

/// The settled balances do not include these transfers yet. A statement may include each of them once.
const OPEN_TRANSFER_ERRORS: &[PossibleError] = &[
    PossibleError { property: "repeated transfer", description: "applied twice", source: -2, destination: 2 },
    PossibleError {
        property: "partial transfer",
        description: "applied only to the source account",
        source: -1,
        destination: 0,
    },
    PossibleError {
        property: "partial transfer",
        description: "applied only to the destination account",
        source: 0,
        destination: 1,
    },
];

/// The settled balances already include these transfers once.
const SETTLED_TRANSFER_ERRORS: &[PossibleError] = &[
    PossibleError { property: "lost transfer", description: "lost", source: 1, destination: -1 },
    PossibleError { property: "repeated transfer", description: "applied twice", source: -1, destination: 1 },
    PossibleError {
        property: "partial transfer",
        description: "applied only to the destination account",
        source: 1,
        destination: 0,
    },
    PossibleError {
        property: "partial transfer",
        description: "applied only to the source account",
        source: 0,
        destination: -1,
    },
];

fn as_transfer(operation: &BankOperation) -> Option<(Move, TransactionOutcome)> {
    match operation.call {
        Call::Transfer { from, to, amount, outcome } => {
            let amount = i128::from(amount);
            Some((Move { from, to, amount }, outcome))
        }
        Call::Statement { .. } => None,
    }
}
