//! Records the operations of the bank's clients: what they requested, when, and what the responses were.

use crate::transactions::{TransactionKey, TransactionOutcome};
use crate::violation::Violation;
use fulcrum_types::ClientId;
use std::fmt;

/// An account: a key whose value is a balance.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Account {
    /// The key that stores the balance.
    pub key: TransactionKey,
    /// Balance before all transfers.
    pub opening: i64,
}

/// An operation and its result. Accounts are identified by their index in the ledger.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Call {
    /// A transfer between two accounts in one transaction.
    Transfer {
        /// The source account.
        from: usize,
        /// The destination account.
        to: usize,
        /// The amount.
        amount: u64,
        /// Whether the transfer was applied. A transfer that the application declined, for example for lack of money,
        /// counts as failed.
        outcome: TransactionOutcome,
    },
    /// A read-only transaction that returned the balances of all accounts.
    Statement {
        /// The balances, in the order of the accounts. `None` if the key had no value.
        balances: Vec<Option<i64>>,
    },
}

/// One transaction of one client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BankOperation {
    /// The client.
    pub client: ClientId,
    /// When the client sent the first request.
    pub invoked: u64,
    /// When the client learned the outcome, if it did.
    pub returned: Option<u64>,
    /// The operation.
    pub call: Call,
}

/// The transactions of one client. Only that client writes to this log.
#[derive(Clone, Debug)]
pub struct BankLog {
    client: ClientId,
    operations: Vec<BankOperation>,
}

/// Identifies a started transfer until its outcome is recorded.
#[derive(Debug)]
#[must_use = "a transfer without a recorded outcome counts as unknown"]
pub struct TransferTicket(usize);

impl BankLog {
    /// An empty log.
    #[must_use]
    pub const fn new(client: ClientId) -> Self {
        BankLog { client, operations: Vec::new() }
    }

    /// Records the start of a transfer. Several attempts with different ids can be recorded as one transfer if all but
    /// the last are known to have failed.
    pub fn begin(&mut self, now: u64, from: usize, to: usize, amount: u64) -> TransferTicket {
        let call = Call::Transfer { from, to, amount, outcome: TransactionOutcome::Unknown };
        self.push(now, None, call);
        TransferTicket(self.operations.len() - 1)
    }

    /// Records the outcome of a transfer.
    pub fn end(&mut self, ticket: TransferTicket, now: u64, ended: TransactionOutcome) {
        let operation = &mut self.operations[ticket.0];
        operation.returned = (ended != TransactionOutcome::Unknown).then_some(now);
        if let Call::Transfer { outcome, .. } = &mut operation.call {
            *outcome = ended;
        }
    }

    /// Records the result of a read-only transaction over all accounts.
    pub fn statement(&mut self, begun: u64, now: u64, balances: Vec<Option<i64>>) {
        self.push(begun, Some(now), Call::Statement { balances });
    }

    fn push(&mut self, invoked: u64, returned: Option<u64>, call: Call) {
        self.operations.push(BankOperation { client: self.client, invoked, returned, call });
    }
}

/// All accounts and operations of the bank. The operations are sorted by their start time.
#[derive(Clone, Debug, Default)]
pub struct Ledger {
    accounts: Vec<Account>,
    operations: Vec<BankOperation>,
}

impl Ledger {
    /// Merges the logs of all clients.
    ///
    /// # Panics
    /// If a transfer names an unknown account. The recording is then wrong, so a verdict would be meaningless.
    #[must_use]
    pub fn merge(accounts: Vec<Account>, logs: impl IntoIterator<Item = BankLog>) -> Self {
        Ledger::of(accounts, logs.into_iter().flat_map(|log| log.operations).collect())
    }

    pub(super) fn of(accounts: Vec<Account>, mut operations: Vec<BankOperation>) -> Self {
        let is_known = |o: &BankOperation| match o.call {
            Call::Transfer { from, to, .. } => from.max(to) < accounts.len(),
            Call::Statement { .. } => true,
        };
        assert!(operations.iter().all(is_known), "a transfer refers to an unknown account");

        operations.sort_by_key(|o| (o.invoked, o.returned.unwrap_or(u64::MAX), o.client));
        Ledger { accounts, operations }
    }

    /// The accounts.
    #[must_use]
    pub fn accounts(&self) -> &[Account] {
        &self.accounts
    }

    /// The operations, sorted by their start time.
    #[must_use]
    pub fn operations(&self) -> &[BankOperation] {
        &self.operations
    }

    /// Formats a violation together with its operations, one per line.
    #[must_use]
    pub fn describe(&self, violation: &Violation) -> String {
        violation.with_lines(|place| self.operations.get(place).map(|operation| self.line(operation)))
    }

    /// The name of an account for messages.
    pub(super) fn name(&self, account: usize) -> String {
        let known = self.accounts.get(account).map(|a| a.key.to_string());
        known.unwrap_or_else(|| format!("account {account}"))
    }

    fn line(&self, operation: &BankOperation) -> String {
        match &operation.call {
            Call::Transfer { from, to, .. } => {
                format!("{operation} ({} to {})", self.name(*from), self.name(*to))
            }
            Call::Statement { .. } => operation.to_string(),
        }
    }
}

impl fmt::Display for BankOperation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} [{}..", self.client, self.invoked)?;
        match self.returned {
            Some(end) => write!(f, "{end}] ")?,
            None => f.write_str("?] ")?,
        }
        match &self.call {
            Call::Transfer { from, to, amount, outcome } => {
                write!(f, "transfer {amount} from {from} to {to} -> ")?;
                f.write_str(match outcome {
                    TransactionOutcome::Committed => "committed",
                    TransactionOutcome::Failed => "failed",
                    TransactionOutcome::Unknown => "unknown",
                })
            }
            Call::Statement { balances } => {
                let total: i128 = balances.iter().flatten().map(|b| i128::from(*b)).sum();
                write!(f, "statement of {} accounts, total {total}", balances.len())
            }
        }
    }
}
