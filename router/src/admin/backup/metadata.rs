//! The metadata in a backup, and the metric of the last verified backup.
//!
//! A backup contains the hash of each token, never its secret. A secret has 256 random bits, so its hash gives no
//! access. Reading the hashes needs `read` in all keyspaces, and restoring them needs `admin`.

use super::BackupService;
use crate::admin::placement::settings_to_wire;
use crate::admin::{invalid, store_error};
use crate::metrics::Metrics;
use fulcrum_api::secret::{SecretHash, TokenId, id_of};
use fulcrum_api::wire::v1;
use fulcrum_metadata::{ClusterStore, TokenRecord};
use fulcrum_server::metrics::gauge;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tonic::Status;

/// Interval between two updates of the metric.
const REFRESH_EVERY: Duration = Duration::from_secs(1);

impl BackupService {
    /// Returns the cluster-wide settings and the tokens, for a backup.
    pub(super) async fn metadata(&self) -> Result<v1::BackupMetadata, Status> {
        let store = &self.store;
        let tokens = store.tokens();
        let read = tokio::try_join!(store.cluster_instance(), store.placement_settings(), tokens.load());
        let (instance, placement, table) = read.map_err(store_error)?;
        Ok(v1::BackupMetadata {
            instance: instance.unwrap_or_default(),
            placement: Some(settings_to_wire(&placement)),
            tokens: table.tokens.iter().map(|(id, record)| token_to_wire(*id, record)).collect(),
        })
    }

    /// Returns the metadata for a backup of single keyspaces, which only identifies the cluster.
    pub(super) async fn instance_only(&self) -> Result<v1::BackupMetadata, Status> {
        let instance = self.store.cluster_instance().await.map_err(store_error)?;
        Ok(v1::BackupMetadata { instance: instance.unwrap_or_default(), ..Default::default() })
    }

    /// Restores saved tokens. The response names those that are valid afterwards, and those that were skipped.
    pub(super) async fn add_tokens(&self, saved: &[v1::SavedToken]) -> Result<v1::RestoreTokensResponse, Status> {
        let decode = |saved: &v1::SavedToken| {
            token_from_wire(saved).ok_or_else(|| {
                let name = saved.name.escape_debug();
                invalid(format!("the saved token '{name}' is malformed; no token was restored; use another backup"))
            })
        };
        let saved: Vec<_> = saved.iter().map(decode).collect::<Result<_, _>>()?;

        let table = self.store.tokens().restore(&saved, self.clock.now().wall_ms).await.map_err(store_error)?;
        let mut response = v1::RestoreTokensResponse::default();
        for (id, record) in saved {
            let is_valid = table.tokens.get(&id).is_some_and(|found| found.hash == record.hash);
            if is_valid {
                response.restored.push(record.name);
            } else {
                response.skipped.push(record.name);
            }
        }
        Ok(response)
    }

    /// Records the time of a verified backup, or of a restorable moment. The latter would fill the history of etcd.
    pub(super) async fn record_backup(
        &self,
        request: &v1::RecordVerifiedRequest,
    ) -> Result<v1::RecordVerifiedResponse, Status> {
        let now_ms = self.clock.now().wall_ms;
        if request.is_restorable_moment {
            self.export_moment(request, now_ms);
        } else {
            self.store.record_verified_backup(now_ms.saturating_sub(request.age_ms)).await.map_err(store_error)?;
        }
        Ok(v1::RecordVerifiedResponse {})
    }

    /// Sets the metrics of a restorable moment. The keyspaces come from the map, so a caller cannot add series.
    fn export_moment(&self, request: &v1::RecordVerifiedRequest, now_ms: u64) {
        let timestamp = |age_ms: u64| gauge(now_ms.saturating_sub(age_ms) / 1_000);
        self.metrics.restorable_timestamp_seconds.set(timestamp(request.age_ms));

        let older = BTreeMap::from_iter(request.older.iter().map(|keyspace| (keyspace.id, keyspace.age_ms)));
        for keyspace in self.table.view().map.keyspaces().values().filter(|keyspace| !keyspace.dropping) {
            let age_ms = older.get(&keyspace.id.0).copied().unwrap_or(Some(request.age_ms));
            let labels = [keyspace.name.as_str(), keyspace.options.mode.name()];
            let series = self.metrics.keyspace_restorable_timestamp_seconds.with_label_values(&labels);
            series.set(age_ms.map_or(0, timestamp));
        }
    }
}

/// Keeps the metric of the last verified backup current, forever.
pub(crate) async fn follow_verified(store: ClusterStore, metrics: Arc<Metrics>) {
    loop {
        // After an error, the metric keeps its last value.
        if let Ok(Some(wall_ms)) = store.known_verified_backup().await {
            metrics.last_verified_backup_timestamp_seconds.set(gauge(wall_ms / 1_000));
        }
        tokio::time::sleep(REFRESH_EVERY).await;
    }
}

fn token_to_wire(id: TokenId, record: &TokenRecord) -> v1::SavedToken {
    v1::SavedToken {
        id: id.to_string(),
        name: record.name.clone(),
        hash: record.hash.to_hex(),
        rights: record.grants.iter().map(ToString::to_string).collect(),
        created_ms: record.created_ms,
        expires_ms: record.expires_ms,
    }
}

fn token_from_wire(saved: &v1::SavedToken) -> Option<(TokenId, TokenRecord)> {
    let record = TokenRecord {
        name: saved.name.clone(),
        hash: SecretHash::from_hex(&saved.hash)?,
        grants: saved.rights.iter().map(|right| right.parse().ok()).collect::<Option<_>>()?,
        created_ms: saved.created_ms,
        expires_ms: saved.expires_ms,
    };
    Some((id_of(&saved.id)?, record))
}
