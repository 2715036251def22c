//! Connections to the members of etcd. Selects a member for each request and renews tokens.
//!
//! Each call sends one request to one member. The call tries the next member only if the first one cannot have received
//! the request. It retries on the same member only after a rejected token, because etcd checks tokens before it
//! proposes a request. Unencrypted connections are kept after a failure, because they reconnect automatically. A TLS
//! connection is replaced after a failure, so that the new connection uses the current certificate files.
//!
//! A frozen member fails a call only after `request_timeout`. A primary cannot wait that long to remove a backup on the
//! same machine. An overdue call therefore looks for a member that responds, and later calls use that one.

use crate::etcd::config::{ENCRYPTED, EtcdConfig};
use crate::etcd::errors::{ErrorClass, classify, explained, for_read, for_write, is_stale_token};
use crate::etcd::tls;
use crate::timers::{OVERDUE_AFTER, PING_EVERY, PONG_WITHIN, SILENT_FOR};
use crate::{LeaseId, MetadataError, StoreMember};
use etcd_client::{Client, ConnectOptions, Error, MemberListResponse};
use fulcrum_api::config::{ConfigError, Validate};
use fulcrum_api::secret::mask;
use fulcrum_api::task;
use std::future::Future;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use tokio::sync::{Mutex, watch};
use tokio::time::{Instant, timeout};

/// A member that does not list its peers within this time counts as unreachable.
const LIST_WITHIN: Duration = Duration::from_secs(2);

/// The connections to all configured etcd members.
pub(crate) struct Members {
    config: EtcdConfig,
    /// One member per endpoint.
    members: Vec<Member>,
    /// Index of the endpoint that the next request tries first.
    preferred: AtomicUsize,
}

#[derive(Default)]
struct Member {
    /// Opened on first use.
    connection: Mutex<Option<Arc<Connection>>>,
    /// Held during a check whether this member responds, so that many overdue calls share one check.
    check: Mutex<()>,
    /// Notified when a call to this member has timed out.
    timeouts: watch::Sender<()>,
    /// When the last call to this member began, unless a call has returned from it since then.
    unanswered_since: parking_lot::Mutex<Option<Instant>>,
}

impl Member {
    fn is_silent(&self) -> bool {
        self.unanswered_since.lock().is_some_and(|since| since.elapsed() < SILENT_FOR)
    }
}

/// A connection to one member, with its token if a user is configured.
struct Connection {
    client: Client,
    /// Number of token renewals. A request whose token etcd rejected compares this counter, and skips its renewal if
    /// another request has already renewed the token. Renewals are expensive, because etcd's password check is
    /// deliberately slow.
    renewals: Mutex<u64>,
}

impl Connection {
    /// Sends a request. If etcd rejects the token, renews the token and sends the request once more.
    async fn ask<T, F>(&self, request: &impl Fn(Client) -> F) -> Result<T, MemberError>
    where
        F: Future<Output = Result<T, Error>>,
    {
        let renewals = *self.renewals.lock().await;
        match request(self.client.clone()).await {
            Err(error) if is_stale_token(&error) => {
                self.renew_token(renewals).await.map_err(MemberError::NotSent)?;
                request(self.client.clone()).await.map_err(MemberError::of)
            }
            answer => answer.map_err(MemberError::of),
        }
    }

    /// Requests a new token, unless another request has done so since the counter was `seen_renewals`.
    async fn renew_token(&self, seen_renewals: u64) -> Result<(), Error> {
        let mut renewals = self.renewals.lock().await;
        if *renewals == seen_renewals {
            self.client.refresh_token().await?;
            *renewals += 1;
        }
        Ok(())
    }
}

/// Why a member did not answer a request.
enum MemberError {
    /// The request was never sent, or the member rejected its token. It is safe to send the request to another member.
    NotSent(Error),
    Failed(Error),
}

impl MemberError {
    fn of(error: Error) -> Self {
        match classify(&error) {
            ErrorClass::NotSent => MemberError::NotSent(error),
            _ => MemberError::Failed(error),
        }
    }
}

impl Members {
    /// Validates the settings and the TLS files that they refer to. Does not connect.
    pub(crate) fn new(config: EtcdConfig) -> Result<Self, ConfigError> {
        config.validate()?;
        tls::options(&config)?;
        let members = config.endpoints.iter().map(|_| Member::default()).collect();
        Ok(Self { config, members, preferred: AtomicUsize::new(0) })
    }

    pub(crate) fn config(&self) -> &EtcdConfig {
        &self.config
    }

    /// Returns the connection to an endpoint and opens it if necessary. If a user is configured, opening also requests
    /// a token. If opening fails, the next call tries again.
    async fn connection(&self, endpoint: usize) -> Result<Arc<Connection>, Error> {
        let mut slot = self.members[endpoint].connection.lock().await;
        if let Some(connection) = &*slot {
            return Ok(connection.clone());
        }

        let url = &self.config.endpoints[endpoint];
        let connection = Arc::new(Connection {
            client: Client::connect([url], Some(self.options(url)?)).await?,
            renewals: Mutex::new(0),
        });
        *slot = Some(connection.clone());
        Ok(connection)
    }

    fn options(&self, url: &str) -> Result<ConnectOptions, Error> {
        let config = &self.config;
        let mut options = ConnectOptions::new()
            .with_connect_timeout(config.connect_timeout)
            .with_keep_alive(PING_EVERY, PONG_WITHIN)
            // Require a leader. Otherwise, a member that has lost its leader keeps a watch open but sends no changes.
            .with_require_leader(true);

        if let (Some(user), Some(password)) = (&config.user, &config.password) {
            options = options.with_user(user, password);
        }

        if !url.starts_with(ENCRYPTED) {
            return Ok(options);
        }
        match tls::options(config) {
            Ok(Some(tls)) => options = options.with_tls(tls),
            Ok(None) => {}
            // The TLS files were valid when the process started. This error therefore means that the files are being
            // replaced right now, or that their replacements are invalid.
            Err(error) => return Err(Error::InvalidArgs(error.to_string())),
        }
        Ok(options)
    }

    /// Drops a TLS connection after a failure, so that the next request reads the certificate files again.
    async fn drop_tls_connection(&self, endpoint: usize, connection: &Arc<Connection>) {
        if !self.config.endpoints[endpoint].starts_with(ENCRYPTED) {
            return;
        }
        let mut slot = self.members[endpoint].connection.lock().await;
        if slot.as_ref().is_some_and(|kept| Arc::ptr_eq(kept, connection)) {
            *slot = None;
        }
    }

    /// Sends one request within `request_timeout`. Tries the next endpoint only if the previous one cannot have
    /// received the request.
    pub(crate) async fn ask<T, F>(self: &Arc<Self>, request: impl Fn(Client) -> F) -> Answer<T>
    where
        F: Future<Output = Result<T, Error>>,
    {
        self.ask_and_observe(request).await.0
    }

    /// Like [`Self::ask`]. The receiver is notified when a later call to the same member times out.
    pub(crate) async fn ask_and_observe<T, F>(
        self: &Arc<Self>,
        request: impl Fn(Client) -> F,
    ) -> (Answer<T>, watch::Receiver<()>)
    where
        F: Future<Output = Result<T, Error>>,
    {
        let mut cursor = EndpointCursor::of(self);
        let time_limit = self.config.request_timeout;
        let result = {
            let mut asking = pin!(timeout(time_limit, self.ask_in_turn(&cursor, &request)));
            match timeout(OVERDUE_AFTER, &mut asking).await {
                Ok(result) => result,
                Err(_) => {
                    self.check_others(&cursor);
                    asking.await
                }
            }
        };

        let timeouts = &self.members[cursor.endpoint()].timeouts;
        let answer = result.unwrap_or_else(|_| {
            timeouts.send_replace(());
            let asked = mask(&self.config.endpoints[cursor.endpoint()]);
            Answer::TimedOut(format!("no response from {asked} within {} ms", time_limit.as_millis()))
        });
        // Dropping the cursor selects the first endpoint of the next request.
        cursor.has_succeeded = !answer.is_member_failure();
        (answer, timeouts.subscribe())
    }

    /// Tries each endpoint at most once, starting with the preferred one.
    async fn ask_in_turn<T, F>(&self, cursor: &EndpointCursor<'_>, request: &impl Fn(Client) -> F) -> Answer<T>
    where
        F: Future<Output = Result<T, Error>>,
    {
        let count = self.members.len();
        let mut reason = String::new();
        for endpoint in (cursor.first..cursor.first + count).map(|endpoint| endpoint % count) {
            cursor.endpoint.store(endpoint, Ordering::Relaxed);
            match self.ask_one(endpoint, request).await {
                Ok(answer) => return Answer::Success(answer),
                Err(MemberError::NotSent(error)) => {
                    reason = format!("{}: {}", mask(&self.config.endpoints[endpoint]), explained(&error));
                }
                Err(MemberError::Failed(error)) => return Answer::Failed(error),
            }
        }
        Answer::NotSent(reason)
    }

    /// Selects the first other member that responds. The next one in the list could be dead while this one is only
    /// slow.
    ///
    /// The checks outlive the overdue call. Otherwise each call to a slow etcd would begin a login, and cancel it.
    fn check_others(self: &Arc<Self>, overdue: &EndpointCursor<'_>) {
        for endpoint in (0..self.members.len()).filter(|endpoint| *endpoint != overdue.endpoint()) {
            task::spawn(self.clone().select_if_responsive(overdue.first, endpoint));
        }
    }

    async fn select_if_responsive(self: Arc<Self>, replaced: usize, endpoint: usize) {
        let Ok(_checking) = self.members[endpoint].check.try_lock() else { return };
        let is_needed = self.preferred.load(Ordering::Relaxed) == replaced;
        if is_needed && self.list_members(endpoint).await.is_some() {
            self.replace_preferred(replaced, endpoint);
        }
    }

    /// Prefers `endpoint`, unless `replaced` has been replaced already.
    fn replace_preferred(&self, replaced: usize, endpoint: usize) {
        let _ = self.preferred.compare_exchange(replaced, endpoint, Ordering::Relaxed, Ordering::Relaxed);
    }

    /// The endpoint to try after `failed`. It skips silent members, because a frozen leader also makes calls to healthy
    /// members fail.
    fn successor_of(&self, failed: usize) -> usize {
        let count = self.members.len();
        let mut others = (failed + 1..failed + count).map(|endpoint| endpoint % count);
        others.find(|endpoint| !self.members[*endpoint].is_silent()).unwrap_or(failed)
    }

    /// Asks all endpoints for the voting members. Each response also names the member that has sent it.
    pub(crate) async fn voters(&self) -> Vec<StoreMember> {
        let endpoints = self.members.len();
        let answers = task::join_all((0..endpoints).map(|endpoint| self.list_members(endpoint))).await;
        let lists: Vec<MemberListResponse> = answers.into_iter().flatten().collect();
        let senders: Vec<u64> = lists.iter().filter_map(|list| Some(list.header()?.member_id())).collect();
        let Some(list) = lists.first() else { return Vec::new() };

        // A silent member counts as unreachable only if there are enough endpoints to have asked it.
        let members: Vec<_> = list.members().iter().filter(|member| !member.is_learner()).collect();
        let has_asked_all = endpoints >= members.len();
        let mut voters = Vec::new();
        for member in members {
            let has_answered = senders.contains(&member.id());
            voters.push(StoreMember {
                name: member.name().to_owned(),
                peer_url: member.peer_urls().first().cloned().unwrap_or_default(),
                reachable: if has_answered || has_asked_all { Some(has_answered) } else { None },
            });
        }
        voters
    }

    async fn list_members(&self, endpoint: usize) -> Option<MemberListResponse> {
        let list = |client: Client| async move { client.cluster_client().member_list().await };
        timeout(LIST_WITHIN, self.ask_one(endpoint, &list)).await.ok()?.ok()
    }

    async fn ask_one<T, F>(&self, endpoint: usize, request: &impl Fn(Client) -> F) -> Result<T, MemberError>
    where
        F: Future<Output = Result<T, Error>>,
    {
        let unanswered_since = &self.members[endpoint].unanswered_since;
        *unanswered_since.lock() = Some(Instant::now());

        // Opening a connection may ask etcd for a token, but it does not send the caller's request. If opening fails,
        // that request was therefore not sent.
        let connection = self.connection(endpoint).await.map_err(MemberError::NotSent)?;
        let answer = connection.ask(request).await;
        *unanswered_since.lock() = None;

        let is_broken = match &answer {
            Ok(_) => false,
            Err(MemberError::NotSent(_)) => true,
            Err(MemberError::Failed(error)) => classify(error) == ErrorClass::Unknown,
        };
        if is_broken {
            self.drop_tls_connection(endpoint, &connection).await;
        }
        answer
    }
}

/// Tracks which endpoint handles the current request. If the request fails or the caller drops it, the next request
/// starts with the successor of that endpoint. A selection that was made during the request stays.
struct EndpointCursor<'a> {
    members: &'a Members,
    /// Index of the endpoint that was preferred when the request began.
    first: usize,
    /// Index of the endpoint.
    endpoint: AtomicUsize,
    has_succeeded: bool,
}

impl<'a> EndpointCursor<'a> {
    fn of(members: &'a Members) -> Self {
        let first = members.preferred.load(Ordering::Relaxed);
        Self { members, first, endpoint: AtomicUsize::new(first), has_succeeded: false }
    }

    fn endpoint(&self) -> usize {
        self.endpoint.load(Ordering::Relaxed)
    }
}

impl Drop for EndpointCursor<'_> {
    fn drop(&mut self) {
        let next = if self.has_succeeded { self.endpoint() } else { self.members.successor_of(self.endpoint()) };
        self.members.replace_preferred(self.first, next);
    }
}

/// Result of one request.
pub(crate) enum Answer<T> {
    Success(T),
    Failed(Error),
    /// The request was never sent.
    NotSent(String),
    /// The request exceeded `request_timeout`.
    TimedOut(String),
}

impl<T> Answer<T> {
    /// Whether the request failed for a reason that may be specific to this etcd member, so that another member might
    /// succeed.
    fn is_member_failure(&self) -> bool {
        match self {
            Answer::Success(_) => false,
            Answer::Failed(error) => matches!(classify(error), ErrorClass::Unknown | ErrorClass::NotNow),
            Answer::NotSent(_) | Answer::TimedOut(_) => true,
        }
    }

    pub(crate) fn for_read(self) -> Result<T, MetadataError> {
        match self {
            Answer::Success(answer) => Ok(answer),
            Answer::Failed(error) => Err(for_read(&error)),
            Answer::NotSent(reason) | Answer::TimedOut(reason) => Err(MetadataError::Unavailable(reason)),
        }
    }

    /// Converts the result of a write. `leases` are the leases that the write refers to.
    pub(crate) fn for_write(self, leases: &[LeaseId]) -> Result<T, MetadataError> {
        match (self, leases) {
            (Answer::Success(answer), _) => Ok(answer),
            // Report `NoSuchLease` only if the write names exactly one lease, because etcd does not say which of
            // several leases is missing.
            (Answer::Failed(error), [lease]) if classify(&error) == ErrorClass::NoLease => {
                Err(MetadataError::NoSuchLease { lease: *lease })
            }
            (Answer::Failed(error), _) => Err(for_write(&error)),
            (Answer::NotSent(reason), _) => Err(MetadataError::Unavailable(reason)),
            (Answer::TimedOut(reason), _) => Err(MetadataError::Unknown(reason)),
        }
    }
}
