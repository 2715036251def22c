//! The smart client: it keeps a copy of the cluster map and sends requests directly to the shard-nodes.
//!
//! A router streams the map, with the known primaries, whenever it changes. The client routes requests with the same
//! decision table as the router (`fulcrum_server::routing`). If it does not know the group or cannot reach its nodes,
//! it sends the request through a router. If a key's slot moves, the request continues at the new owner.
//!
//! A request that any replica can serve goes to the client's zone first. The client asks replicas that have recently
//! failed last. It measures no round-trip times, so all replicas outside its zone count as equally near.

use crate::backoff::Backoff;
use crate::config::Config;
use crate::error::Error;
use crate::link::Link;
use crate::retry::{FinalError, Retries};
use crate::routers::Routers;
use crate::rpc::{self, Unary};
use fulcrum_api::routing::{AttemptError, Attempts, Next, RequestKind, RoutingTable, RoutingView};
use fulcrum_api::trace::Span;
use fulcrum_api::wire::{map, v1};
use fulcrum_types::{GroupId, NodeId, RequestError, TraceContext};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::task::JoinHandle;
use tokio::time::Instant;
use tonic::{Status, Streaming};

/// Time limit for one attempt, so that a paused or partitioned node cannot use up the whole deadline. A retry after the
/// timeout is safe: reads change nothing, and writes carry idempotency keys.
const ATTEMPT_TIMEOUT: Duration = Duration::from_millis(900);
/// How long a request waits for a newer cluster map that a node already uses.
const MAP_WAIT: Duration = Duration::from_millis(20);
/// How long the client prefers other replicas after a node did not respond.
const SUSPECTED_FOR: Duration = Duration::from_secs(5);

/// Routes requests to shard-nodes without a router.
pub(crate) struct SmartRouting {
    config: Config,
    table: Arc<RoutingTable>,
    nodes: Mutex<HashMap<NodeId, (String, Arc<Link>)>>,
    /// When each node last failed to respond to a request that any replica can serve.
    failed_at: Mutex<HashMap<NodeId, Instant>>,
    rotation: AtomicU64,
    watching: JoinHandle<()>,
}

/// The group that serves a request, and the kind of request.
pub(crate) struct Route {
    group: GroupId,
    kind: RequestKind,
    is_leaderless: bool,
}

impl Route {
    fn suits_any_replica(&self) -> bool {
        self.is_leaderless || matches!(self.kind, RequestKind::Read(_))
    }

    fn is_repeatable(&self) -> bool {
        !matches!(self.kind, RequestKind::Write { idempotent: false })
    }
}

/// Why a request was not answered by a shard-node.
pub(crate) enum DirectError {
    /// The final result of the request.
    Final(FinalError),
    /// The caller should retry through a router. A router may succeed, for example because it reaches nodes that this
    /// client cannot reach.
    AskRouter(Retries),
}

impl Drop for SmartRouting {
    fn drop(&mut self) {
        self.watching.abort();
    }
}

impl SmartRouting {
    pub(crate) async fn start(config: &Config, routers: Arc<Routers>, until: Instant) -> Result<Self, Error> {
        let backoff = Backoff::new();
        let mut failed = 0;
        let (first, maps) = loop {
            match watch(&routers).await {
                Ok(begun) => break begun,
                Err(status) => give_up(&status, &routers, until)?,
            }
            failed += 1;
            tokio::time::sleep(backoff.pause(failed)).await;
        };
        let table = Arc::new(RoutingTable::new(first.map.clone()));
        table.merge(first);
        table.set_zone(config.zone.clone());
        let watching = tokio::spawn(keep_watching(routers, table.clone(), maps, backoff));
        Ok(Self {
            config: config.clone(),
            table,
            nodes: Mutex::default(),
            failed_at: Mutex::default(),
            rotation: AtomicU64::new(0),
            watching,
        })
    }

    /// Returns the route of a request. Returns `None` if the request is not for one key, if the keyspace is unknown, or
    /// if the session has seen a newer map than this client.
    pub(crate) fn route<Q: Unary>(&self, request: &Q) -> Option<Route> {
        let wanted = request.one_key()?;
        let view = self.table.view();
        let seen = wanted.session.map_or(0, |session| session.map_version);
        if seen > view.map.version().0 {
            return None;
        }
        let keyspace = view.map.keyspace_by_name(wanted.keyspace)?;
        let group = keyspace.group_of(wanted.key);
        let kind = if Q::WRITE {
            let idempotent = request.writes().is_none_or(|writes| writes.are_repeatable_with(&keyspace.options));
            RequestKind::Write { idempotent }
        } else {
            let level = wanted.level.unwrap_or(keyspace.options.default_level);
            let seen = wanted.session.and_then(|session| session.groups.get(&group.0));
            RequestKind::of_read(level, seen.copied().map(Into::into))
        };
        Some(Route { group, kind, is_leaderless: keyspace.is_leaderless() })
    }

    /// The options of a keyspace, according to the client's cluster map.
    pub(crate) fn options_of(&self, keyspace: &str) -> Option<fulcrum_cluster::KeyspaceOptions> {
        Some(self.table.view().map.keyspace_by_name(keyspace)?.options.clone())
    }

    fn attempts(&self, route: &Route) -> Attempts {
        let mut attempts = Attempts::new(route.group, route.kind, self.rotation.fetch_add(1, Ordering::Relaxed));
        if route.suits_any_replica() {
            let mut failed_at = self.failed_at.lock();
            failed_at.retain(|_, at| at.elapsed() < SUSPECTED_FOR);
            attempts.avoid(failed_at.keys().copied().collect());
            attempts.avoid_stale(&self.table);
        }
        attempts
    }

    fn suspect(&self, route: &Route, node: NodeId, failure: &AttemptError) {
        if let AttemptError::Rejected(error) = failure {
            self.table.learn_staleness(route.group, node, error);
        } else if route.suits_any_replica() {
            let mut failed_at = self.failed_at.lock();
            failed_at.insert(node, Instant::now());
        }
    }

    /// Returns the node to which the request should be sent first.
    pub(crate) fn first_choice<Q: Unary>(&self, request: &Q) -> Option<NodeId> {
        let route = self.route(request)?;
        let mut attempts = self.attempts(&route);
        match attempts.next(&self.table.view()) {
            Next::Send(node) => Some(node),
            Next::Pause(_) | Next::Fail(_) => None,
        }
    }

    pub(crate) async fn call<Q: Unary>(
        &self,
        mut route: Route,
        request: &Q,
        until: Instant,
        span: &mut Span,
    ) -> Result<Q::Answer, DirectError> {
        let started = Instant::now();
        let mut attempts = self.attempts(&route);
        let mut retries = Retries::new(request.is_write());
        let mut is_map_stale = false;
        let mut next = attempts.next(&self.table.view());
        loop {
            if retries.failed() > 0
                && !matches!(next, Next::Fail(_))
                && let Some(newer) = self.route(request).filter(|newer| newer.group != route.group)
            {
                if retries.is_in_doubt() && !newer.is_repeatable() {
                    // The keyspace was created again, and would not recognise the earlier attempt.
                    return Err(DirectError::Final(retries.out_of_time()));
                }
                span.event(|| format!("the slot moved to {}", newer.group).into());
                route = newer;
                attempts = self.attempts(&route).of_doubt(attempts.is_in_doubt());
                next = attempts.next(&self.table.view());
            }
            let now = Instant::now();
            next = match next {
                Next::Send(_) if now >= until => return Err(ended(attempts.out_of_time())),
                Next::Send(node) => {
                    let limit = attempts.timeout(ATTEMPT_TIMEOUT);
                    let timeout = if route.is_repeatable() { (until - now).min(limit) } else { until - now };
                    match self.attempt(node, request, timeout, span.context()).await {
                        Ok(answer) => return Ok(answer),
                        Err(failure) => {
                            span.event(|| format!("{node} failed: {failure:?}").into());
                            is_map_stale = self.names_newer_map(&failure);
                            self.suspect(&route, node, &failure);
                            let _ = retries.after(failure.clone());
                            attempts.after(&self.table.view(), node, failure, started.elapsed())
                        }
                    }
                }
                // The last attempt could not be sent, so retry through a router. A router may reach nodes that this
                // client cannot.
                Next::Pause(_) | Next::Fail(RequestError::NoMajority { .. } | RequestError::NoQuorum { .. })
                    if retries.not_reached() =>
                {
                    return Err(DirectError::AskRouter(retries));
                }
                // Retry through a router. The keyspace's replication mode may just have changed, and the router reads
                // at the new mode's default level.
                Next::Fail(RequestError::IllegalLevel { .. }) => return Err(DirectError::AskRouter(retries)),
                // The stream of maps is late or broken. Retry through a router, which has the node's newer map.
                Next::Pause(_) if is_map_stale && now - started > MAP_WAIT => {
                    return Err(DirectError::AskRouter(retries));
                }
                Next::Pause(pause) if now + pause >= until => return Err(ended(attempts.out_of_time())),
                Next::Pause(pause) => {
                    let mut changes = self.table.changes();
                    let _ = tokio::time::timeout(pause, changes.changed()).await;
                    attempts.next(&self.table.view())
                }
                Next::Fail(error) => return Err(ended(error)),
            };
        }
    }

    fn names_newer_map(&self, failure: &AttemptError) -> bool {
        match failure {
            AttemptError::Rejected(RequestError::WrongGroup { map_version }) => !self.table.is_current(*map_version),
            _ => false,
        }
    }

    async fn attempt<Q: Unary>(
        &self,
        node: NodeId,
        request: &Q,
        timeout: Duration,
        trace: Option<TraceContext>,
    ) -> Result<Q::Answer, AttemptError> {
        let link = self.link(node)?;
        request.clone().ask(&link, timeout, trace).await
    }

    pub(crate) fn link(&self, node: NodeId) -> Result<Arc<Link>, AttemptError> {
        let view = self.table.view();
        let Some(address) = view.map.address(node) else {
            return Err(AttemptError::NotSent(format!("{node} is not in the cluster map")));
        };
        let mut nodes = self.nodes.lock();
        if let Some((known, link)) = nodes.get(&node)
            && known == address
        {
            return Ok(link.clone());
        }
        let transport = self.config.transport(address);
        let link = Link::shared(transport.map_err(|error| AttemptError::NotSent(error.to_string()))?);
        nodes.insert(node, (address.to_owned(), link.clone()));
        Ok(link)
    }
}

fn ended(error: RequestError) -> DirectError {
    DirectError::Final(match error {
        RequestError::Unknown { reason } => FinalError::Unknown(reason),
        error => FinalError::Rejected(error),
    })
}

fn give_up(status: &Status, routers: &Routers, until: Instant) -> Result<(), Error> {
    if let AttemptError::Rejected(error @ RequestError::Unauthenticated) = rpc::not_opened(status) {
        return Err(Error::Request(error));
    }
    if Instant::now() >= until {
        let reason = format!("{}: {}", routers.addresses(), status.message());
        return Err(Error::Unreachable { reason });
    }
    Ok(())
}

type MapStream = (RoutingView, Streaming<v1::ClusterMap>);

/// Starts to stream maps from the current router. Returns the current map and the stream.
async fn watch(routers: &Routers) -> Result<MapStream, Status> {
    let chosen = routers.choose();
    let begun = async {
        let mut maps = rpc::admin(chosen.link.transport.clone()).watch_map(v1::WatchMapRequest {}).await?.into_inner();
        let first = next_map(&mut maps).await?;
        Ok((first, maps))
    };
    begun.await.inspect_err(|_: &Status| routers.failed(&chosen))
}

async fn next_map(maps: &mut Streaming<v1::ClusterMap>) -> Result<RoutingView, Status> {
    let wire = maps.message().await?;
    let wire = wire.ok_or_else(|| Status::unavailable("the router closed the cluster map stream"))?;
    map::view_from_wire(wire).map_err(|malformed| Status::internal(malformed.to_string()))
}

async fn keep_watching(
    routers: Arc<Routers>,
    table: Arc<RoutingTable>,
    mut maps: Streaming<v1::ClusterMap>,
    backoff: Backoff,
) {
    let mut failed = 0;
    loop {
        match next_map(&mut maps).await {
            Ok(view) => {
                failed = 0;
                table.merge(view);
                continue;
            }
            Err(status) => tracing::debug!(%status, "cluster map stream broke; opening a new one"),
        }
        maps = loop {
            failed += 1;
            tokio::time::sleep(backoff.pause(failed)).await;
            if let Ok((view, maps)) = watch(&routers).await {
                table.merge(view);
                break maps;
            }
        };
    }
}
