//! Describes cycles in words: the transactions, and the key and element that cause each dependency.
//!
//! An example: `#1 -> #0 -> #1: #1 read k1/x as empty, but #0 appended 1 (rw); #1 read k2/x up to 1, appended by #0
//! (wr)`. The numbers after `#` are indices in the history.

use super::anomaly::Anomaly;
use super::cycles::Cycle;
use super::graph::{Edge, Kind};
use super::order::Order;
use super::views::Views;
use crate::transactions::Element;

/// Returns the anomaly, the transactions of the cycle in order, and an explanation.
pub(super) fn explain(cycle: &Cycle, views: &Views<'_>, orders: &[Order<'_>]) -> (Anomaly, Vec<usize>, String) {
    let mut lines: Vec<String> = cycle.edges.iter().map(|e| describe_edge(e, views, &orders[e.key])).collect();
    let mut places: Vec<usize> = cycle.edges.iter().map(|e| e.from).collect();
    let mut anomaly = cycle.anomaly;

    // The graph has no real-time edges, so add the one that closes the cycle.
    if let (Anomaly::RealTime, Some(first), Some(last)) = (anomaly, cycle.edges.first(), cycle.edges.last()) {
        places.push(last.to);
        lines.push(format!("#{} ended before #{} began (real time)", last.to, first.from));
        let never_seen = first.kind == Kind::Rw && first.version == orders[first.key].elements.len();
        if never_seen && cycle.edges.len() == 1 {
            anomaly = Anomaly::LostAppend;
        }
    }

    let labels: Vec<String> = places.iter().chain(places.first()).map(|p| format!("#{p}")).collect();
    (anomaly, places, format!("{}: {}", labels.join(" -> "), lines.join("; ")))
}

fn describe_edge(edge: &Edge, views: &Views<'_>, order: &Order<'_>) -> String {
    let Edge { from, to, version, .. } = *edge;
    let key = views.keys[edge.key];

    // The last element of the list at this version.
    let newest = version.checked_sub(1).map(|index| order.elements[index]);
    let up_to = newest.map_or("as empty".to_owned(), |e: Element| format!("up to {e}"));

    // The element that follows it. If no read has seen that element, it is not in the order.
    let unseen = || order.unobserved.iter().find(|(writer, _)| *writer == to).map(|(_, e)| *e);
    let next = order.elements.get(version).copied().or_else(unseen);
    let next = next.map_or("more".to_owned(), |e| e.to_string());
    let unseen_note = if version < order.elements.len() { "" } else { ", which no read has seen" };

    match edge.kind {
        Kind::Ww => {
            let before = newest.map_or("an element".to_owned(), |e| e.to_string());
            format!("#{from} appended {before} to {key}, then #{to} appended {next}{unseen_note} (ww)")
        }
        Kind::Wr => format!("#{to} read {key} {up_to}, appended by #{from} (wr)"),
        Kind::Rw | Kind::Unseen => {
            format!("#{from} read {key} {up_to}, but #{to} appended {next}{unseen_note} (rw)")
        }
    }
}
