//! Consistent cuts: the state of all groups of a cluster at one moment. Backups are read from them.
//!
//! A cut is created once. Replicas keep the cut for 60 s after its creation or after the last [`Cut::keep`]. Any router
//! can read the cut's pages, starting at any key. If a stream breaks, the client opens a new one and continues.

use crate::connection::rpc;
use crate::dispatch::history::CallHistory;
use crate::dispatch::pages::Pages;
use crate::dispatch::retry::Retries;
use crate::features::admin::{Admin, KeyspaceInfo};
use crate::handles::client::Client;
use crate::requests::scan::Row;
use crate::values::error::Error;
use bytes::Bytes;
use fulcrum_api::wire::types::millis;
use fulcrum_api::wire::v1::record_verified_request::OlderKeyspace;
use fulcrum_api::wire::{Malformed, v1};
use fulcrum_os::entropy::random_u64;
use fulcrum_types::{CutId, CutRetention, GroupId, KeyspaceId, LogPosition, MapVersion};
use std::time::Duration;

/// A consistent cut through all groups. Each transaction is either completely included or completely excluded. Created
/// by [`Client::cut`].
///
/// ```no_run
/// # async fn example(client: fulcrum_client::Client) -> Result<(), fulcrum_client::Error> {
/// let cut = client.cut(&[]).await?;
/// for group in &cut.groups {
///     let mut pages = cut.pages(group.group, Default::default());
///     while let Some(rows) = pages.next().await? {
///         println!("{} rows", rows.len());
///         cut.keep().await?;
///     }
/// }
/// cut.end().await?;
/// # Ok(()) }
/// ```
#[derive(Clone)]
pub struct Cut {
    client: Client,
    /// Routers keep no state, so each request about the cut carries this message.
    wire: v1::Cut,
    /// Name of the cluster.
    pub cluster_id: String,
    /// Version of the cluster map with which the cut was made.
    pub map_version: MapVersion,
    /// The requested keyspaces.
    pub keyspaces: Vec<KeyspaceInfo>,
    /// The groups of these keyspaces that owned slots at the cut.
    pub groups: Vec<CutGroup>,
    /// The router's wall clock after the cut, in milliseconds since the Unix epoch.
    pub router_time_ms: u64,
}

/// The position of a cut in one group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CutGroup {
    /// The group's keyspace.
    pub keyspace: KeyspaceId,
    /// The group.
    pub group: GroupId,
    /// Last entry that is included in the cut.
    pub position: LogPosition,
    /// Replicated time of the last entry in the cut, in milliseconds since the Unix epoch.
    pub time_ms: u64,
}

impl CutGroup {
    fn from_wire(wire: &v1::cut::Group) -> Result<Self, Malformed> {
        Ok(Self {
            keyspace: KeyspaceId(wire.keyspace),
            group: GroupId(wire.id),
            position: wire.at.ok_or_else(|| Malformed::missing("cut.group.at"))?.into(),
            time_ms: wire.time_ms,
        })
    }
}

impl Client {
    /// Creates a consistent cut through all groups of the given keyspaces, or of all keyspaces if the list is empty.
    /// Transactions pause while the cut is made, usually for some milliseconds.
    ///
    /// # Errors
    /// A group has no primary, or a group resumed its transactions before the cut was complete. No cut remains, and the
    /// caller can try again. If the response was lost
    /// ([`RequestError::Unknown`](fulcrum_types::RequestError::Unknown)), a cut may exist, and the replicas discard it
    /// within 60 s.
    pub async fn cut(&self, keyspaces: &[String]) -> Result<Cut, Error> {
        self.cut_as(CutId(random_u64()), keyspaces, CutRetention::State).await
    }

    /// Same as [`Client::cut`], but the caller supplies the id, which must be random. A caller that gives up or loses
    /// the response can release the cut with this id ([`Client::end_cut`]). An id can be used only once. If
    /// the router cuts again, it uses another id. If that response is lost, the cut expires.
    ///
    /// A cut that keeps the history belongs to a continuous backup. It omits an unavailable `async` keyspace.
    ///
    /// # Errors
    /// See [`Client::cut`].
    pub async fn cut_as(&self, id: CutId, keyspaces: &[String], retention: CutRetention) -> Result<Cut, Error> {
        let request = v1::BeginCutRequest {
            keyspaces: keyspaces.to_vec(),
            id: id.0,
            keep_history: retention != CutRetention::State,
            history_only: retention == CutRetention::History,
            omit_unavailable: retention != CutRetention::State,
        };
        // Do not retry here: each attempt pauses all groups. The caller that makes the backup limits the number of
        // attempts.
        let inner = &self.inner;
        let wire = inner.call_with(&request, inner.until(None), Retries::once(), &CallHistory::new()).await?;
        Cut::new(self.clone(), wire)
    }

    /// Releases a cut by its id and notifies all groups. Use this method if the response to the cut request never
    /// arrived.
    ///
    /// # Errors
    /// No router can be reached. The replicas then discard the cut within 60 s.
    pub async fn end_cut(&self, id: CutId) -> Result<(), Error> {
        let cut = Some(v1::Cut { id: id.0, ..v1::Cut::default() });
        self.admin().call(v1::EndCutRequest { cut }).await.map(drop)
    }
}

impl Admin {
    /// Returns the metadata that a backup saves beside its keyspaces. With the right `read` in all keyspaces, it
    /// includes the placement timeouts and the hashes of all tokens.
    ///
    /// # Errors
    /// The caller can read no keyspace, or the metadata store is unavailable.
    pub async fn backup_metadata(&self) -> Result<v1::BackupMetadata, Error> {
        self.call(v1::GetBackupMetadataRequest {}).await
    }

    /// Adds the tokens of a backup. Existing tokens do not change.
    ///
    /// # Errors
    /// A token is malformed, or the cluster would have too many.
    pub async fn restore_tokens(&self, tokens: Vec<v1::SavedToken>) -> Result<v1::RestoreTokensResponse, Error> {
        self.call(v1::RestoreTokensRequest { tokens }).await
    }

    /// Records that a backup of all keyspaces was verified. `age` is the time since its start.
    ///
    /// # Errors
    /// The metadata store is unavailable.
    pub async fn record_verified_backup(&self, age: Duration) -> Result<(), Error> {
        self.call(v1::RecordVerifiedRequest { age_ms: millis(age), ..Default::default() }).await.map(drop)
    }

    /// Tells one router the age of the newest moment of a backup of all keyspaces. `older` lists the keyspaces
    /// whose data is older, with its age if the backup has any.
    ///
    /// # Errors
    /// No router can be reached.
    pub async fn record_restorable_moment(
        &self,
        age: Duration,
        older: &[(KeyspaceId, Option<Duration>)],
    ) -> Result<(), Error> {
        let older = older.iter().map(|(id, age)| OlderKeyspace { id: id.0, age_ms: age.map(millis) }).collect();
        self.call(v1::RecordVerifiedRequest { age_ms: millis(age), is_restorable_moment: true, older }).await.map(drop)
    }
}

impl Cut {
    fn new(client: Client, wire: v1::Cut) -> Result<Self, Error> {
        let keyspaces: Vec<_> =
            wire.keyspaces.iter().cloned().map(KeyspaceInfo::from_wire).collect::<Result<_, _>>()?;

        Ok(Self {
            groups: wire.groups.iter().map(CutGroup::from_wire).collect::<Result<_, _>>()?,
            cluster_id: wire.cluster_id.clone(),
            map_version: MapVersion(wire.map_version),
            router_time_ms: wire.router_time_ms,
            keyspaces,
            client,
            wire,
        })
    }

    /// The id of the cut as text, for messages and logs.
    #[must_use]
    pub fn name(&self) -> String {
        CutId(self.wire.id).to_string()
    }

    /// The token with which a watch begins or ends at this cut.
    #[must_use]
    pub fn token(&self) -> &Bytes {
        &self.wire.snapshot
    }

    /// Reads one group in key order, starting at `start`.
    #[must_use]
    pub fn pages(&self, group: GroupId, start: Bytes) -> CutPages {
        CutPages {
            pages: Pages::new(self.client.inner.until(None)),
            cut: self.clone(),
            group,
            start: Some(start),
            deadline: None,
        }
    }

    /// Extends the lifetime of the cut to 60 s from now.
    ///
    /// # Errors
    /// A group cannot be reached.
    pub async fn keep(&self) -> Result<(), Error> {
        let cut = Some(self.wire.clone());
        self.client.admin().call(v1::KeepCutRequest { cut }).await.map(drop)
    }

    /// Releases the cut. Replicas that cannot be notified discard it after 60 s.
    ///
    /// # Errors
    /// No router can be reached.
    pub async fn end(&self) -> Result<(), Error> {
        let cut = Some(self.wire.clone());
        self.client.admin().call(v1::EndCutRequest { cut }).await.map(drop)
    }
}

/// Reads one group of a cut, page by page.
pub struct CutPages {
    cut: Cut,
    group: GroupId,
    /// First key of the next page. `None` after the last page.
    start: Option<Bytes>,
    deadline: Option<Duration>,
    pages: Pages<v1::CutPage>,
}

impl CutPages {
    /// Sets the time limit for each page, including its retries.
    #[must_use]
    pub fn within(self, deadline: Duration) -> Self {
        Self { deadline: Some(deadline), ..self }
    }

    /// Returns the next rows, or `None` after the last page. A page may be empty. The deadline limits the wait for each
    /// page.
    ///
    /// # Errors
    /// No reachable replica of the group still has the cut.
    pub async fn next(&mut self) -> Result<Option<Vec<Row>>, Error> {
        let Some(start) = &self.start else {
            return Ok(None);
        };

        let inner = &self.cut.client.inner;
        self.pages.begin_page(inner.until(self.deadline));
        let open = |router, _, _| {
            let request =
                v1::ReadCutRequest { cut: Some(self.cut.wire.clone()), group: self.group.0, start: start.clone() };
            async move { rpc::backup(router).read(request).await }
        };
        let page = self.pages.next(inner, open).await?;

        let rows = page.rows.into_iter().map(|row| Row::from_wire(row.key, row.value));
        let rows = rows.collect::<Result<_, Malformed>>()?;
        self.start = page.next;
        Ok(Some(rows))
    }

    /// Stops the router from sending pages ahead, until the next call of [`Self::next`]. The unread pages of many
    /// groups would otherwise block the connection.
    pub fn pause(&mut self) {
        self.pages = Pages::new(self.cut.client.inner.until(self.deadline));
    }
}
