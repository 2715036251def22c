//! Derives the order of appends to each key. The longest list that was read defines the order. Every other list must be
//! a prefix of that list.
//!
//! This module also finds errors in the lists themselves. It removes impossible elements from a list, so that the rest
//! of the history can still be checked.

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
    reads: Vec<(usize, &'a [Element])>,
    appends: Vec<(usize, &'a [Element])>,
}

/// Returns the order of each key, by key number.
pub(super) fn orders<'a>(views: &'a Views<'a>, findings: &mut Findings) -> Vec<Order<'a>> {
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

    let judge = |(key, uses): (usize, &Uses<'a>)| {
        if views.ambiguous.contains(&key) { Order::default() } else { KeyJudge { key, views, findings }.order(uses) }
    };
    uses.iter().enumerate().map(judge).collect()
}

struct KeyJudge<'a, 'f> {
    key: usize,
    views: &'a Views<'a>,
    findings: &'f mut Findings,
}

impl<'a> KeyJudge<'a, '_> {
    fn order(&mut self, uses: &Uses<'a>) -> Order<'a> {
        let lists = self.clean(&uses.reads);
        // Use the first of the longest lists, so that explanations name the earliest reader.
        let longest = lists.iter().rev().max_by_key(|(_, list)| list.len());
        let Some((witness, elements)) = longest.cloned() else {
            return Order {
                unobserved: uses.appends.iter().map(|(writer, own)| (*writer, own[0])).collect(),
                ..Order::default()
            };
        };

        let mut reads = Vec::with_capacity(lists.len());
        for (reader, list) in &lists {
            if elements.starts_with(list) {
                reads.push((*reader, list.len()))
            } else {
                self.incompatible((witness, &elements), (*reader, list))
            }
        }

        let writers: Vec<usize> = elements.iter().map(|e| self.views.writers[&(self.key, *e)]).collect();
        self.intermediate_reads(uses, &elements, &writers, &reads);
        let unobserved = self.judge_appends(uses, &elements);
        Order { elements, writers, reads, unobserved }
    }

    /// Returns the lists that were read, and removes impossible elements from them. An element is impossible if it was
    /// never appended, appears twice or belongs to a failed transaction. If the longest list has no impossible element,
    /// its prefixes need no check.
    fn clean(&mut self, reads: &[(usize, &'a [Element])]) -> Vec<(usize, Cow<'a, [Element]>)> {
        let mut reported = HashSet::new();
        let mut clean: &[Element] = &[];
        let longest = reads.iter().rev().max_by_key(|(_, list)| list.len());
        if let Some(&(reader, list)) = longest
            && self.without_impossible(reader, list, &mut reported).len() == list.len()
        {
            clean = list;
        }

        let lists = reads.iter().map(|&(reader, list)| {
            if clean.starts_with(list) {
                (reader, Cow::Borrowed(list))
            } else {
                (reader, self.without_impossible(reader, list, &mut reported))
            }
        });
        lists.collect()
    }

    fn without_impossible(
        &mut self,
        reader: usize,
        list: &'a [Element],
        reported: &mut HashSet<Element>,
    ) -> Cow<'a, [Element]> {
        let mut seen = HashSet::with_capacity(list.len());
        let mut possible = Vec::with_capacity(list.len());
        for &element in list {
            let wrong = match self.views.writers.get(&(self.key, element)) {
                None => Some((Anomaly::UnwrittenValue, None)),
                Some(&writer) if !self.views.committed[writer] => Some((Anomaly::AbortedRead, Some(writer))),
                Some(&writer) if !seen.insert(element) => Some((Anomaly::DuplicateAppend, Some(writer))),
                Some(_) => None,
            };

            match wrong {
                None => possible.push(element),
                Some((anomaly, writer)) if reported.insert(element) => {
                    self.impossible(anomaly, element, reader, writer)
                }
                Some(_) => {}
            }
        }

        if possible.len() == list.len() { Cow::Borrowed(list) } else { Cow::Owned(possible) }
    }

    fn impossible(&mut self, anomaly: Anomaly, element: Element, reader: usize, writer: Option<usize>) {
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

    fn incompatible(&mut self, longest: (usize, &[Element]), other: (usize, &[Element])) {
        let same = longest.1.iter().zip(other.1).take_while(|(a, b)| a == b).count();
        let why = format!(
            "the lists differ after {same} equal elements: #{} read {}, but #{} read {}",
            other.0,
            List(&other.1[same..]),
            longest.0,
            List(&longest.1[same..]),
        );
        self.report(Anomaly::IncompatibleOrders, vec![other.0, longest.0], why);
    }

    /// Reports intermediate reads. A read is intermediate if its list ends with an element that was not the writer's
    /// last append to this key.
    fn intermediate_reads(
        &mut self,
        uses: &Uses<'a>,
        elements: &[Element],
        writers: &[usize],
        reads: &[(usize, usize)],
    ) {
        let not_last = uses.appends.iter().flat_map(|(_, own)| &own[..own.len() - 1]);
        let not_last: HashSet<Element> = not_last.copied().collect();
        if not_last.is_empty() {
            return;
        }

        for &(reader, version) in reads {
            let Some(last) = version.checked_sub(1).map(|at| elements[at]) else {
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
    fn judge_appends(&mut self, uses: &Uses<'a>, elements: &[Element]) -> Vec<(usize, Element)> {
        let at: HashMap<Element, usize> = elements.iter().enumerate().map(|(at, e)| (*e, at)).collect();
        let mut unobserved = Vec::new();
        for &(writer, own) in &uses.appends {
            let mut missing = None;
            let mut newest: Option<(usize, Element)> = None;
            for &element in own {
                let Some(&place) = at.get(&element) else {
                    missing.get_or_insert(element);
                    continue;
                };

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
