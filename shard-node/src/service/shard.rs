//! The API for routers and operators: batched requests, status, loss certificates, transfer of the primary role, and
//! forced starts.

use super::certificates::{certificate_to_wire, notes_to_wire};
use super::convert;
use super::duplex::{Duplex, Outbox, StreamResponse};
use super::force::may_force;
use super::{ServiceContext, bounded};
use crate::metadata::slot_moves::ScaleProgress;
use crate::runtime::inbox::Notice;
use crate::runtime::inquiry::{Inquiry, NodeHealth};
use crate::telemetry::failover_history::PastFailover;
use fulcrum_api::wire::batch::{About, RequestBatch};
use fulcrum_api::wire::internal;
use fulcrum_api::wire::kv::KeyValues;
use fulcrum_api::wire::shard::{operation_errors, request_from_wire, response_to_wire};
use fulcrum_api::wire::status::error_to_status;
use fulcrum_api::wire::trace;
use fulcrum_api::wire::types::{micros, millis};
use fulcrum_api::wire::v1;
use fulcrum_api::wire::v1::status_response::{Group, Node, Replica};
use fulcrum_cluster::limits::LARGE_BYTES;
use fulcrum_node::event::Event;
use fulcrum_node::{GroupStatus, NodeStatus};
use fulcrum_server::listener::StreamMessages;
use fulcrum_types::{
    Answer, Answered, GroupId, GroupRequest, KeyspaceId, Mono, NodeId, Release, RequestError, Role, WriteOutcome,
};
use std::sync::Arc;
use tokio::sync::oneshot;
use tonic::{Request, Response, Status, Streaming};

/// Large read results are throttled while so many bytes wait to be sent to their router. Small ones queue behind them.
const UNSENT_BYTES: usize = 8 * 1024 * 1024;

pub(crate) struct ShardService {
    pub(crate) context: ServiceContext,
}

impl ServiceContext {
    /// Submits one request of a router. Its response goes to the outbox.
    ///
    /// If the stream has too many outstanding requests, the request fails at once with `Overloaded`. The node does not
    /// pause the stream, because that would also delay the router's requests to other groups.
    fn exchange(&self, now: Mono, wire: internal::Request, outbox: &Arc<Outbox<internal::Response>>) {
        let (id, passthrough, allowance) = (wire.id, wire.passthrough, wire.allowance as usize);
        let trace = trace::from_wire(&wire.trace);
        let crowded = outbox.expect() >= self.outstanding_per_stream;
        let to = outbox.clone();
        let reply =
            move |result: Result<_, _>| to.answer(id, passthrough, result.and_then(|one| to.admit(one, allowance)));
        let asked = match request_from_wire(wire) {
            _ if crowded => Err(RequestError::Overloaded),
            Ok(request) => Ok(GroupRequest { deadline: bounded(request.deadline), ..request }),
            Err(malformed) => Err(malformed.into()),
        };
        let submitted = asked.and_then(|request| self.submit(request, trace, now, reply));
        if let Err(error) = submitted {
            outbox.deliver(&response_to_wire(id, Err(error)));
        }
    }

    pub(super) async fn inquire<T>(&self, inquiry: impl FnOnce(oneshot::Sender<T>) -> Inquiry) -> Result<T, Status> {
        let (reply, answer) = oneshot::channel();
        self.inbox.notice(Notice::Inquiry(inquiry(reply)));
        let stopped = |_| error_to_status(&RequestError::Stopped { reason: "the node has stopped".to_owned() });
        answer.await.map_err(stopped)
    }

    /// Returns this node's id and the status of its replica of a group. Fails if the node has no such replica.
    async fn replica(&self, group: GroupId) -> Result<(NodeId, GroupStatus), Status> {
        let (node, groups) = self.inquire(Inquiry::Status).await?;
        let found = groups.into_iter().find(|status| status.group == group);
        found
            .map(|status| (node.node, status))
            .ok_or_else(|| error_to_status(&RequestError::WrongGroup { map_version: node.map_version }))
    }
}

#[tonic::async_trait]
impl internal::shard_server::Shard for ShardService {
    type ExchangeStream = Duplex<internal::Request, internal::Response>;

    async fn exchange(
        &self,
        request: Request<Streaming<RequestBatch>>,
    ) -> Result<Response<Self::ExchangeStream>, Status> {
        let context = self.context.clone();
        Ok(Response::new(Duplex {
            input: StreamMessages::default().requests(request.into_inner()),
            outbox: Outbox::new(),
            take_in: Box::new(move |batch, outbox| {
                let now = context.clock.now().mono;
                batch.items().try_for_each(|request| {
                    context.exchange(now, request?, outbox);
                    Ok(())
                })
            }),
            ended: false,
        }))
    }

    async fn node_status(
        &self,
        _: Request<internal::NodeStatusRequest>,
    ) -> Result<Response<internal::NodeStatusResponse>, Status> {
        let status = self.context.inquire(Inquiry::Status);
        let ((node, groups), health) = tokio::try_join!(status, self.context.inquire(Inquiry::Health))?;
        let scales = self.context.scales.lock().iter().map(scale_to_wire).collect();
        let metadata_problem = self.context.metadata.as_ref().and_then(|own| own.connection_problem());
        let failovers = health.failovers.iter().map(|failover| failover_to_wire(failover, node.node, health.now));
        let stopped = node.stopped.keys().map(|group| Group {
            id: group.0,
            replicas: vec![Replica { node: node.node.0, reachable: true, ..Replica::default() }],
            ..Group::default()
        });
        Ok(Response::new(internal::NodeStatusResponse {
            node: Some(Node { metadata_problem, ..node_to_wire(&node, &groups, &health) }),
            groups: groups.iter().map(|group| group_to_wire(group, node.node)).chain(stopped).collect(),
            failovers: failovers.collect(),
            commit_waits: health.commit_waits.iter().map(|(peer, waits)| (peer.0, *waits)).collect(),
            scales,
            in_doubt_ms: groups.iter().map(|group| millis(group.transactions.oldest)).max().unwrap_or(0),
        }))
    }

    async fn group_times(
        &self,
        _: Request<internal::GroupTimesRequest>,
    ) -> Result<Response<internal::GroupTimesResponse>, Status> {
        let (oldest_ms, newest_ms) = self.context.inquire(Inquiry::GroupTimes).await?.unwrap_or_default();
        Ok(Response::new(internal::GroupTimesResponse { oldest_ms, newest_ms }))
    }

    async fn certificates(
        &self,
        request: Request<internal::CertificatesRequest>,
    ) -> Result<Response<internal::CertificatesResponse>, Status> {
        let request = request.into_inner();
        let group = (request.group != 0).then_some(GroupId(request.group));
        let kept = self.context.inquire(|to| Inquiry::Certificates(group, to)).await?;
        let kept = kept.map_err(|error| error_to_status(&RequestError::Stopped { reason: error.to_string() }))?;
        let (node, groups) = self.context.inquire(Inquiry::Status).await?;
        let keyspace = |group: GroupId| {
            let held = groups.iter().find(|status| status.group == group);
            held.map_or_else(String::new, |status| status.name.clone())
        };
        let mut bases = self.context.inquire(Inquiry::VersionBases).await?;
        let mut response = internal::CertificatesResponse::default();
        for kept in kept {
            response.notes.extend(notes_to_wire(&kept));
            let keyspace = keyspace(kept.group);
            let bases = bases.entry(kept.group).or_default();
            let parts = certificate_to_wire(node.node, &keyspace, bases, kept, request.with_entries);
            response.parts.extend(parts);
        }
        let is_wanted = |status: &&GroupStatus| request.with_entries && group.is_none_or(|only| only == status.group);
        for status in groups.iter().filter(is_wanted) {
            let rows = bases.entry(status.group).or_default().rows();
            response.version_bases.push(internal::ReplicaVersionBases {
                group: status.group.0,
                last_epoch: status.core.last.epoch.0,
                applied_index: status.core.applied.0,
                bases: rows.map(|(first, base)| (first.0, base)).collect(),
            });
        }
        Ok(Response::new(response))
    }

    async fn certificates_version(
        &self,
        _: Request<internal::CertificatesVersionRequest>,
    ) -> Result<Response<internal::CertificatesVersionResponse>, Status> {
        let (boot, certificate_writes) = self.context.inquire(Inquiry::CertificatesVersion).await?;
        Ok(Response::new(internal::CertificatesVersionResponse { boot: boot.0, certificate_writes }))
    }

    async fn hand_over(
        &self,
        request: Request<internal::HandOverRequest>,
    ) -> Result<Response<internal::HandOverResponse>, Status> {
        let internal::HandOverRequest { group, to } = request.into_inner();
        let group = GroupId(group);
        let to = (to != 0).then_some(NodeId(to));
        let (_, GroupStatus { core: replica, .. }) = self.context.replica(group).await?;
        if replica.role != Role::Primary {
            return Err(error_to_status(&RequestError::NotPrimary { hint: replica.primary }));
        }
        if !replica.ready {
            return Err(error_to_status(&RequestError::NotReady));
        }
        if replica.configuration.in_sync.len() < 2 || to == replica.primary {
            let reason = format!(
                "{group} keeps its primary: no other replica is in sync, or the requested node is already the primary"
            );
            return Err(error_to_status(&RequestError::Invalid { reason }));
        }
        if let Some(to) = to.filter(|to| !replica.configuration.is_in_sync(*to)) {
            let reason = format!(
                "{group} keeps its primary: {to} is not in sync; choose an in-sync replica (see `fulcrum status`)"
            );
            return Err(error_to_status(&RequestError::Invalid { reason }));
        }
        self.context.inbox.event(Event::HandOver { group, to });
        Ok(Response::new(internal::HandOverResponse {}))
    }

    async fn force_start(
        &self,
        request: Request<internal::ForceStartRequest>,
    ) -> Result<Response<internal::ForceStartResponse>, Status> {
        let internal::ForceStartRequest { group, dead } = request.into_inner();
        let group = GroupId(group);
        let dead = dead.into_iter().map(NodeId).collect();
        let (node, replica) = self.context.replica(group).await?;
        may_force(group, replica.mode, node, &replica.core, &dead)
            .map_err(|reason| error_to_status(&RequestError::Invalid { reason }))?;
        let checked = replica.core.version;
        self.context.inbox.event(Event::ForcePromotion { group, checked });
        Ok(Response::new(internal::ForceStartResponse {}))
    }
}

impl StreamResponse for internal::Response {
    fn id(&self) -> u64 {
        self.id
    }

    fn failure(id: u64, error: RequestError) -> Self {
        response_to_wire(id, Err(error))
    }
}

impl Outbox<internal::Response> {
    /// Drops a read result that the router or this stream has no memory for. An `allowance` of 0 is unlimited.
    fn admit(&self, answered: Answered, allowance: usize) -> Result<Answered, RequestError> {
        let bytes = answered.answer.read_bytes();
        if (1..bytes).contains(&allowance) || (bytes >= LARGE_BYTES && self.unsent_bytes() >= UNSENT_BYTES) {
            return Err(RequestError::throttled(bytes));
        }
        Ok(answered)
    }

    /// Queues the response to a request. A passthrough response is encoded in the client's format, so the router does
    /// not have to decode it.
    fn answer(&self, id: u64, passthrough: bool, result: Result<Answered, RequestError>) {
        let result = match result {
            Ok(answered) if passthrough => match self.answer_passthrough(id, answered) {
                Ok(()) => return,
                Err(error) => Err(error),
            },
            result => result,
        };
        self.deliver(&response_to_wire(id, result));
    }

    /// Adds a passthrough response. Returns an error if the response has the wrong type.
    fn answer_passthrough(&self, id: u64, answered: Answered) -> Result<(), RequestError> {
        let about = About { staleness: answered.receipt.staleness };
        match answered.answer {
            Answer::Values(values) if values.len() != 1 => {
                let values: Vec<Option<v1::Value>> = values.into_iter().map(|value| value.map(Into::into)).collect();
                let receipt = answered.receipt.into();
                self.fill(id, |batch| batch.push_passthrough_many(id, &values, receipt, &about, Default::default()));
            }
            Answer::Written(results) if results.len() != 1 => {
                let only = |mut outcomes: Vec<WriteOutcome>| outcomes.pop().map(WriteOutcome::into_result).transpose();
                let results: Vec<_> = results.into_iter().map(|result| result.and_then(only)).collect();
                let errors = operation_errors(&results);
                let outcome = |result: Result<Option<WriteOutcome>, RequestError>| result.ok()?.map(Into::into);
                let outcomes: Vec<Option<v1::WriteOutcome>> = results.into_iter().map(outcome).collect();
                let receipt = answered.receipt.into();
                self.fill(id, |batch| batch.push_passthrough_many(id, &outcomes, receipt, &about, errors));
            }
            Answer::Objects(objects) if objects.len() != 1 => {
                let responses = objects.into_iter().map(|object| KeyValues::from(object).into_response(None));
                let (responses, receipt) = (responses.collect::<Vec<_>>(), answered.receipt.into());
                self.fill(id, |batch| batch.push_passthrough_objects(id, &responses, receipt, &about));
            }
            Answer::Values(_) | Answer::Objects(_) => {
                let message = convert::get_response(answered)?;
                self.fill(id, |batch| batch.push_passthrough(id, &message, &about));
            }
            _ => {
                let message = convert::write_response(answered)?;
                self.fill(id, |batch| batch.push_passthrough(id, &message, &about));
            }
        }
        Ok(())
    }
}

fn node_to_wire(node: &NodeStatus, groups: &[GroupStatus], health: &NodeHealth) -> Node {
    Node {
        reachable: true,
        primaries: groups.iter().filter(|group| group.core.role == Role::Primary).count() as u32,
        replicas: (groups.len() + node.stopped.len()) as u32,
        map_version: node.map_version.0,
        failover_pauses: Some(node.failover_pauses.into()),
        disk: node.disk.map(|disk| v1::DiskSpace { free_bytes: disk.free, size_bytes: disk.size }),
        disk_healthy: Some(health.disk_healthy),
        invalid_aborts: health.invalid_aborts,
        release: Some(Release::current().into()),
        ..Node::default()
    }
}

fn scale_to_wire((keyspace, scale): (&KeyspaceId, &ScaleProgress)) -> internal::node_status_response::Scale {
    let driver = scale.driver.as_ref();
    internal::node_status_response::Scale {
        keyspace: keyspace.0,
        first_move: scale.first_move.0,
        keys: scale.keys,
        bytes: scale.bytes,
        pauses_us: scale.pauses.iter().copied().map(micros).collect(),
        driver: driver.map(|(id, progress)| internal::node_status_response::Driver {
            move_id: id.0,
            phase: progress.phase.name().to_owned(),
            examined: progress.examined,
            waiting: progress.waiting.clone(),
            waiting_ms: progress.waiting.as_ref().map(|_| micros(progress.waiting_for) / 1000),
        }),
    }
}

fn failover_to_wire(failover: &PastFailover, node: NodeId, now: Mono) -> v1::Failover {
    v1::Failover {
        group: failover.group.0,
        epoch: failover.epoch.0,
        old_primary: failover.from.map_or(0, |from| from.0),
        new_primary: node.0,
        age_ms: millis(now.since(failover.at)),
        detect_us: micros(failover.phases.detect),
        fence_us: micros(failover.phases.fence),
        catch_up_us: micros(failover.phases.catch_up),
        first_acknowledgement_us: failover.first_acknowledgement.map(micros),
    }
}

/// Describes a group as its replica on `node` sees it.
fn group_to_wire(status: &GroupStatus, node: NodeId) -> Group {
    let core = &status.core;
    let own = Replica {
        node: node.0,
        reachable: true,
        role: v1::Role::from(core.role).into(),
        epoch: core.epoch.0,
        last_index: core.last.index.0,
        commit_index: core.commit.0,
        applied_index: core.applied.0,
        staleness_us: core.staleness.map(micros),
        keys: status.size.keys,
        data_bytes: status.size.bytes,
        cluster_version: status.cluster_version.map(|version| version.0),
        traffic: (status.traffic != Default::default()).then(|| (&status.traffic).into()),
        ..Replica::default()
    };
    let peers = core.peers.iter().map(|peer| Replica {
        node: peer.node.0,
        lag_entries: peer.lag_entries,
        lag_ms: millis(peer.lag),
        silent_ms: millis(peer.silent_for),
        ..Replica::default()
    });
    Group {
        id: status.group.0,
        epoch: core.epoch.0,
        config_version: core.version.0,
        primary: core.primary.map(|node| node.0),
        in_sync: core.configuration.in_sync.iter().map(|member| member.node.0).collect(),
        replicas: peers.chain([own]).collect(),
        ready: core.ready,
        needs_forced_start: core.needs_forced_start,
        missing_voters: status.missing_voters.iter().map(|node| node.0).collect(),
        waits_for: core.waits_for.iter().map(|node| node.0).collect(),
        ..Group::default()
    }
}
