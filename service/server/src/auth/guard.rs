//! Authenticates callers against the service's in-memory token table. Authenticating a call never reads the metadata
//! store.
//!
//! Token tables arrive in three ways, which can overtake each other:
//!
//! | Source | Method | Replaces the known table |
//! | --- | --- | --- |
//! | a direct call to the store | [`Guard::learn`] | if its revision is higher |
//! | an event of the metadata watch | [`Guard::hear`] | if its revision is higher |
//! | a listing by the metadata watch | [`Guard::hear`] | unless a direct call has since returned a newer table |
//!
//! After a start, all three can come from a restored store. See [`Guard::withhold_tokens`].

use super::caller::{ActiveToken, Caller, EndReason};
use super::config::AuthConfig;
use super::files;
use super::rejection_log::{Reason, RejectionLog};
use crate::metric;
use crate::metrics::Metrics;
use fulcrum_api::secret::Internal;
use fulcrum_api::secret::TokenId;
use fulcrum_api::secret::{self, INTERNAL, ROOT, Secret, SecretHash};
use fulcrum_metadata::error::StartError;
use fulcrum_metadata::{ClusterEvent, GuardedMetadata, TokenTable, UntrustedMetadata};
use fulcrum_metadata::{Revision, StoreError};
use fulcrum_os::clock::Clock;
use fulcrum_types::RequestError;
use parking_lot::RwLock;
use prometheus::IntGauge;
use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Interval of the check for expired tokens. Streams of an expired token end after at most this time.
const EXPIRY_CHECK: Duration = Duration::from_millis(500);
/// Number of expiry checks between two log lines about unreadable tokens (60 s).
const CHECKS_BETWEEN_ERRORS: u32 = 120;
const SCHEME: &str = "Bearer ";

/// Authenticates the callers of one service.
pub struct Guard {
    required: bool,
    /// The accepted root tokens.
    root: Vec<SecretHash>,
    /// The accepted internal secrets.
    internal: Vec<SecretHash>,
    /// The first internal secret, which this service sends.
    outgoing: Internal,
    known: RwLock<KnownTokens>,
    clock: Arc<dyn Clock>,
    rejections: Arc<RejectionLog>,
    /// Gauge that is 1 while this process cannot read the token table in the metadata store.
    unreadable: IntGauge,
}

/// The valid tokens. Until the first table arrives, no token is accepted.
#[derive(Debug, Default)]
struct KnownTokens {
    revision: Option<Revision>,
    /// When a direct call to the metadata store last returned a newer token table. `None` if all tables so far came
    /// from the metadata watch.
    direct_read_at: Option<Instant>,
    tokens: HashMap<TokenId, Arc<ActiveToken>>,
    /// The error, if the latest token table in the metadata store could not be read.
    unreadable: Option<String>,
    /// Whether the table may come from a restored store. No stored token is accepted then.
    is_withheld: bool,
}

/// How a received token table compares with the known table.
#[derive(Clone, Copy, PartialEq, Eq)]
enum TableChange {
    /// The known table is at least as recent.
    Ignored,
    /// The table is newer, or a listing confirms the known revision.
    Newer,
    /// The table is older, because the metadata store was restored to an earlier state.
    RolledBack,
}

impl KnownTokens {
    /// Compares a received table with the known one. See [`Guard::hear`] for `listed_at`.
    fn compare(&self, revision: Revision, listed_at: Option<Instant>) -> TableChange {
        let is_older = self.revision.is_some_and(|known| known > revision);
        let Some(listed_at) = listed_at else {
            let is_known = is_older || self.revision == Some(revision);
            return if is_known { TableChange::Ignored } else { TableChange::Newer };
        };
        if !is_older {
            return TableChange::Newer;
        }

        // An older listing shows a rollback, unless a direct call has overtaken it.
        let is_overtaken = self.direct_read_at.is_some_and(|read_at| read_at > listed_at);
        if is_overtaken { TableChange::Ignored } else { TableChange::RolledBack }
    }
}

/// Authentication data of a call.
pub(super) struct Credentials<'a> {
    pub(super) authorization: Option<&'a [u8]>,
    pub(super) peer: Option<SocketAddr>,
    pub(super) path: &'a str,
}

impl Credentials<'_> {
    /// Whether the call has a token, even a damaged one. A proxy can add credentials of its own, such as a password
    /// for the console. Ignoring those gives a caller no more rights than omitting the header does.
    fn has_token(&self) -> bool {
        self.authorization.is_some_and(|header| String::from_utf8_lossy(header).contains(secret::PREFIX))
    }
}

impl Guard {
    /// Creates a guard and reads the secret files from `config`. The guard counts rejected calls in `metrics`.
    ///
    /// # Errors
    /// If a file cannot be read or contains no valid secret, or if the settings contradict each other.
    pub fn open(config: &AuthConfig, clock: Arc<dyn Clock>, metrics: &Metrics) -> Result<Arc<Self>, StartError> {
        use fulcrum_api::config::Validate;
        config.validate()?;

        // Both files can list several secrets, so that operators can replace one without an outage.
        let root = match &config.root_token_file {
            Some(path) => files::root_hashes(path)?,
            None => Vec::new(),
        };
        let internal = match &config.internal_secret_file {
            Some(path) => files::internal_secrets(path)?,
            None => Vec::new(),
        };

        let rejections = RejectionLog::new(metrics, clock.clone());
        Ok(Arc::new(Self {
            required: config.required,
            root,
            internal: internal.iter().map(Secret::hash).collect(),
            outgoing: internal.first().map(Internal::new).unwrap_or_default(),
            known: RwLock::default(),
            clock,
            rejections: Arc::new(rejections),
            unreadable: metrics.add(metric!(
                "fulcrum_auth_tokens_unreadable",
                IntGauge,
                "1 while this process cannot read the tokens in the metadata store. It uses the last known tokens."
            )),
        }))
    }

    /// The secret that this service sends with its calls to other services.
    #[must_use]
    pub fn to_show(&self) -> Internal {
        self.outgoing.clone()
    }

    /// Logs a warning if other machines can connect and tokens are not required.
    pub fn warn_if_open(&self, listen: SocketAddr) {
        if !self.required && !listen.ip().is_loopback() {
            tracing::warn!(
                %listen,
                "any machine that can connect here has all rights; set auth.required (see docs/guides/security.md)"
            );
        }
    }

    /// Rejects all stored tokens with a retryable error. The returned future ends that state when the shard-nodes have
    /// vouched for the metadata.
    pub fn withhold_tokens(self: Arc<Self>, metadata: GuardedMetadata) -> impl Future<Output = ()> {
        self.known.write().is_withheld = true;
        async move {
            metadata.wait_for_trust().await;
            self.admit_tokens(&metadata);
        }
    }

    /// Takes the tokens of the trusted copy, because the watch may still be delivering those of a restored store.
    fn admit_tokens(&self, metadata: &GuardedMetadata) {
        // The copy has each change before the watch reports it. Under this lock, it cannot undo a reported one.
        let mut known = self.known.write();
        let table = metadata.tokens_in_copy();
        self.install(&mut known, table.as_ref().unwrap_or(&TokenTable::default()));
        known.direct_read_at = Some(Instant::now());
        known.is_withheld = false;
        drop(known);

        if let Err(error) = table {
            self.cannot_read(&error, Revision::ABSENT, None);
        }
    }

    /// Stores a token table that the metadata store returned to a direct call, unless a newer one is known. Ends the
    /// calls and streams of tokens that were removed or changed.
    pub fn learn(&self, table: &TokenTable) {
        let mut known = self.known.write();
        if known.revision.is_none_or(|revision| revision < table.revision) {
            known.direct_read_at = Some(Instant::now());
            self.install(&mut known, table);
        }
    }

    /// Applies an event of the metadata store. Ignores the events that do not concern tokens.
    pub fn follow(&self, event: &ClusterEvent) {
        match event {
            ClusterEvent::Tokens { table, asked } => self.hear(table, *asked),
            ClusterEvent::TokensUnreadable { error, revision, asked } => self.cannot_read(error, *revision, *asked),
            _ => {}
        }
    }

    /// Stores a token table that the metadata watch delivered. If the table comes from a change event, `listed_at` is
    /// `None`, and the table is ignored unless it is newer than the known one.
    ///
    /// If the table comes from a complete listing, `listed_at` is when the listing was requested. The listing
    /// replaces the known table even if its revision is lower, because restoring the store from a snapshot rolls the
    /// revision back. The exception is a newer table that a direct call returned after `listed_at`.
    pub fn hear(&self, table: &TokenTable, listed_at: Option<Instant>) {
        let mut known = self.known.write();
        let change = known.compare(table.revision, listed_at);
        if change == TableChange::RolledBack {
            tracing::warn!(
                known = known.revision.map(tracing::field::display),
                found = %table.revision,
                "the metadata store was restored to an earlier state, so revoked tokens may be valid again; \
                 check `fulcrum token list` and revoke them again (see docs/guides/security.md)"
            );
        }
        if change != TableChange::Ignored {
            self.install(&mut known, table);
        }
    }

    /// Records that the token table in the metadata store cannot be read. The previously known tokens stay valid: no
    /// token can be created or revoked meanwhile, so rejecting all clients would only cause an outage. The guard sets a
    /// metric and logs an error every 60 s.
    pub fn cannot_read(&self, error: &StoreError, revision: Revision, listed_at: Option<Instant>) {
        let mut known = self.known.write();
        // Store the revision of the unreadable table, so that the table counts as newer once it is repaired. The
        // revision of the last readable table is not a safe reference: a restore of the metadata store can roll the
        // revision back.
        if known.compare(revision, listed_at) != TableChange::Ignored {
            known.revision = Some(revision);
        }
        known.unreadable = Some(error.to_string());
        self.unreadable.set(1);
        log_unreadable(&known);
    }

    /// Installs a table. Only the calls of unchanged tokens continue.
    fn install(&self, known: &mut KnownTokens, table: &TokenTable) {
        known.unreadable = None;
        self.unreadable.set(0);

        // Calls hold a reference to their `ActiveToken`. Reuse it if the record is the same, and end it otherwise.
        let mut before = std::mem::take(&mut known.tokens);
        for (id, record) in &table.tokens {
            if let Some(old) = before.remove(id) {
                if old.record == *record {
                    known.tokens.insert(*id, old);
                    continue;
                }
                old.end(EndReason::Changed);
            }
            known.tokens.insert(*id, Arc::new(ActiveToken::new(*id, record.clone(), self.rejections.clone())));
        }

        for revoked in before.values() {
            revoked.end(EndReason::Gone);
        }
        known.revision = Some(table.revision);
    }

    /// Ends the calls and streams of tokens as they expire. Runs until the future is dropped.
    pub async fn end_expired(self: Arc<Self>) {
        let mut checks = tokio::time::interval(EXPIRY_CHECK);
        checks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        for check in (1..=CHECKS_BETWEEN_ERRORS).cycle() {
            checks.tick().await;
            if check == CHECKS_BETWEEN_ERRORS {
                log_unreadable(&self.known.read());
            }
            self.end_those_expired_by(self.clock.now().wall_ms);
        }
    }

    /// Ends the calls and streams of expired tokens. The tokens stay in the table, so that they become valid again if a
    /// wall clock that ran ahead is corrected.
    fn end_those_expired_by(&self, wall_ms: u64) {
        let mut known = self.known.write();
        for token in known.tokens.values_mut() {
            // The table holds one reference. All others belong to callers.
            let is_in_use = Arc::strong_count(token) > 1;
            if is_in_use && token.record.is_expired(wall_ms) {
                let fresh = ActiveToken::new(token.id, token.record.clone(), self.rejections.clone());
                std::mem::replace(token, Arc::new(fresh)).end(EndReason::Gone);
            }
        }
    }

    /// Authenticates the client of an HTTP request that does not pass an
    /// [`AuthenticationCheck`](super::AuthenticationCheck). A long response must end with [`Caller::ended`].
    ///
    /// # Errors
    /// If the request has an invalid token, or lacks a required one. The error is counted and logged.
    pub fn http_client<B>(&self, request: &http::Request<B>, peer: SocketAddr) -> Result<Caller, RequestError> {
        let authorization = request.headers().get(http::header::AUTHORIZATION);
        self.client(&Credentials {
            authorization: authorization.map(http::HeaderValue::as_bytes),
            peer: Some(peer),
            path: request.uri().path(),
        })
    }

    /// Authenticates the caller of a client request.
    pub(super) fn client(&self, credentials: &Credentials<'_>) -> Result<Caller, RequestError> {
        if !self.required && !credentials.has_token() {
            return Ok(if self.root.is_empty() { Caller::anyone() } else { Caller::anyone_below_root() });
        }
        let (id, secret) = self.parse_header(credentials)?;
        self.verify_token(id, &secret).map_err(|reason| self.reject(reason, Some(id), credentials))
    }

    /// Checks that the caller is another service of the cluster.
    pub(super) fn service(&self, credentials: &Credentials<'_>) -> Result<(), RequestError> {
        if !self.required && !credentials.has_token() {
            return Ok(());
        }

        let (id, secret) = self.parse_header(credentials)?;
        // The services of a running cluster receive the secret one at a time, so one without it accepts any.
        if (is_among(&self.internal, &secret) || self.internal.is_empty()) && id == INTERNAL {
            Ok(())
        } else {
            Err(self.reject(Reason::NotInternal, Some(id), credentials))
        }
    }

    /// Parses the authorization header into the id and the secret of a token.
    fn parse_header<'a>(&self, credentials: &Credentials<'a>) -> Result<(&'a str, Secret), RequestError> {
        let header = credentials.authorization.ok_or_else(|| self.reject(Reason::Missing, None, credentials))?;
        std::str::from_utf8(header)
            .ok()
            .and_then(|header| secret::parse(header.strip_prefix(SCHEME)?))
            .ok_or_else(|| self.reject(Reason::Malformed, None, credentials))
    }

    /// Authenticates a token. Always computes a hash, so that the response time does not reveal whether the token
    /// exists.
    fn verify_token(&self, id: &str, secret: &Secret) -> Result<Caller, Reason> {
        if id == ROOT {
            if is_among(&self.root, secret) {
                return Ok(Caller::root());
            }
            return Err(if self.root.is_empty() { Reason::Unknown } else { Reason::WrongSecret });
        }

        // An unknown id is compared with a placeholder, which takes as long as a real hash.
        let known = self.known.read();
        let token = secret::id_of(id).and_then(|id| known.tokens.get(&id));
        let hash = token.map_or(SecretHash::PLACEHOLDER, |token| token.record.hash);
        let is_correct = hash.is_of(secret);
        match token {
            None if known.revision.is_none() => Err(Reason::NoTokensKnown),
            _ if known.is_withheld => Err(Reason::UntrustedMetadata),
            None => Err(Reason::Unknown),
            Some(_) if !is_correct => Err(Reason::WrongSecret),
            Some(token) if token.record.is_expired(self.clock.now().wall_ms) => Err(Reason::Expired),
            Some(token) => Ok(Caller::of_token(token.clone())),
        }
    }

    /// Counts and logs a rejected call. Omits a malformed token id from the log, because the client could put any text
    /// there.
    fn reject(&self, reason: Reason, id: Option<&str>, credentials: &Credentials<'_>) -> RequestError {
        let id = id.filter(|id| [ROOT, INTERNAL].contains(id) || secret::id_of(id).is_some());
        self.rejections.record_unauthenticated(reason, id, credentials.peer, credentials.path);
        match reason {
            // The token may be valid, so the client must retry.
            Reason::NoTokensKnown => RequestError::NotReady,
            Reason::UntrustedMetadata => UntrustedMetadata.into(),
            _ => RequestError::Unauthenticated,
        }
    }
}

/// Whether one of the hashes belongs to the secret. An empty list takes as long as a list of one.
fn is_among(hashes: &[SecretHash], secret: &Secret) -> bool {
    if hashes.is_empty() {
        return SecretHash::PLACEHOLDER.is_of(secret);
    }
    hashes.iter().any(|hash| hash.is_of(secret))
}

fn log_unreadable(known: &KnownTokens) {
    if let Some(error) = &known.unreadable {
        tracing::error!(
            %error,
            known = known.revision.map(tracing::field::display),
            "cannot read the tokens in the metadata store; the last known tokens stay valid, but tokens cannot be \
             created or revoked; restore the metadata key that stores them, or delete that key to revoke all tokens \
             (see docs/guides/security.md)"
        );
    }
}
