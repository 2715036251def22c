//! Lets the groups count the keys of a long range, so that no key travels.
//!
//! Each read is a [`Query::Count`] with the level, the slots and the receipt of a scan's read. [`runs`] adds up the
//! responses, and ends a page at one boundary. The resume token is therefore that of any scan.

mod runs;

use super::merge::READ_BYTES;
use super::one_part::Attempt;
use super::{PageContent, Scan, ScanRound};
use crate::dispatch::RoutedRequest;
use crate::replies::unexpected_answer;
use fulcrum_api::task;
use fulcrum_types::{Answer, Answered, Query, RequestError, ScanQuery, ScannedGroup, TraceContext};
use runs::{CountRead, Run, Runs};
use std::time::Duration;
use tokio::time::Instant;

/// The groups count once the scan has merged so many keys for each. A shorter count is cheaper with node scans.
const MERGED_KEYS_PER_GROUP: u64 = 32;
/// A page ends after this time, or after half of its time limit. The end costs one further round.
const PAGE_TIME: Duration = Duration::from_millis(250);
/// Maximum number of keys in one round, and in one read. Other requests of the node wait during a read.
const ROUND_KEYS: usize = 256 * 1024;
const READ_KEYS: usize = 4_096;
/// A `leaderless` replica needs several times as long for a key.
const LEADERLESS_READ_KEYS: usize = 1_024;

impl Scan {
    /// Whether the groups count the rest of the range. Only the merge can find the key at which a limit is reached.
    pub(super) fn lets_groups_count(&self) -> bool {
        if self.content != PageContent::Count || self.limit != u64::MAX {
            return false;
        }
        if self.assigned_map.is_none() {
            return self.attempt == Some(Attempt::OneRound);
        }
        self.limit - self.merge.rows_left() >= MERGED_KEYS_PER_GROUP * self.merge.owners().count() as u64
    }

    /// Counts the keys of one page, and moves the merge past them.
    pub(super) async fn count(&mut self, until: Instant, trace: Option<TraceContext>) -> Result<u64, RequestError> {
        let now = Instant::now();
        let closes_at = now + PAGE_TIME.min(until.saturating_duration_since(now) / 2);
        let mut runs = Runs::new(self.range.clone(), self.direction, self.merge.position().clone());
        loop {
            let round = self.begin_round(until, trace).await?;
            self.read_counts(&round, &mut runs).await?;

            if Instant::now() >= closes_at {
                runs.close();
            }
            if runs.is_complete() {
                self.merge.skip_to(runs.end());
                return Ok(runs.keys());
            }
            // Further rounds would read the groups at other positions.
            if let Some(attempt) = &mut self.attempt {
                *attempt = Attempt::Failed;
                return Ok(0);
            }
        }
    }

    /// Sends the reads that `runs` plans for a round, and adds their counts.
    async fn read_counts(&mut self, round: &ScanRound, runs: &mut Runs) -> Result<(), RequestError> {
        runs.assign(self.merge.owners());
        let reads = runs.plan();
        self.sample(round, reads.iter().map(|read| read.group));

        let most = if round.keyspace.is_leaderless() { LEADERLESS_READ_KEYS } else { READ_KEYS };
        let limit = most.min(ROUND_KEYS / reads.len().max(1)) as u32;
        let query = ScanQuery { direction: self.direction, ..ScanQuery::new(runs.range(), limit, READ_BYTES as u32) };
        let requests = reads.iter().map(|read| self.count_request(round, read, &query));
        let responses = task::join_all(requests.map(|request| self.dispatch.ask(request, round.trace))).await;
        for (read, response) in reads.iter().zip(responses) {
            let Some(Answered { answer, receipt }) = self.unless_split(round, response)? else { continue };

            // Each read must advance, or the count would never end.
            match answer {
                Answer::Count { keys, next } if runs.advances(read, next.as_ref()) => {
                    runs.add(read, Run { keys, next })
                }
                other => return Err(unexpected_answer(&other)),
            }
            self.add_receipt(read.group, receipt);
        }
        runs.settle();
        Ok(())
    }

    fn count_request(&self, round: &ScanRound, read: &CountRead, query: &ScanQuery) -> RoutedRequest {
        let source = self.source(&round.keyspace, read.group);
        let group = ScannedGroup { id: read.group, slots: Box::new(read.slots), source, from: read.from.clone() };
        let mut request = self.request_to(round, group, query.clone());
        if let Some(query) = request.operation.query_mut()
            && let Query::Scan(scan) = query
        {
            *query = Query::Count(scan.clone());
        }
        request
    }
}
