//! Probe clients. Each probe writes one key of one group in a tight loop, to measure when the group accepts writes
//! again after a fault.

use fulcrum_client::Keyspace;
use fulcrum_lab::recorded::{ClientRecords, LoadContext, PlacedKey, RecordingClient};
use std::sync::Arc;
use std::time::Duration;

/// Pause between a response and the next write.
const PAUSE: Duration = Duration::from_millis(15);

/// Writes to one group until the load ends.
pub async fn probe(context: Arc<LoadContext>, keyspace: Keyspace, place: PlacedKey) -> ClientRecords {
    let mut recorder = RecordingClient::new(context.clone(), keyspace);
    while !context.is_over() {
        recorder.put(&place).await;
        tokio::time::sleep(PAUSE).await;
    }
    recorder.finish()
}
