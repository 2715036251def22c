//! Estimates the work of requests. The weights follow the CPU times in `docs/explanations/performance.md`.

use bytes::Bytes;
use fulcrum_api::wire::shard::Reply;
use fulcrum_cluster::key::bytes_of;
use fulcrum_types::{Answer, Operation, Part, Query, Siblings, TransactionAnswer, TransactionOperation};

/// The work of any request. One key of a get counts 1.
pub(super) const REQUEST: u64 = 16;
const WRITE: u64 = 5;
const SCAN: u64 = 64;
/// A page without rows has usually skipped as many records as a replica allows.
const EMPTY_PAGE: u64 = 512;
const WRITTEN_BYTES: usize = 512;
const READ_BYTES: usize = 2048;

/// Returns the work of a request without its response, and whether it writes. Returns `None` for requests that
/// release locks, belong to the cluster's own work, or wait by design.
pub(super) fn request_cost(operation: &Operation) -> Option<(u64, bool)> {
    let written = |bytes: usize| WRITE + (bytes / WRITTEN_BYTES) as u64;
    let of_part = |part: &Part| {
        let sizes = part.writes.iter().map(|write| write.key.len() + write.mutation.value().map_or(0, Bytes::len));
        (part.reads.len() + part.conditions.len()) as u64
            + SCAN * part.ranges.len() as u64
            + sizes.map(written).sum::<u64>()
    };
    let (cost, is_write) = match operation {
        Operation::Read(read) => match &read.query {
            Query::Get { keys, .. } => (keys.len() as u64, false),
            Query::Scan(_) | Query::Current(_) => (SCAN, false),
            Query::Changes(_) => return None,
        },
        Operation::Write(requests) => {
            let ops = requests.iter().flat_map(|request| &request.ops);
            (ops.map(bytes_of).map(written).sum(), true)
        }
        Operation::Outcome { .. } => (1, false),
        Operation::Transaction(TransactionOperation::Transact(transact)) => (of_part(&transact.part), true),
        Operation::Transaction(TransactionOperation::Prepare(prepare)) => (of_part(&prepare.part), true),
        Operation::Transaction(TransactionOperation::Read { keys, ranges, .. }) => {
            (keys.len() as u64 + SCAN * ranges.len() as u64, false)
        }
        Operation::Transaction(TransactionOperation::Validate { ranges, .. }) if !ranges.is_empty() => {
            (SCAN * ranges.len() as u64, false)
        }
        Operation::Transaction(_) | Operation::Cut(_) | Operation::Move(_) => return None,
    };
    Some((REQUEST + cost, is_write))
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
        Answer::Transaction(TransactionAnswer::Observations(found)) => {
            (found.ranges.iter().map(|range| page(range.rows.len(), &None)).sum(), answer.read_bytes())
        }
        _ => (0, 0),
    };
    rows + (bytes / READ_BYTES) as u64
}

/// Like [`answer_cost`], for a response that may be encoded.
#[must_use]
pub fn reply_cost(reply: &Reply) -> u64 {
    let bytes = match reply {
        Reply::Answered(answered) => return answer_cost(&answered.answer),
        Reply::Passthrough { message, .. } => message.len(),
        Reply::PassthroughMany { messages, .. } => messages.iter().map(Bytes::len).sum(),
    };
    (bytes / READ_BYTES) as u64
}
