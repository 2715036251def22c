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
    pub(super) fn of(transactions: usize, orders: &[Order<'_>]) -> Self {
        let mut edges = Vec::new();
        for (key, order) in orders.iter().enumerate() {
            let hub = transactions + key;
            add_edges(key, hub, order, &mut edges);
        }
        edges.retain(|edge| edge.from != edge.to);
        Graph::from_edges(transactions, transactions + orders.len(), edges)
    }

    fn from_edges(transactions: usize, nodes: usize, mut edges: Vec<Edge>) -> Self {
        edges.sort_unstable_by_key(|e| (e.from, e.kind, e.to, e.key, e.version));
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

    /// Returns the outgoing edge of a node with this kind, target, key and version.
    pub(super) fn find(&self, from: usize, edge: (Kind, usize, usize, usize)) -> Option<Edge> {
        let out = &self.edges[self.out(from)];
        let found = out.binary_search_by_key(&edge, |e| (e.kind, e.to, e.key, e.version));
        found.ok().map(|at| out[at])
    }

    pub(super) fn reversed(&self) -> Graph {
        let turn = |edge: &Edge| Edge { from: edge.to, to: edge.from, ..*edge };
        Graph::from_edges(self.transactions, self.nodes(), self.edges.iter().map(turn).collect())
    }
}

fn add_edges(key: usize, hub: usize, order: &Order<'_>, edges: &mut Vec<Edge>) {
    let last = order.elements.len();
    let mut add = |from, to, kind, version| {
        edges.push(Edge { from, to, kind, key, version });
    };

    for version in 1..last {
        add(order.writers[version - 1], order.writers[version], Kind::Ww, version);
    }
    for &(writer, _) in &order.unobserved {
        if let Some(&before) = order.writers.last() {
            add(before, writer, Kind::Ww, last);
        }
        add(hub, writer, Kind::Unseen, last);
    }

    let unobserved: HashSet<usize> = order.unobserved.iter().map(|(writer, _)| *writer).collect();
    let mut both = Vec::new();
    for &(reader, version) in &order.reads {
        if version > 0 {
            add(order.writers[version - 1], reader, Kind::Wr, version);
        }
        match order.writers.get(version) {
            Some(&next) => add(reader, next, Kind::Rw, version),
            None if unobserved.contains(&reader) => both.push(reader),
            None if !unobserved.is_empty() => add(reader, hub, Kind::Rw, version),
            None => {}
        }
    }

    // The transactions in `both` read the longest list and also appended an element that no read has seen. Give them
    // direct rw edges, because a path through the key's helper node would make each transaction depend on itself. Any
    // two of these transactions already form a cycle, so edges from the first two are enough.
    for &reader in both.iter().take(2) {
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
        const UNSEEN: usize = usize::MAX;
        let nodes = graph.nodes();
        let mut found = Components { by_node: vec![UNSEEN; nodes], count: 0 };
        let mut index = vec![UNSEEN; nodes];
        let mut low = vec![0; nodes];
        let mut stack = Vec::new();
        let mut path = Vec::new();
        let mut next = 0;

        for root in 0..nodes {
            if index[root] == UNSEEN {
                path.push((root, graph.out(root)));
            }
            while let Some((node, rest)) = path.last_mut() {
                let node = *node;
                if index[node] == UNSEEN {
                    index[node] = next;
                    low[node] = next;
                    next += 1;
                    stack.push(node);
                }

                let edge = rest.find(|&e| graph.edges[e].kind.is_in(kinds));
                if let Some(to) = edge.map(|e| graph.edges[e].to) {
                    if index[to] == UNSEEN {
                        path.push((to, graph.out(to)));
                    } else if found.by_node[to] == UNSEEN {
                        // The node has no component yet, so it is still on the stack.
                        low[node] = low[node].min(index[to]);
                    }
                    continue;
                }

                path.pop();
                if let Some((parent, _)) = path.last() {
                    low[*parent] = low[*parent].min(low[node]);
                }
                if low[node] == index[node] {
                    found.close(node, &mut stack);
                }
            }
        }
        found
    }

    fn close(&mut self, root: usize, stack: &mut Vec<usize>) {
        while let Some(member) = stack.pop() {
            self.by_node[member] = self.count;
            if member == root {
                break;
            }
        }
        self.count += 1;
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
