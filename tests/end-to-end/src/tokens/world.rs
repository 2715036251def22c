//! A cluster that requires tokens, and clients with a given `authorization` header.

use fulcrum_api::secret::{INTERNAL, ROOT, Secret};
use fulcrum_api::wire::v1;
use fulcrum_api::wire::v1::admin_client::AdminClient;
use fulcrum_api::wire::v1::backup_client::BackupClient;
use fulcrum_api::wire::v1::kv_client::KvClient;
use fulcrum_api::wire::v1::transactions_client::TransactionsClient;
use fulcrum_client::{Client, Config, Grant, KeyspaceSpec, Token};
use fulcrum_lab::local_cluster::{LocalCluster, LocalClusterOptions, MetricsPorts};
use fulcrum_server::audit::AuditConfig;
use fulcrum_server::auth::AuthConfig;
use fulcrum_types::{NodeId, TransactionId};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tempfile::TempDir;
use tonic::service::Interceptor;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::Channel;
use tonic::{Request, Status};

/// The timeout is long because the test machine may be busy.
pub const TIMEOUT: Duration = Duration::from_secs(20);

/// Adds an `authorization` header to every request, or none.
#[derive(Clone)]
pub struct TokenHeader(pub Option<String>);

impl Interceptor for TokenHeader {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        if let Some(shown) = &self.0 {
            request.metadata_mut().insert("authorization", shown.parse().unwrap());
        }
        request.set_timeout(TIMEOUT);
        Ok(request)
    }
}

pub type WithToken = InterceptedService<Channel, TokenHeader>;

/// Returns a channel to `address` that sends `shown` as the `authorization` header.
pub fn channel(address: SocketAddr, shown: Option<&str>) -> WithToken {
    InterceptedService::new(crate::in_process::support::channel(address), TokenHeader(shown.map(str::to_owned)))
}

/// The gRPC clients for all client services, authenticated with one token.
#[derive(Clone)]
pub struct TokenClients {
    pub kv: KvClient<WithToken>,
    pub transactions: TransactionsClient<WithToken>,
    pub admin: AdminClient<WithToken>,
    pub backup: BackupClient<WithToken>,
}

pub struct World {
    pub folder: TempDir,
    pub cluster: LocalCluster,
    pub root: String,
}

fn secret(folder: &Path, id: &str) -> (PathBuf, String) {
    let text = Secret::random().unwrap().to_text(id);
    let path = folder.join(id);
    std::fs::write(&path, &text).unwrap();
    (path, text)
}

impl World {
    /// Starts a cluster with the keyspaces `a` and `b`.
    pub async fn new() -> Self {
        let folder = tempfile::tempdir().unwrap();
        let (root_token_file, root) = secret(folder.path(), ROOT);
        let (internal_secret_file, _) = secret(folder.path(), INTERNAL);
        let options = LocalClusterOptions {
            auth: AuthConfig {
                required: true,
                root_token_file: Some(root_token_file),
                internal_secret_file: Some(internal_secret_file),
            },
            audit: AuditConfig { file: Some(folder.path().join("audit")), ..AuditConfig::default() },
            metrics: MetricsPorts::Any,
            data_dir: Some(folder.path().join("data")),
            ..LocalClusterOptions::default()
        };
        let world = Self { cluster: LocalCluster::start(options).await.unwrap(), folder, root };
        let spec = KeyspaceSpec { groups: Some(2), ..KeyspaceSpec::default() };
        let root = world.client(&world.root).await;
        for keyspace in ["a", "b"] {
            root.admin().create_keyspace(keyspace, spec.clone()).await.unwrap();
            root.keyspace(keyspace).put("k", "v").within(TIMEOUT).await.unwrap();
        }
        world
    }

    pub fn router(&self) -> SocketAddr {
        self.cluster.router_address()
    }

    pub fn node(&self) -> SocketAddr {
        self.cluster.node_address(NodeId(1)).unwrap()
    }

    pub async fn client(&self, token: &str) -> Client {
        let config = Config::new(self.router().to_string()).token(Token::new(token).unwrap());
        Client::connect(config).await.unwrap()
    }

    /// Creates a token with these rights and returns it.
    pub async fn token(&self, name: &str, rights: &[&str]) -> String {
        self.expiring(name, rights, None).await
    }

    pub async fn expiring(&self, name: &str, rights: &[&str], expires: Option<Duration>) -> String {
        let rights: Vec<Grant> = rights.iter().map(|right| right.parse().unwrap()).collect();
        let admin = self.client(&self.root).await.admin();
        admin.create_token(name, &rights, expires).await.unwrap().text
    }

    pub fn calls(&self, at: SocketAddr, token: &str) -> TokenClients {
        let channel = channel(at, Some(&format!("Bearer {token}")));
        TokenClients {
            kv: KvClient::new(channel.clone()),
            transactions: TransactionsClient::new(channel.clone()),
            admin: AdminClient::new(channel.clone()),
            backup: BackupClient::new(channel),
        }
    }

    /// Returns the audit log.
    pub fn audit(&self) -> String {
        std::fs::read_to_string(self.folder.path().join("audit")).unwrap()
    }
}

pub fn get(keyspace: &str) -> v1::GetRequest {
    v1::GetRequest { keyspace: keyspace.into(), key: "k".into(), options: None }
}

pub fn put(keyspace: &str) -> v1::PutRequest {
    v1::PutRequest { keyspace: keyspace.into(), key: "k".into(), value: "v".into(), ..v1::PutRequest::default() }
}

/// The condition that the key exists.
pub fn condition() -> v1::Condition {
    v1::Condition { must: Some(v1::condition::Must::Exists(v1::condition::Exists {})) }
}

pub fn write(condition: Option<v1::Condition>) -> v1::Write {
    v1::Write {
        key: "k".into(),
        condition,
        mutation: Some(v1::write::Mutation::Delete(v1::write::Delete {})),
        context: Default::default(),
    }
}

/// Returns a transaction that reads in some keyspaces and writes in others.
pub fn commit(id: TransactionId, reads: &[&str], writes: &[&str]) -> v1::CommitRequest {
    let read = |keyspace: &&str| v1::commit_request::CheckedRead {
        keyspace: (*keyspace).into(),
        key: "other".into(),
        ..Default::default()
    };
    let write =
        |keyspace: &&str| v1::commit_request::KeyWrite { keyspace: (*keyspace).into(), write: Some(write(None)) };
    v1::CommitRequest {
        id: Some(id.into()),
        first_attempt: Some(id.into()),
        reads: reads.iter().map(read).collect(),
        writes: writes.iter().map(write).collect(),
        ..v1::CommitRequest::default()
    }
}

pub fn scan(keyspace: &str) -> v1::ScanRequest {
    v1::ScanRequest { keyspace: keyspace.into(), ..v1::ScanRequest::default() }
}

pub fn watch(keyspace: &str) -> v1::WatchRequest {
    v1::WatchRequest { keyspace: keyspace.into(), ..v1::WatchRequest::default() }
}

pub fn batch(keyspace: &str, condition: Option<v1::Condition>) -> v1::BatchWriteRequest {
    v1::BatchWriteRequest {
        keyspace: keyspace.into(),
        writes: vec![write(condition)],
        ..v1::BatchWriteRequest::default()
    }
}
