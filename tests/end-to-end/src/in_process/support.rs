//! Test support: a cluster, and a minimal transaction client. The tests bypass the client library to test the services
//! themselves.

use bytes::Bytes;
use fulcrum_api::wire::status::error_from_status;
use fulcrum_api::wire::v1;
use fulcrum_api::wire::v1::transactions_client::TransactionsClient;
use fulcrum_client::{Client, Config, KeyspaceSpec};
use fulcrum_cluster::limits::MAX_MESSAGE_BYTES;
use fulcrum_lab::local_cluster::{LocalCluster, LocalClusterOptions, MetricsPorts};
use fulcrum_os::{Clock, SystemClock};
use fulcrum_server::tls::Dialer;
use fulcrum_test_support::eventually;
use fulcrum_types::{
    ClientId, CommitOutcome, CommitRequest, Committed, Condition, GroupId, InDoubt, InKeyspace, KeyCondition, KeyWrite,
    ListInDoubt, Mutation, NamedKey, Observed, OutcomeRequest, OutcomeResponse, Priority, ReadCheck, RequestError,
    ResolveRequest, Sequence, TransactionId, TransactionRead, TransactionValues,
};
use std::cell::Cell;
use std::collections::BTreeSet;
use std::fmt::Debug;
use std::net::SocketAddr;
use std::time::Duration;
use tonic::transport::Channel;
use tonic::{Request, Response, Status};

pub use fulcrum_sim_hosts::http::scrape;

/// The deadline of calls. It outlasts several failovers.
pub const TIMEOUT: Duration = Duration::from_secs(20);
/// Enough groups for the keys of the tests to be in several of them.
pub const GROUPS: u32 = 4;

thread_local!(static LAST: Cell<u64> = const { Cell::new(0) });

/// Returns the id of a transaction that begins now.
pub fn attempt() -> TransactionId {
    TransactionId {
        begun_at_ms: SystemClock.now().wall_ms,
        client: ClientId(1),
        sequence: Sequence(LAST.replace(LAST.get() + 1) + 1),
    }
}

pub fn key(keyspace: &str, key: &str) -> NamedKey {
    InKeyspace { keyspace: keyspace.into(), what: Bytes::copy_from_slice(key.as_bytes()) }
}

pub fn put(keyspace: &str, key: &str, value: &str) -> InKeyspace<KeyWrite> {
    let mutation = Mutation::Put { value: Bytes::copy_from_slice(value.as_bytes()), ttl: None };
    InKeyspace { keyspace: keyspace.into(), what: KeyWrite { key: Bytes::copy_from_slice(key.as_bytes()), mutation } }
}

pub fn condition(keyspace: &str, key: &str, condition: Condition) -> InKeyspace<KeyCondition> {
    InKeyspace {
        keyspace: keyspace.into(),
        what: KeyCondition { key: Bytes::copy_from_slice(key.as_bytes()), condition },
    }
}

pub fn check(key: &NamedKey, seen: &Observed) -> InKeyspace<ReadCheck> {
    InKeyspace {
        keyspace: key.keyspace.clone(),
        what: ReadCheck { key: key.what.clone(), version: seen.version, exists: seen.value.is_some() },
    }
}

/// Returns a transaction that only writes.
pub fn writes(writes: Vec<InKeyspace<KeyWrite>>) -> CommitRequest {
    let id = attempt();
    CommitRequest { id, priority: Priority(id), writes, ..CommitRequest::default() }
}

/// Gives a commit the priority of an earlier attempt, so that its home group votes last.
pub fn as_retry(request: CommitRequest) -> CommitRequest {
    let first_attempt = TransactionId { begun_at_ms: request.id.begun_at_ms - 1, ..request.id };
    CommitRequest { priority: Priority(first_attempt), ..request }
}

pub fn text(seen: &Observed) -> Option<String> {
    let value = seen.value.as_ref()?;
    Some(String::from_utf8(value.value.to_vec()).unwrap())
}

pub fn rounds(committed: &Committed) -> u32 {
    match &committed.outcome {
        CommitOutcome::Committed { rounds, .. } => *rounds,
        other => panic!("{other:?}"),
    }
}

pub async fn start(nodes: u64) -> LocalCluster {
    LocalCluster::start(LocalClusterOptions { nodes, metrics: MetricsPorts::Any, ..LocalClusterOptions::default() })
        .await
        .unwrap()
}

pub fn config(cluster: &LocalCluster) -> Config {
    Config::new(cluster.router_address().to_string()).deadline(TIMEOUT)
}

pub async fn connect(cluster: &LocalCluster) -> Client {
    Client::connect(config(cluster)).await.unwrap()
}

/// Returns a channel for plain gRPC calls.
pub fn channel(address: SocketAddr) -> Channel {
    Dialer::default().lazy(&Channel::from_shared(format!("http://{address}")).unwrap())
}

/// Returns a channel with the window of the Rust package, so that unread streams do not stop the others.
pub fn wide_channel(address: SocketAddr) -> Channel {
    let endpoint = Channel::from_shared(format!("http://{address}")).unwrap();
    Dialer::default().lazy(&endpoint.initial_connection_window_size(1 << 30))
}

/// Creates a keyspace.
pub async fn create(client: &Client, name: &str, mode: impl ToString, groups: u32) {
    let spec = KeyspaceSpec { mode: Some(mode.to_string()), groups: Some(groups), ..KeyspaceSpec::default() };
    client.admin().create_keyspace(name, spec).await.unwrap();
}

/// A minimal client of the transactions API.
#[derive(Clone)]
pub struct Transactions {
    pub rpc: TransactionsClient<Channel>,
}

pub fn timed<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.set_timeout(TIMEOUT);
    request
}

/// Converts the result of a call.
fn answer<W, T: TryFrom<W, Error: Debug>>(result: Result<Response<W>, Status>) -> Result<T, RequestError> {
    let response = result.map_err(|status| error_from_status(&status))?;
    Ok(response.into_inner().try_into().unwrap())
}

impl Transactions {
    pub fn at(address: SocketAddr) -> Self {
        let rpc = TransactionsClient::new(channel(address))
            .max_decoding_message_size(MAX_MESSAGE_BYTES)
            .max_encoding_message_size(MAX_MESSAGE_BYTES);
        Self { rpc }
    }

    pub async fn read(&self, read: TransactionRead) -> Result<TransactionValues, RequestError> {
        answer(self.rpc.clone().read(timed(read.into())).await)
    }

    /// Reads a consistent snapshot of the keys.
    pub async fn consistent(&self, keys: &[NamedKey]) -> Vec<Observed> {
        let read =
            TransactionRead { id: attempt(), keys: keys.to_vec(), consistent: true, ..TransactionRead::default() };
        self.read(read).await.unwrap().observed
    }

    /// Reads values for a transaction. They need not form a consistent snapshot.
    pub async fn observe(&self, id: TransactionId, keys: &[NamedKey]) -> Vec<Observed> {
        let read = TransactionRead { id, keys: keys.to_vec(), ..TransactionRead::default() };
        self.read(read).await.unwrap().observed
    }

    pub async fn commit(&self, request: CommitRequest) -> Result<Committed, RequestError> {
        answer(self.rpc.clone().commit(timed(request.into())).await)
    }

    /// Aborts a transaction unless it is already decided. Like the client library, this method takes `first_written`
    /// from the commit request.
    pub async fn settle(&self, commit: &CommitRequest) -> Result<OutcomeResponse, RequestError> {
        let first = commit
            .writes
            .first()
            .map(|write| InKeyspace { keyspace: write.keyspace.clone(), what: write.what.key.clone() });
        let request = OutcomeRequest { id: commit.id, first_written: first, settle: true };
        self.look_up(v1::TransactionOutcomeRequest { first_written_verified: true, ..request.into() }).await
    }

    pub async fn outcome(&self, request: OutcomeRequest) -> Result<OutcomeResponse, RequestError> {
        self.look_up(request.into()).await
    }

    async fn look_up(&self, wire: v1::TransactionOutcomeRequest) -> Result<OutcomeResponse, RequestError> {
        answer(self.rpc.clone().get_outcome(timed(wire)).await)
    }

    pub async fn resolve(&self, id: TransactionId, home: GroupId) -> Result<OutcomeResponse, RequestError> {
        self.end(id, home, false).await
    }

    pub async fn end(&self, id: TransactionId, home: GroupId, commit: bool) -> Result<OutcomeResponse, RequestError> {
        let request = ResolveRequest { id, home, commit };
        answer(self.rpc.clone().resolve(timed(request.into())).await)
    }

    pub async fn list(&self, list: ListInDoubt) -> Result<InDoubt, RequestError> {
        let wire: v1::ListInDoubtRequest = list.into();
        answer(self.rpc.clone().list_in_doubt(timed(wire)).await)
    }

    /// Lists all unfinished transactions, including unresolved commits.
    pub async fn pending(&self) -> InDoubt {
        let everything = ListInDoubt { unresolved: true, ..ListInDoubt::default() };
        self.list(everything).await.unwrap()
    }
}

/// A cluster of three nodes with the keyspaces `accounts`, `stock` and `cache` (`async`), and its clients.
pub struct World {
    pub cluster: LocalCluster,
    pub client: Client,
    pub transactions: Transactions,
}

impl World {
    pub async fn new() -> Self {
        let cluster = start(3).await;
        let client = connect(&cluster).await;
        let transactions = Transactions::at(cluster.router_address());
        let world = Self { cluster, client, transactions };
        for (name, mode) in [("accounts", "sync"), ("stock", "sync"), ("cache", "async")] {
            create(&world.client, name, mode, GROUPS).await;
        }
        // Wait until every group has a primary that can commit.
        let (map, mut served) = (world.map().await, BTreeSet::new());
        for name in ["accounts", "stock"] {
            for at in (0..64).map(|number| key(name, &format!("warm/{number}"))) {
                if served.insert(world.group_of(&map, &at)) {
                    world.client.keyspace(name).put(at.what, "1").await.unwrap();
                }
            }
        }
        world
    }

    /// Waits until no transaction is unfinished. Returns how long that took.
    pub async fn settled(&self) -> Duration {
        let began = SystemClock.now().mono;
        loop {
            let list = self.transactions.pending().await;
            let took = SystemClock.now().mono.since(began);
            if list.transactions.is_empty() && list.silent.is_empty() {
                return took;
            }
            assert!(took < TIMEOUT, "transactions are still pending: {list:?}");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    /// Waits until all replicas of all groups are in sync. Tests call this between node crashes. If a group's last
    /// in-sync replica crashes, the group has no primary until that replica returns.
    pub async fn in_sync(&self) {
        eventually!("all replicas are in sync", {
            let groups = self.client.admin().status(None).await.unwrap().groups;
            groups.iter().all(|group| group.in_sync.len() >= group.replicas.len())
        });
    }

    pub fn group_of(&self, map: &fulcrum_cluster::ClusterMap, at: &NamedKey) -> GroupId {
        map.keyspace_by_name(&at.keyspace).unwrap().group_of(&at.what)
    }

    pub async fn map(&self) -> std::sync::Arc<fulcrum_cluster::ClusterMap> {
        self.cluster.store().load_map().await.unwrap()
    }
}
