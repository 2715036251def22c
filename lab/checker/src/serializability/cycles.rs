//! Finds cycles of dependencies and classifies them as anomalies.
//!
//! The nodes of the graph are transactions. An edge from a to b says that a must precede b in a serial order:
//!
//! | edge | reason |
//! | --- | --- |
//! | ww | b appended to a list after a |
//! | wr | b read an append of a |
//! | rw | a read a list, and did not see an append of b |
//!
//! If no read has seen the append of b, the rw edge leads to a helper node, and a `Kind::Unseen` edge continues to b.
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
const STARTS_MAX: usize = 16;
/// Maximum number of real-time violations for which the search finds a cycle to report. Further violations are only
/// counted.
const REAL_TIME_CYCLES_MAX: usize = 64;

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
    pub(super) omitted_real_time: usize,
}

/// Returns one cycle for each strongly connected component and for each real-time violation.
pub(super) fn find(graph: &Graph, transactions: &[Transaction]) -> CycleReport {
    let mut search = CycleSearch::new(graph);
    let mut report = CycleReport::default();
    let mut is_on_cycle = vec![false; graph.nodes()];

    // Search the subgraphs first, because their cycles are the simpler anomalies.
    for kinds in [Kind::WRITES, Kind::FLOW] {
        search.report_components(&Components::of(graph, kinds), kinds, &mut is_on_cycle, &mut report);
    }
    let components = Components::of(graph, Kind::ALL);
    search.report_components(&components, Kind::ALL, &mut is_on_cycle, &mut report);

    report_real_time_violations(graph, transactions, &components, &is_on_cycle, &mut report);
    report
}

/// A node on a search path. A search can visit each node twice: once after an rw edge, and once otherwise.
#[derive(Clone, Copy, PartialEq, Eq)]
struct PathNode {
    node: usize,
    follows_rw: bool,
}

impl PathNode {
    fn plain(node: usize) -> Self {
        Self { node, follows_rw: false }
    }

    fn after_rw(node: usize) -> Self {
        Self { node, follows_rw: true }
    }

    /// The index in `CycleSearch::visits`.
    fn index(self) -> usize {
        if self.follows_rw { 2 * self.node + 1 } else { 2 * self.node }
    }
}

/// How a path search has reached a [`PathNode`].
#[derive(Clone, Copy, Default)]
struct Visit {
    /// The number of that search. Later searches ignore the visit, so that they need not clear all visits.
    search: u32,
    /// The index of the incoming edge.
    edge: usize,
    /// `follows_rw` of the path node at which that edge starts.
    source_follows_rw: bool,
}

/// Finds cycles by breadth-first searches for paths.
struct CycleSearch<'a> {
    graph: &'a Graph,
    /// The last visit of each path node.
    visits: Vec<Visit>,
    /// The number of the current path search, from 1.
    current_search: u32,
    /// What remains of [`BUDGET`].
    budget: u64,
}

impl<'a> CycleSearch<'a> {
    fn new(graph: &'a Graph) -> Self {
        CycleSearch { graph, visits: vec![Visit::default(); 2 * graph.nodes()], current_search: 0, budget: BUDGET }
    }

    /// Reports one cycle for each component, and marks its members in `is_on_cycle`. Skips a component that overlaps
    /// one that was already reported. `kinds` is the set of edge kinds that defines the components.
    fn report_components(
        &mut self,
        components: &Components,
        kinds: u8,
        is_on_cycle: &mut [bool],
        report: &mut CycleReport,
    ) {
        for members in components.members().iter().filter(|members| members.len() > 1) {
            let is_reported = members.iter().any(|&node| is_on_cycle[node]);
            for &node in members {
                is_on_cycle[node] = true;
            }
            if is_reported {
                continue;
            }

            if let Some(edges) = self.simplest_cycle(components, members, kinds) {
                report.cycles.push(Cycle { anomaly: classify(&edges), edges: without_helper_nodes(&edges) });
            }
        }
    }

    /// Returns a cycle within the component of `members`. Tries the kinds of cycles from the simplest one.
    fn simplest_cycle(&mut self, components: &Components, members: &[usize], kinds: u8) -> Option<Vec<Edge>> {
        let rw_edges: Vec<Edge> = members
            .iter()
            .flat_map(|&node| self.graph.out(node))
            .map(|index| self.graph.edges[index])
            .filter(|edge| edge.kind == Kind::Rw && edge.kind.is_in(kinds) && components.is_internal(edge))
            .collect();

        if let Some(cycle) = self.cycle_with_one_rw(components, &rw_edges) {
            return Some(cycle);
        }
        if let Some(cycle) = self.cycle_with_nonadjacent_rw(components, &rw_edges) {
            return Some(cycle);
        }
        self.any_short_cycle(components, members, kinds)
    }

    /// Returns a short cycle through some node of a component. Every node of a component is on a cycle.
    fn any_short_cycle(&mut self, components: &Components, members: &[usize], kinds: u8) -> Option<Vec<Edge>> {
        let follow = |_: PathNode, edge: &Edge| {
            let is_allowed = edge.kind.is_in(kinds) && components.is_internal(edge);
            is_allowed.then_some(PathNode::plain(edge.to))
        };
        members
            .iter()
            .take(STARTS_MAX)
            .filter_map(|&start| self.shortest_path(PathNode::plain(start), start, follow))
            .min_by_key(Vec::len)
    }

    /// Returns the shortest cycle with exactly one rw edge. The one exception is a lost update, which can have two rw
    /// edges: two transactions read the same list and appended elements that no read has seen.
    fn cycle_with_one_rw(&mut self, components: &Components, rw_edges: &[Edge]) -> Option<Vec<Edge>> {
        let follow = |_: PathNode, edge: &Edge| {
            let is_allowed = edge.kind != Kind::Rw && components.is_internal(edge);
            is_allowed.then_some(PathNode::plain(edge.to))
        };

        // Close each rw edge with the shortest path back to its start. An opposite edge needs no search.
        let mut best: Option<Vec<Edge>> = None;
        for rw in rw_edges {
            let opposite = rw.reversed();
            let path_back = if self.graph.contains(&opposite) {
                Some(vec![opposite])
            } else {
                self.shortest_path(PathNode::plain(rw.to), rw.from, follow)
            };

            if let Some(path_back) = path_back {
                let cycle = [&[*rw], path_back.as_slice()].concat();
                // Among equally short cycles, prefer a lost update, because it is the most specific anomaly.
                if best.as_ref().is_none_or(|best| (cycle.len(), classify(&cycle)) < (best.len(), classify(best))) {
                    best = Some(cycle);
                }
            }
            if self.budget == 0 {
                break;
            }
        }
        best
    }

    /// Returns a cycle with several rw edges, none of them adjacent.
    fn cycle_with_nonadjacent_rw(&mut self, components: &Components, rw_edges: &[Edge]) -> Option<Vec<Edge>> {
        for rw in rw_edges {
            let follow = |source: PathNode, edge: &Edge| match edge.kind {
                _ if !components.is_internal(edge) => None,
                // The edge would be adjacent to the previous rw edge, or to the one that starts the cycle.
                Kind::Rw if source.follows_rw || edge.to == rw.from => None,
                Kind::Rw => Some(PathNode::after_rw(edge.to)),
                Kind::Unseen => Some(PathNode { node: edge.to, ..source }),
                Kind::Ww | Kind::Wr => Some(PathNode::plain(edge.to)),
            };

            if let Some(path_back) = self.shortest_path(PathNode::after_rw(rw.to), rw.from, follow) {
                return Some(first_simple_cycle([&[*rw], path_back.as_slice()].concat()));
            }
            if self.budget == 0 {
                break;
            }
        }
        None
    }

    /// Returns the shortest path of at least one edge from `from` to `PathNode::plain(to)`. `follow` returns where an
    /// edge leads, or `None` if the path may not use the edge.
    fn shortest_path(
        &mut self,
        from: PathNode,
        to: usize,
        follow: impl Fn(PathNode, &Edge) -> Option<PathNode>,
    ) -> Option<Vec<Edge>> {
        self.current_search += 1;
        let mut queue = VecDeque::from([from]);

        // The search is breadth-first, so the first path that reaches `to` is a shortest one. It spends the budget, but
        // only its callers stop when none is left.
        while let Some(source) = queue.pop_front() {
            for edge in self.graph.out(source.node) {
                self.budget = self.budget.saturating_sub(1);
                let Some(next) = follow(source, &self.graph.edges[edge]) else {
                    continue;
                };
                if self.is_visited(next) {
                    continue;
                }

                self.visit(source, edge, next);
                if next == PathNode::plain(to) {
                    return Some(self.trace_path(from, next));
                }
                queue.push_back(next);
            }
        }
        None
    }

    /// Returns the shortest path from `start` to another node that satisfies `is_goal`, over edges of all kinds.
    fn path_to_nearest(&mut self, start: usize, is_goal: impl Fn(usize) -> bool) -> Option<Vec<Edge>> {
        let start = PathNode::plain(start);
        self.current_search += 1;
        self.visits[start.index()].search = self.current_search;
        let mut queue = VecDeque::from([start]);

        while let Some(source) = queue.pop_front() {
            if is_goal(source.node) {
                return Some(self.trace_path(start, source));
            }
            for edge in self.graph.out(source.node) {
                let next = PathNode::plain(self.graph.edges[edge].to);
                if !self.is_visited(next) {
                    self.visit(source, edge, next);
                    queue.push_back(next);
                }
            }
        }
        None
    }

    fn is_visited(&self, node: PathNode) -> bool {
        self.visits[node.index()].search == self.current_search
    }

    /// Records that the current search has reached `target` from `source`, over the edge with this index.
    fn visit(&mut self, source: PathNode, edge: usize, target: PathNode) {
        self.visits[target.index()] = Visit { search: self.current_search, edge, source_follows_rw: source.follows_rw };
    }

    /// Returns the path on which the current search has reached `to`.
    fn trace_path(&self, from: PathNode, to: PathNode) -> Vec<Edge> {
        let mut edges = Vec::new();
        let mut current = to;
        loop {
            let visit = self.visits[current.index()];
            let edge = self.graph.edges[visit.edge];
            edges.push(edge);
            current = PathNode { node: edge.from, follows_rw: visit.source_follows_rw };
            if current == from {
                break;
            }
        }

        edges.reverse();
        edges
    }
}

/// Returns the first simple cycle within a closed path that `cycle_with_nonadjacent_rw` found.
///
/// The path has no adjacent rw edges, and neither has the returned cycle. Cutting out the cycle makes only one new pair
/// of edges adjacent: its last edge and its first edge. The last edge is never an rw edge, because the search returns
/// to a node only by another kind of edge.
fn first_simple_cycle(path: Vec<Edge>) -> Vec<Edge> {
    for end in 0..path.len() {
        let begin = path[..=end].iter().position(|edge| edge.from == path[end].to);
        if let Some(begin) = begin {
            return path[begin..=end].to_vec();
        }
    }
    path
}

/// Classifies a cycle of dependencies.
pub(super) fn classify(edges: &[Edge]) -> Anomaly {
    let rw: Vec<bool> =
        edges.iter().filter(|edge| edge.kind != Kind::Unseen).map(|edge| edge.kind == Kind::Rw).collect();
    let count = rw.iter().filter(|is_rw| **is_rw).count();
    let has_adjacent_rw = (0..rw.len()).any(|n| rw[n] && rw[(n + 1) % rw.len()]);

    // Classify a cycle on a single key without wr edges as a lost update, even if it has several rw edges. Appends that
    // no read has seen can be in any order, so the cycle is equivalent to one with a single rw edge and some ww edges.
    let writes_one_key = || edges.iter().all(|edge| edge.key == edges[0].key && edge.kind != Kind::Wr);

    match count {
        0 if edges.iter().any(|edge| edge.kind == Kind::Wr) => Anomaly::CircularInformationFlow,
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
    let first = edges.iter().position(|edge| edge.kind != Kind::Unseen).unwrap_or(0);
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
fn report_real_time_violations(
    graph: &Graph,
    transactions: &[Transaction],
    components: &Components,
    is_on_cycle: &[bool],
    report: &mut CycleReport,
) {
    // A transaction is late if the dependencies order it after one that began after its end.
    let latest = latest_begins(graph, transactions, components);
    let is_late = |&transaction: &usize| {
        let end = transactions[transaction].returned;
        !is_on_cycle[transaction] && end.is_some_and(|end| end < latest[components.by_node[transaction]])
    };
    let mut late: Vec<usize> = (0..graph.transactions).filter(is_late).collect();
    if late.is_empty() {
        return;
    }
    late.sort_by_key(|&transaction| transactions[transaction].returned);

    // Search backwards from each late transaction, for the dependencies that prove the violation.
    let reversed = graph.reversed();
    let mut search = CycleSearch::new(&reversed);
    let mut is_reported = vec![false; graph.nodes()];
    for (n, &transaction) in late.iter().enumerate() {
        let end = transactions[transaction].returned.unwrap_or(u64::MAX);
        let begins_later = |node: usize| transactions.get(node).is_some_and(|t| t.invoked > end);
        let should_explain = n < REAL_TIME_CYCLES_MAX && !is_reported[transaction];
        let path_back = if should_explain { search.path_to_nearest(transaction, begins_later) } else { None };
        let Some(path_back) = path_back else {
            report.omitted_real_time += 1;
            continue;
        };

        let edges: Vec<Edge> = path_back.into_iter().rev().map(Edge::reversed).collect();
        if edges.iter().any(|edge| is_reported[edge.from]) {
            report.omitted_real_time += 1;
            continue;
        }

        // Mark the transactions of this cycle, so that other violations that involve them are not reported. Leave the
        // transaction that began later unmarked, because it may also have missed the writes of transactions outside
        // this cycle.
        for edge in &edges {
            is_reported[edge.to] = true;
        }
        report.cycles.push(Cycle { anomaly: Anomaly::RealTime, edges: without_helper_nodes(&edges) });
    }
}

/// Returns one time per strongly connected component: the latest start among its own transactions and all transactions
/// that must precede the component.
fn latest_begins(graph: &Graph, transactions: &[Transaction], components: &Components) -> Vec<u64> {
    let mut latest = vec![0; components.count];

    // Components are numbered in reverse topological order. Each one passes its time on to its successors.
    for (component, members) in components.members().iter().enumerate().rev() {
        let begins = members.iter().filter_map(|&node| transactions.get(node)).map(|t| t.invoked);
        let newest = begins.max().unwrap_or(0).max(latest[component]);
        latest[component] = newest;
        for index in members.iter().flat_map(|&node| graph.out(node)) {
            let to = components.by_node[graph.edges[index].to];
            latest[to] = latest[to].max(newest);
        }
    }
    latest
}
