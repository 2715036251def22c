//! The dependency graph: ww, wr and rw edges of all keys, and their strongly connected components.
//!
//! An append that no read has seen comes after every list that was read. Every reader of the longest list needs an edge
//! to each such append. These edges pass through one helper node per key, so that the number of edges grows only
//! linearly.

use super::order::Order;
use std::collections::HashSet;

/// Why one transaction must precede another.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) enum Kind {
    /// The second transaction appended after the first.
    Ww,
    /// The second transaction read an append of the first.
    Wr,
    /// The first transaction read the list and did not see an append of the second.
    Rw,
    /// The second half of an rw edge that passes through a per-key helper node. It leads from the helper node to a
    /// transaction whose append no read has seen.
    Unseen,
}

impl Kind {
    /// Sets of edge kinds, as bits.
    pub(super) const WRITES: u8 = Kind::Ww.bit();
    pub(super) const FLOW: u8 = Kind::Ww.bit() | Kind::Wr.bit();
    pub(super) const ALL: u8 = u8::MAX;

    const fn bit(self) -> u8 {
        1 << self as u8
    }

    pub(super) const fn is_in(self, kinds: u8) -> bool {
        kinds & self.bit() != 0
    }
}

/// A dependency between two nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Edge {
    pub(super) from: usize,
    pub(super) to: usize,
    pub(super) kind: Kind,
    pub(super) key: usize,
    /// The version of the key at this edge, as the length of its list.
    pub(super) version: usize,
}

impl Edge {
    pub(super) fn reversed(self) -> Edge {
        Edge { from: self.to, to: self.from, ..self }
    }

    fn sort_key(&self) -> (usize, Kind, usize, usize, usize) {
        (self.from, self.kind, self.to, self.key, self.version)
    }
}

/// The dependency graph, stored as a list of edges sorted by source node. Transactions are the first nodes, numbered by
/// their index in the history. One helper node per key follows.
#[derive(Debug)]
pub(super) struct Graph {
    pub(super) transactions: usize,
    pub(super) edges: Vec<Edge>,
    /// Index of the first edge of each node, followed by the total number of edges.
    starts: Vec<usize>,
}

impl Graph {
    /// Builds the graph from the version order of each key.
    pub(super) fn of(transactions: usize, orders: &[Order<'_>]) -> Self {
        let mut edges = Vec::new();
        for (key, order) in orders.iter().enumerate() {
            let helper = transactions + key;
            add_edges(key, helper, order, &mut edges);
        }
        edges.retain(|edge| edge.from != edge.to);
        Graph::from_edges(transactions, transactions + orders.len(), edges)
    }

    fn from_edges(transactions: usize, nodes: usize, mut edges: Vec<Edge>) -> Self {
        edges.sort_unstable_by_key(Edge::sort_key);

        // Count the edges of each node, and then sum the counts to get the start of each node.
        let mut starts = vec![0; nodes + 1];
        for edge in &edges {
            starts[edge.from + 1] += 1;
        }
        for node in 0..nodes {
            starts[node + 1] += starts[node];
        }
        Graph { transactions, edges, starts }
    }

    pub(super) fn nodes(&self) -> usize {
        self.starts.len() - 1
    }

    /// Indices of the outgoing edges of a node. ww edges come first, rw edges last.
    pub(super) fn out(&self, node: usize) -> std::ops::Range<usize> {
        self.starts[node]..self.starts[node + 1]
    }

    pub(super) fn contains(&self, edge: &Edge) -> bool {
        self.edges[self.out(edge.from)].binary_search_by_key(&edge.sort_key(), Edge::sort_key).is_ok()
    }

    pub(super) fn reversed(&self) -> Graph {
        Graph::from_edges(self.transactions, self.nodes(), self.edges.iter().copied().map(Edge::reversed).collect())
    }
}

/// Adds the dependencies that follow from one key. `helper` is the key's helper node.
fn add_edges(key: usize, helper: usize, order: &Order<'_>, edges: &mut Vec<Edge>) {
    let last = order.elements.len();
    let mut add = |from, to, kind, version| {
        edges.push(Edge { from, to, kind, key, version });
    };

    // Each writer follows the previous writer.
    for version in 1..last {
        add(order.writers[version - 1], order.writers[version], Kind::Ww, version);
    }
    for &(writer, _) in &order.unobserved {
        if let Some(&before) = order.writers.last() {
            add(before, writer, Kind::Ww, last);
        }
        add(helper, writer, Kind::Unseen, last);
    }

    // Each reader follows the writer of its version, and precedes the next writer.
    let unobserved: HashSet<usize> = order.unobserved.iter().map(|(writer, _)| *writer).collect();
    let mut appending_readers = Vec::new();
    for &(reader, version) in &order.reads {
        if version > 0 {
            add(order.writers[version - 1], reader, Kind::Wr, version);
        }
        match order.writers.get(version) {
            Some(&next) => add(reader, next, Kind::Rw, version),
            None if unobserved.contains(&reader) => appending_readers.push(reader),
            None if !unobserved.is_empty() => add(reader, helper, Kind::Rw, version),
            None => {}
        }
    }

    // These transactions read the longest list and also appended an element that no read has seen. Give them direct rw
    // edges, because a path through the helper node would make each depend on itself. Any two of them already form a
    // cycle, so edges from the first two are enough.
    for &reader in appending_readers.iter().take(2) {
        for &(writer, _) in &order.unobserved {
            add(reader, writer, Kind::Rw, last);
        }
    }
}

/// The strongly connected components of a graph.
#[derive(Debug)]
pub(super) struct Components {
    /// The component of each node. Edges between components lead from higher to lower numbers.
    pub(super) by_node: Vec<usize>,
    pub(super) count: usize,
}

impl Components {
    /// Computes the components for edges of these kinds, by Tarjan's algorithm without recursion.
    pub(super) fn of(graph: &Graph, kinds: u8) -> Self {
        const UNASSIGNED: usize = usize::MAX;
        let nodes = graph.nodes();
        let mut components = Components { by_node: vec![UNASSIGNED; nodes], count: 0 };
        // `index` numbers the nodes in the order of their visits. `low_link` is the lowest index that a node is known
        // to reach on `stack`, which holds the visited nodes without a component. `path` replaces the call stack.
        let mut index = vec![UNASSIGNED; nodes];
        let mut low_link = vec![0; nodes];
        let mut stack = Vec::new();
        let mut path = Vec::new();
        let mut next = 0;

        for root in 0..nodes {
            if index[root] == UNASSIGNED {
                path.push((root, graph.out(root)));
            }
            while let Some((node, remaining_edges)) = path.last_mut() {
                let node = *node;
                if index[node] == UNASSIGNED {
                    index[node] = next;
                    low_link[node] = next;
                    next += 1;
                    stack.push(node);
                }

                // Follow the next edge of the node.
                let edge = remaining_edges.find(|&e| graph.edges[e].kind.is_in(kinds));
                if let Some(to) = edge.map(|e| graph.edges[e].to) {
                    if index[to] == UNASSIGNED {
                        path.push((to, graph.out(to)));
                    } else if components.by_node[to] == UNASSIGNED {
                        // The node has no component yet, so it is still on the stack.
                        low_link[node] = low_link[node].min(index[to]);
                    }
                    continue;
                }

                // The node has no more edges. Return to its parent.
                path.pop();
                if let Some((parent, _)) = path.last() {
                    low_link[*parent] = low_link[*parent].min(low_link[node]);
                }
                if low_link[node] == index[node] {
                    components.pop_component(node, &mut stack);
                }
            }
        }
        components
    }

    /// Makes `root` and the nodes above it on the stack a new component.
    fn pop_component(&mut self, root: usize, stack: &mut Vec<usize>) {
        while let Some(member) = stack.pop() {
            self.by_node[member] = self.count;
            if member == root {
                break;
            }
        }
        self.count += 1;
    }

    /// Whether both ends of the edge are in the same component.
    pub(super) fn is_internal(&self, edge: &Edge) -> bool {
        self.by_node[edge.from] == self.by_node[edge.to]
    }

    /// The nodes of each component, by component number.
    pub(super) fn members(&self) -> Vec<Vec<usize>> {
        let mut members = vec![Vec::new(); self.count];
        for (node, &component) in self.by_node.iter().enumerate() {
            members[component].push(node);
        }
        members
    }
}
