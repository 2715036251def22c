//! Derives the order of appends to each key. The longest list that was read defines the order. Every other list must be
//! a prefix of that list.
//!
//! This module also finds errors in the lists themselves. It removes impossible elements from a list, so that the rest
//! of the history can still be checked.
//!
//! For example, the reads `[1]` and `[1, 3, 2]` give the order 1, 3, 2. A further read `[1, 2]` is an anomaly. Readers
//! and writers are transactions, named by their index in the history.

use super::anomaly::Anomaly;
use super::findings::Findings;
use super::views::Views;
use crate::transactions::{Element, List};
use std::borrow::Cow;
use std::collections::{HashMap, HashSet};

/// The appends to one key, in order. Version m is the list of the first m elements.
#[derive(Debug, Default)]
pub(super) struct Order<'a> {
    pub(super) elements: Cow<'a, [Element]>,
    /// The transaction that appended each element.
    pub(super) writers: Vec<usize>,
    /// Each reader and the version that it read.
    pub(super) reads: Vec<(usize, usize)>,
    /// Each committed transaction that appended an element which no read has seen, paired with the first such element.
    /// These elements come after all elements that were read, and their order is unknown.
    pub(super) unobserved: Vec<(usize, Element)>,
}

/// The reads and appends of all committed transactions on one key.
#[derive(Debug, Default)]
struct Uses<'a> {
    /// Each reader, with the list that it read.
    reads: Vec<(usize, &'a [Element])>,
    /// Each writer, with the elements that it appended. There is at least one.
    appends: Vec<(usize, &'a [Element])>,
}

/// Returns the order of each key, by key number.
pub(super) fn orders<'a>(views: &'a Views<'a>, findings: &mut Findings) -> Vec<Order<'a>> {
    // Regroup the reads and appends of the committed transactions by key.
    let mut uses: Vec<Uses<'a>> = Vec::new();
    uses.resize_with(views.keys.len(), Uses::default);
    for (place, touches) in views.touches.iter().enumerate() {
        if !views.committed[place] {
            continue;
        }
        for touch in touches {
            if let Some(list) = touch.read {
                uses[touch.key].reads.push((place, list));
            }
            if !touch.appended.is_empty() {
                uses[touch.key].appends.push((place, &touch.appended));
            }
        }
    }

    // An ambiguous key has an element with several writers. It gets no order, and so causes no dependencies.
    let mut orders = Vec::with_capacity(uses.len());
    for (key, uses) in uses.iter().enumerate() {
        if views.ambiguous.contains(&key) {
            orders.push(Order::default());
        } else {
            orders.push(KeyChecker { key, views, findings }.order(uses));
        }
    }
    orders
}

/// Derives the order of one key, and adds the anomalies of its lists to `findings`.
struct KeyChecker<'a, 'f> {
    key: usize,
    views: &'a Views<'a>,
    findings: &'f mut Findings,
}

impl<'a> KeyChecker<'a, '_> {
    /// Derives the order from the longest list. Without any read, all appends are unobserved.
    fn order(&mut self, uses: &Uses<'a>) -> Order<'a> {
        let lists = self.valid_lists(&uses.reads);
        // Use the first of the longest lists, so that explanations name the earliest reader.
        let longest = lists.iter().rev().max_by_key(|(_, list)| list.len());
        let Some((longest_reader, elements)) = longest.cloned() else {
            return Order {
                unobserved: uses.appends.iter().map(|(writer, appended)| (*writer, appended[0])).collect(),
                ..Order::default()
            };
        };

        // Every other list must be a prefix of the longest one. Its length is then the version that it read.
        let mut reads = Vec::with_capacity(lists.len());
        for (reader, list) in &lists {
            if elements.starts_with(list) {
                reads.push((*reader, list.len()));
            } else {
                self.report_incompatible(longest_reader, &elements, *reader, list);
            }
        }

        // Compare the order with what the writers have appended.
        let writers: Vec<usize> = elements.iter().map(|e| self.views.writers[&(self.key, *e)]).collect();
        self.report_intermediate_reads(uses, &elements, &writers, &reads);
        let unobserved = self.check_appends(uses, &elements);
        Order { elements, writers, reads, unobserved }
    }

    /// Returns the lists that were read, and removes impossible elements from them. An element is impossible if it was
    /// never appended, appears twice or belongs to a failed transaction. If the longest list has no impossible element,
    /// its prefixes need no check.
    fn valid_lists(&mut self, reads: &[(usize, &'a [Element])]) -> Vec<(usize, Cow<'a, [Element]>)> {
        let mut reported = HashSet::new();
        let mut known_valid: &[Element] = &[];
        let longest = reads.iter().rev().max_by_key(|(_, list)| list.len());
        if let Some(&(reader, list)) = longest
            && self.without_impossible(reader, list, &mut reported).len() == list.len()
        {
            known_valid = list;
        }

        let lists = reads.iter().map(|&(reader, list)| {
            if known_valid.starts_with(list) {
                (reader, Cow::Borrowed(list))
            } else {
                (reader, self.without_impossible(reader, list, &mut reported))
            }
        });
        lists.collect()
    }

    /// Removes the impossible elements from a list. Reports each of them, unless it is already in `reported`.
    fn without_impossible(
        &mut self,
        reader: usize,
        list: &'a [Element],
        reported: &mut HashSet<Element>,
    ) -> Cow<'a, [Element]> {
        let mut seen = HashSet::with_capacity(list.len());
        let mut possible = Vec::with_capacity(list.len());
        for &element in list {
            // The anomaly of an impossible element, and its writer if it has one.
            let wrong = match self.views.writers.get(&(self.key, element)) {
                None => Some((Anomaly::UnwrittenValue, None)),
                Some(&writer) if !self.views.committed[writer] => Some((Anomaly::AbortedRead, Some(writer))),
                Some(&writer) if !seen.insert(element) => Some((Anomaly::DuplicateAppend, Some(writer))),
                Some(_) => None,
            };

            // Many lists can contain the same impossible element. One report is enough.
            match wrong {
                None => possible.push(element),
                Some((anomaly, writer)) if reported.insert(element) => {
                    self.report_impossible(anomaly, element, reader, writer)
                }
                Some(_) => {}
            }
        }

        if possible.len() == list.len() { Cow::Borrowed(list) } else { Cow::Owned(possible) }
    }

    /// Reports an element that `reader` cannot have read.
    fn report_impossible(&mut self, anomaly: Anomaly, element: Element, reader: usize, writer: Option<usize>) {
        let why = match (anomaly, writer) {
            (Anomaly::AbortedRead, Some(writer)) => {
                format!("#{reader} read {element}, appended by the failed transaction #{writer}")
            }
            (Anomaly::DuplicateAppend, Some(writer)) => {
                format!("#{reader} read {element} twice; #{writer} appended it once")
            }
            _ => format!("#{reader} read {element}, which no transaction appended"),
        };
        self.report(anomaly, [reader].into_iter().chain(writer).collect(), why);
    }

    /// Reports a list that is not a prefix of the longest one. The explanation omits the part that both have in common.
    fn report_incompatible(&mut self, longest_reader: usize, longest: &[Element], reader: usize, list: &[Element]) {
        let same = longest.iter().zip(list).take_while(|(a, b)| a == b).count();
        let why = format!(
            "the lists differ after {same} equal elements: #{reader} read {}, but #{longest_reader} read {}",
            List(&list[same..]),
            List(&longest[same..]),
        );
        self.report(Anomaly::IncompatibleOrders, vec![reader, longest_reader], why);
    }

    /// Reports intermediate reads. A read is intermediate if its list ends with an element that was not the writer's
    /// last append to this key.
    fn report_intermediate_reads(
        &mut self,
        uses: &Uses<'a>,
        elements: &[Element],
        writers: &[usize],
        reads: &[(usize, usize)],
    ) {
        let not_last = uses.appends.iter().flat_map(|(_, appended)| &appended[..appended.len() - 1]);
        let not_last: HashSet<Element> = not_last.copied().collect();
        if not_last.is_empty() {
            return;
        }

        for &(reader, version) in reads {
            let Some(last) = version.checked_sub(1).map(|index| elements[index]) else {
                continue;
            };
            if not_last.contains(&last) {
                let writer = writers[version - 1];
                let why = format!("#{reader} read a list up to {last}, which is not the last append of #{writer}");
                self.report(Anomaly::IntermediateRead, vec![reader, writer], why);
            }
        }
    }

    /// Returns the appends that no read has seen. Also checks that the appends of each transaction appear in the list
    /// in order and without gaps.
    fn check_appends(&mut self, uses: &Uses<'a>, elements: &[Element]) -> Vec<(usize, Element)> {
        let positions: HashMap<Element, usize> = elements.iter().enumerate().map(|(index, e)| (*e, index)).collect();
        let mut unobserved = Vec::new();
        for &(writer, appended) in &uses.appends {
            // The writer's first element that the list lacks.
            let mut missing = None;
            // Of the writer's elements so far, the one that is last in the list, with its position.
            let mut newest: Option<(usize, Element)> = None;
            for &element in appended {
                let Some(&place) = positions.get(&element) else {
                    missing.get_or_insert(element);
                    continue;
                };

                // A visible element requires that the writer's earlier elements are visible too, and precede it.
                if let Some(lost) = missing {
                    let why = format!(
                        "no list contains {lost}, although #{writer} appended it before {element}, which is visible"
                    );
                    self.report(Anomaly::LostAppend, vec![writer], why);
                }
                if let Some((_, before)) = newest.filter(|(newest, _)| *newest > place) {
                    let why = format!("{element} precedes {before}, although #{writer} appended {before} first");
                    self.report(Anomaly::IncompatibleOrders, vec![writer], why);
                }
                newest = newest.max(Some((place, element)));
            }

            unobserved.extend(missing.map(|element| (writer, element)));
        }
        unobserved
    }

    fn report(&mut self, anomaly: Anomaly, places: Vec<usize>, why: String) {
        self.findings.on_key(anomaly, self.views.keys[self.key], places, why);
    }
}
