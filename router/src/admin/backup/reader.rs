//! Reads the pinned snapshots of a cut.
//!
//! A *cut* is the moment at which a backup has paused all groups. Each replica *pins* (keeps) a snapshot of its state
//! at that moment. Besides keys and values, a snapshot has *intents*: the writes of prepared transactions. Only the
//! snapshot of a transaction's home group tells whether it had committed. Each page therefore takes three steps:
//!
//! 1. Read the next rows and intents from the group's snapshot.
//! 2. Ask the snapshots of the home groups for their *verdicts* on those intents.
//! 3. Apply the committed intents to the rows, and drop the others.

use super::{CutPageSender, READ_TIMEOUT, ask_group, describe_group, to_status};
use bytes::Bytes;
use fulcrum_api::wire::v1;
use fulcrum_cluster::Keyspace;
use fulcrum_cluster::limits::MAX_TRANSACTION_KEYS;
use fulcrum_server::routing::{GroupClient, RoutingTable};
use fulcrum_two_phase::cut::{SettleError, Verdicts};
use fulcrum_types::{
    Cut, CutAnswer, CutOperation, CutPage, CutPoint, GroupId, Participant, RequestError, SlotSet, VersionedValue,
};
use std::sync::Arc;
use std::time::Duration;

/// Size limit of one page of keys and values.
const PAGE_BYTES: u32 = 256 * 1024;
/// Number of attempts to find a replica with the pinned snapshot. Retries are needed because a replica lacks the
/// snapshot until it has applied the pause entry.
const ATTEMPTS_MAX: u32 = 4;
/// Pause after the first attempt. The pause after attempt `n` is `n` times as long.
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// Reads one group's state at the cut.
pub(super) struct CutReader {
    pub(super) groups: Arc<dyn GroupClient>,
    /// Provides the names of keyspaces for error messages.
    pub(super) table: Arc<RoutingTable>,
    pub(super) cut: Cut,
    /// The group to read.
    pub(super) participant: Participant,
    /// The position of the cut in the log of that group.
    pub(super) point: CutPoint,
    pub(super) keyspace: Arc<Keyspace>,
    /// The slots that the group owned at the cut.
    pub(super) slots: SlotSet,
}

impl CutReader {
    /// Sends the pages from the key `start` on, until the last page, an error, or the client's disconnect.
    pub(super) async fn run(self, mut start: Bytes, pages: CutPageSender) {
        loop {
            let page = self.read_page(start).await.map_err(to_status);
            let next = page.as_ref().ok().and_then(|page| page.next.clone());
            if pages.send(page).await.is_err() {
                return;
            }
            match next {
                Some(next) => start = next,
                None => return,
            }
        }
    }

    /// Reads the page that begins at the key `start`.
    async fn read_page(&self, start: Bytes) -> Result<v1::CutPage, RequestError> {
        let read = CutOperation::Read { id: self.cut.id, at: self.point.position, start, max_bytes: PAGE_BYTES };
        let mut page = match ask_snapshot(&*self.groups, self.participant, read).await? {
            CutAnswer::Page(page) => page,
            _ => return Err(unexpected_answer()),
        };

        // A parent that paused before it settled a split still has the rows of its child.
        if page.slots.as_deref() != Some(&self.slots) {
            page.rows.retain(|(key, _)| self.slots.contains(self.keyspace.slot_of(key)));
        }

        let next = page.next.take();
        let rows = self.resolve_intents(page).await?;
        let rows = rows.into_iter().map(|(key, value)| v1::cut_page::Row { key, value: Some(value.into()) });
        Ok(v1::CutPage { rows: rows.collect(), next })
    }

    /// Replaces intents by their values if their transactions were committed before the cut. Drops all other intents.
    async fn resolve_intents(&self, page: CutPage) -> Result<Vec<(Bytes, VersionedValue)>, RequestError> {
        let mut verdicts = Verdicts::default();
        let look_ups = verdicts
            .missing(&self.cut, &page, MAX_TRANSACTION_KEYS)
            .map_err(|why| self.report_unknown_outcome(&why))?;

        // Ask the snapshot of each home group for its decisions.
        for (home, look_up) in look_ups {
            // `Verdicts::missing` returns only lookups.
            let CutOperation::LookUp { transactions, .. } = &look_up else {
                continue;
            };
            let ids = transactions.clone();
            match ask_snapshot(&*self.groups, home, look_up).await? {
                CutAnswer::Verdicts(verdicts_of_home) => verdicts.learn(&ids, &verdicts_of_home),
                _ => return Err(unexpected_answer()),
            }
        }

        verdicts.settle(page).map_err(|why| self.report_unknown_outcome(&why))
    }

    /// Logs why the outcome of a transaction is unknown, and returns the error for the client.
    fn report_unknown_outcome(&self, why: &SettleError) -> RequestError {
        tracing::warn!(
            cut = %self.cut.id, group = %self.participant.group, %why,
            "cannot read the backup: the outcome of a transaction is unknown"
        );

        if let SettleError::Outside { id, home } = why {
            let map = &self.table.view().map;
            let saved = describe_group(map, self.participant);
            // The caller may have no right in the keyspace of the home group.
            let home = home.group;
            let reason = format!(
                "the outcome of transaction {id} in {saved} is unknown: its home group, {home}, had no primary \
                 when the backup began or is in a keyspace being dropped; no backup was made; see `fulcrum \
                 status` and `fulcrum keyspace list`"
            );
            return RequestError::Unreachable { reason };
        }

        // The home group's snapshot gave no verdict. Only a new cut can help.
        RequestError::BackupCutExpired { group: self.participant.group }
    }
}

/// Returns the slots that `group` owned at the cut: its present ones, and those of its descendants outside the cut.
pub(super) fn slots_at_cut(keyspace: &Keyspace, cut: &Cut, group: GroupId) -> SlotSet {
    let is_in_cut = |group: &GroupId| cut.points.contains_key(&Participant::new(keyspace.id, *group));
    let owners = keyspace.slots.sets().iter();
    let heirs = owners.filter(|(owner, _)| keyspace.scaling.lineage(**owner).find(is_in_cut) == Some(group));
    heirs.fold(SlotSet::EMPTY, |all, (_, slots)| all | *slots)
}

/// Sends a read of a group's snapshot. Retries while the replicas may still lack that snapshot.
async fn ask_snapshot(
    groups: &dyn GroupClient,
    participant: Participant,
    read: CutOperation,
) -> Result<CutAnswer, RequestError> {
    let mut attempt = 1;
    loop {
        match ask_group(groups, participant, read.clone(), READ_TIMEOUT).await {
            Err(RequestError::BackupCutExpired { .. }) if attempt < ATTEMPTS_MAX => {
                tokio::time::sleep(RETRY_PAUSE * attempt).await
            }
            // A drop has removed the group, together with its snapshot.
            Err(RequestError::WrongGroup { .. }) => {
                return Err(RequestError::BackupCutExpired { group: participant.group });
            }
            answer => return answer,
        }
        attempt += 1;
    }
}

fn unexpected_answer() -> RequestError {
    RequestError::Unknown { reason: "unexpected response type from the shard-node for this backup step".into() }
}
