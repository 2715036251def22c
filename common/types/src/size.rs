//! Estimates of the memory that requests and responses need, and access to the data in a response.
//!
//! The estimates count keys and values, plus a fixed size for each item. [`Answer::for_each_string`] lets a sender take
//! these byte strings out of a response before encoding it, and lets the receiver put them back.

use crate::causal::Siblings;
use crate::cut::CutOperation;
use crate::operation::node_scan::{ScanSource, ScannedGroup};
use crate::operation::{Answer, Operation};
use crate::query::Query;
use crate::range::KeyRange;
use crate::transaction::{Part, TransactionAnswer, TransactionOperation};
use crate::watch::{Change, ChangeKind};
use crate::write::{Condition, Mutation, VersionedValue, WriteOp};
use bytes::Bytes;

/// Size of the fixed fields of one key, row, write or change.
const ITEM_BYTES: usize = 64;

/// The size of a list: the fixed fields of each item, plus its `bytes`.
fn list_bytes<T>(items: &[T], bytes: impl Fn(&T) -> usize) -> usize {
    items.iter().map(|item| ITEM_BYTES + bytes(item)).sum()
}

fn value_bytes(value: Option<&VersionedValue>) -> usize {
    value.map_or(0, |value| value.value.len())
}

fn row_bytes((key, value): &(Bytes, VersionedValue)) -> usize {
    key.len() + value.value.len()
}

fn siblings_bytes(siblings: &Siblings) -> usize {
    siblings.context.len() + list_bytes(&siblings.values, |sibling| sibling.value.len())
}

fn object_row_bytes((key, siblings): &(Bytes, Siblings)) -> usize {
    key.len() + siblings_bytes(siblings)
}

fn scanned_group_bytes(group: &ScannedGroup) -> usize {
    let source = match &group.source {
        ScanSource::Log(_) => 0,
        ScanSource::Leaderless(clock) => size_of::<crate::Dot>() * clock.len(),
        ScanSource::Cut(_, cut) => size_of_val(&cut.committed[..]),
    };
    group.slots.as_bytes().len() + group.from.len() + source
}

fn mutation_bytes(mutation: &Mutation) -> usize {
    mutation.value().map_or(0, Bytes::len)
}

fn condition_bytes(condition: &Condition) -> usize {
    match condition {
        Condition::ValueIs(value) => value.len(),
        _ => 0,
    }
}

fn write_bytes(op: &WriteOp) -> usize {
    op.key.len() + op.context.len() + mutation_bytes(&op.mutation) + condition_bytes(&op.condition)
}

fn range_bytes(range: &KeyRange) -> usize {
    range.start.len() + range.end.len()
}

/// The size of what a transaction asks of one group.
fn part_bytes(part: &Part) -> usize {
    list_bytes(&part.reads, |read| read.key.len())
        + list_bytes(&part.ranges, |check| range_bytes(&check.range) + check.slots.as_bytes().len())
        + list_bytes(&part.conditions, |check| check.key.len() + condition_bytes(&check.condition))
        + list_bytes(&part.writes, |write| write.key.len() + mutation_bytes(&write.mutation))
}

impl Operation {
    /// Returns the approximate size of the keys and values that a client has put into this request.
    #[must_use]
    pub fn bytes(&self) -> usize {
        match self {
            Operation::Read(read) => match &read.query {
                Query::Get { keys, .. } => {
                    list_bytes(keys, Bytes::len) + size_of::<crate::Dot>() * read.seen_clock.len()
                }
                _ => size_of::<crate::Dot>() * read.seen_clock.len(),
            },
            Operation::Cut(CutOperation::Read(read)) => match &read.query {
                Query::Get { keys, .. } => list_bytes(keys, Bytes::len) + size_of_val(&read.cut.committed[..]),
                _ => size_of_val(&read.cut.committed[..]),
            },
            Operation::Scan(scan) => list_bytes(&scan.groups, scanned_group_bytes),
            Operation::Write(requests) => requests.iter().map(|request| list_bytes(&request.ops, write_bytes)).sum(),
            Operation::Transaction(TransactionOperation::Transact(request)) => part_bytes(&request.part),
            Operation::Transaction(TransactionOperation::Prepare(request)) => part_bytes(&request.part),
            Operation::Transaction(TransactionOperation::Read { keys, ranges, .. }) => {
                list_bytes(keys, Bytes::len) + list_bytes(ranges, |query| range_bytes(&query.range))
            }
            _ => 0,
        }
    }
}

impl Answer {
    /// Returns the approximate size of the keys and values that a client's read has found. It is 0 for all other
    /// responses. A response with a size above 0 thus belongs to a read, which is safe to drop and to repeat.
    #[must_use]
    pub fn read_bytes(&self) -> usize {
        match self {
            Answer::Values(values) => list_bytes(values, |value| value_bytes(value.as_ref())),
            Answer::Rows { rows, .. } => list_bytes(rows, row_bytes),
            Answer::Objects(objects) => list_bytes(objects, siblings_bytes),
            Answer::ObjectRows { rows, .. } => list_bytes(rows, object_row_bytes),
            Answer::Pages(pages) => pages
                .iter()
                .map(|page| list_bytes(&page.rows, row_bytes) + list_bytes(&page.object_rows, object_row_bytes))
                .sum(),
            Answer::Changes { changes, resolved, .. } => list_bytes(changes, Change::bytes) + size_of_val(&**resolved),
            Answer::Transaction(TransactionAnswer::Observations(found)) => {
                list_bytes(&found.observed, |observed| value_bytes(observed.value.as_ref()))
                    + list_bytes(&found.ranges, |range| {
                        range_bytes(&range.covered) + list_bytes(&range.rows, row_bytes)
                    })
            }
            _ => 0,
        }
    }

    /// Visits the keys and values that [`Self::read_bytes`] counts, always in the same order.
    pub fn for_each_string(&mut self, mut visit: impl FnMut(&mut Bytes)) {
        let visit = &mut visit;
        match self {
            Answer::Values(values) => values.iter_mut().flatten().for_each(|found| visit(&mut found.value)),
            Answer::Rows { rows, .. } => rows.iter_mut().flat_map(row_strings).for_each(visit),
            Answer::Objects(objects) => objects.iter_mut().flat_map(sibling_strings).for_each(visit),
            Answer::ObjectRows { rows, .. } => rows.iter_mut().flat_map(object_row_strings).for_each(visit),
            Answer::Pages(pages) => {
                for page in pages {
                    page.rows.iter_mut().flat_map(row_strings).for_each(&mut *visit);
                    page.object_rows.iter_mut().flat_map(object_row_strings).for_each(&mut *visit);
                }
            }

            Answer::Changes { changes, .. } => {
                for change in changes {
                    visit(&mut change.key);
                    if let ChangeKind::Put(put) = &mut change.kind {
                        visit(&mut put.value);
                    }
                }
            }

            Answer::Transaction(TransactionAnswer::Observations(found)) => {
                for versioned in found.observed.iter_mut().flat_map(|observed| &mut observed.value) {
                    visit(&mut versioned.value);
                }
                found.ranges.iter_mut().flat_map(|range| &mut range.rows).flat_map(row_strings).for_each(visit);
            }

            // The other responses count no keys or values.
            _ => {}
        }
    }
}

fn row_strings((key, found): &mut (Bytes, VersionedValue)) -> [&mut Bytes; 2] {
    [key, &mut found.value]
}

fn object_row_strings((key, siblings): &mut (Bytes, Siblings)) -> impl Iterator<Item = &mut Bytes> {
    sibling_strings(siblings).chain([key])
}

fn sibling_strings(siblings: &mut Siblings) -> impl Iterator<Item = &mut Bytes> {
    siblings.values.iter_mut().map(|sibling| &mut sibling.value).chain([&mut siblings.context])
}
