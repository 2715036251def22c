//! The node's port: connection limits, encryption, and all gRPC services.

use crate::service::{KvService, ServiceContext, ShardService};
use crate::transport::{MAX_PEER_MESSAGE_BYTES, PeerService};
use anyhow::anyhow;
use fulcrum_api::recipient::RecipientCheck;
use fulcrum_api::wire::internal::metadata_peer_server::MetadataPeerServer;
use fulcrum_api::wire::internal::peer_server::PeerServer;
use fulcrum_api::wire::internal::shard_server::ShardServer;
use fulcrum_api::wire::v1::kv_server::KvServer;
use fulcrum_cluster::limits::MAX_MESSAGE_BYTES;
use fulcrum_metadata::MetadataPeerService;
use fulcrum_routing::Relay;
use fulcrum_server::auth::{AuthenticationCheck, Guard};
use fulcrum_server::listener::GrpcPort;
use fulcrum_server::tls::OnlyServices;
use std::sync::Arc;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;
use tonic::server::NamedService;
use tonic::service::Routes;
use tonic::service::interceptor::InterceptedService;

const SERVICES: &[&str] =
    &[KvServer::<KvService>::NAME, ShardServer::<ShardService>::NAME, PeerServer::<PeerService>::NAME];

/// The checks of every internal service, in their order.
struct InternalChecks<'a> {
    /// Checks the caller's certificate, if connections are encrypted.
    role: OnlyServices,
    recipient: RecipientCheck,
    /// Checks the internal secret.
    guard: &'a Arc<Guard>,
}

type Checked<S> = InterceptedService<InterceptedService<AuthenticationCheck<S>, RecipientCheck>, OnlyServices>;

impl InternalChecks<'_> {
    fn around<S>(&self, service: S) -> Checked<S> {
        let service = AuthenticationCheck::for_services(self.guard, service);
        InterceptedService::new(InterceptedService::new(service, self.recipient.clone()), self.role.clone())
    }
}

/// Serves until `closing` is cancelled. Calls in flight then finish, and new ones are rejected. Returns an error if the
/// server fails.
///
/// The client API shares the port with the internal services. The internal services have their own authentication
/// check, because only routers, coordinators and peers may call them.
pub(crate) async fn serve(
    port: GrpcPort,
    guard: Arc<Guard>,
    context: ServiceContext,
    peers: PeerService,
    relay: Relay,
    closing: CancellationToken,
) -> anyhow::Result<()> {
    let kv = KvServer::new(KvService { context: context.clone() }).max_decoding_message_size(MAX_MESSAGE_BYTES);
    let metadata = context.metadata.clone();
    let shard = ShardServer::new(ShardService { context }).max_decoding_message_size(MAX_MESSAGE_BYTES);
    let shard = relay.around(shard);
    let local = peers.local.clone();
    let peers = PeerServer::new(peers).max_decoding_message_size(MAX_PEER_MESSAGE_BYTES);

    let internal = InternalChecks {
        role: OnlyServices::new(port.acceptor.is_some()),
        recipient: local.credentials.recipient_check(local.node),
        guard: &guard,
    };
    let mut services = Routes::new(AuthenticationCheck::for_clients(&guard, kv))
        .add_service(internal.around(shard))
        .add_service(internal.around(peers));

    // Processes that cannot reach the metadata store get the metadata from their peers.
    if let Some(metadata) = metadata {
        let copies = MetadataPeerServer::new(MetadataPeerService::new(metadata, closing.clone()));
        services = services.add_service(internal.around(copies.max_decoding_message_size(MAX_MESSAGE_BYTES)));
    }

    let served = port.serve(services, SERVICES, closing.cancelled()).await;
    served.map_err(|error| anyhow!("the gRPC server failed: {error}; restart the node"))
}

/// Waits until the server fails, and returns the reason. Never returns if the server stopped cleanly.
pub(crate) async fn failure(server: &mut AbortOnDropHandle<anyhow::Result<()>>) -> anyhow::Error {
    match server.await {
        Ok(Ok(())) => std::future::pending().await,
        Ok(Err(reason)) => reason,
        Err(error) => anyhow!("the gRPC server failed: {error}; restart the node"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use fulcrum_api::task;
    use std::time::Duration;

    async fn panics() -> anyhow::Result<()> {
        panic!("a bug")
    }

    #[tokio::test]
    async fn a_failed_server_is_reported_and_a_stopped_one_is_not() {
        let ended = |result: anyhow::Result<()>| AbortOnDropHandle::new(task::spawn(std::future::ready(result)));
        assert_eq!(failure(&mut ended(Err(anyhow!("no socket")))).await.to_string(), "no socket");
        let panicked = failure(&mut AbortOnDropHandle::new(task::spawn(panics()))).await.to_string();
        assert!(panicked.contains("panicked"), "{panicked}");
        let mut stopped = ended(Ok(()));
        let waited = tokio::time::timeout(Duration::from_millis(50), failure(&mut stopped)).await;
        assert!(waited.is_err(), "{waited:?}");
    }
}
