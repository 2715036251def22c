//! The state that commits, reads and lookups share: the time, the open requests, the timers and the outbox.

use crate::contract::{Options, Reply, RequestId, TransactionKey};
use crate::outbox::Outbox;
use crate::timers::{Timer, Timers, Wait};
use fulcrum_types::{Mono, RequestError};
use std::collections::BTreeMap;

/// What every job of the core needs to call groups and to answer clients.
#[derive(Clone, Debug)]
pub(crate) struct Context {
    pub(crate) options: Options,
    /// The time of the current step.
    pub(crate) now: Mono,
    pub(crate) requests: BTreeMap<RequestId, Request>,
    pub(crate) outbox: Outbox,
    pub(crate) timers: Timers,
}

/// A client request without a response yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Request {
    pub(crate) deadline: Mono,
    pub(crate) subject: Subject,
}

/// What a request belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Subject {
    /// A transaction. All client requests that commit the same attempt belong to this one transaction.
    Transaction(TransactionKey),
    /// A read.
    Read,
    /// A lookup.
    LookUp,
}

impl Context {
    pub(crate) fn new(options: Options) -> Self {
        Self {
            options,
            now: Mono::default(),
            requests: BTreeMap::new(),
            outbox: Outbox::default(),
            timers: Timers::default(),
        }
    }

    /// Answers a client. Does nothing if the request was already answered or cancelled.
    pub(crate) fn reply(&mut self, request: RequestId, result: Result<Reply, RequestError>) {
        let was_open = self.close_request(request).is_some();
        if was_open {
            self.outbox.reply(request, result);
        }
    }

    /// Removes a request that no longer waits for a response.
    pub(crate) fn close_request(&mut self, request: RequestId) -> Option<Request> {
        let closed = self.requests.remove(&request)?;
        self.timers.clear(closed.deadline, Timer::Deadline(request));
        Some(closed)
    }

    /// Returns the deadline of a request that is still open.
    pub(crate) fn deadline_of(&self, request: RequestId) -> Option<Mono> {
        Some(self.requests.get(&request)?.deadline)
    }

    /// Returns the deadline of calls that no client waits for.
    pub(crate) fn call_deadline(&self) -> Mono {
        self.now + self.options.prepare_max
    }

    /// Sets a timer that repeats a call after the pause, and returns the wait for it.
    pub(crate) fn retry_later(&mut self, timer: Timer) -> Wait {
        let at = self.now + self.options.pause;
        self.timers.set(at, timer);
        Wait::Until(at)
    }

    /// Stops waiting for a call, or clears `timer`, which would repeat it.
    pub(crate) fn cancel(&mut self, wait: &mut Wait, timer: Timer) {
        match std::mem::take(wait) {
            Wait::Nothing => {}
            Wait::Answer(call) => {
                self.outbox.end_call(call);
            }
            Wait::Until(at) => self.timers.clear(at, timer),
        }
    }
}
