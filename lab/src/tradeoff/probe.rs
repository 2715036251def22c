//! Measures the staleness of one `leaderless` replica by polling it.
//!
//! The receipts of the other modes show which writes a read missed, because they name a log position. A leaderless
//! group has no log. Its reads through the router also go to the replica that received the writes.

use crate::lab::{KEYSPACES, Lab};
use fulcrum_types::{Level, Mode, NodeId};
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// Pause before the probe selects the next write.
const PAUSE: Duration = Duration::from_millis(100);
/// Shortest pause between two polls. The pause grows with the age of the write.
const POLL_EVERY: Duration = Duration::from_millis(5);
const READ_WITHIN: Duration = Duration::from_secs(1);

/// Repeatedly selects the newest acknowledged write, and polls the replica on `node` until it has that write. Returns
/// the highest age of a write that a poll missed.
pub(super) async fn staleness(lab: &Lab, node: NodeId, until: Instant) -> Duration {
    let mut stalest = Duration::ZERO;
    let keyspace = KEYSPACES.iter().find(|(_, mode)| *mode == Mode::Leaderless);
    let (keyspace, mode) = *keyspace.expect("the lab has a keyspace of every mode");
    while Instant::now() < until {
        sleep(PAUSE).await;
        let Some(write) = lab.last_write(mode) else { continue };
        while Instant::now() < until {
            let age = (write.began + write.took).elapsed();
            match lab.read_at(node, keyspace, &write.key, Level::Eventual, None, READ_WITHIN).await {
                Ok(got) if got.value.is_none() => stalest = stalest.max(age),
                _ => break,
            }
            sleep(POLL_EVERY.max(age / 20)).await;
        }
    }
    stalest
}
