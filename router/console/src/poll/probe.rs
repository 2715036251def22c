//! A repeated request that runs in the background, so that a source without an answer does not delay a poll.

use crate::timers::JITTER;
use fulcrum_api::task;
use std::time::Duration;
use tokio::task::JoinHandle;
use tokio::time::Instant;

/// At most one request in flight to a source, and the source's last answer.
pub(super) struct Probe<T> {
    in_flight: Option<JoinHandle<T>>,
    started: Option<Instant>,
    /// Whether a poll has already waited for the request in flight.
    awaited: bool,
    last: Option<T>,
}

impl<T> Default for Probe<T> {
    fn default() -> Self {
        Self { in_flight: None, started: None, awaited: false, last: None }
    }
}

impl<T: Send + 'static> Probe<T> {
    /// Starts a request, unless one is in flight or the last one started less than `every` ago. The request must have
    /// its own deadline.
    pub(super) fn ask(&mut self, every: Duration, request: impl Future<Output = T> + Send + 'static) {
        let is_due = self.started.is_none_or(|started| started.elapsed() + JITTER >= every);
        if self.in_flight.is_none() && is_due {
            self.in_flight = Some(task::spawn(request));
            self.started = Some(Instant::now());
            self.awaited = false;
        }
    }

    /// Takes the answer of the request in flight. Only the first call for a request waits, at most until `until`.
    pub(super) async fn wait(&mut self, until: Instant) {
        let Some(request) = &mut self.in_flight else { return };
        if self.awaited && !request.is_finished() {
            return;
        }

        self.awaited = true;
        if let Ok(answer) = tokio::time::timeout_at(until, request).await {
            self.in_flight = None;
            self.last = answer.ok();
        }
    }

    /// The last answer, however old it is.
    pub(super) fn last(&self) -> Option<&T> {
        self.last.as_ref()
    }

    /// Whether the request in flight is about `limit` old, or older.
    pub(super) fn is_overdue(&self, limit: Duration) -> bool {
        self.in_flight.is_some() && self.started.is_some_and(|started| started.elapsed() + JITTER >= limit)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::sync::oneshot;

    #[tokio::test]
    async fn a_silent_source_gets_no_second_request_and_its_last_answer_stays() {
        let later = Instant::now() + Duration::from_secs(600);
        let mut probe = Probe::default();
        probe.ask(Duration::ZERO, async { 1 });
        probe.wait(later).await;
        let (answer, answered) = oneshot::channel();
        probe.ask(Duration::ZERO, async { answered.await.unwrap() });
        probe.wait(Instant::now()).await;
        probe.ask(Duration::ZERO, async { 3 });
        probe.wait(later).await;
        assert_eq!((probe.last(), probe.is_overdue(Duration::ZERO)), (Some(&1), true));

        answer.send(2).unwrap();
        while probe.is_overdue(Duration::ZERO) {
            tokio::task::yield_now().await;
            probe.wait(later).await;
        }
        assert_eq!(probe.last(), Some(&2));
    }
}
