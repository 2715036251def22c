//! Estimates the work of requests. The weights follow measured CPU times.
//!
//! The unit is the work of reading one key. For example, a get of 3 keys costs 16 + 3, and a small put costs 16 + 5.
//! [`Work::of`] estimates a request before it runs. [`answer_cost`] adds what only the response shows.

use bytes::Bytes;
use fulcrum_cluster::key::bytes_of;
use fulcrum_types::window::{WINDOW_MIN, page_cost};
use fulcrum_types::{
    Answer, CutOperation, Level, Operation, Part, Query, RangeCheck, ScanSource, Siblings, TransactionAnswer,
    TransactionOperation,
};

/// The work of any request. One key of a get counts 1.
pub(super) const REQUEST: u64 = 16;
/// The work of one written key, without its bytes.
const WRITE: u64 = 5;
/// The work of opening one range.
const SCAN: u64 = 64;
/// The work of opening a range in a further group with a log. Its replica limits the work of each iteration itself.
const FURTHER_SCAN: u64 = 16;
/// The work of a page that has no rows but continues. The replica has usually skipped as many records as it allows.
const EMPTY_PAGE: u64 = 512;
/// This many bytes of a response count 1.
const READ_BYTES: usize = 2048;
/// The work of a write above this amount is bulk work.
const BULK_ABOVE: u64 = 32;

/// Selects one of the lanes of a keyspace.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) enum Class {
    /// Requests that release locks, steer the cluster's own work, or wait by design. No limit applies to them.
    #[default]
    Control,
    Requests,
    Scans,
    /// The pages of backups.
    Background,
}

/// What a request waits for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) enum Path {
    #[default]
    LocalRead,
    /// A read that may need other replicas.
    Read,
    Write,
}

/// The work of a request.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Work {
    pub(super) class: Class,
    pub(super) path: Path,
    pub(super) cost: u64,
    /// Whether the request waits for the lane's window. Small steps of transactions do not: steps that wait for a lock
    /// could fill the window, and block the transaction that holds the lock.
    pub(super) needs_window: bool,
}

impl Work {
    /// Adds the work of any request to `cost`.
    fn new(class: Class, path: Path, cost: u64) -> Self {
        Self { class, path, cost: REQUEST + cost, needs_window: true }
    }

    /// Estimates the work of a request without its response. Returns `None` for [`Class::Control`].
    pub(super) fn of(operation: &Operation) -> Option<Self> {
        match operation {
            Operation::Read(read) => {
                let path = if read.level == Level::Eventual { Path::LocalRead } else { Path::Read };
                Self::of_query(&read.query, path)
            }
            Operation::Scan(scan) => {
                let is_local = matches!(scan.level, Level::Eventual | Level::Snapshot);
                let path = if is_local { Path::LocalRead } else { Path::Read };
                let further = scan.groups.iter().skip(1).map(|group| match group.source {
                    ScanSource::Log(_) => FURTHER_SCAN,
                    ScanSource::Leaderless(_) | ScanSource::Cut(..) => SCAN,
                });
                Some(Self::new(Class::Scans, path, SCAN + further.sum::<u64>()))
            }
            Operation::Write(requests) => {
                let cost = requests.iter().flat_map(|request| &request.ops).map(bytes_of).map(write_cost).sum();
                Some(Self::new(Class::Requests, Path::Write, cost))
            }
            Operation::Outcome { .. } => Some(Self::new(Class::Requests, Path::Read, 1)),
            Operation::Transaction(step) => Self::of_transaction(step),

            Operation::Cut(CutOperation::Read(read)) if read.is_background => {
                Some(Self::new(Class::Background, Path::LocalRead, SCAN))
            }
            Operation::Cut(CutOperation::Read(read)) => Self::of_query(&read.query, Path::LocalRead),
            Operation::Cut(_) => None,
        }
    }

    fn of_query(query: &Query, path: Path) -> Option<Self> {
        match query {
            Query::Get { keys, .. } => Some(Self::new(Class::Requests, path, keys.len() as u64)),
            Query::Scan(_) | Query::Current(_) | Query::Count(_) => Some(Self::new(Class::Scans, path, SCAN)),
            Query::Changes(_) => None,
        }
    }

    fn of_transaction(step: &TransactionOperation) -> Option<Self> {
        let (path, cost) = match step {
            TransactionOperation::Transact(transact) => (Path::Write, part_cost(&transact.part)),
            TransactionOperation::Prepare(prepare) => (Path::Write, part_cost(&prepare.part)),
            // The wait for a contended key must not count as a delay that other work has caused.
            TransactionOperation::Read { reservation: Some(_), keys, ranges, .. }
                if ranges.is_empty() && keys.len() as u64 <= WINDOW_MIN / 2 =>
            {
                return None;
            }
            // The start of a range delete belongs to its scan. In another lane, it would slow that scan.
            TransactionOperation::Read { keys, ranges, .. }
                if keys.is_empty() && ranges.iter().all(|query| query.range.is_empty()) =>
            {
                return Some(Self { class: Class::Scans, path: Path::Read, cost: REQUEST, needs_window: false });
            }
            TransactionOperation::Read { keys, ranges, .. } => {
                (Path::Read, keys.len() as u64 + SCAN * ranges.len() as u64)
            }
            TransactionOperation::Validate { ranges, .. } if !ranges.is_empty() => (Path::Read, ranges_cost(ranges)),
            _ => return None,
        };
        Some(Self { class: Class::Requests, path, cost: REQUEST + cost, needs_window: cost > WINDOW_MIN / 2 })
    }

    /// The part of the work that counts towards the limit on bulk writes.
    pub(super) fn bulk(&self) -> u64 {
        if self.path == Path::Write { self.cost.saturating_sub(BULK_ABOVE) } else { 0 }
    }
}

fn write_cost(bytes: usize) -> u64 {
    WRITE + page_cost(bytes)
}

/// The work of walking over the rows of these ranges again.
fn ranges_cost(checks: &[RangeCheck]) -> u64 {
    checks.iter().map(|check| SCAN + u64::from(check.digest.rows) / 2).sum()
}

/// The work of a transaction's checks and writes in one group.
fn part_cost(part: &Part) -> u64 {
    let sizes = part.writes.iter().map(|write| write.key.len() + write.mutation.value().map_or(0, Bytes::len));
    let checks = (part.reads.len() + part.conditions.len()) as u64 + ranges_cost(&part.ranges);
    checks + sizes.map(write_cost).sum::<u64>()
}

/// The work that a response adds to its request.
#[must_use]
pub fn answer_cost(answer: &Answer) -> u64 {
    let size = |siblings: &Siblings| siblings.values.iter().map(|found| found.value.len()).sum::<usize>();
    let page = |rows: usize, next: &Option<Bytes>| match (rows, next) {
        (0, Some(_)) => EMPTY_PAGE,
        _ => rows as u64 / 2,
    };

    let (rows, bytes): (u64, usize) = match answer {
        Answer::Values(values) => (0, values.iter().flatten().map(|found| found.value.len()).sum()),
        Answer::Objects(objects) => (0, objects.iter().map(size).sum()),
        Answer::Rows { rows, next } => (page(rows.len(), next), rows.iter().map(|row| row.1.value.len()).sum()),
        Answer::ObjectRows { rows, next } => (page(rows.len(), next), rows.iter().map(|row| size(&row.1)).sum()),
        Answer::Count { keys, next } => (page(*keys as usize, next), 0),
        Answer::Pages(pages) => {
            // A page without rows is normal if the rows of other groups have reached the limit.
            let rows = match pages.iter().map(|found| found.keys().count()).sum::<usize>() {
                0 => pages.iter().map(|found| page(0, &found.next)).sum(),
                rows => page(rows, &None),
            };
            (rows, answer.read_bytes())
        }
        Answer::Transaction(TransactionAnswer::Observations(found)) => {
            (found.ranges.iter().map(|range| page(range.rows.len(), &None)).sum(), answer.read_bytes())
        }
        _ => (0, 0),
    };
    rows + (bytes / READ_BYTES) as u64
}
