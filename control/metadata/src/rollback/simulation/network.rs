//! The simulated network between the processes. It calls a node's [`MetadataPeerService`] without gRPC.

use super::Situation;
use super::world::Handle;
use crate::peers::{Connection, Network};
use crate::timers::KEEP_ALIVE;
use crate::{GuardedMetadata, MetadataPeerService};
use fulcrum_api::wire::internal::metadata_peer_server::MetadataPeer;
use fulcrum_api::wire::internal::{
    DescribeRequest, DescribeResponse, MetadataCopy, OfferCopyResponse, ReadCopyRequest, RelayWatchRequest, Relayed,
};
use fulcrum_types::NodeId;
use futures::{StreamExt, stream};
use std::sync::Arc;
use tokio::time::{sleep, timeout};
use tonic::{Request, Response, Status};

impl Network for Handle {
    fn connect(&self, _: &GuardedMetadata, _: Option<NodeId>, address: &str) -> Option<Connection> {
        Some(Arc::new(Link { caller: self.clone(), node: address.parse().ok()? }))
    }
}

#[derive(Clone)]
struct Link {
    caller: Handle,
    node: usize,
}

type Service = Arc<MetadataPeerService>;

fn broken() -> Status {
    Status::unavailable("the connection is broken")
}

impl Link {
    /// Returns the service of the node's current process, if the caller reaches it.
    fn service(&self) -> Result<Service, Status> {
        let world = self.caller.world.lock();
        let [from, to] = [self.caller.machine, self.node].map(|machine| &world.machines[machine]);
        let is_connected = world.is_alive(&self.caller) && world.tick >= from.isolated_until.max(to.isolated_until);
        to.process.as_ref().filter(|_| is_connected).map(|process| process.service.clone()).ok_or_else(broken)
    }

    /// Carries one message in either direction.
    async fn send(&self) -> Result<Service, Status> {
        self.service()?;
        let latency = self.caller.world.lock().latency();
        sleep(latency).await;
        if latency > KEEP_ALIVE { Err(broken()) } else { self.service() }
    }

    /// Carries a response from `sender`. It is lost if that process has crashed.
    async fn receive(&self, sender: &Service, situation: Option<Situation>) -> Result<(), Status> {
        if !Arc::ptr_eq(sender, &self.send().await?) {
            return Err(broken());
        }
        if let Some(situation) = situation {
            self.caller.world.lock().note(situation);
        }
        Ok(())
    }

    /// Waits for the next event of a relayed watch. Checks the connection meanwhile, as the pings of gRPC do.
    async fn next_event(&self, sender: &Service, events: &mut Events) -> Result<Relayed, Status> {
        while Arc::ptr_eq(sender, &self.service()?) {
            if let Ok(event) = timeout(KEEP_ALIVE, events.next()).await {
                self.receive(sender, Some(Situation::RelayedEvent)).await?;
                return event.ok_or_else(broken)?;
            }
        }
        Err(broken())
    }
}

type Events = <MetadataPeerService as MetadataPeer>::RelayWatchStream;

#[tonic::async_trait]
impl MetadataPeer for Link {
    type RelayWatchStream = Events;

    async fn describe(&self, request: Request<DescribeRequest>) -> Result<Response<DescribeResponse>, Status> {
        let service = self.send().await?;
        let response = service.describe(request).await;
        self.receive(&service, None).await.and(response)
    }

    async fn read_copy(&self, request: Request<ReadCopyRequest>) -> Result<Response<MetadataCopy>, Status> {
        let service = self.send().await?;
        let response = service.read_copy(request).await;
        self.receive(&service, Some(Situation::PulledCopy)).await.and(response)
    }

    async fn offer_copy(&self, request: Request<MetadataCopy>) -> Result<Response<OfferCopyResponse>, Status> {
        let service = self.send().await?;
        let response = service.offer_copy(request).await;
        self.receive(&service, Some(Situation::OfferedCopy)).await.and(response)
    }

    async fn relay(&self, request: Request<Relayed>) -> Result<Response<Relayed>, Status> {
        let service = self.send().await?;
        let response = service.relay(request).await;
        self.receive(&service, Some(Situation::RelayedCall)).await.and(response)
    }

    async fn relay_watch(&self, request: Request<RelayWatchRequest>) -> Result<Response<Events>, Status> {
        let service = self.send().await?;
        let response = service.relay_watch(request).await;
        let events = self.receive(&service, None).await.and(response)?.into_inner();
        let events = stream::unfold(Some((self.clone(), service, events)), |watch| async move {
            let (link, service, mut events) = watch?;
            let event = link.next_event(&service, &mut events).await;
            let rest = event.is_ok().then_some((link, service, events));
            Some((event, rest))
        });
        Ok(Response::new(events.boxed()))
    }
}
