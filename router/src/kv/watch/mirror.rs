//! `Kv.Mirror`: returns what a client's copy of a prefix lacks, and proves how old the copy then is.
//!
//! **Guarantee.** With the rows of a response, the copy has every write that was acknowledged before the proof. The
//! proof counts from the arrival of the call, so the client can count it from its own request.
//!
//! **Protocol.** Each mirror has a [`session`] with a watch. The router keeps it between two calls, and any router can
//! start another one from the [`token`]. `internals/mirror.md` has the proof, and the part of the client.

mod session;
mod token;

use super::proofs::{at_least, at_most};
use super::{Watches, keyspace_with_log};
use crate::timers::{MIRROR_COLLECT_MIN, MIRROR_HOLD_MAX, MIRROR_KEEP, MIRROR_LOOK_MIN, MIRROR_STALE_MIN};
use fulcrum_api::task;
use fulcrum_api::wire::types::micros;
use fulcrum_api::wire::v1;
use fulcrum_cluster::Keyspace;
use fulcrum_os::entropy::random_u64;
use fulcrum_types::{ClusterVersion, KeyspaceId, Level, Mono, RequestError, TraceContext};
use parking_lot::Mutex;
use prost::Message;
use session::{MirrorAge, Rows, Session};
use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::Duration;
use token::MirrorToken;
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

/// So many mirrors of a keyspace load at a time. After an outage, thousands would otherwise delay each other.
const LOADS_MAX: usize = 32;
/// A call collects changes this much longer for each mirror of its keyspace, so that they get 5,000 responses per
/// second at most.
const COLLECT_PER_MIRROR: Duration = Duration::from_micros(200);

/// The mirrors of a router.
pub(in crate::kv) struct Mirrors {
    watches: Arc<Watches>,
    parked: Mutex<Parked>,
    loads: Mutex<HashMap<KeyspaceId, Weak<Semaphore>>>,
}

/// The sessions between two calls.
#[derive(Default)]
struct Parked {
    /// Each session with the time of its last response, by the id in that response's token.
    sessions: HashMap<u64, (Instant, Box<Session>)>,
    has_sweeper: bool,
}

impl Mirrors {
    pub(in crate::kv) fn new(watches: Arc<Watches>) -> Arc<Self> {
        Arc::new(Self { watches, parked: Mutex::default(), loads: Mutex::default() })
    }

    /// Serves one call. `until` is its deadline.
    pub(in crate::kv) async fn call(
        self: &Arc<Self>,
        request: v1::MirrorRequest,
        until: Instant,
        trace: Option<TraceContext>,
    ) -> Result<v1::MirrorResponse, RequestError> {
        let dispatch = &self.watches.dispatch;
        let arrived = dispatch.now();
        let max_stale = Duration::from_millis(request.max_stale_ms);
        let hold = (max_stale / 3).min(MIRROR_HOLD_MAX).min(until.saturating_duration_since(Instant::now()) / 2);
        let hold_until = Instant::now() + hold;

        let token = MirrorToken::of(&request)?;
        let parked = self.parked.lock().sessions.remove(&token.session).map(|(_, session)| session);
        let keyspace = self.check(&request)?;
        let session = match parked.filter(|session| session.serves(&request)) {
            Some(session) => Some(session),
            // Without the box, every call would hold the memory of this large future.
            None => Box::pin(self.open(&request, &token, &keyspace, hold_until, trace)).await?,
        };
        let mut response = response_without_rows(&keyspace, max_stale);

        if let Some(mut session) = session {
            let mut rows = Rows::default();
            let age = self.collect(&mut session, &mut rows, max_stale, hold_until).await?;
            response.proven_us = age.proven.map(|proven| micros_after(arrived, proven));
            response.rows = rows.rows;
            self.park(session, age, &mut response);
        }
        dispatch.metrics.mirror_reads(&keyspace.name, &request);
        Ok(response)
    }

    /// Returns the keyspace of a request that this router can serve.
    fn check(&self, request: &v1::MirrorRequest) -> Result<Arc<Keyspace>, RequestError> {
        let dispatch = &self.watches.dispatch;
        if Duration::from_millis(request.max_stale_ms) < MIRROR_STALE_MIN {
            let reason = format!("max_stale is {} ms; a mirror needs at least 1 s", request.max_stale_ms);
            return Err(RequestError::Invalid { reason });
        }
        // Empty responses would keep the client at this router.
        if dispatch.backends.contact().is_cut_off() {
            let reason = "no shard-node responds; continue the mirror at another router".into();
            return Err(RequestError::Unreachable { reason });
        }
        if dispatch.table.view().map.cluster_version < ClusterVersion::THIRD {
            let reason = "mirrors need cluster version 3; complete the upgrade with `fulcrum upgrade finalize`".into();
            return Err(RequestError::Invalid { reason });
        }
        keyspace_with_log(dispatch, &request.keyspace)
    }

    /// Opens the session of a token. Returns `None` if a new load has not got its turn in time.
    async fn open(
        &self,
        request: &v1::MirrorRequest,
        token: &MirrorToken,
        keyspace: &Keyspace,
        hold_until: Instant,
        trace: Option<TraceContext>,
    ) -> Result<Option<Box<Session>>, RequestError> {
        let mut load_permit = None;
        if token.watch.is_empty() {
            let Ok(permit) = timeout_at(hold_until, self.loads_of(keyspace.id).acquire_owned()).await else {
                return Ok(None);
            };
            load_permit = permit.ok();
        }

        let mut session = Box::new(Session::open(&self.watches, request, token, trace).await?);
        session.load_permit = load_permit;
        Ok(Some(session))
    }

    /// Returns the turns of a keyspace. They exist only while its mirrors load.
    fn loads_of(&self, keyspace: KeyspaceId) -> Arc<Semaphore> {
        let mut loads = self.loads.lock();
        loads.retain(|_, turns| turns.strong_count() > 0);
        let turns = loads.get(&keyspace).and_then(Weak::upgrade).unwrap_or_else(|| Semaphore::new(LOADS_MAX).into());
        loads.insert(keyspace, Arc::downgrade(&turns));
        turns
    }

    /// Collects rows until the response is due, and returns the age of a copy that has them.
    async fn collect(
        &self,
        session: &mut Session,
        rows: &mut Rows,
        max_stale: Duration,
        hold_until: Instant,
    ) -> Result<MirrorAge, RequestError> {
        let dispatch = &self.watches.dispatch;
        let began = Instant::now();
        let collect_time = MIRROR_COLLECT_MIN.max(COLLECT_PER_MIRROR * session.mirrors_of_keyspace());
        let is_young = |proof: Option<Mono>| proof.is_some_and(|proof| dispatch.now().since(proof) < max_stale / 2);

        // A client whose proof would not last for the hold gets the next one early. No event announces it, so the
        // router looks at growing intervals.
        let is_urgent = !is_young(session.last_proof);
        let mut look_at = if is_urgent { hold_until.min(began + MIRROR_LOOK_MIN) } else { hold_until };
        let mut due = hold_until;
        loop {
            tokio::select! {
                biased;
                () = sleep_until(look_at.min(due)) => {
                    let age = session.prove(rows).await?;
                    if is_young(age.proven) || rows.is_full() || Instant::now() >= due {
                        return Ok(age);
                    }
                    look_at = Instant::now() + MIRROR_LOOK_MIN.max(began.elapsed() / 2);
                }
                received = session.receive(rows) => received?,
            }

            if rows.is_full() {
                return session.prove(rows).await;
            }
            // The rows of a load are of no use before the first proof.
            if !rows.rows.is_empty() && session.has_proof {
                due = due.min(began + collect_time);
            }
        }
    }

    /// Completes a response, and keeps the session for the next call.
    fn park(self: &Arc<Self>, mut session: Box<Session>, age: MirrorAge, response: &mut v1::MirrorResponse) {
        let dispatch = &self.watches.dispatch;
        if session.has_proof {
            let oldest = session.last_proof.or(age.proven).map(|proof| dispatch.now().since(proof));
            dispatch.metrics.mirror_age(&session.keyspace().name, oldest);
        }
        session.last_proof = session.last_proof.max(age.proven);
        session.has_proof |= age.proven.is_some();
        // A load that waits for a group must not delay the others.
        if session.has_proof || response.rows.is_empty() {
            session.load_permit = None;
        }

        let id = random_u64();
        response.token = session.token(id, &age.silent_groups).encode_to_vec().into();
        response.silent_groups = age.silent_groups;

        let mut parked = self.parked.lock();
        parked.sessions.insert(id, (Instant::now(), session));
        if !std::mem::replace(&mut parked.has_sweeper, true) {
            task::spawn(self.clone().sweep());
        }
    }

    /// Ends the sessions whose clients have stopped calling. It runs until no session is parked.
    async fn sweep(self: Arc<Self>) {
        loop {
            sleep(MIRROR_KEEP / 3).await;
            let mut parked = self.parked.lock();
            parked.sessions.retain(|_, (responded, _)| responded.elapsed() < MIRROR_KEEP);
            if parked.sessions.is_empty() {
                *parked = Parked::default();
                return;
            }
        }
    }
}

/// Returns the time from `arrived` to `proof`, as the least that the client's clock can show for it.
fn micros_after(arrived: Mono, proof: Mono) -> i64 {
    micros(at_least(proof.since(arrived))) as i64 - micros(at_most(arrived.since(proof))) as i64
}

/// Returns the parts of a response that only depend on the keyspace and the request.
fn response_without_rows(keyspace: &Keyspace, max_stale: Duration) -> v1::MirrorResponse {
    let mode = keyspace.options.mode;
    let bounded = Some(Level::Bounded(max_stale).into());
    let receipt = v1::Receipt {
        mode: v1::Mode::from(mode).into(),
        asked: bounded,
        achieved: bounded,
        role: v1::Role::Learner.into(),
        basis: v1::StalenessBasis::Mirror.into(),
        ..v1::Receipt::default()
    };

    // Without a session token, only a primary with a valid lease serves a `session` read.
    let newest = if mode.may_lose_writes() { Level::Session } else { Level::Linearizable };
    let fallback = v1::ReadOptions { consistency: Some(newest.into()), allow_torn: true, ..v1::ReadOptions::default() };
    v1::MirrorResponse { receipt: Some(receipt), fallback: Some(fallback), ..v1::MirrorResponse::default() }
}
