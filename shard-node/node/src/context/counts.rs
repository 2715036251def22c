//! Serves a [`Query::Count`] as a scan of keys, whose response then loses its rows.
//!
//! A count thus follows all rules of a scan, such as those for intents, slots and leases. A pin has no rule that needs
//! the rows afterwards, so it counts by itself.

use crate::event::RequestId;
use fulcrum_types::{Answer, Answered, Operation, Query, ReadRequest, RequestError, ScanQuery};
use std::collections::BTreeSet;

/// The unanswered requests that are counts.
#[derive(Default)]
pub(crate) struct Counts(BTreeSet<RequestId>);

impl Counts {
    /// Turns a count into its scan. Leaves the read of a pin, and all other operations, as they are.
    pub(crate) fn open(&mut self, id: RequestId, operation: &mut Operation) {
        if let Operation::Read(ReadRequest { query, .. }) = operation
            && let Query::Count(scan) = query
        {
            *query = Query::Scan(ScanQuery { keys_only: true, ..scan.clone() });
            self.0.insert(id);
        }
    }

    /// Replaces the rows of a response by their number, if the request was a count.
    pub(super) fn close(&mut self, id: RequestId, result: &mut Result<Answered, RequestError>) {
        if !self.0.remove(&id) {
            return;
        }
        let Ok(Answered { answer, .. }) = result else { return };
        let (keys, next) = match answer {
            Answer::Rows { rows, next } => (rows.len(), next.take()),
            Answer::ObjectRows { rows, next } => (rows.len(), next.take()),
            _ => return,
        };
        *answer = Answer::Count { keys: keys as u32, next };
    }

    /// Forgets a request that gets no response.
    pub(crate) fn forget(&mut self, id: RequestId) {
        self.0.remove(&id);
    }
}
