//! What the console needs from a router.

use async_trait::async_trait;
use bytes::Bytes;
use fulcrum_advice::Advice;
use fulcrum_api::error::Unreachable;
use fulcrum_api::wire::{NodeAnswers, internal, v1};
use fulcrum_cluster::ClusterMap;
use fulcrum_metadata::PlacementView;
use fulcrum_routing::RoutingView;
use fulcrum_server::auth::{Caller, Guard};
use fulcrum_server::tls::Acceptor;
use fulcrum_types::{NodeId, RequestError};
use std::sync::Arc;

/// Read-only access to a router, from any thread. No method changes anything in the cluster.
///
/// A method with a [`Caller`] checks rights as the gRPC API does. All other methods return the data of all keyspaces.
#[async_trait]
pub trait Inspector: Send + Sync + 'static {
    /// The guard that authenticates the router's clients.
    fn guard(&self) -> &Guard;

    /// The TLS acceptor for the console's port, if the router uses TLS.
    fn acceptor(&self) -> Option<Acceptor>;

    /// The router's time of day, in milliseconds since the Unix epoch.
    fn wall_ms(&self) -> u64;

    /// The router's current cluster map and known primaries.
    fn view(&self) -> Arc<RoutingView>;

    /// Asks one node for its status.
    ///
    /// # Errors
    /// Why the node did not answer.
    async fn node_status(&self, node: NodeId) -> Result<internal::NodeStatusResponse, Unreachable>;

    /// Merges the answers of the nodes as `Admin.Status` does. The result lacks the data of [`Self::placement`].
    fn merge(&self, view: &RoutingView, answers: &NodeAnswers) -> v1::StatusResponse;

    /// Reads the state of placement from the metadata store. Returns `None` if the store does not answer within 2 s.
    async fn placement(&self) -> Option<PlacementView>;

    /// Adds the state of placement to a merged status.
    fn add_placement(&self, status: &mut v1::StatusResponse, view: PlacementView, answers: &NodeAnswers);

    /// The loss certificates of the keyspaces in `map`, as the router has last read them. They lack the lost entries.
    fn certificates(&self, map: &ClusterMap) -> Vec<v1::failover_report_response::Certificate>;

    /// Calls `Admin.FailoverReport`.
    ///
    /// # Errors
    /// The error of that call.
    async fn failover_report(
        &self,
        caller: Caller,
        request: v1::FailoverReportRequest,
    ) -> Result<v1::FailoverReportResponse, RequestError>;

    /// Returns the advice of `Admin.Advise`.
    ///
    /// # Errors
    /// The error of that call.
    async fn advice(&self, caller: Caller, request: v1::AdviseRequest) -> Result<Advice, RequestError>;

    /// Calls `Transactions.ListInDoubt` for all keyspaces.
    ///
    /// # Errors
    /// The error of that call.
    async fn in_doubt(&self) -> Result<v1::ListInDoubtResponse, RequestError>;

    /// Calls `Kv.Get`.
    ///
    /// # Errors
    /// The error of that call.
    async fn get(&self, caller: Caller, request: v1::GetRequest) -> Result<v1::GetResponse, RequestError>;

    /// Returns the first page of `Kv.Scan` that has rows. If `after` is set, the page begins after that key.
    ///
    /// # Errors
    /// The error of that call.
    async fn scan(
        &self,
        caller: Caller,
        request: v1::ScanRequest,
        after: Option<Bytes>,
    ) -> Result<v1::ScanPage, RequestError>;
}
