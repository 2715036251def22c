//! Finds cycles of dependencies and classifies them as anomalies.
//!
//! Cycle detection is exact and takes linear time. The reported cycle should be simple and short. In each strongly
//! connected component, the search tries four kinds of cycles in order: only ww edges, ww and wr edges, exactly one rw
//! edge, and several non-adjacent rw edges. The last two kinds need one search per rw edge, so a budget limits these
//! searches. If the budget is used up, the search reports any short cycle.
//!
//! The graph needs no edges for real time. Suppose a cycle has two real-time edges: a ended before b began, and c ended
//! before d began. Then a ended before d began, or c ended before b began, so one edge can replace both. A cycle that
//! needs real time therefore needs only one such edge. This edge leads from a to b, where a ended before b began, but
//! the dependencies order b before a.

use super::anomaly::Anomaly;
use super::graph::{Components, Edge, Graph, Kind};
use crate::transactions::Transaction;
use std::collections::VecDeque;

/// Maximum number of edges to visit in the search for simple cycles.
const BUDGET: u64 = 20_000_000;
/// Maximum number of start nodes per component in the search for a short cycle.
const STARTS: usize = 16;
/// Maximum number of real-time violations for which the search finds a cycle to report. Further violations are only
/// counted.
const LATE_ENDS: usize = 64;

/// A cycle of dependencies. Each edge starts where the previous one ends. For a real-time violation, `edges` omits the
/// real-time edge that closes the cycle.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Cycle {
    pub(super) anomaly: Anomaly,
    pub(super) edges: Vec<Edge>,
}

/// The result of the search.
#[derive(Debug, Default)]
pub(super) struct CycleReport {
    pub(super) cycles: Vec<Cycle>,
    /// Number of real-time violations that are only counted and have no entry in `cycles`.
    pub(super) more_late: usize,
}

/// Returns one cycle for each strongly connected component and for each real-time violation.
pub(super) fn find(graph: &Graph, transactions: &[Transaction]) -> CycleReport {
    let mut search = CycleSearch::new(graph);
    let mut found = CycleReport::default();
    let mut is_on_cycle = vec![false; graph.nodes()];
    let flow = Components::of(graph, Kind::FLOW);
    search.report_components(&Components::of(graph, Kind::WRITES), Kind::WRITES, &mut is_on_cycle, &mut found);
    search.report_components(&flow, Kind::FLOW, &mut is_on_cycle, &mut found);
    let all = Components::of(graph, Kind::ALL);
    search.report_components(&all, Kind::ALL, &mut is_on_cycle, &mut found);
    against_real_time(graph, transactions, &all, &is_on_cycle, &mut found);
    found
}

/// A node on a search path, and whether the path reached the node through an rw edge.
type PathNode = (usize, bool);

struct CycleSearch<'a> {
    graph: &'a Graph,
    /// Back pointers of the path search, one per `PathNode`. Each holds the number of the last search that visited the
    /// node, the index of the incoming edge, and whether an rw edge preceded the incoming edge.
    reached: Vec<(u32, usize, bool)>,
    number: u32,
    budget: u64,
}

impl<'a> CycleSearch<'a> {
    fn new(graph: &'a Graph) -> Self {
        CycleSearch { graph, reached: vec![(0, 0, false); 2 * graph.nodes()], number: 0, budget: BUDGET }
    }

    /// Reports one cycle for each component. Skips a component if it overlaps one that was already reported.
    fn report_components(
        &mut self,
        components: &Components,
        kinds: u8,
        is_on_cycle: &mut [bool],
        found: &mut CycleReport,
    ) {
        for members in components.members().iter().filter(|m| m.len() > 1) {
            let fresh = !members.iter().any(|&node| is_on_cycle[node]);
            for &node in members {
                is_on_cycle[node] = true;
            }
            if !fresh {
                continue;
            }

            let rw = self.rw_within(components, members, kinds);
            let plain = self.with_one_rw(components, &rw);
            let plain = plain.or_else(|| self.with_rw_apart(components, &rw));
            let edges = plain.or_else(|| self.short(components, members, kinds));
            found
                .cycles
                .extend(edges.map(|edges| Cycle { anomaly: name(&edges), edges: without_helper_nodes(&edges) }));
        }
    }

    fn rw_within(&self, components: &Components, members: &[usize], kinds: u8) -> Vec<Edge> {
        let out = members.iter().flat_map(|&node| self.graph.out(node));
        let edges = out.map(|at| self.graph.edges[at]).filter(|e| e.kind == Kind::Rw);
        let inside = |e: &Edge| e.kind.is_in(kinds) && components.by_node[e.to] == components.by_node[e.from];
        edges.filter(inside).collect()
    }

    /// Returns a short cycle through some node of a component. Every node of a component is on a cycle.
    fn short(&mut self, components: &Components, members: &[usize], kinds: u8) -> Option<Vec<Edge>> {
        let mut best: Option<Vec<Edge>> = None;
        for &start in members.iter().take(STARTS) {
            let component = components.by_node[start];
            let inside = |e: &Edge| e.kind.is_in(kinds) && components.by_node[e.to] == component;
            let path = self.shortest((start, false), start, |_, e| inside(e).then_some((e.to, false)));
            let shorter = |p: &Vec<Edge>| best.as_ref().is_none_or(|b| p.len() < b.len());
            best = path.filter(shorter).or(best);
        }
        best
    }

    /// Returns the shortest cycle with exactly one rw edge. The one exception is a lost update, which can have two rw
    /// edges: two transactions read the same list and appended elements that no read has seen.
    fn with_one_rw(&mut self, components: &Components, rw: &[Edge]) -> Option<Vec<Edge>> {
        let mut best: Option<Vec<Edge>> = None;
        for edge in rw {
            let inside = |e: &Edge| components.by_node[e.to] == components.by_node[edge.to];
            let flow = |_, e: &Edge| (inside(e) && e.kind != Kind::Rw).then_some((e.to, false));
            let same_list = (Kind::Rw, edge.from, edge.key, edge.version);
            let rest = match self.graph.find(edge.to, same_list) {
                Some(back) => Some(vec![back]),
                None => self.shortest((edge.to, false), edge.from, flow),
            };
            let cycle = rest.map(|rest| [&[*edge], rest.as_slice()].concat());

            // Among equally short cycles, prefer a lost update, because it is the most specific anomaly.
            let rank = |c: &Vec<Edge>| (c.len(), name(c));
            let better = |c: &Vec<Edge>| best.as_ref().is_none_or(|b| rank(c) < rank(b));
            best = cycle.filter(better).or(best);
            if self.budget == 0 {
                break;
            }
        }
        best
    }

    /// Returns a cycle with several rw edges, none of them adjacent.
    fn with_rw_apart(&mut self, components: &Components, rw: &[Edge]) -> Option<Vec<Edge>> {
        for edge in rw {
            let inside = |e: &Edge| components.by_node[e.to] == components.by_node[edge.to];
            let apart = |(_, after_rw): PathNode, e: &Edge| match e.kind {
                _ if !inside(e) => None,
                Kind::Rw if after_rw || e.to == edge.from => None,
                Kind::Rw => Some((e.to, true)),
                Kind::Unseen => Some((e.to, after_rw)),
                Kind::Ww | Kind::Wr => Some((e.to, false)),
            };
            if let Some(rest) = self.shortest((edge.to, true), edge.from, apart) {
                return Some(first_simple_cycle([&[*edge], rest.as_slice()].concat()));
            }
            if self.budget == 0 {
                break;
            }
        }
        None
    }

    /// Returns the shortest path from `from` to the node `to`. The path has at least one edge, and its last edge is not
    /// an rw edge.
    fn shortest(
        &mut self,
        from: PathNode,
        to: usize,
        step: impl Fn(PathNode, &Edge) -> Option<PathNode>,
    ) -> Option<Vec<Edge>> {
        self.number += 1;
        let slot = |(node, after_rw): PathNode| 2 * node + usize::from(after_rw);
        let mut open = VecDeque::from([from]);

        while let Some(state) = open.pop_front() {
            for at in self.graph.out(state.0) {
                self.budget = self.budget.saturating_sub(1);
                let Some(next) = step(state, &self.graph.edges[at]) else {
                    continue;
                };
                let (number, ..) = self.reached[slot(next)];
                if number == self.number {
                    continue;
                }

                self.reached[slot(next)] = (self.number, at, state.1);
                if next == (to, false) {
                    return Some(self.trace_path(from, next));
                }
                open.push_back(next);
            }
        }
        None
    }

    fn trace_path(&self, from: PathNode, to: PathNode) -> Vec<Edge> {
        let mut edges = Vec::new();
        let mut state = to;
        loop {
            let (_, at, after_rw) = self.reached[2 * state.0 + usize::from(state.1)];
            let edge = self.graph.edges[at];
            edges.push(edge);
            state = (edge.from, after_rw);
            if state == from {
                break;
            }
        }
        edges.reverse();
        edges
    }
}

/// Returns the first simple cycle within a closed path that `with_rw_apart` found.
///
/// The path has no adjacent rw edges, and neither has the returned cycle. Cutting out the cycle makes only one new pair
/// of edges adjacent: its last edge and its first edge. The last edge is never an rw edge, because the search returns
/// to a node only by another kind of edge.
fn first_simple_cycle(way: Vec<Edge>) -> Vec<Edge> {
    for end in 0..way.len() {
        let begin = way[..=end].iter().position(|e| e.from == way[end].to);
        if let Some(begin) = begin {
            return way[begin..=end].to_vec();
        }
    }
    way
}

/// Classifies a cycle of dependencies.
pub(super) fn name(edges: &[Edge]) -> Anomaly {
    let rw: Vec<bool> = edges.iter().filter(|e| e.kind != Kind::Unseen).map(|e| e.kind == Kind::Rw).collect();
    let count = rw.iter().filter(|is_rw| **is_rw).count();
    let has_adjacent_rw = (0..rw.len()).any(|n| rw[n] && rw[(n + 1) % rw.len()]);
    // Classify a cycle on a single key without wr edges as a lost update, even if it has several rw edges. Appends that
    // no read has seen can be in any order, so the cycle is equivalent to one with a single rw edge and some ww edges.
    let writes_one_key = || edges.iter().all(|e| e.key == edges[0].key && e.kind != Kind::Wr);

    match count {
        0 if edges.iter().any(|e| e.kind == Kind::Wr) => Anomaly::CircularInformationFlow,
        0 => Anomaly::DirtyWrite,
        _ if writes_one_key() => Anomaly::LostUpdate,
        1 => Anomaly::ReadSkew,
        _ if has_adjacent_rw => Anomaly::WriteSkew,
        _ => Anomaly::LongFork,
    }
}

/// Removes the per-key helper nodes from a cycle. An rw edge into a helper node and the `Kind::Unseen` edge out of it
/// become one rw edge.
fn without_helper_nodes(edges: &[Edge]) -> Vec<Edge> {
    let first = edges.iter().position(|e| e.kind != Kind::Unseen).unwrap_or(0);
    let mut joined: Vec<Edge> = Vec::with_capacity(edges.len());
    for edge in edges[first..].iter().chain(&edges[..first]) {
        match (edge.kind, joined.last_mut()) {
            (Kind::Unseen, Some(half)) => half.to = edge.to,
            _ => joined.push(*edge),
        }
    }
    joined
}

/// Finds real-time violations: transaction a ended before b began, but the dependencies order b before a.
fn against_real_time(
    graph: &Graph,
    transactions: &[Transaction],
    components: &Components,
    is_on_cycle: &[bool],
    found: &mut CycleReport,
) {
    let latest = latest_begins(graph, transactions, components);
    let is_late = |&place: &usize| {
        let end = transactions[place].returned;
        !is_on_cycle[place] && end.is_some_and(|end| end < latest[components.by_node[place]])
    };
    let mut late: Vec<usize> = (0..graph.transactions).filter(is_late).collect();
    if late.is_empty() {
        return;
    }
    late.sort_by_key(|&place| transactions[place].returned);

    let reversed = graph.reversed();
    let mut search = CycleSearch::new(&reversed);
    let mut shown = vec![false; graph.nodes()];
    for (n, &place) in late.iter().enumerate() {
        let end = transactions[place].returned.unwrap_or(u64::MAX);
        let begins_later = |node: usize| transactions.get(node).is_some_and(|t| t.invoked > end);
        let edges = if n < LATE_ENDS && !shown[place] { search.back_to(place, begins_later) } else { None };
        let Some(edges) = edges.filter(|edges| !edges.iter().any(|e| shown[e.from])) else {
            found.more_late += 1;
            continue;
        };

        // Mark the transactions of this cycle, so that other violations that involve them are not reported. Leave the
        // transaction that began later unmarked, because it may also have missed the writes of transactions outside
        // this cycle.
        for edge in &edges {
            shown[edge.to] = true;
        }
        found.cycles.push(Cycle { anomaly: Anomaly::RealTime, edges: without_helper_nodes(&edges) });
    }
}

/// Returns one time per strongly connected component: the latest start among its own transactions and all transactions
/// that must precede the component.
fn latest_begins(graph: &Graph, transactions: &[Transaction], components: &Components) -> Vec<u64> {
    let mut latest = vec![0; components.count];
    for (component, members) in components.members().iter().enumerate().rev() {
        let begins = members.iter().filter_map(|&node| transactions.get(node)).map(|t| t.invoked);
        let newest = begins.max().unwrap_or(0).max(latest[component]);
        latest[component] = newest;
        for at in members.iter().flat_map(|&node| graph.out(node)) {
            let to = components.by_node[graph.edges[at].to];
            latest[to] = latest[to].max(newest);
        }
    }
    latest
}

impl CycleSearch<'_> {
    /// Returns the shortest path to `place` from a node that satisfies `is_goal`, as edges of the original graph. The
    /// search runs backwards from `place`, so `self` must hold the reversed graph.
    fn back_to(&mut self, place: usize, is_goal: impl Fn(usize) -> bool) -> Option<Vec<Edge>> {
        self.number += 1;
        self.reached[2 * place].0 = self.number;
        let mut open = VecDeque::from([place]);
        while let Some(node) = open.pop_front() {
            if is_goal(node) {
                let mut way = self.trace_path((place, false), (node, false));
                way.reverse();
                let turn = |e: Edge| Edge { from: e.to, to: e.from, ..e };
                return Some(way.into_iter().map(turn).collect());
            }
            for at in self.graph.out(node) {
                let to = self.graph.edges[at].to;
                if self.reached[2 * to].0 != self.number {
                    self.reached[2 * to] = (self.number, at, false);
                    open.push_back(to);
                }
            }
        }
        None
    }
}
