//! Counters that leave no history in etcd.
//!
//! Every put adds a revision, which etcd keeps until an operator compacts it. Leases are replicated and durable like
//! keys, but have no history. A counter is therefore stored in the duration of a lease without keys: [`BASE_SECONDS`]
//! plus its value.
//!
//! The duration of a lease cannot change. A counter has two leases and replaces the lower one, so an interrupted change
//! keeps the previous value. Their ids are fixed, because etcd's leader can remember a revoked id until it would expire.
//!
//! For example, with leases for the values 7 and 8, the counter is 8. A raise to 9 revokes the lease for 7, and grants
//! it again for 9.

use crate::etcd::members::Members;
use crate::{LeaseId, MetadataError};
use etcd_client::{Client, Error, LeaseGrantOptions};
use ring::digest::{SHA256, digest};
use std::sync::Arc;

/// How long a counter lasts at least after its last change: 10 years.
const BASE_SECONDS: u64 = 10 * 365 * 24 * 3600;
/// The highest value. etcd cannot represent an expiry after the year 2262. Two increments per second last 63 years.
const VALUE_MAX: u64 = 4_000_000_000;

pub(super) struct Counter<'a> {
    members: &'a Arc<Members>,
    name: &'a [u8],
    leases: [i64; 2],
}

impl<'a> Counter<'a> {
    /// Derives the lease ids with a cryptographic hash, so that no caller can select a lease of another application.
    pub(super) fn new(members: &'a Arc<Members>, name: &'a [u8]) -> Self {
        let hash = digest(&SHA256, name);
        let bits = hash.as_ref().iter().take(8).fold(0, |bits, byte| (bits << 8) | i64::from(*byte));
        // The two ids differ in their last bit. Both must be positive, because 0 asks etcd to choose an id.
        let id = (bits & i64::MAX).max(2);
        Self { members, name, leases: [id, id ^ 1] }
    }

    pub(super) async fn read(&self) -> Result<u64, MetadataError> {
        let (first, second) = self.values().await?;
        Ok(first.max(second).unwrap_or(0))
    }

    pub(super) async fn raise(&self, value: u64) -> Result<(), MetadataError> {
        if value > VALUE_MAX {
            return Err(MetadataError::Invalid(format!("a counter cannot exceed {VALUE_MAX}")));
        }
        let (first, second) = self.values().await?;
        if first.max(second).unwrap_or(0) >= value {
            return Ok(());
        }

        // A missing lease counts as the lower one, and needs no revocation.
        let lower = if second < first { self.leases[1] } else { self.leases[0] };
        if first.is_some() && second.is_some() {
            let revoke = |client: Client| async move { client.lease_client().revoke(lower).await };
            self.members.ask(revoke).await.for_write(&[LeaseId(lower.unsigned_abs())])?;
        }

        let seconds = (BASE_SECONDS + value).cast_signed();
        let grant = |client: Client| async move {
            client.lease_client().grant(seconds, Some(LeaseGrantOptions::new().with_id(lower))).await
        };
        self.members.ask(grant).await.for_write(&[]).map(drop)
    }

    async fn values(&self) -> Result<(Option<u64>, Option<u64>), MetadataError> {
        // A deposed leader of etcd still reports its leases. A linearizable read first proves that the member is
        // current.
        let read = |client: Client| async move {
            client.kv_client().get(self.name, None).await?;
            tokio::try_join!(value_of(&client, self.leases[0]), value_of(&client, self.leases[1]))
        };
        self.members.ask(read).await.for_read()
    }
}

/// Returns `None` if the lease does not exist. etcd then reports a duration of 0.
async fn value_of(client: &Client, lease: i64) -> Result<Option<u64>, Error> {
    let granted = client.lease_client().time_to_live(lease, None).await?.granted_ttl();
    Ok(u64::try_from(granted).ok().and_then(|seconds| seconds.checked_sub(BASE_SECONDS)))
}
