//! Derives each transaction's appends and external reads (reads without its own appends), and determines which
//! transactions took effect.
//!
//! Within a transaction, a read also sees the transaction's own appends. Removing these appends gives the *external*
//! read: the list as it was before the transaction. A serial order must explain external reads and appends.
//!
//! For example, a transaction appends 3 and then reads `[1, 2, 3]`. Its external read is `[1, 2]`. A `place` is the
//! index of a transaction in the history.

use super::anomaly::Anomaly;
use super::findings::Findings;
use crate::transactions::{Element, List, Step, Transaction, TransactionKey, TransactionOutcome};
use std::collections::{HashMap, HashSet};

/// The operations of one transaction on one key.
#[derive(Debug)]
pub(super) struct Touch<'a> {
    pub(super) key: usize,
    /// The appended elements, in order.
    pub(super) appended: Vec<Element>,
    /// The list before the transaction, if it was read.
    pub(super) read: Option<&'a [Element]>,
    /// Describes how the transaction's own steps on this key contradict each other, if they do.
    inconsistency: Option<String>,
}

/// The history, indexed by transaction and by key.
#[derive(Debug, Default)]
pub(super) struct Views<'a> {
    /// All keys. The index in this list is the number of a key.
    pub(super) keys: Vec<&'a TransactionKey>,
    /// For each transaction, the keys that it used.
    pub(super) touches: Vec<Vec<Touch<'a>>>,
    /// The transaction that appended each element to a key, regardless of its outcome.
    pub(super) writers: HashMap<(usize, Element), usize>,
    /// Whether each transaction took effect: it was acknowledged, or a transaction that took effect has read from it.
    pub(super) committed: Vec<bool>,
    /// Keys to which the workload appended an element twice. They cannot be checked.
    pub(super) ambiguous: HashSet<usize>,
}

impl<'a> Views<'a> {
    /// Indexes a history, and adds the transactions that contradict themselves to `findings`.
    pub(super) fn of(transactions: &'a [Transaction], findings: &mut Findings) -> Self {
        let mut numbers: HashMap<&TransactionKey, usize> = HashMap::new();
        let mut views = Views { touches: Vec::with_capacity(transactions.len()), ..Views::default() };

        // Keys get their numbers in the order of their first use.
        for (place, transaction) in transactions.iter().enumerate() {
            let touches = touches(&transaction.steps, |key| {
                let number = *numbers.entry(key).or_insert(views.keys.len());
                if number == views.keys.len() {
                    views.keys.push(key);
                }
                number
            });

            views.record_writer(place, &touches, findings);
            views.touches.push(touches);
        }

        // These passes need the writers of all elements.
        views.find_committed(transactions);
        views.check_internal_consistency(findings);
        views
    }

    /// Records a transaction as the writer of its elements. An element with two writers makes its key ambiguous.
    fn record_writer(&mut self, place: usize, touches: &[Touch<'a>], findings: &mut Findings) {
        for touch in touches {
            for &element in &touch.appended {
                let Some(other) = self.writers.insert((touch.key, element), place) else {
                    continue;
                };
                let is_first_duplicate = self.ambiguous.insert(touch.key);
                if is_first_duplicate {
                    let key = self.keys[touch.key];
                    findings.undecided.push(format!("key {key}: both #{other} and #{place} appended {element}"));
                }
            }
        }
    }

    /// Marks each unknown-outcome transaction as committed if a committed transaction has read one of its appends.
    fn find_committed(&mut self, transactions: &[Transaction]) {
        let acknowledged = |t: &Transaction| t.outcome == TransactionOutcome::Committed;
        self.committed = transactions.iter().map(acknowledged).collect();
        let mut unprocessed: Vec<usize> = (0..transactions.len()).filter(|&t| self.committed[t]).collect();

        // For each key, the longest list that the loop has processed so far. The loop skips lists that are a prefix of
        // this list, as most are.
        let mut longest_processed: Vec<&[Element]> = vec![&[]; self.keys.len()];
        while let Some(reader) = unprocessed.pop() {
            for touch in &self.touches[reader] {
                let list = touch.read.unwrap_or(&[]);
                let known = &mut longest_processed[touch.key];
                if known.starts_with(list) || self.ambiguous.contains(&touch.key) {
                    continue;
                }

                // The writers of the new elements took effect, so their own reads must be processed too.
                let new_elements = list.strip_prefix(*known).unwrap_or(list);
                for element in new_elements {
                    let Some(&writer) = self.writers.get(&(touch.key, *element)) else {
                        continue;
                    };
                    if !self.committed[writer] && transactions[writer].outcome == TransactionOutcome::Unknown {
                        self.committed[writer] = true;
                        unprocessed.push(writer);
                    }
                }

                if known.len() < list.len() {
                    *known = list;
                }
            }
        }
    }

    /// Reports transactions that contradict themselves, and ignores the affected reads.
    fn check_internal_consistency(&mut self, findings: &mut Findings) {
        for (place, touches) in self.touches.iter_mut().enumerate() {
            if !self.committed[place] {
                continue;
            }
            for touch in touches {
                let early = touch.read.and_then(|list| touch.appended.iter().find(|e| list.contains(e)));
                if let Some(element) = early {
                    let why = format!("#{place} read {element} before it appended this element itself");
                    touch.inconsistency.get_or_insert(why);
                }
                if let Some(why) = touch.inconsistency.take() {
                    touch.read = None;
                    findings.on_key(Anomaly::Internal, self.keys[touch.key], vec![place], why);
                }
            }
        }
    }
}

/// Groups the steps of a transaction by key. `number` returns the number of a key.
fn touches<'a>(steps: &'a [Step], mut number: impl FnMut(&'a TransactionKey) -> usize) -> Vec<Touch<'a>> {
    let mut touches: Vec<Touch<'a>> = Vec::new();
    for step in steps {
        let key = number(step.key());
        let index = touches.iter().position(|t| t.key == key).unwrap_or(touches.len());
        if index == touches.len() {
            touches.push(Touch { key, appended: Vec::new(), read: None, inconsistency: None });
        }
        let touch = &mut touches[index];
        match step {
            Step::Append { element, .. } => touch.appended.push(*element),
            Step::Read { seen, .. } => touch.record_read(seen),
        }
    }
    touches
}

impl<'a> Touch<'a> {
    /// Derives the external read from a list that the transaction saw. All its reads of the key must agree on it.
    fn record_read(&mut self, seen: &'a [Element]) {
        let own = List(&self.appended);
        let Some(external) = seen.strip_suffix(self.appended.as_slice()) else {
            let why = format!("read {}, which does not end with its own appends {own}", List(seen));
            self.inconsistency.get_or_insert(why);
            return;
        };

        match self.read {
            Some(before) if before != external => {
                let why = format!("read {} and later {}", List(before), List(external));
                self.inconsistency.get_or_insert(why);
            }
            _ => self.read = Some(external),
        }
    }
}
