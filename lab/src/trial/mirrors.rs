//! Makes mirrors as stale as they may be.
//!
//! The proxy withholds the rows of a response until the client's last proof is `max_stale` old. It never improves a
//! proof, so each receipt stays true. A write of the set-up ends that wait, and itself waits for the open mirrors.

use super::EventKind;
use super::call::{Call, encode};
use bytes::Bytes;
use fulcrum_api::wire::v1;
use fulcrum_cluster::Keyspace;
use fulcrum_keys::text::show_key;
use fulcrum_os::entropy::random_u64;
use fulcrum_terminal::span;
use fulcrum_types::{Level, RequestError};
use prost::Message;
use std::collections::HashMap;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

/// The router gets the least `max_stale`. Its proofs are then young, so most of the program's bound remains for the lag.
const ROUTER_MAX_STALE_MS: u64 = 1_000;
/// A call waits at most this long in the proxy. The packages take 1 s without a response for an outage.
const HOLD_MAX: Duration = Duration::from_millis(300);
/// A mirror counts as open for this long after its last call. The set-up waits no longer for it.
const OPEN_FOR: Duration = Duration::from_secs(2);

/// The token that the program gets. All times in this module are microseconds since the start of the trial.
#[derive(Clone, PartialEq, Message)]
struct Token {
    #[prost(bytes = "bytes", tag = "1")]
    of_router: Bytes,
    #[prost(fixed64, tag = "2")]
    mirror: u64,
    /// The newest proof that a client with this token has.
    #[prost(sint64, optional, tag = "3")]
    proof_us: Option<i64>,
    /// Whether the report has the present lag.
    #[prost(bool, tag = "4")]
    is_lagging: bool,
}

/// The mirrors of a trial.
pub(super) struct Mirrors {
    began: Instant,
    table: watch::Sender<Table>,
}

#[derive(Default)]
struct Table {
    open: HashMap<u64, OpenMirror>,
    /// The last time at which a write of the set-up was in flight, by keyspace.
    setup_writes_us: HashMap<String, i64>,
}

struct OpenMirror {
    keyspace: String,
    proof_us: Option<i64>,
    called: Instant,
}

/// Forgets a mirror whose call fails or is cancelled, so that the set-up does not wait for a closed one.
struct CallGuard<'a> {
    mirrors: &'a Mirrors,
    unanswered: Option<u64>,
}

impl Drop for CallGuard<'_> {
    fn drop(&mut self) {
        if let Some(mirror) = self.unanswered {
            self.mirrors.table.send_modify(|table| _ = table.open.remove(&mirror));
        }
    }
}

impl Mirrors {
    pub(super) fn new() -> Self {
        Self { began: Instant::now(), table: watch::Sender::default() }
    }

    fn now_us(&self) -> i64 {
        self.began.elapsed().as_micros() as i64
    }

    fn begin_call(&self, keyspace: &str, token: &Token) -> CallGuard<'_> {
        let mirror = OpenMirror { keyspace: keyspace.to_owned(), proof_us: token.proof_us, called: Instant::now() };
        self.table.send_modify(|table| {
            table.open.retain(|_, other| other.called.elapsed() < OPEN_FOR);
            table.open.insert(token.mirror, mirror);
        });
        CallGuard { mirrors: self, unanswered: Some(token.mirror) }
    }

    /// Ends the lag of a keyspace's mirrors, until they have a proof from after this call.
    pub(super) fn record_setup_write(&self, keyspace: &str) {
        self.table.send_modify(|table| _ = table.setup_writes_us.insert(keyspace.to_owned(), self.now_us()));
    }

    /// Waits until the open mirrors of these keyspaces have every write that is acknowledged now.
    pub(super) async fn catch_up(&self, keyspaces: &[String]) {
        keyspaces.iter().for_each(|keyspace| self.record_setup_write(keyspace));
        let now_us = self.now_us();
        let is_behind = |mirror: &OpenMirror| {
            keyspaces.contains(&mirror.keyspace)
                && mirror.proof_us <= Some(now_us)
                && mirror.called.elapsed() < OPEN_FOR
        };
        let mut table = self.table.subscribe();
        let _ = timeout(OPEN_FOR, table.wait_for(|table| !table.open.values().any(is_behind))).await;
    }
}

impl Call {
    pub(super) async fn mirror(&self, request: v1::MirrorRequest) -> Result<v1::MirrorResponse, RequestError> {
        let mirrors = &self.state.mirrors;
        let arrived_us = mirrors.now_us();
        let keyspace = self.keyspace(&request.keyspace);
        let reason = "the token does not belong to a mirror; call again without it";
        let mut token = Token::decode(request.token).map_err(|_| RequestError::Invalid { reason: reason.into() })?;
        if token.mirror == 0 {
            token.mirror = random_u64();
        }
        let mut guard = mirrors.begin_call(&request.keyspace, &token);

        let max_stale = Duration::from_millis(request.max_stale_ms);
        let max_stale_ms = request.max_stale_ms.min(ROUTER_MAX_STALE_MS);
        let request = v1::MirrorRequest { token: token.of_router.clone(), max_stale_ms, ..request };
        let mut response: v1::MirrorResponse = self.send("Kv/Mirror", &request).await?;
        let receipt = response.receipt.get_or_insert_default();
        receipt.asked = Some(Level::Bounded(max_stale).into());
        receipt.achieved = receipt.asked;

        if let (Some(keyspace), Some(row)) = (&keyspace, response.rows.first())
            && self.lag(keyspace, &mut token, &row.key, max_stale).await
        {
            // The router's old token returns these rows again.
            response.rows.clear();
            response.proven_us = None;
        } else {
            token.of_router = response.token;
            token.proof_us = token.proof_us.max(response.proven_us.map(|proven_us| arrived_us + proven_us));
            token.is_lagging &= response.rows.is_empty();
        }
        response.token = encode(token);
        guard.unanswered = None;
        Ok(response)
    }

    /// Delays a response with a change of `key`. Returns whether the mirror may lack the change for even longer.
    async fn lag(&self, keyspace: &Keyspace, token: &mut Token, key: &[u8], max_stale: Duration) -> bool {
        let state = &self.state;
        // A mirror without a proof is loading, and serves no read.
        let Some(proof_us) = token.proof_us else { return false };
        let age = Duration::from_micros(state.mirrors.now_us().saturating_sub(proof_us).max(0).unsigned_abs());
        let lag = max_stale.saturating_sub(age);
        let lacks_setup = |table: &Table| table.setup_writes_us.get(&keyspace.name).is_some_and(|at| *at >= proof_us);
        let mut table = state.mirrors.table.subscribe();
        if lag.is_zero() || !state.choices.causes(EventKind::StaleReads, keyspace) || lacks_setup(&table.borrow()) {
            return false;
        }

        if !std::mem::replace(&mut token.is_lagging, true) {
            let (key, lag, max_stale) = (show_key(key), span(lag), span(max_stale));
            let text = format!(
                "a mirror got a change of `{key}` {lag} late; its `max_stale` of {max_stale} allows that; the client \
                 that wrote would see it at once"
            );
            state.report().record(EventKind::StaleReads, keyspace, text);
        }
        let hold = self.shorten(HOLD_MAX);
        let is_ended = timeout(lag.min(hold), table.wait_for(lacks_setup)).await.is_ok();
        !is_ended && lag > hold
    }
}
