//! Ends the connections of clients gracefully, so that a balancer can choose their server again.
//!
//! A port **retires** a connection at its maximum age, and while the server is cut off from the shard-nodes. The client
//! receives a GOAWAY, and its calls continue. Endless streams then end themselves, as they do when the port stops.

use fulcrum_api::wire::status::error_to_status;
use fulcrum_types::RequestError;
use futures::{Stream, StreamExt};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tonic::Status;

/// A cut-off server keeps a new connection for this long. That limits how often its clients connect.
const CUT_OFF_AGE: Duration = Duration::from_secs(2);
/// The GOAWAY gets this head start. Otherwise, the client would open its next stream on the same connection.
const GOAWAY_LEAD: Duration = Duration::from_millis(100);
/// Time for a client to notice that its pipeline has ended.
const LINGER: Duration = Duration::from_secs(1);

/// When a port retires its connections.
#[derive(Clone, Debug)]
pub struct RetirementPolicy {
    /// Each connection gets 75 to 100 % of this age, so that clients do not connect again all at once.
    pub max_age: Duration,
    /// Whether the server reaches no shard-node.
    pub is_cut_off: watch::Receiver<bool>,
}

/// Why the endless streams of a connection must end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StreamEnd {
    /// The connection is retired.
    Retired,
    /// The server is stopping.
    Stopped,
}

impl StreamEnd {
    /// The error of the requests that a stream no longer accepts.
    #[must_use]
    pub fn error(self) -> RequestError {
        match self {
            Self::Retired => RequestError::Reconnect,
            Self::Stopped => RequestError::Stopped { reason: "the server is shutting down".into() },
        }
    }
}

/// Ends the pipeline of a retired connection. The status tells the client that no unanswered request was applied.
pub async fn end_retired_pipeline<Q, A>(
    mut requests: impl Stream<Item = Result<Q, Status>> + Unpin,
    answers: mpsc::Sender<Result<A, Status>>,
) {
    // The client may have gone.
    let _ = answers.send(Err(error_to_status(&RequestError::Reconnect))).await;
    drop(answers);

    // A socket that closes with unread data resets its connection, and the client could lose the status.
    let _ = timeout(LINGER, async { while let Some(Ok(_)) = requests.next().await {} }).await;
}

/// The retirement of one connection. Clones share it. The default never comes.
#[derive(Clone, Debug, Default)]
pub struct Retirement(Arc<Shared>);

#[derive(Debug, Default)]
struct Shared {
    due: Option<Instant>,
    end: watch::Sender<Option<StreamEnd>>,
}

impl Retirement {
    /// Plans the retirement of a connection that has just opened.
    pub(crate) fn new(policy: Option<&RetirementPolicy>) -> Self {
        let age = policy.map(|policy| policy.max_age.mul_f64(0.75 + fastrand::f64() / 4.0));
        let due = age.and_then(|age| Instant::now().checked_add(age));
        Self(Arc::new(Shared { due, ..Shared::default() }))
    }

    /// Time until the connection reaches its age. It is zero afterwards, and without a maximum age.
    #[must_use]
    pub fn time_left(&self) -> Duration {
        self.0.due.map(|due| due.saturating_duration_since(Instant::now())).unwrap_or_default()
    }

    /// Waits until the endless streams of the connection must end.
    pub async fn stream_end(&self) -> StreamEnd {
        let mut end = self.0.end.subscribe();
        let end = end.wait_for(Option::is_some).await.ok().and_then(|end| *end);
        end.expect("`self` keeps the sender alive")
    }

    /// Waits until the connection must be retired. Call this when it has just opened.
    pub(super) async fn until_due(&self, policy: Option<RetirementPolicy>) {
        let (Some(due), Some(mut policy)) = (self.0.due, policy) else { return std::future::pending().await };
        let cut_off = async {
            sleep(CUT_OFF_AGE).await;
            policy.is_cut_off.wait_for(|is_cut_off| *is_cut_off).await.map(drop)
        };
        tokio::select! {
            () = sleep_until(due) => {}
            Ok(()) = cut_off => {}
        }
    }

    /// Tells the streams to end. The GOAWAY must be on its way.
    pub(super) async fn end_streams(&self, end: StreamEnd) {
        if end == StreamEnd::Retired {
            sleep(GOAWAY_LEAD).await;
        }
        self.0.end.send_replace(Some(end));
    }
}
