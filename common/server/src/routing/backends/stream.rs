//! The task that carries the requests of an [`Outbox`] to its node, and the responses back.

use super::NodeClient;
use super::outbox::Outbox;
use crate::routing::AttemptError;
use fulcrum_api::wire::batch::{RequestBatch, ResponseBatch};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::MissedTickBehavior;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;

/// Maximum number of batches that wait in the transport.
const BATCHES_IN_FLIGHT: usize = 2;
/// Pause after a failed connection attempt. During the pause, all requests to the node fail immediately, so that they
/// do not pile up.
const RECONNECT_PAUSE: Duration = Duration::from_millis(50);
/// Time limit for the node to accept a stream.
const OPEN_TIMEOUT: Duration = Duration::from_secs(1);
/// Interval between checks for timed-out requests.
const SWEEP_INTERVAL: Duration = Duration::from_millis(25);

/// Keeps a stream to the node open until the outbox is closed.
pub(super) async fn run(client: NodeClient, outbox: Arc<Outbox>) {
    loop {
        outbox.wait_for_work().await;
        if outbox.is_closed() {
            return outbox.reject_all(&outbox.closing_error());
        }

        let (batches, outbound) = mpsc::channel(BATCHES_IN_FLIGHT);
        match open(client.clone(), outbound).await {
            Ok(responses) => {
                let reason = exchange(&outbox, batches, responses).await;
                outbox.liveness.suspect();
                outbox.fail_sent(&AttemptError::Lost(reason));
            }
            // No request is sent until the node has accepted the stream.
            Err(reason) => {
                drop(batches);
                outbox.liveness.suspect();
                outbox.reject_all(&AttemptError::NotSent(format!("{} cannot be reached: {reason}", outbox.node)));
                tokio::time::sleep(RECONNECT_PAUSE).await;
                outbox.accept_again();
            }
        }
    }
}

/// Opens a stream. Returns its responses, or the reason for the failure.
async fn open(
    mut client: NodeClient,
    outbound: mpsc::Receiver<RequestBatch>,
) -> Result<Streaming<ResponseBatch>, String> {
    match tokio::time::timeout(OPEN_TIMEOUT, client.exchange(ReceiverStream::new(outbound))).await {
        Ok(Ok(response)) => Ok(response.into_inner()),
        Ok(Err(status)) => Err(status.message().to_owned()),
        Err(_) => Err(format!("no response within {} s", OPEN_TIMEOUT.as_secs())),
    }
}

/// Runs one stream until it fails, and returns the reason.
async fn exchange(
    outbox: &Outbox,
    batches: mpsc::Sender<RequestBatch>,
    mut responses: Streaming<ResponseBatch>,
) -> String {
    let node = outbox.node;
    let broken = |reason: &str| format!("the stream to {node} broke: {reason}");
    let mut sweep = tokio::time::interval(SWEEP_INTERVAL);
    sweep.set_missed_tick_behavior(MissedTickBehavior::Delay);

    loop {
        // Requests accumulate in the outbox while the transport is full.
        let ready_to_send = async {
            let permit = batches.reserve().await;
            outbox.wait_for_work().await;
            permit
        };

        tokio::select! {
            received = responses.message() => {
                let batch = match received {
                    Ok(Some(batch)) => batch,
                    Ok(None) => return format!("{node} closed the stream"),
                    Err(status) => return broken(status.message()),
                };
                if let Err(malformed) = outbox.complete(batch) {
                    return broken(&malformed.to_string());
                }
            }
            permit = ready_to_send => {
                let Ok(permit) = permit else {
                    return broken("the connection was closed");
                };
                if outbox.is_closed() {
                    return "this process is shutting down".into();
                }
                // Send only one batch per iteration, so that this loop keeps reading responses. The node may stop
                // accepting requests until its responses are read.
                permit.send(outbox.take());
            }
            _ = sweep.tick(), if outbox.has_unanswered() => outbox.fail_overdue(),
        }
    }
}
