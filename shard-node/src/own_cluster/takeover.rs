//! Decides how long a process waits before it takes a node's claim from a process without a lease.
//!
//! An expired lease does not prove that the previous process is gone. It can be paused, cut off from etcd, or
//! restarting. A clone that displaced it would lack its writes. A node that has only moved shows none of the signs
//! below, and does not wait.

use fulcrum_api::sockets;
use fulcrum_metadata::{Metadata, Occupant};
use std::time::Duration;
use tokio::time::timeout;

/// Time limit for the process at an address. It allows for a TLS handshake and a call across 80 ms.
const ANSWER_TIMEOUT: Duration = Duration::from_millis(500);
/// A process that seems paused keeps its claim for this many more leases. The limit exists because an unrelated process
/// can be just as silent.
const PAUSED_LEASES: u32 = 3;

/// A sign that the previous process may return.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Doubt {
    /// Its address accepts connections, but does not answer.
    Paused,
    /// It has a newer disk than this process, which runs at another address.
    NewerDisk {
        /// The time after which placement gives up a node.
        rebuild_after: Duration,
    },
}

impl Doubt {
    /// How long the takeover waits after the previous process has lost its lease.
    pub(super) fn wait(self, lease: Duration) -> Duration {
        match self {
            Self::Paused => lease * PAUSED_LEASES,
            Self::NewerDisk { rebuild_after } => rebuild_after.max(lease * PAUSED_LEASES),
        }
    }

    /// Tells the operator why the process waits, and what to do.
    pub(super) fn explain(self, address: &str) -> String {
        match self {
            Self::Paused => format!("the previous process at {address} may be paused; resume or kill it"),
            Self::NewerDisk { .. } => format!(
                "this data directory is an older copy of the one at {address}; stop this process if it is a clone, or \
                 else shorten the wait with `fulcrum placement set --rebuild-after`"
            ),
        }
    }
}

/// Calls this node's id at an address.
pub(super) async fn occupant_of(metadata: &dyn Metadata, address: &str) -> Occupant {
    match metadata.guarded() {
        Some(guarded) => guarded.occupant_of(address, ANSWER_TIMEOUT).await,
        None => Occupant::Absent,
    }
}

/// Whether a process listens at the address. The kernel also accepts connections for a process that is paused.
pub(super) async fn accepts_connections(address: &str) -> bool {
    matches!(timeout(ANSWER_TIMEOUT, sockets::connect(address)).await, Ok(Ok(_)))
}
