//! The API for routers and operators: batched requests, status, loss certificates, transfer of the primary role, and
//! forced starts.
//!
//! The event loop owns the node. A handler therefore reads state with an [`Inquiry`], and requests a change with an
//! [`Event`]. Its response means that the change is queued, not that it is complete. On the wire, a group or node id of
//! 0 means that the caller has named none.

use super::certificates::CertificateEncoder;
use super::duplex::Duplex;
use super::force::{check_no_spare, may_force};
use super::status::status_to_wire;
use super::{ServiceContext, exchange};
use crate::runtime::inbox::Notice;
use crate::runtime::inquiry::Inquiry;
use fulcrum_api::wire::batch::RequestBatch;
use fulcrum_api::wire::internal;
use fulcrum_api::wire::staleness::QUESTIONS_MAX;
use fulcrum_api::wire::status::error_to_status;
use fulcrum_node::GroupStatus;
use fulcrum_node::event::Event;
use fulcrum_types::{GroupId, NodeId, RequestError, Role};
use tokio::sync::oneshot;
use tonic::{Request, Response, Status, Streaming};

pub(crate) struct ShardService {
    pub(crate) context: ServiceContext,
}

impl ServiceContext {
    /// Asks the event loop about the node, and waits for the answer.
    pub(super) async fn inquire<T>(&self, inquiry: impl FnOnce(oneshot::Sender<T>) -> Inquiry) -> Result<T, Status> {
        let (reply, answer) = oneshot::channel();
        self.inbox.notice(Notice::Inquiry(inquiry(reply)));
        let stopped = |_| error_to_status(&RequestError::Stopped { reason: "the node has stopped".to_owned() });
        answer.await.map_err(stopped)
    }

    /// Returns this node's id and the status of its replica of a group. Fails if the node has no such replica.
    async fn replica(&self, group: GroupId) -> Result<(NodeId, GroupStatus), Status> {
        let (node, groups) = self.inquire(Inquiry::Status).await?;
        match groups.into_iter().find(|status| status.group == group) {
            Some(status) => Ok((node.node, status)),
            None => Err(error_to_status(&RequestError::WrongGroup { map_version: node.map_version })),
        }
    }
}

/// Checks that a replica can transfer its primary role to `to`, or to any in-sync replica if `to` is `None`.
fn check_hand_over(status: &GroupStatus, to: Option<NodeId>) -> Result<(), RequestError> {
    let GroupStatus { group, core: replica, .. } = status;

    // Only a serving primary can transfer its role.
    if replica.role != Role::Primary {
        return Err(RequestError::NotPrimary { hint: replica.primary });
    }
    if !replica.ready {
        return Err(RequestError::NotReady);
    }

    // The successor must be another in-sync replica.
    if replica.configuration.in_sync.len() < 2 || to == replica.primary {
        let reason = format!(
            "{group} keeps its primary: no other replica is in sync, or the requested node is already the primary"
        );
        return Err(RequestError::Invalid { reason });
    }
    if let Some(to) = to
        && !replica.configuration.is_in_sync(to)
    {
        let reason =
            format!("{group} keeps its primary: {to} is not in sync; choose an in-sync replica (see `fulcrum status`)");
        return Err(RequestError::Invalid { reason });
    }
    Ok(())
}

#[tonic::async_trait]
impl internal::shard_server::Shard for ShardService {
    type ExchangeStream = Duplex<internal::Request, internal::Response>;

    async fn exchange(
        &self,
        request: Request<Streaming<RequestBatch>>,
    ) -> Result<Response<Self::ExchangeStream>, Status> {
        Ok(Response::new(exchange::open(self.context.clone(), request.into_inner())))
    }

    async fn node_status(
        &self,
        _: Request<internal::NodeStatusRequest>,
    ) -> Result<Response<internal::NodeStatusResponse>, Status> {
        let map = self.context.map.borrow().clone();
        let status = self.context.inquire(Inquiry::Status);
        let ((node, groups), health) = tokio::try_join!(status, self.context.inquire(Inquiry::Health))?;

        Ok(Response::new(status_to_wire(&self.context, &node, &groups, &health, &map)))
    }

    async fn probe(&self, _: Request<internal::ProbeRequest>) -> Result<Response<internal::ProbeResponse>, Status> {
        let state = self.context.inquire(Inquiry::Probe).await?;
        let (oldest_ms, newest_ms) = state.group_times.unwrap_or_default();
        let now = self.context.clock.now().mono;
        let (keyspace, light_load) = self.context.inbox.light_keyspace(now).unwrap_or_default();
        Ok(Response::new(internal::ProbeResponse {
            oldest_ms,
            newest_ms,
            clock_ns: now.0,
            light_keyspace: keyspace.0,
            light_load,
            is_disk_full: state.is_disk_full,
            writable_groups: state.writable_groups.iter().map(|group| group.0).collect(),
        }))
    }

    async fn staleness(
        &self,
        request: Request<internal::StalenessRequest>,
    ) -> Result<Response<internal::StalenessResponse>, Status> {
        let request = request.into_inner();
        if request.writes.len() + request.moments.len() + request.reads.len() > QUESTIONS_MAX {
            let reason = format!("the call has more than {QUESTIONS_MAX} questions; split it");
            return Err(error_to_status(&RequestError::Invalid { reason }));
        }
        Ok(Response::new(self.context.inquire(|to| Inquiry::Staleness(Box::new(request), to)).await?))
    }

    async fn certificates(
        &self,
        request: Request<internal::CertificatesRequest>,
    ) -> Result<Response<internal::CertificatesResponse>, Status> {
        let request = request.into_inner();
        let group = if request.group == 0 { None } else { Some(GroupId(request.group)) };

        let stored = self.context.inquire(|to| Inquiry::Certificates(group, to)).await?;
        let stored = stored.map_err(|error| error_to_status(&RequestError::Stopped { reason: error.to_string() }))?;
        let (node, replicas) = self.context.inquire(Inquiry::Status).await?;
        let bases = self.context.inquire(Inquiry::VersionBases).await?;

        let encoder = CertificateEncoder { node: node.node, replicas, bases, with_entries: request.with_entries };
        Ok(Response::new(encoder.into_response(stored, group)))
    }

    async fn certificates_version(
        &self,
        _: Request<internal::CertificatesVersionRequest>,
    ) -> Result<Response<internal::CertificatesVersionResponse>, Status> {
        let (boot, certificate_writes) = self.context.inquire(Inquiry::CertificatesVersion).await?;
        Ok(Response::new(internal::CertificatesVersionResponse { boot: boot.0, certificate_writes }))
    }

    async fn report_usage(
        &self,
        request: Request<internal::ReportUsageRequest>,
    ) -> Result<Response<internal::ReportUsageResponse>, Status> {
        self.context.measurements.store(request.into_inner())?;
        Ok(Response::new(internal::ReportUsageResponse {}))
    }

    async fn report_router(
        &self,
        request: Request<internal::RouterReport>,
    ) -> Result<Response<internal::ReportRouterResponse>, Status> {
        self.context.routers.store(request.into_inner(), self.context.clock.now().wall_ms)?;
        Ok(Response::new(internal::ReportRouterResponse {}))
    }

    async fn measure(
        &self,
        request: Request<internal::MeasureRequest>,
    ) -> Result<Response<internal::MeasureResponse>, Status> {
        Ok(Response::new(self.context.measurements.measure(request.into_inner()).await))
    }

    async fn hand_over(
        &self,
        request: Request<internal::HandOverRequest>,
    ) -> Result<Response<internal::HandOverResponse>, Status> {
        let internal::HandOverRequest { group, to } = request.into_inner();
        let group = GroupId(group);
        let to = if to == 0 { None } else { Some(NodeId(to)) };

        let (_, replica) = self.context.replica(group).await?;
        check_hand_over(&replica, to).map_err(|error| error_to_status(&error))?;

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

        // The router makes a confirmed spare a replica, which a later request starts.
        let (status, _) = self.context.inquire(Inquiry::Status).await?;
        if status.spares.contains(&group) {
            return Ok(Response::new(internal::ForceStartResponse {}));
        }

        let (node, replica) = self.context.replica(group).await?;
        may_force(group, replica.mode, node, &replica.core, &dead)
            .and_then(|()| check_no_spare(group, replica.size.keys, status.spares_elsewhere.get(&group)))
            .map_err(|error| error_to_status(&RequestError::Invalid { reason: error.to_string() }))?;

        // The check holds only for this version of the configuration.
        let checked = replica.core.version;
        self.context.inbox.event(Event::ForcePromotion { group, checked });
        Ok(Response::new(internal::ForceStartResponse {}))
    }
}
