//! Reads the pinned snapshots of a cut.

use super::{CutPageSender, READ_TIMEOUT, ask, describe_group, to_status};
use fulcrum_api::wire::v1;
use fulcrum_cluster::limits::MAX_TRANSACTION_KEYS;
use fulcrum_server::routing::{GroupClient, RoutingTable};
use fulcrum_two_phase::cut::{SettleError, Verdicts};
use fulcrum_types::{Cut, CutAnswer, CutId, CutOperation, CutPage, CutPoint, Participant, RequestError, SlotSet};
use std::sync::Arc;
use std::time::Duration;

/// Size limit of one page of keys and values.
const PAGE_BYTES: u32 = 256 * 1024;
/// Number of attempts to find a replica with the pinned snapshot. Retries are needed because a replica lacks the
/// snapshot until it has applied the pause entry.
const ROUNDS: u32 = 4;
const ROUND_PAUSE: Duration = Duration::from_millis(100);

/// Reads one group's state at the cut.
pub(super) struct CutReader {
    pub(super) groups: Arc<dyn GroupClient>,
    pub(super) table: Arc<RoutingTable>,
    pub(super) cut: Cut,
    pub(super) at: Participant,
    /// The position of the cut in the log of the group `at`.
    pub(super) point: CutPoint,
}

impl CutReader {
    /// Sends the pages from the key `start` on, until the last page, an error, or the client's disconnect.
    pub(super) async fn run(self, mut start: bytes::Bytes, pages: CutPageSender) {
        loop {
            let page = self.page(start).await.map_err(to_status);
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

    async fn page(&self, start: bytes::Bytes) -> Result<v1::CutPage, RequestError> {
        let read = CutOperation::Read { id: self.cut.id, at: self.point.position, start, max_bytes: PAGE_BYTES };
        let mut page = match ask_snapshot(&*self.groups, self.at, read).await? {
            CutAnswer::Page(page) => page,
            _ => return Err(unexpected_answer()),
        };

        let next = page.next.take();
        let rows = self
            .settle(page)
            .await?
            .into_iter()
            .map(|(key, value)| v1::cut_page::Row { key, value: Some(value.into()) });
        Ok(v1::CutPage { rows: rows.collect(), next })
    }

    /// Replaces intents by their values if their transactions were committed before the cut. Drops all other intents.
    async fn settle(&self, page: CutPage) -> Result<Vec<(bytes::Bytes, fulcrum_types::VersionedValue)>, RequestError> {
        let mut verdicts = Verdicts::default();
        let missing = verdicts.missing(&self.cut, &page, MAX_TRANSACTION_KEYS);

        // Ask the snapshot of each home group for its decisions.
        for (home, look_up) in missing.map_err(|why| self.unsettled_error(&why))? {
            let CutOperation::LookUp { transactions, .. } = &look_up else {
                continue;
            };
            let ids = transactions.clone();
            match ask_snapshot(&*self.groups, home, look_up).await? {
                CutAnswer::Verdicts(verdicts_of_home) => verdicts.learn(&ids, &verdicts_of_home),
                _ => return Err(unexpected_answer()),
            }
        }

        verdicts.settle(page).map_err(|why| self.unsettled_error(&why))
    }

    /// Logs why the outcome of a transaction is unknown, and returns the error for the client.
    fn unsettled_error(&self, why: &SettleError) -> RequestError {
        tracing::warn!(cut = %self.cut.id, group = %self.at.group, %why, "cannot read the backup: the outcome of a transaction is unknown");
        if let SettleError::Outside { id, home } = why {
            let map = &self.table.view().map;
            let saved = describe_group(map, self.at);
            let home = describe_group(map, *home);
            let reason = format!(
                "the outcome of transaction {id} in {saved} is unknown: its home group, {home}, had no primary \
                 when the backup began or is in a keyspace being dropped; no backup was made; see `fulcrum \
                 status` and `fulcrum keyspace list`"
            );
            return RequestError::Unreachable { reason };
        }
        RequestError::BackupCutExpired { group: self.at.group }
    }
}

/// Returns the slots in a group's snapshot, or `None` if the group had never taken part in a slot move.
pub(super) async fn slots_at(
    groups: &dyn GroupClient,
    id: CutId,
    at: Participant,
    point: CutPoint,
) -> Result<Option<SlotSet>, RequestError> {
    // Every page reports the slots. A page at the end of the key range costs the least.
    let read =
        CutOperation::Read { id, at: point.position, start: bytes::Bytes::from_static(&[u8::MAX; 8]), max_bytes: 1 };
    match ask_snapshot(groups, at, read).await? {
        CutAnswer::Page(page) => Ok(page.slots.map(|slots| *slots)),
        _ => Err(unexpected_answer()),
    }
}

/// Sends a read of a group's snapshot. Retries while the replicas may still lack that snapshot.
async fn ask_snapshot(groups: &dyn GroupClient, at: Participant, cut: CutOperation) -> Result<CutAnswer, RequestError> {
    let mut round = 1;
    loop {
        match ask(groups, at, cut.clone(), READ_TIMEOUT).await {
            Err(RequestError::BackupCutExpired { .. }) if round < ROUNDS => {
                tokio::time::sleep(ROUND_PAUSE * round).await
            }
            // A drop has removed the group, together with its snapshot.
            Err(RequestError::WrongGroup { .. }) => return Err(RequestError::BackupCutExpired { group: at.group }),
            answer => return answer,
        }
        round += 1;
    }
}

fn unexpected_answer() -> RequestError {
    RequestError::Unknown { reason: "unexpected response type from the shard-node for this backup step".into() }
}
