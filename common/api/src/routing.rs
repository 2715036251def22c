//! Chooses the replica for a request, and decides about retries. This module does no I/O.
//!
//! - [`RoutingView`] is a consistent snapshot of the cluster map, each group's last known primary, and the distance
//!   to each node.
//! - [`Attempts`] is the retry policy of one request. It returns the next node, a pause, or the error for the caller. It
//!   retries a request only if the earlier attempt was certainly not applied, if the request changes nothing, or if it
//!   carries an idempotency key.
//! - [`levels`] chooses the level of a read that accepts several.
//! - [`has_moved`] detects that a request's slot now belongs to another group. The request then ends with
//!   `WrongGroup`, and its caller sends it to the new owner.

mod attempts;
mod distance;
pub mod levels;
mod moved;
mod view;

pub use attempts::{AttemptError, Attempts, Next, RequestKind, requires_split};
pub use moved::{has_moved, home_slot};
pub use view::{Primary, RoutingTable, RoutingView};
