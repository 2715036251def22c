//! Reserves memory for the contents that a request repeats in its call to each group.
//!
//! The call's account has paid only for one copy. The bounds of 16 ranges in 1,024 groups take up to 128 MiB.

use fulcrum_cluster::limits::LARGE_BYTES;
use fulcrum_server::pools::Account;
use fulcrum_two_phase::{Plan, PlannedRead, Schedule};
use fulcrum_types::{KeyRange, Participant, RangeCheck, RequestError};
use tokio::time::{Instant, timeout_at};

/// The bytes that a request has reserved in the current account. A new plan of the request reuses them.
#[derive(Default)]
pub(crate) struct CallMemory(usize);

impl CallMemory {
    /// Reserves the ranges of a commit, and the lists of all participants in its prepares.
    pub(crate) async fn reserve_commit(&mut self, plan: &Plan, until: Instant) -> Result<(), RequestError> {
        let copies = match plan.schedule {
            _ if plan.is_read_only() => 0,
            Schedule::HomeLastByDigest => 1,
            Schedule::HomeLast | Schedule::Parallel => plan.parts.len(),
        };
        let lists = copies * plan.parts.len() * size_of::<Participant>();
        let checks = plan.parts.iter().flat_map(|planned| &planned.part.ranges);
        let ranges: usize = checks.map(|check| range_bytes(&check.range)).sum();
        self.grow_to(lists + ranges, until).await
    }

    /// Reserves the ranges of a read.
    pub(crate) async fn reserve_read(&mut self, parts: &[PlannedRead], until: Instant) -> Result<(), RequestError> {
        let bytes = parts.iter().flat_map(|part| &part.ranges).map(|planned| range_bytes(&planned.query.range)).sum();
        self.grow_to(bytes, until).await
    }

    async fn grow_to(&mut self, bytes: usize, until: Instant) -> Result<(), RequestError> {
        if bytes < self.0 + LARGE_BYTES {
            return Ok(());
        }
        let account = Account::current();
        let is_received = true;
        let charge = timeout_at(until, account.reserve_request(bytes - self.0, is_received)).await;
        account.keep(charge.map_err(|_| RequestError::Overloaded)??);
        self.0 = bytes;
        Ok(())
    }
}

fn range_bytes(range: &KeyRange) -> usize {
    size_of::<RangeCheck>() + range.start.len() + range.end.len()
}
