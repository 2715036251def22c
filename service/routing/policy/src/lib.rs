//! Chooses the replica and the level for a request, and decides about retries. The crate uses no clock and no I/O, so
//! the simulation runs it too. `fulcrum-routing` sends the requests.
//!
//! - [`ClusterView`] is what a process knows about the cluster.
//! - [`Attempts`] is the retry policy of one request. It returns the next node, a pause, or the error for the caller.
//! - [`levels`] chooses the level of a read that accepts several.
//! - [`local_reads`] chooses a near backup for a linearizable get.
//! - [`has_moved`] detects that a request's slot now belongs to another group. The request then ends with
//!   `WrongGroup`, and its caller sends it to the new owner.

mod attempts;
mod combined;
mod distance;
pub mod levels;
pub mod local_reads;
mod moved;
mod replica_wait;
mod request_kind;
pub mod timers;
mod view;

pub use attempts::{Attempts, Next};
pub use combined::{ends_scan, requires_split};
pub use distance::rotate;
pub use moved::{has_moved, home_slot};
pub use replica_wait::ReplicaWait;
pub use request_kind::RequestKind;
pub use view::{ClusterView, Primary, StaticView};
