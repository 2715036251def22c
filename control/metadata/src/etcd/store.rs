//! Maps the calls of the [`Metadata`] trait to etcd requests.
//!
//! Each call passes its request to [`Members::ask`] as a closure, because `ask` may have to try several members of
//! etcd. `for_read` and `for_write` then convert the error. Only the error of a write can mean an unknown outcome.

use crate::etcd::config::EtcdConfig;
use crate::etcd::counter::Counter;
use crate::etcd::errors::watch_refused;
use crate::etcd::members::{Answer, Members};
use crate::etcd::watch;
use crate::secret_files::warn_if_open;
use crate::{
    Compare, KeyValue, LeaseId, Listing, MAX_TXN_COMPARISONS, Metadata, MetadataError, Op, Revision, StoreMember,
    StoreSpace, TxnOutcome, WatchStream, check_txn,
};
use async_trait::async_trait;
use etcd_client::{Client, CompareOp, Error, GetOptions, ResponseHeader, Txn, TxnOp, WatchOptions};
use fulcrum_api::config::ConfigError;
use fulcrum_cluster::limits::MAX_TXN_OPS;
use std::sync::Arc;
use std::time::Duration;

/// Maximum size of a response: 256 MiB. One response can contain the whole cluster map and every configuration.
const MAX_ANSWER_BYTES: usize = 256 * 1024 * 1024;

/// etcd's default for `--max-txn-ops`: the maximum length of one list of operations in a transaction.
const MAX_LIST: usize = 128;
/// Number of operations per nested transaction. In etcd, the lengths of a nested list and its outer list must add up to
/// at most `MAX_LIST`.
const NESTED_LIST: usize = 64;
const _: () = assert!(MAX_TXN_OPS.div_ceil(NESTED_LIST) + NESTED_LIST <= MAX_LIST);
const _: () = assert!(MAX_TXN_COMPARISONS + NESTED_LIST <= MAX_LIST);

/// Metadata store over etcd. Connects on first use.
pub struct EtcdMetadata {
    members: Arc<Members>,
}

impl EtcdMetadata {
    /// Creates a store. It does not connect, so etcd may start later.
    ///
    /// The connections belong to the runtime that makes the first call.
    ///
    /// # Errors
    /// If a setting is invalid, or a file that it names cannot be used.
    pub fn new(config: EtcdConfig) -> Result<Self, ConfigError> {
        if let Some(key) = &config.key_file {
            warn_if_open("etcd.key_file", key);
        }
        let members = Arc::new(Members::new(config)?);
        Ok(Self { members })
    }

    /// The connection settings.
    #[must_use]
    pub fn config(&self) -> &EtcdConfig {
        self.members.config()
    }

    /// Converts a key of the cluster to a key of etcd, by adding the configured prefix.
    fn prefixed(&self, key: &str) -> Vec<u8> {
        [self.config().prefix.as_bytes(), key.as_bytes()].concat()
    }

    fn comparison_as_etcd(&self, comparison: &Compare) -> etcd_client::Compare {
        let key = self.prefixed(&comparison.key);
        let revision = revision_as_etcd(comparison.mod_revision);
        if comparison.accepts_newer {
            return etcd_client::Compare::mod_revision(key, CompareOp::Greater, revision - 1);
        }
        etcd_client::Compare::mod_revision(key, CompareOp::Equal, revision)
    }

    fn key_value(&self, found: &etcd_client::KeyValue) -> Option<KeyValue> {
        watch::key_value(&self.config().prefix, found)
    }
}

fn revision(header: Option<&ResponseHeader>) -> Option<Revision> {
    header.and_then(|header| u64::try_from(header.revision()).ok()).map(Revision)
}

/// Converts a revision to etcd's `i64`. A revision above `i64::MAX` becomes `i64::MAX`. etcd never reaches that
/// revision, so a comparison with it fails, as it should.
fn revision_as_etcd(revision: Revision) -> i64 {
    i64::try_from(revision.0).unwrap_or(i64::MAX)
}

/// Splits operations that exceed the limit of one list into nested transactions. etcd applies them in order and at one
/// revision.
///
/// Only keyspaces with nearly the maximum number of groups produce such large transactions. etcd 3.4 to 3.6 limit the
/// length of the lists, not the total number of operations. A later release might limit the total.
fn nested(ops: Vec<TxnOp>) -> Vec<TxnOp> {
    if ops.len() <= MAX_LIST {
        return ops;
    }
    let lists = ops.chunks(NESTED_LIST);
    lists.map(|list| TxnOp::txn(Txn::new().and_then(list))).collect()
}

/// Converts a lease id to etcd's `i64`. Returns `NoSuchLease` for an id outside the range that etcd assigns.
fn lease_as_etcd(lease: LeaseId) -> Result<i64, MetadataError> {
    match i64::try_from(lease.0) {
        Ok(id) if id > 0 => Ok(id),
        _ => Err(MetadataError::NoSuchLease { lease }),
    }
}

/// The leases that a transaction names, without duplicates.
fn leases_of(ops: &[Op]) -> Vec<LeaseId> {
    let mut leases: Vec<LeaseId> = ops
        .iter()
        .filter_map(|op| match op {
            Op::Put { lease, .. } => *lease,
            Op::Delete { .. } => None,
        })
        .collect();
    leases.sort_unstable();
    leases.dedup();
    leases
}

#[async_trait]
impl Metadata for EtcdMetadata {
    async fn get(&self, key: &str) -> Result<Option<KeyValue>, MetadataError> {
        let key = self.prefixed(key);
        let get = |client: Client| {
            let key = key.clone();
            async move { client.kv_client().max_decoding_message_size(MAX_ANSWER_BYTES).get(key, None).await }
        };
        let answer = self.members.ask(get).await.for_read()?;
        Ok(answer.kvs().first().and_then(|found| self.key_value(found)))
    }

    async fn list(&self, prefix: &str) -> Result<Listing, MetadataError> {
        let prefix = self.prefixed(prefix);
        let list = |client: Client| {
            let prefix = prefix.clone();
            let options = GetOptions::new().with_prefix();
            async move {
                let mut kv = client.kv_client().max_decoding_message_size(MAX_ANSWER_BYTES);
                kv.get(prefix, Some(options)).await
            }
        };

        let answer = self.members.ask(list).await.for_read()?;
        let revision = revision(answer.header())
            .ok_or_else(|| MetadataError::Unavailable("etcd's response has no revision".to_owned()))?;
        let entries = answer.kvs().iter().filter_map(|found| self.key_value(found)).collect();
        Ok(Listing { revision, entries })
    }

    async fn txn(&self, compare: Vec<Compare>, ops: Vec<Op>) -> Result<TxnOutcome, MetadataError> {
        check_txn(&compare, &ops)?;
        let leases = leases_of(&ops);

        // Convert the transaction to etcd's types.
        let compare: Vec<_> = compare.iter().map(|comparison| self.comparison_as_etcd(comparison)).collect();
        let ops: Result<Vec<TxnOp>, MetadataError> = ops.into_iter().map(|op| self.op_as_etcd(op)).collect();
        let txn = Txn::new().when(compare).and_then(nested(ops?));

        // Send it. From here on, an error can leave the outcome unknown.
        let commit = |client: Client| {
            let txn = txn.clone();
            async move { client.kv_client().txn(txn).await }
        };
        let answer = self.members.ask(commit).await.for_write(&leases)?;

        let revision = revision(answer.header())
            .ok_or_else(|| MetadataError::Unknown("etcd's response has no revision".to_owned()))?;
        Ok(if answer.succeeded() { TxnOutcome::Succeeded { revision } } else { TxnOutcome::Failed { revision } })
    }

    async fn counter(&self, name: &str) -> Result<u64, MetadataError> {
        Counter::new(&self.members, &self.prefixed(name)).read().await
    }

    async fn raise_counter(&self, name: &str, value: u64) -> Result<(), MetadataError> {
        Counter::new(&self.members, &self.prefixed(name)).raise(value).await
    }

    async fn voters(&self) -> Vec<StoreMember> {
        self.members.voters().await
    }

    async fn space(&self) -> Result<Option<StoreSpace>, MetadataError> {
        let status = |client: Client| async move { client.maintenance_client().status().await };
        let status = self.members.ask(status).await.for_read()?;
        let used_bytes = u64::try_from(status.db_size()).unwrap_or(0);

        // After this alarm, etcd rejects writes whatever its size is.
        if status.errors().iter().any(|error| error.contains("NOSPACE")) {
            return Ok(Some(StoreSpace { used_bytes, quota_bytes: used_bytes }));
        }

        let reported = u64::try_from(status.db_size_quota()).ok().filter(|quota| *quota > 0);
        Ok(Some(StoreSpace { used_bytes, quota_bytes: reported.unwrap_or(self.config().quota_bytes) }))
    }

    async fn watch(&self, prefix: &str, from: Revision) -> Result<WatchStream, MetadataError> {
        let key = self.prefixed(prefix);
        // etcd interprets revision 0 as "from now on".
        let from = from.max(Revision(1));

        // Wait for the first response, because etcd reports a refused watch only there.
        let create = |client: Client| {
            let options = WatchOptions::new().with_prefix().with_start_revision(revision_as_etcd(from));
            let key = key.clone();
            async move {
                let mut watching = client.watch_client().max_decoding_message_size(MAX_ANSWER_BYTES);
                let mut changes = watching.watch(key, Some(options)).await?;
                match changes.message().await? {
                    Some(first) if first.canceled() && first.compact_revision() == 0 => {
                        Err(watch_refused(first.cancel_reason()))
                    }
                    first => Ok((changes, first)),
                }
            }
        };

        let (created, timeouts) = self.members.ask_and_observe(create).await;
        let (changes, first) = created.for_read()?;
        if first.is_none() {
            return Err(MetadataError::Unavailable("etcd closed the watch before its first response".to_owned()));
        }

        let is_start_compacted = self.is_last_compaction_at(&key, from).await?;
        Ok(watch::stream(self.config().prefix.clone(), changes, timeouts, first, is_start_compacted.then_some(from)))
    }

    async fn grant_lease(&self, ttl: Duration) -> Result<LeaseId, MetadataError> {
        if ttl.is_zero() {
            return Err(MetadataError::Invalid("a lease must be longer than 0 s".to_owned()));
        }

        // etcd counts in seconds. The lease can be longer than requested, but never shorter.
        let seconds = ttl.as_millis().div_ceil(1000);
        let seconds = i64::try_from(seconds)
            .map_err(|_| MetadataError::Invalid(format!("a lease of {seconds} s is too long")))?;

        let grant = |client: Client| async move { client.lease_client().grant(seconds, None).await };
        let granted = self.members.ask(grant).await.for_write(&[])?;
        u64::try_from(granted.id())
            .map(LeaseId)
            .map_err(|_| MetadataError::Unknown(format!("etcd granted a lease with the invalid id {}", granted.id())))
    }

    async fn keep_alive(&self, lease: LeaseId) -> Result<(), MetadataError> {
        let id = lease_as_etcd(lease)?;
        let renew = |client: Client| async move { client.lease_client().keep_alive(id).await };
        self.members.ask(renew).await.for_write(&[lease]).map(drop)
    }

    async fn revoke_lease(&self, lease: LeaseId) -> Result<(), MetadataError> {
        let id = lease_as_etcd(lease)?;
        let revoke = |client: Client| async move { client.lease_client().revoke(id).await };
        self.members.ask(revoke).await.for_write(&[lease]).map(drop)
    }
}

impl EtcdMetadata {
    fn op_as_etcd(&self, op: Op) -> Result<TxnOp, MetadataError> {
        Ok(match op {
            Op::Put { key, value, lease } => {
                let lease = lease.map(lease_as_etcd).transpose()?;
                let options = lease.map(|id| etcd_client::PutOptions::new().with_lease(id));
                TxnOp::put(self.prefixed(&key), value, options)
            }
            Op::Delete { key } => TxnOp::delete(self.prefixed(&key), None),
        })
    }

    /// Whether `from` is exactly the revision of etcd's last compaction. The caller must treat a watch from that
    /// revision as compacted: etcd up to 3.5.17 delivers the puts of that revision but silently drops its deletes. For
    /// older revisions, etcd reports the compaction itself.
    async fn is_last_compaction_at(&self, key: &[u8], from: Revision) -> Result<bool, MetadataError> {
        let revision = revision_as_etcd(from);
        Ok(revision > 1 && self.is_compacted(key, revision - 1).await? && !self.is_compacted(key, revision).await?)
    }

    /// Whether etcd rejects a read at this revision because the revision is older than the last compaction.
    async fn is_compacted(&self, key: &[u8], revision: i64) -> Result<bool, MetadataError> {
        let read = |client: Client| {
            let options = GetOptions::new().with_prefix().with_revision(revision).with_count_only();
            let key = key.to_vec();
            async move { client.kv_client().get(key, Some(options)).await }
        };
        match self.members.ask(read).await {
            Answer::Failed(Error::GRpcStatus(status)) if status.message() == watch::COMPACTED => Ok(true),
            Answer::Failed(Error::GRpcStatus(status)) if status.message() == watch::FUTURE => Ok(false),
            answer => answer.for_read().map(|_| false),
        }
    }
}
