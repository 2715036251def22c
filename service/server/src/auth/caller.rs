//! The authenticated caller of a request, and its rights.
//!
//! The methods named `authorize...` return an error, and log the denial. The methods that return a `bool` log nothing,
//! and serve to filter lists.
//!
//! All calls with one token share an [`ActiveToken`]. Ending it cancels them, for example after a revocation.

use super::ClientMeter;
use super::rejection_log::RejectionLog;
use super::verbs::{Requirement, Verb};
use fulcrum_api::secret::TokenId;
use fulcrum_cluster::rights::{Grant, Scope, allows, authorize};
use fulcrum_metadata::TokenRecord;
use fulcrum_types::{RequestError, Right};
use std::net::IpAddr;
use std::sync::{Arc, OnceLock};
use tokio_util::sync::CancellationToken;
use tonic::{Request, Status};

/// A valid token. All calls that use the token share this value.
#[derive(Debug)]
pub(super) struct ActiveToken {
    pub(super) id: TokenId,
    pub(super) record: TokenRecord,
    rejections: Arc<RejectionLog>,
    /// Why the calls that use this token were cancelled. Unset while the token is valid and unchanged.
    end_reason: OnceLock<EndReason>,
    cancellation: CancellationToken,
}

/// Why the calls and streams of a token are ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum EndReason {
    /// The token was revoked or has expired.
    Gone,
    /// The token is valid, but its rights have changed. The client must open its streams again.
    Changed,
}

impl ActiveToken {
    pub(super) fn new(id: TokenId, record: TokenRecord, rejections: Arc<RejectionLog>) -> Self {
        Self { id, record, rejections, end_reason: OnceLock::new(), cancellation: CancellationToken::new() }
    }

    /// Ends all calls and streams of the token. If called more than once, the first reason is kept.
    pub(super) fn end(&self, end_reason: EndReason) {
        let _ = self.end_reason.set(end_reason);
        self.cancellation.cancel();
    }
}

/// The authenticated caller of a request.
#[derive(Clone, Debug)]
pub struct Caller {
    kind: CallerKind,
    /// The meter of the service, if it has one, and the caller's address.
    metered: Option<(Arc<ClientMeter>, IpAddr)>,
}

#[derive(Clone, Debug)]
enum CallerKind {
    /// An unauthenticated caller of a service that does not require tokens.
    Anyone {
        manages_tokens: bool,
    },
    Root,
    Token(Arc<ActiveToken>),
}

const ALL_RIGHTS: &[Grant] = &[Grant::of_root()];

impl Caller {
    /// An unauthenticated caller with all rights, for services that do not require tokens.
    #[must_use]
    pub const fn anyone() -> Self {
        Self { kind: CallerKind::Anyone { manages_tokens: true }, metered: None }
    }

    /// Like [`Self::anyone`], for a service with a root token. Otherwise, this caller could create a token that keeps
    /// its rights after tokens have become required.
    pub(super) const fn anyone_below_root() -> Self {
        Self { kind: CallerKind::Anyone { manages_tokens: false }, metered: None }
    }

    pub(super) const fn root() -> Self {
        Self { kind: CallerKind::Root, metered: None }
    }

    pub(super) fn of_token(token: Arc<ActiveToken>) -> Self {
        Self { kind: CallerKind::Token(token), metered: None }
    }

    pub(super) fn set_meter(&mut self, meter: Arc<ClientMeter>, address: IpAddr) {
        self.metered = Some((meter, address));
    }

    /// Counts requests towards the busiest clients.
    #[inline]
    pub(super) fn count_requests(&self, requests: usize) {
        if let Some((meter, address)) = &self.metered {
            meter.count(self.token_name(), *address, requests.max(1) as u32);
        }
    }

    /// The name of the token. `None` for an unauthenticated caller.
    pub(super) fn token_name(&self) -> Option<&str> {
        match &self.kind {
            CallerKind::Anyone { .. } => None,
            CallerKind::Root => Some("root"),
            CallerKind::Token(token) => Some(&token.record.name),
        }
    }

    /// The caller of this request. The [`AuthenticationCheck`](super::AuthenticationCheck) in front of the service
    /// stores the caller in the request.
    ///
    /// # Errors
    /// If the service was set up without an authentication check, which is a bug.
    pub fn of<T>(request: &Request<T>) -> Result<Self, Status> {
        request.extensions().get::<Self>().cloned().ok_or_else(|| {
            tracing::error!("rejected a call: the service has no authentication check; this is a bug");
            Status::internal("internal error: the service has no authentication check; the request was not applied")
        })
    }

    /// Checks that the caller has a right in the keyspace with this name.
    ///
    /// # Errors
    /// If the right is missing. The error is counted and logged.
    pub fn authorize(&self, right: Right, keyspace: &str) -> Result<(), RequestError> {
        self.log_denial(authorize(self.grants(), keyspace, right))
    }

    fn log_denial(&self, decision: Result<(), RequestError>) -> Result<(), RequestError> {
        if let (Err(error), CallerKind::Token(token)) = (&decision, &self.kind) {
            token.rejections.record_denied(token.id, &token.record.name, error);
        }
        decision
    }

    /// Checks that the caller may perform an operator action on a keyspace, or on the cluster if `keyspace` is `None`.
    ///
    /// # Errors
    /// If the right is missing.
    pub fn authorize_verb(&self, verb: Verb, keyspace: Option<&str>) -> Result<(), RequestError> {
        if verb.manages_tokens() && matches!(self.kind, CallerKind::Anyone { manages_tokens: false }) {
            return Err(RequestError::Unauthenticated);
        }
        match verb.requirement() {
            Requirement::InKeyspace(right) => self.authorize(right, keyspace.unwrap_or(Scope::ALL)),
            Requirement::InAll(right) => self.authorize(right, Scope::ALL),
            Requirement::AnyReader => self.authorize_listing(),
        }
    }

    /// Checks that the caller may read at least one keyspace. This is required to list the nodes and the caller's
    /// readable keyspaces.
    ///
    /// # Errors
    /// If the caller cannot read any keyspace.
    pub fn authorize_listing(&self) -> Result<(), RequestError> {
        if self.has_right_anywhere(Right::Read) {
            return Ok(());
        }
        self.log_denial(Err(RequestError::Denied { scope: "any keyspace".to_owned(), right: Right::Read }))
    }

    /// Whether the caller has a right in the keyspace. Unlike [`Caller::authorize`], it logs no denial.
    #[must_use]
    pub fn has_right(&self, right: Right, keyspace: &str) -> bool {
        allows(self.grants(), keyspace, right)
    }

    /// Whether the caller has a right in at least one keyspace.
    #[must_use]
    pub fn has_right_anywhere(&self, right: Right) -> bool {
        self.grants().iter().any(|grant| grant.right.covers(right))
    }

    /// Whether the caller has any right in the keyspace. Such a caller may see where the keyspace's keys are stored.
    #[must_use]
    pub fn has_any_right(&self, keyspace: &str) -> bool {
        Right::ALL.into_iter().any(|right| self.has_right(right, keyspace))
    }

    /// Whether the caller may read the keyspace. Lists and the status show only such keyspaces.
    #[must_use]
    pub fn can_read(&self, keyspace: &str) -> bool {
        self.has_right(Right::Read, keyspace)
    }

    /// Id and name of the token, for the audit log.
    #[must_use]
    pub fn token(&self) -> (Option<String>, &str) {
        match &self.kind {
            CallerKind::Anyone { .. } => (None, "anyone"),
            CallerKind::Root => (Some(fulcrum_api::secret::ROOT.to_owned()), "root"),
            CallerKind::Token(token) => (Some(token.id.to_string()), &token.record.name),
        }
    }

    /// A number that tells most tokens apart.
    #[must_use]
    pub fn short_id(&self) -> u16 {
        match &self.kind {
            CallerKind::Anyone { .. } | CallerKind::Root => 0,
            CallerKind::Token(token) => token.id.0 as u16,
        }
    }

    fn grants(&self) -> &[Grant] {
        match &self.kind {
            CallerKind::Anyone { .. } | CallerKind::Root => ALL_RIGHTS,
            CallerKind::Token(token) => &token.record.grants,
        }
    }

    /// Returns a `CancellationToken` that fires when the caller's token becomes invalid or its rights change. `None`
    /// for the root token and for unauthenticated callers.
    pub(super) fn cancellation(&self) -> Option<&CancellationToken> {
        match &self.kind {
            CallerKind::Anyone { .. } | CallerKind::Root => None,
            CallerKind::Token(token) => Some(&token.cancellation),
        }
    }

    /// Waits until the caller's token becomes invalid or its rights change. Never completes for the root token and for
    /// unauthenticated callers.
    pub async fn ended(&self) {
        match self.cancellation() {
            Some(cancellation) => cancellation.cancelled().await,
            None => std::future::pending().await,
        }
    }

    /// The error for calls and streams that end because their token was revoked, has expired or has new rights.
    pub(super) fn end_error(&self) -> RequestError {
        match &self.kind {
            CallerKind::Token(token) if token.end_reason.get() == Some(&EndReason::Changed) => {
                RequestError::Unknown { reason: "the rights of the caller's token have changed".to_owned() }
            }
            _ => RequestError::Unauthenticated,
        }
    }
}
