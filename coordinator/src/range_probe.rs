//! Finds the rows at which the ranges of a read end, before the read takes its locks. `lock_extent` gives the reason.

use crate::coordinator::{Coordinator, unexpected_reply};
use crate::event::ClientOperation;
use crate::lock_extent::has_limit;
use fulcrum_two_phase::{PlannedRange, PlannedRead, Reply};
use fulcrum_types::{RequestError, TransactionId};
use std::collections::BTreeMap;
use tokio::time::Instant;

impl Coordinator {
    /// Ends each range with a limit `extra_rows` after its present last row.
    ///
    /// # Errors
    /// The rows could not be read. The ranges stay whole.
    pub(crate) async fn narrow_ranges(
        &self,
        id: TransactionId,
        parts: &mut [PlannedRead],
        extra_rows: u32,
        until: Instant,
    ) -> Result<(), RequestError> {
        let mut probes = Vec::new();
        for part in parts.iter().filter(|part| part.ranges.iter().any(has_limit)) {
            let mut probe = PlannedRead { keys: Vec::new(), reservation: None, ..part.clone() };
            probe.ranges.retain(has_limit);
            for PlannedRange { query, .. } in &mut probe.ranges {
                query.limit = query.limit.saturating_add(extra_rows);
                query.keys_only = true;
            }
            probes.push(probe);
        }

        let numbers = Vec::from_iter(probes.iter().flat_map(|part| &part.ranges).map(|range| range.number));
        let read = ClientOperation::Read { id, parts: probes, consistent: false };
        let Reply::Values { parts: found, .. } = self.ask(read, until, None).await? else {
            return Err(unexpected_reply());
        };
        let covered = found.into_iter().flat_map(|part| part.ranges).map(|range| range.covered);
        let covered = BTreeMap::from_iter(numbers.into_iter().zip(covered));
        for range in parts.iter_mut().flat_map(|part| &mut part.ranges) {
            if let Some(covered) = covered.get(&range.number) {
                range.query.range = covered.clone();
            }
        }
        Ok(())
    }
}
