//! Reads, observes and lists the locks that clients hold.

use crate::handles::keyspace::Keyspace;
use crate::timers::LOCK_OBSERVE_DEADLINE;
use crate::values::error::Error;
use bytes::Bytes;
use fulcrum_api::wire::v1;
use fulcrum_keys::IntoBytes;
use fulcrum_types::Version;
use futures::StreamExt;
use futures::stream::{self, BoxStream};
use std::time::Duration;

/// A lock that a client holds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HeldLock {
    /// The name of the lock.
    pub name: Bytes,
    /// Names the client, by default as `HOST:PID`.
    pub holder: String,
    /// The value of [`Keyspace::campaign`]. Other locks have an empty one.
    pub value: Bytes,
    /// The fencing token.
    pub token: Version,
    /// Time since the client has acquired the lock.
    pub age: Duration,
}

impl HeldLock {
    fn from_wire(wire: v1::HeldLock) -> Self {
        let v1::HeldLock { name, holder, value, token, age_ms } = wire;
        Self { name, holder, value, token: Version(token), age: Duration::from_millis(age_ms) }
    }
}

impl Keyspace {
    /// Reads a lock, for example to find the leader of an election. Returns `None` if it is free.
    ///
    /// # Errors
    /// As for [`Get::send`](crate::Get::send). The modes `async` and `leaderless` have no locks.
    pub async fn held_lock(&self, name: impl IntoBytes) -> Result<Option<HeldLock>, Error> {
        self.get_lock(name.into_bytes(), None, self.options.deadline).await
    }

    /// Returns the [lock](Keyspace::held_lock) now, and then after each change of its holder. A slow reader skips
    /// holders that are no longer current. The stream ends only with an error.
    ///
    /// # Errors
    /// As for [`Keyspace::held_lock`].
    pub fn observe_lock(&self, name: impl IntoBytes) -> BoxStream<'static, Result<Option<HeldLock>, Error>> {
        let next = |(keyspace, name, last_token): (Self, Bytes, Option<u64>)| async move {
            loop {
                let lock = keyspace.get_lock(name.clone(), last_token, Some(LOCK_OBSERVE_DEADLINE)).await?;
                let token = Some(lock.as_ref().map_or(0, |lock| lock.token.0));
                if token != last_token {
                    return Ok(Some((lock, (keyspace, name, token))));
                }
            }
        };
        stream::try_unfold((self.clone(), name.into_bytes(), None), next).boxed()
    }

    /// Lists the locks that are held, ordered by name. It reads them in pages, and so not at one moment.
    ///
    /// # Errors
    /// As for [`Keyspace::held_lock`].
    pub async fn locks(&self) -> Result<Vec<HeldLock>, Error> {
        let client = &self.client.inner;
        let mut request = v1::ListLocksRequest { keyspace: self.name.clone(), resume_token: Bytes::new() };
        let mut locks = Vec::new();
        loop {
            let page = client.call(&request, client.until(self.options.deadline)).await?;
            locks.extend(page.locks.into_iter().map(HeldLock::from_wire));
            if page.resume_token.is_empty() {
                locks.sort_by(|left, right| left.name.cmp(&right.name));
                return Ok(locks);
            }
            request.resume_token = page.resume_token;
        }
    }

    async fn get_lock(
        &self,
        name: Bytes,
        wait_while_token: Option<u64>,
        deadline: Option<Duration>,
    ) -> Result<Option<HeldLock>, Error> {
        let client = &self.client.inner;
        let request = v1::GetLockRequest { keyspace: self.name.clone(), name, wait_while_token };
        Ok(client.call(&request, client.until(deadline)).await?.lock.map(HeldLock::from_wire))
    }
}
