//! The options of a request, and the builder methods that several requests share.
//!
//! The options also hold the shared state that responses update: the session and the known causal contexts.

use crate::dispatch::contexts::KnownContexts;
use crate::values::session::Session;
use bytes::Bytes;
use fulcrum_api::wire::types::micros;
use fulcrum_api::wire::v1;
use fulcrum_types::{Level, Receipt};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;

/// The snapshot that a request reads.
pub(crate) struct OpenSnapshot {
    pub(crate) token: Bytes,
    /// A message stops the task that keeps the snapshot. Dropping the sender makes that task end the snapshot.
    pub(crate) stop: mpsc::Sender<()>,
}

/// Options that every request can override.
#[derive(Clone)]
pub(crate) struct RequestOptions {
    pub(crate) level: Option<Level>,
    /// Weaker levels that a read also accepts, best first.
    pub(crate) acceptable: Vec<Level>,
    pub(crate) latency_target: Option<Duration>,
    pub(crate) session: Option<Session>,
    pub(crate) snapshot: Option<Arc<OpenSnapshot>>,
    /// Replaces all other options of a read that a mirror sends to a router.
    pub(crate) of_mirror: Option<Box<v1::ReadOptions>>,
    /// Whether a batch or a scan may show a part of a transaction.
    pub(crate) allows_torn: bool,
    pub(crate) deadline: Option<Duration>,
    /// 0 selects the keyspace's quorum.
    pub(crate) read_quorum: u32,
    /// 0 selects the keyspace's quorum.
    pub(crate) write_quorum: u32,
    /// All handles of a client to one keyspace share these.
    pub(crate) contexts: Arc<KnownContexts>,
}

impl RequestOptions {
    /// Returns `None` if the keyspace's defaults apply.
    pub(crate) fn read_options(&self) -> Option<v1::ReadOptions> {
        if let Some(options) = &self.of_mirror {
            return Some((**options).clone());
        }
        let has_levels = self.level.is_some() || !self.acceptable.is_empty() || self.allows_torn;
        if !has_levels && self.session.is_none() && self.read_quorum == 0 && self.snapshot.is_none() {
            return None;
        }

        Some(v1::ReadOptions {
            consistency: self.level.map(Into::into),
            acceptable: self.acceptable.iter().copied().map(Into::into).collect(),
            within_us: self.latency_target.map_or(0, |target| micros(target).max(1)),
            session: self.session_token(),
            read_quorum: self.read_quorum,
            snapshot: self.snapshot.as_ref().map(|snapshot| snapshot.token.clone()).unwrap_or_default(),
            allow_torn: self.allows_torn,
            silent_groups: Vec::new(),
        })
    }

    pub(crate) fn session_token(&self) -> Option<v1::SessionToken> {
        self.session.as_ref().map(Session::to_wire)
    }

    /// Records the mode and the log position that a receipt shows.
    pub(crate) fn observe(&self, receipt: &Receipt) {
        observe(&self.contexts, self.session.as_ref(), receipt);
    }

    pub(crate) fn observe_all(&self, receipts: &[Receipt]) {
        for receipt in receipts {
            self.observe(receipt);
        }
    }
}

/// The part of the options that a request on one key needs after it was sent.
pub(crate) struct Observers {
    pub(crate) contexts: Arc<KnownContexts>,
    session: Option<Session>,
    /// The snapshot must stay open until the response arrives.
    _snapshot: Option<Arc<OpenSnapshot>>,
}

impl From<RequestOptions> for Observers {
    fn from(options: RequestOptions) -> Self {
        Self { contexts: options.contexts, session: options.session, _snapshot: options.snapshot }
    }
}

impl Observers {
    /// See [`RequestOptions::observe`].
    pub(crate) fn observe(&self, receipt: &Receipt) {
        observe(&self.contexts, self.session.as_ref(), receipt);
    }

    /// Records the receipt and the context of a get. Call it even if the key has siblings.
    pub(crate) fn observe_get(&self, key: &[u8], context: &[u8], receipt: &Receipt) {
        self.observe(receipt);
        self.contexts.observe_read(key, context, receipt);
    }
}

fn observe(contexts: &KnownContexts, session: Option<&Session>, receipt: &Receipt) {
    contexts.observe_mode(receipt.mode);
    if let Some(session) = session {
        session.observe(receipt);
    }
}

/// Adds `quorum` to a write that has the field `options`.
macro_rules! write_quorum_method {
    () => {
        /// Waits until this many replicas of a leaderless group have stored the write. The keyspace's `write_quorum` is
        /// the default and the minimum.
        pub fn quorum(mut self, replicas: u32) -> Self {
            self.options.write_quorum = replicas;
            self
        }
    };
}

/// Adds `within` to a request that has the field `options`.
macro_rules! deadline_method {
    () => {
        /// Sets the time limit for the request, including all its retries.
        pub fn within(mut self, deadline: Duration) -> Self {
            self.options.deadline = Some(deadline);
            self
        }
    };
}

/// Adds the choice of consistency levels to a read that has the field `options`.
macro_rules! level_methods {
    () => {
        /// Sets the consistency level.
        pub fn at(mut self, level: Level) -> Self {
            self.options.level = Some(level);
            self
        }

        /// Accepts this weaker level if the requested one cannot arrive in time. Repeat the call to add more levels,
        /// best first. The receipt names the achieved level and the reason.
        pub fn or_at(mut self, level: Level) -> Self {
            self.options.acceptable.push(level);
            self
        }

        /// Asks for the strongest level that can arrive in this time. It has an effect only with [`Self::or_at`].
        /// A missed target is no error, unlike a missed deadline. The default is the deadline.
        pub fn latency_target(mut self, target: std::time::Duration) -> Self {
            self.options.latency_target = Some(target);
            self
        }

        /// Merges the values of this many replicas of a leaderless group. The keyspace's `read_quorum` is the default
        /// and the minimum for `session` reads. Other levels need one replica.
        pub fn quorum(mut self, replicas: u32) -> Self {
            self.options.read_quorum = replicas;
            self
        }
    };
}

/// Adds `allow_torn` to a batch or a scan that has the field `options`.
macro_rules! allow_torn_method {
    () => {
        /// Reads each group on its own, so that the result can show a part of a transaction. The read then never
        /// needs a snapshot, which a cluster that cannot write does not give.
        pub fn allow_torn(mut self) -> Self {
            self.options.allows_torn = true;
            self
        }
    };
}

/// Makes awaiting a request call its method `send`.
macro_rules! into_future {
    ($request:ident -> $answer:ty) => {
        impl<'a> IntoFuture for $request<'a> {
            type Output = Result<$answer, Error>;
            type IntoFuture = BoxFuture<'a, Self::Output>;

            fn into_future(self) -> Self::IntoFuture {
                Box::pin(self.send())
            }
        }
    };
}

pub(crate) use {allow_torn_method, deadline_method, into_future, level_methods, write_quorum_method};
