//! Metadata about backups.
//!
//! `/fulcrum/<cluster>/backups/verified` holds the start of the last verified backup, as a decimal number of
//! milliseconds since the Unix epoch.

use super::Op;
use super::cluster_store::ClusterStore;
use super::store_error::StoreError;

impl ClusterStore {
    fn verified_backup_key(&self) -> String {
        format!("{}backups/verified", self.prefix)
    }

    /// Stores the start of the last verified backup. The last call wins, so a wrong clock has no lasting effect.
    ///
    /// # Errors
    /// The store cannot be changed.
    pub async fn record_verified_backup(&self, wall_ms: u64) -> Result<(), StoreError> {
        self.metadata.txn(Vec::new(), vec![Op::put(self.verified_backup_key(), wall_ms.to_string())]).await?;
        Ok(())
    }

    /// Returns the start of the last verified backup, from this process's copy of the metadata. An invalid value counts
    /// as no backup, and the next verified backup replaces it.
    ///
    /// # Errors
    /// The store is embedded, so the process has no copy, and it is unavailable.
    pub async fn known_verified_backup(&self) -> Result<Option<u64>, StoreError> {
        let key = self.verified_backup_key();
        let found = match self.metadata.guarded() {
            Some(guarded) => guarded.copy_of(&key).into_iter().next(),
            None => self.metadata.get(&key).await?,
        };
        Ok(found.and_then(|found| std::str::from_utf8(&found.value).ok()?.parse().ok()))
    }

    /// Returns the id that distinguishes this cluster from others with the same name. An embedded store has none.
    ///
    /// # Errors
    /// The store is unavailable.
    pub async fn cluster_instance(&self) -> Result<Option<String>, StoreError> {
        let found = self.metadata.get(&format!("{}founding", self.prefix)).await?;
        Ok(found.map(|found| String::from_utf8_lossy(&found.value).into_owned()))
    }
}
