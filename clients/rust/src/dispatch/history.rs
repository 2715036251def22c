//! Tells the routers what has happened to a call so far, so that their metrics count it once. See `CallHistory` in
//! `types.proto`.

use fulcrum_api::wire::v1::{self, call_history::State};
use fulcrum_types::{AttemptError, ErrorAction, RequestError};
use parking_lot::Mutex;
use tokio::time::Instant;

/// The history of one call. The concurrent reads of a transaction share it.
#[derive(Debug)]
pub(crate) struct CallHistory {
    began: Instant,
    progress: Mutex<Progress>,
}

#[derive(Debug, Default)]
struct Progress {
    /// `None` before the end of the first request, unless the call is a transaction.
    state: Option<State>,
    /// Whether a [`HistoryGuard`] owns the state, or the call has failed for good.
    is_state_held: bool,
    transaction_attempt: u32,
    keyspace: Option<Box<str>>,
}

impl CallHistory {
    /// The history of a call that begins now.
    pub(crate) fn new() -> Self {
        Self { began: Instant::now(), progress: Mutex::default() }
    }

    /// Restarts the time, because the application asks for the next page.
    pub(crate) fn begin_page(&mut self) {
        self.began = Instant::now();
    }

    /// Notes that the closure of a transaction runs once more.
    pub(crate) fn begin_transaction_attempt(&self) {
        self.progress.lock().transaction_attempt += 1;
    }

    /// Notes the keyspaces of a transaction's next request. The history keeps only the very first one.
    pub(crate) fn use_keyspaces<'a>(&self, mut keyspaces: impl Iterator<Item = &'a String>) {
        let mut progress = self.progress.lock();
        progress.state.get_or_insert_default();
        if progress.keyspace.is_none() {
            progress.keyspace = keyspaces.next().map(|name| name.as_str().into());
        }
    }

    /// The message for the next request. The first request of most calls needs none.
    pub(crate) fn to_wire(&self) -> Option<Box<v1::CallHistory>> {
        self.message(&self.progress.lock())
    }

    /// Like [`Self::to_wire`], for a call that can have several requests in flight.
    pub(crate) fn begin_request(&self) -> (Option<Box<v1::CallHistory>>, HistoryGuard<'_>) {
        let mut progress = self.progress.lock();
        let message = self.message(&progress);
        let is_concurrent = std::mem::replace(&mut progress.is_state_held, true);
        (message, HistoryGuard((!is_concurrent).then_some(self)))
    }

    /// Records the end of a request.
    pub(crate) fn observe(&self, failure: Option<&AttemptError>) {
        let mut progress = self.progress.lock();
        let state = progress.state.get_or_insert_default();
        match failure {
            None => *state = State::Answered,
            Some(AttemptError::NotSent(_) | AttemptError::Lost(_)) => {}
            Some(AttemptError::Rejected(
                RequestError::Stopped { .. } | RequestError::Reconnect | RequestError::Unauthenticated,
            )) => {}
            Some(AttemptError::Rejected(error)) if error.action() == ErrorAction::FixRequest => {
                *state = State::Answered
            }
            Some(AttemptError::Rejected(_)) => *state = State::Failed,
        }
    }

    /// Notes that a part of a batch has failed for good. Its other parts can neither fail nor recover the call again.
    pub(crate) fn fail_for_good(&self) {
        self.progress.lock().is_state_held = true;
    }

    fn message(&self, progress: &Progress) -> Option<Box<v1::CallHistory>> {
        let state = if progress.is_state_held { State::Concurrent } else { progress.state? };
        Some(Box::new(v1::CallHistory {
            elapsed_us: self.began.elapsed().as_micros().try_into().unwrap_or(u64::MAX),
            state: state.into(),
            transaction_attempt: progress.transaction_attempt,
            keyspace: progress.keyspace.as_deref().unwrap_or_default().to_owned(),
        }))
    }
}

/// A request in flight. Only one at a time owns the state, or else an outage would fail a transaction once per read.
pub(crate) struct HistoryGuard<'a>(Option<&'a CallHistory>);

impl HistoryGuard<'_> {
    pub(crate) fn end(self, failure: Option<&AttemptError>) {
        if let Some(history) = self.0 {
            history.observe(failure);
        }
    }
}

impl Drop for HistoryGuard<'_> {
    fn drop(&mut self) {
        if let Some(history) = self.0 {
            history.progress.lock().is_state_held = false;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const REJECTED: AttemptError = AttemptError::Rejected(RequestError::NotReady);

    #[test]
    fn only_the_response_of_a_running_router_changes_the_state() {
        let history = CallHistory::new();
        assert_eq!(history.to_wire(), None);

        let lost = AttemptError::Lost("reset".into());
        let stopped = AttemptError::Rejected(RequestError::Stopped { reason: "restart".into() });
        let states = [Some(&lost), Some(&stopped), Some(&REJECTED), Some(&lost), None].map(|failure| {
            history.observe(failure);
            history.to_wire().unwrap().state()
        });
        assert_eq!(states, [State::Unspecified, State::Unspecified, State::Failed, State::Failed, State::Answered]);
    }

    #[test]
    fn one_request_of_a_transaction_owns_the_state_until_it_ends_or_is_cancelled() {
        let history = CallHistory::new();
        history.use_keyspaces(["orders".to_owned()].iter());
        let (_, first) = history.begin_request();
        history.use_keyspaces(["stock".to_owned()].iter());
        let (message, second) = history.begin_request();
        assert_eq!(message.unwrap().state(), State::Concurrent);

        second.end(Some(&REJECTED));
        drop(first);
        let message = history.to_wire().unwrap();
        assert_eq!((message.state(), message.keyspace.as_str()), (State::Unspecified, "orders"));
    }
}
