//! An optional observer of a node's events, outputs and replicas. Only the lab installs one.

use fulcrum_node::Node;
use fulcrum_node::event::{Event, Output};
use fulcrum_routing::RequestTap;
use fulcrum_types::Now;

/// Observes one node, and its requests to other groups. It runs in the event loop, and must not block.
pub trait Tap: RequestTap + std::fmt::Debug {
    /// Called before `node` handles a message, a request or a notice.
    fn event(&self, node: &Node, now: Now, event: &Event);

    /// Called at the end of each iteration, before the node's outputs run.
    fn iteration(&self, node: &Node, now: Now);

    /// Called before an output runs.
    fn output(&self, output: &Output);
}
