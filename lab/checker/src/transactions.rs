//! Records transactions as list-append histories.
//!
//! Every key holds a list. A transaction appends elements and reads whole lists. A read therefore shows all earlier
//! appends in their order. For registers, finding a serial order takes exponential time. For lists, the problem reduces
//! to cycle detection (Kingsbury and Alvaro, *Elle*, 2020).
//!
//! - Append an element to a key only once in the whole history, even if the attempt fails. A new attempt needs new
//!   elements and is recorded as a separate transaction. If a client only sends a commit again, it is still the same
//!   transaction.
//! - A failed condition reveals the state of a key, so the checker treats such a transaction as a read. The response
//!   contains the version that the condition found. [`TransactionLog::saw_version`] records which list the key held at
//!   that version.
//! - Each client writes to its own [`TransactionLog`]. [`TransactionHistory::merge`] combines the logs at the end.
//! - All times are in nanoseconds, from one clock that all clients share.

use crate::violation::Violation;
use bytes::Bytes;
use fulcrum_types::{ClientId, KeyspaceId, Version};
use std::collections::{BTreeMap, HashMap};
use std::fmt;

/// Maximum number of list elements to show in messages.
const SHOWN: usize = 8;

/// A key and its keyspace. A transaction can use several keyspaces.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct TransactionKey {
    /// The keyspace.
    pub keyspace: KeyspaceId,
    /// The key within the keyspace.
    pub key: Bytes,
}

impl fmt::Display for TransactionKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.keyspace, self.key.escape_ascii())
    }
}

/// An element of a list. The workload never appends it to the same list twice.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Element(pub u64);

impl fmt::Display for Element {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}

/// One step of a transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// The transaction appended an element to a list.
    Append {
        /// The key of the list.
        key: TransactionKey,
        /// The element.
        element: Element,
    },
    /// The transaction read a list. The result includes its own earlier appends.
    Read {
        /// The key of the list.
        key: TransactionKey,
        /// The whole list. Empty if the key had no value.
        seen: Vec<Element>,
    },
}

impl Step {
    /// The key of this step.
    #[must_use]
    pub const fn key(&self) -> &TransactionKey {
        match self {
            Step::Append { key, .. } | Step::Read { key, .. } => key,
        }
    }
}

/// The outcome of a transaction, as its client knows it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TransactionOutcome {
    /// The whole transaction took effect, and its reads were valid at that moment.
    Committed,
    /// The transaction did not take effect and never will. It was aborted or rejected, or a condition failed.
    Failed,
    /// The transaction may have taken effect, may still take effect later, or may never.
    Unknown,
}

/// One attempt of one transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Transaction {
    /// The client.
    pub client: ClientId,
    /// Steps of the transaction, in order.
    pub steps: Vec<Step>,
    /// When the client sent the first request.
    pub invoked: u64,
    /// When the client learned the outcome, if it did.
    pub returned: Option<u64>,
    /// The outcome.
    pub outcome: TransactionOutcome,
}

impl Transaction {
    /// Whether this transaction ended before `other` started. If the end and the start fall on the same instant, the
    /// transactions count as overlapping.
    #[must_use]
    pub fn precedes(&self, other: &Transaction) -> bool {
        self.returned.is_some_and(|end| end < other.invoked)
    }
}

/// The transactions of one client. Only that client writes to this log.
#[derive(Clone, Debug)]
pub struct TransactionLog {
    client: ClientId,
    transactions: Vec<Transaction>,
    /// The length of the list for each key and version that this client has seen.
    lengths: BTreeMap<(TransactionKey, Version), usize>,
    failed_conditions: Vec<FailedCondition>,
}

/// A transaction that failed on a condition.
#[derive(Clone, Debug)]
struct FailedCondition {
    /// A copy of the transaction, reduced to the reads that were still valid when the condition failed.
    transaction: Transaction,
    key: TransactionKey,
    /// The version of the key when the condition failed. `None` if the key had no value.
    found: Option<Version>,
}

/// Identifies a started transaction until its outcome is recorded.
#[derive(Debug)]
#[must_use = "a transaction without a recorded outcome counts as unknown"]
pub struct TransactionTicket(usize);

impl TransactionLog {
    /// An empty log.
    #[must_use]
    pub const fn new(client: ClientId) -> Self {
        TransactionLog { client, transactions: Vec::new(), lengths: BTreeMap::new(), failed_conditions: Vec::new() }
    }

    /// Records the start of a transaction.
    pub fn begin(&mut self, now: u64) -> TransactionTicket {
        self.transactions.push(Transaction {
            client: self.client,
            steps: Vec::new(),
            invoked: now,
            returned: None,
            outcome: TransactionOutcome::Unknown,
        });
        TransactionTicket(self.transactions.len() - 1)
    }

    /// Records a step. Record an append before the commit is sent, and a read when its response arrives.
    pub fn step(&mut self, ticket: &TransactionTicket, step: Step) {
        self.transactions[ticket.0].steps.push(step);
    }

    /// Records the outcome of a transaction.
    pub fn end(&mut self, ticket: TransactionTicket, now: u64, outcome: TransactionOutcome) {
        let transaction = &mut self.transactions[ticket.0];
        transaction.returned = (outcome != TransactionOutcome::Unknown).then_some(now);
        transaction.outcome = outcome;
    }

    /// Records that `version` of a key was a list of `length` elements.
    pub fn saw_version(&mut self, key: &TransactionKey, version: Version, length: usize) {
        self.lengths.insert((key.clone(), version), length);
    }

    /// Records that a transaction failed because a condition on `key` did not hold. `found` is the version that `key`
    /// had. No write of the transaction took effect. `held` lists the keys whose reads were still valid at that moment.
    pub fn end_on_condition(
        &mut self,
        ticket: TransactionTicket,
        now: u64,
        held: &[TransactionKey],
        key: TransactionKey,
        found: Option<Version>,
    ) {
        let mut transaction = self.transactions[ticket.0].clone();
        transaction.steps.retain(|step| matches!(step, Step::Read { key, .. } if held.contains(key)));
        transaction.returned = Some(now);
        transaction.outcome = TransactionOutcome::Committed;
        self.failed_conditions.push(FailedCondition { transaction, key, found });
        self.end(ticket, now, TransactionOutcome::Failed);
    }

    /// Number of started transactions.
    #[must_use]
    pub fn len(&self) -> usize {
        self.transactions.len()
    }

    /// Whether no transaction has started.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.transactions.is_empty()
    }
}

/// All transactions of all clients, over all keyspaces, sorted by their start time.
#[derive(Clone, Debug, Default)]
pub struct TransactionHistory {
    transactions: Vec<Transaction>,
    /// The length of the list that a key held at a version.
    lengths: BTreeMap<(TransactionKey, Version), usize>,
}

impl TransactionHistory {
    /// Merges the logs of all clients. For each transaction that failed on a condition, also adds a read of the
    /// condition's key. This read is added only if some client recorded the list at the version that the condition
    /// found.
    #[must_use]
    pub fn merge(logs: impl IntoIterator<Item = TransactionLog>) -> Self {
        let mut transactions = Vec::new();
        let mut failed = Vec::new();
        let mut lengths = BTreeMap::new();
        for log in logs {
            transactions.extend(log.transactions);
            failed.extend(log.failed_conditions);
            lengths.extend(log.lengths);
        }

        // A version tells the length of its list, and the longest list that was read supplies the elements.
        let lists = longest_lists(&transactions);
        let as_reads = failed.into_iter().filter_map(|failed| {
            let FailedCondition { mut transaction, key, found } = failed;
            let seen = match found {
                None => Vec::new(),
                Some(version) => {
                    let length = *lengths.get(&(key.clone(), version))?;
                    lists.get(&key)?.get(..length)?.to_vec()
                }
            };
            transaction.steps.push(Step::Read { key, seen });
            Some(transaction)
        });
        let as_reads: Vec<_> = as_reads.collect();
        Self { lengths, ..transactions.into_iter().chain(as_reads).collect() }
    }

    /// Describes a list that clients have seen with two versions. Only one commit creates a list, so commit and reads
    /// must report the same version.
    #[must_use]
    pub fn list_with_two_versions(&self) -> Option<String> {
        let mut versions = BTreeMap::new();
        self.lengths.iter().filter(|(_, length)| **length > 0).find_map(|((key, version), length)| {
            let other = versions.insert((key, length), version)?;
            Some(format!("the list of {key} with {length} elements had the versions {} and {}", other.0, version.0))
        })
    }

    /// The transactions, sorted by their start time.
    #[must_use]
    pub fn transactions(&self) -> &[Transaction] {
        &self.transactions
    }

    /// Formats a violation together with its transactions, one per line.
    #[must_use]
    pub fn describe(&self, violation: &Violation) -> String {
        let line = |place| self.transactions.get(place).map(ToString::to_string);
        violation.with_lines(line)
    }
}

impl FromIterator<Transaction> for TransactionHistory {
    fn from_iter<T: IntoIterator<Item = Transaction>>(iter: T) -> Self {
        let mut transactions: Vec<Transaction> = iter.into_iter().collect();
        transactions.sort_by_key(|t| (t.invoked, t.returned.unwrap_or(u64::MAX), t.client));
        TransactionHistory { transactions, lengths: BTreeMap::new() }
    }
}

impl fmt::Display for Transaction {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} [{}..", self.client, self.invoked)?;
        match self.returned {
            Some(end) => write!(f, "{end}]")?,
            None => f.write_str("?]")?,
        }

        for (n, step) in self.steps.iter().enumerate() {
            f.write_str(if n == 0 { " " } else { ", " })?;
            match step {
                Step::Append { key, element } => write!(f, "append {element} to {key}")?,
                Step::Read { key, seen } => write!(f, "read {key}: {}", List(seen))?,
            }
        }

        f.write_str(match self.outcome {
            TransactionOutcome::Committed => " -> committed",
            TransactionOutcome::Failed => " -> failed",
            TransactionOutcome::Unknown => " -> unknown",
        })
    }
}

/// Returns, for each key, the longest list that was read. Every version of the key is a prefix of that list.
fn longest_lists(transactions: &[Transaction]) -> HashMap<TransactionKey, Vec<Element>> {
    let mut longest: HashMap<TransactionKey, Vec<Element>> = HashMap::new();
    for step in transactions.iter().flat_map(|transaction| &transaction.steps) {
        if let Step::Read { key, seen } = step
            && longest.get(key).is_none_or(|known| known.len() < seen.len())
        {
            longest.insert(key.clone(), seen.clone());
        }
    }
    longest
}

/// Formats a list for messages. Shows only the end of a long list.
pub(crate) struct List<'a>(pub(crate) &'a [Element]);

impl fmt::Display for List<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let left_out = self.0.len().saturating_sub(SHOWN);
        f.write_str("[")?;
        if left_out > 0 {
            write!(f, "{left_out} omitted, ")?;
        }
        for (n, element) in self.0[left_out..].iter().enumerate() {
            write!(f, "{}{element}", if n == 0 { "" } else { ", " })?;
        }
        f.write_str("]")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::serializability::{self, Verdict};

    fn key(name: &'static str) -> TransactionKey {
        TransactionKey { keyspace: KeyspaceId(1), key: Bytes::from_static(name.as_bytes()) }
    }

    fn read(name: &'static str, seen: &[u64]) -> Step {
        Step::Read { key: key(name), seen: seen.iter().copied().map(Element).collect() }
    }

    /// Checks a history in which two transactions append to both x and y. A third transaction reads x, and its
    /// condition on y fails.
    fn judged(seen_of_x: &[u64], found_of_y: Option<Version>) -> Verdict {
        let mut log = TransactionLog::new(ClientId(1));
        for element in [1, 2] {
            let ticket = log.begin(element * 10);
            for name in ["x", "y"] {
                let (key, element) = (key(name), Element(element));
                log.step(&ticket, Step::Append { key, element });
            }
            log.saw_version(&key("y"), Version(element), element as usize);
            log.end(ticket, element * 10 + 5, TransactionOutcome::Committed);
        }
        let mut tester = TransactionLog::new(ClientId(2));
        let ticket = tester.begin(0);
        tester.step(&ticket, read("x", seen_of_x));
        tester.step(&ticket, read("y", &[7]));
        tester.end_on_condition(ticket, 90, &[key("x")], key("y"), found_of_y);
        let last = tester.begin(100);
        tester.step(&last, read("x", &[1, 2]));
        tester.step(&last, read("y", &[1, 2]));
        tester.end(last, 110, TransactionOutcome::Committed);
        serializability::check(&TransactionHistory::merge([log, tester])).verdict()
    }

    #[test]
    fn a_failed_condition_needs_a_serial_order_with_the_reads_of_its_transaction() {
        assert_eq!(judged(&[1], Some(Version(1))), Verdict::Serializable);
        assert_eq!(judged(&[], None), Verdict::Serializable);
        assert!(matches!(judged(&[1], Some(Version(2))), Verdict::Violation(_)));
        assert!(matches!(judged(&[1], None), Verdict::Violation(_)));
        // No client has seen this version, so the condition cannot be checked.
        assert_eq!(judged(&[1], Some(Version(9))), Verdict::Serializable);
    }
}
