//! The task that carries the requests of an [`Outbox`] to its node, and the responses back.

use super::outbox::Outbox;
use super::{NodeClient, Route};
use crate::AttemptError;
use crate::timers::{OPEN_TIMEOUT, SWEEP_INTERVAL};
use fulcrum_api::error::Unreachable;
use fulcrum_api::task;
use fulcrum_api::wire::batch::{RequestBatch, ResponseBatch};
use fulcrum_api::wire::timeout::LONGEST_DEADLINE;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::{Instant, MissedTickBehavior};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;

/// Maximum number of batches that wait in the transport.
const BATCHES_IN_FLIGHT: usize = 2;
/// Pause after a failed connection attempt. During the pause, all requests to the node fail immediately, so that they
/// do not pile up.
const RECONNECT_PAUSE: Duration = Duration::from_millis(50);

/// Keeps a stream to the node open until the outbox is closed.
pub(super) async fn run(route: Arc<Route>, outbox: Arc<Outbox>) {
    loop {
        // The requests of a replaced stream need the timer of the next one.
        if !outbox.has_unanswered() {
            outbox.wait_for_work().await;
        }
        if outbox.is_closed() {
            outbox.fail_sent(&AttemptError::Lost("this process is shutting down".into()));
            return outbox.reject_all(&outbox.closing_error());
        }

        let path = route.current();
        let (batches, outbound) = mpsc::channel(BATCHES_IN_FLIGHT);
        let opened = tokio::select! {
            opened = open(path.client.clone(), outbound) => opened,
            never = sweep_deposed(&outbox) => match never {},
            () = route.replaced(&path) => continue,
        };
        let mut responses = match opened {
            Ok(responses) => responses,
            Err(reason) => {
                drop(batches);
                pause_unreachable(&outbox, &reason).await;
                continue;
            }
        };

        tokio::select! {
            reason = exchange(&outbox, batches, &mut responses) => {
                outbox.node.suspect();
                outbox.fail_sent(&AttemptError::Lost(reason));
            }
            () = route.replaced(&path) => {
                task::spawn(drain(outbox.clone(), responses, outbox.last_sent_id()));
            }
        }
    }
}

/// Lets requests leave a deposed primary while its stream opens. A frozen node never accepts the stream.
async fn sweep_deposed(outbox: &Outbox) -> Infallible {
    loop {
        tokio::time::sleep(SWEEP_INTERVAL).await;
        outbox.fail_deposed(Instant::now());
    }
}

/// Fails all requests for [`RECONNECT_PAUSE`], after a stream could not be opened.
async fn pause_unreachable(outbox: &Outbox, reason: &Unreachable) {
    let reason = format!("{} cannot be reached: {reason}", outbox.node.id);
    outbox.node.suspect();

    // No request is sent until the node has accepted a stream, but a replaced stream can have left some in flight.
    outbox.fail_sent(&AttemptError::Lost(reason.clone()));
    outbox.reject_all(&AttemptError::NotSent(reason));
    tokio::time::sleep(RECONNECT_PAUSE).await;
    outbox.accept_again();
}

/// Delivers the remaining responses of a replaced stream. The node ends the stream after the last one.
async fn drain(outbox: Arc<Outbox>, mut responses: Streaming<ResponseBatch>, last_sent_id: u64) {
    while let Ok(Ok(Some(batch))) = tokio::time::timeout(LONGEST_DEADLINE, responses.message()).await {
        let delivered = outbox.complete(batch);
        if delivered.is_err() {
            break;
        }
    }
    outbox.fail_up_to(last_sent_id, &AttemptError::Lost(format!("the route to {} has changed", outbox.node.id)));
}

/// Opens a stream.
async fn open(
    mut client: NodeClient,
    outbound: mpsc::Receiver<RequestBatch>,
) -> Result<Streaming<ResponseBatch>, Unreachable> {
    match tokio::time::timeout(OPEN_TIMEOUT, client.exchange(ReceiverStream::new(outbound))).await {
        Ok(response) => Ok(response?.into_inner()),
        Err(_) => Err(Unreachable(format!("no response within {} s", OPEN_TIMEOUT.as_secs()))),
    }
}

/// Runs one stream until it fails, and returns the reason. It is safe to cancel.
async fn exchange(
    outbox: &Outbox,
    batches: mpsc::Sender<RequestBatch>,
    responses: &mut Streaming<ResponseBatch>,
) -> String {
    let node = outbox.node.id;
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
