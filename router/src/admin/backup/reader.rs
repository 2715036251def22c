//! Streams the rows of one group at a cut.

use super::{CutPageSender, READ_TIMEOUT, to_status};
use crate::replies::unexpected_answer;
use bytes::Bytes;
use fulcrum_api::wire::v1;
use fulcrum_routing::GroupClient;
use fulcrum_types::{
    Answer, CutId, CutOperation, CutRead, GroupCut, KeyRange, Operation, Participant, Query, RequestError, ScanQuery,
    SlotSet,
};
use std::sync::Arc;

/// Limits of one page.
const PAGE_BYTES: u32 = 256 * 1024;
const PAGE_ROWS: u32 = 4_096;

/// Reads one group's state at the cut.
pub(super) struct CutReader {
    pub(super) groups: Arc<dyn GroupClient>,
    /// The group to read.
    pub(super) at: Participant,
    pub(super) id: CutId,
    pub(super) cut: GroupCut,
    /// The slots of the group at the cut.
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
        let group = self.at.group;
        let query = Query::Scan(ScanQuery::new(KeyRange::new(start, Bytes::new()), PAGE_ROWS, PAGE_BYTES));
        let read =
            CutRead { reader: self.id, cut: self.cut.clone(), slots: Some(self.slots), query, is_background: true };
        let operation = Operation::Cut(CutOperation::Read(Box::new(read)));
        let answer = match self.groups.ask(self.at, operation, READ_TIMEOUT).await {
            // A drop has removed the group, together with its pin.
            Err(RequestError::WrongGroup { .. }) => return Err(RequestError::SnapshotLost { group }),
            result => result?.answer,
        };

        let Answer::Rows { rows, next } = answer else { return Err(unexpected_answer(&answer)) };
        let rows = rows.into_iter().map(|(key, value)| v1::cut_page::Row { key, value: Some(value.into()) });
        Ok(v1::CutPage { rows: rows.collect(), next })
    }
}
