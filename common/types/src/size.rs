//! Estimates of the memory that requests and responses need, and access to the data in a response.

use crate::causal::Siblings;
use crate::cut::CutAnswer;
use crate::operation::{Answer, Operation, Query};
use crate::range::KeyRange;
use crate::transaction::{Part, TransactionAnswer, TransactionOperation};
use crate::watch::{Change, ChangeKind};
use crate::write::{Condition, Mutation, Versioned, WriteOp};
use bytes::Bytes;

/// Size of the fixed fields of one key, row, write or change.
const ITEM_BYTES: usize = 64;

fn total<T>(items: &[T], bytes: impl Fn(&T) -> usize) -> usize {
    items.iter().map(|item| ITEM_BYTES + bytes(item)).sum()
}

fn of_value(value: Option<&Versioned>) -> usize {
    value.map_or(0, |value| value.value.len())
}

fn of_row((key, value): &(Bytes, Versioned)) -> usize {
    key.len() + value.value.len()
}

fn of_siblings(siblings: &Siblings) -> usize {
    siblings.context.len() + total(&siblings.values, |sibling| sibling.value.len())
}

fn of_change(change: &Change) -> usize {
    match &change.kind {
        ChangeKind::Put(value) => change.key.len() + value.value.len(),
        ChangeKind::Delete { .. } | ChangeKind::Expire { .. } => change.key.len(),
    }
}

fn of_mutation(mutation: &Mutation) -> usize {
    mutation.value().map_or(0, Bytes::len)
}

fn of_condition(condition: &Condition) -> usize {
    match condition {
        Condition::ValueIs(value) => value.len(),
        _ => 0,
    }
}

fn of_write(op: &WriteOp) -> usize {
    op.key.len() + op.context.len() + of_mutation(&op.mutation) + of_condition(&op.condition)
}

fn of_range(range: &KeyRange) -> usize {
    range.start.len() + range.end.len()
}

fn of_part(part: &Part) -> usize {
    total(&part.reads, |read| read.key.len())
        + total(&part.ranges, |check| of_range(&check.range))
        + total(&part.conditions, |one| one.key.len() + of_condition(&one.condition))
        + total(&part.writes, |write| write.key.len() + of_mutation(&write.mutation))
}

impl Operation {
    /// Returns the approximate size of the keys and values that a client has put into this request.
    #[must_use]
    pub fn bytes(&self) -> usize {
        match self {
            Operation::Read(read) => match &read.query {
                Query::Get { keys, .. } => total(keys, Bytes::len) + size_of::<crate::Dot>() * read.seen_clock.len(),
                _ => size_of::<crate::Dot>() * read.seen_clock.len(),
            },
            Operation::Write(requests) => requests.iter().map(|request| total(&request.ops, of_write)).sum(),
            Operation::Transaction(TransactionOperation::Transact(request)) => of_part(&request.part),
            Operation::Transaction(TransactionOperation::Prepare(request)) => of_part(&request.part),
            Operation::Transaction(TransactionOperation::Read { keys, ranges, .. }) => {
                total(keys, Bytes::len) + total(ranges, |query| of_range(&query.range))
            }
            _ => 0,
        }
    }
}

impl Answer {
    /// Returns the approximate size of the keys and values that a client's read has found. It is 0 for all other
    /// responses, so a response above 0 can be dropped and requested again.
    #[must_use]
    pub fn read_bytes(&self) -> usize {
        match self {
            Answer::Values(values) => total(values, |value| of_value(value.as_ref())),
            Answer::Rows { rows, .. } => total(rows, of_row),
            Answer::Objects(objects) => total(objects, of_siblings),
            Answer::ObjectRows { rows, .. } => total(rows, |(key, siblings)| key.len() + of_siblings(siblings)),
            Answer::Changes { changes, .. } => total(changes, of_change),
            Answer::Transaction(TransactionAnswer::Observations(found)) => {
                total(&found.observed, |observed| of_value(observed.value.as_ref()))
                    + total(&found.ranges, |range| of_range(&range.check.range) + total(&range.rows, of_row))
            }
            Answer::Cut(CutAnswer::Page(page)) => total(&page.rows, of_row),
            _ => 0,
        }
    }

    /// Visits the keys and values that [`Self::read_bytes`] counts, and the values of intents, always in the same order.
    pub fn for_each_string(&mut self, mut visit: impl FnMut(&mut Bytes)) {
        let visit = &mut visit;
        match self {
            Answer::Values(values) => values.iter_mut().flatten().for_each(|found| visit(&mut found.value)),
            Answer::Rows { rows, .. } => rows.iter_mut().flat_map(row_strings).for_each(visit),
            Answer::Objects(objects) => objects.iter_mut().flat_map(sibling_strings).for_each(visit),
            Answer::ObjectRows { rows, .. } => {
                rows.iter_mut().flat_map(|(key, siblings)| sibling_strings(siblings).chain([key])).for_each(visit);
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
                found.observed.iter_mut().flat_map(|one| &mut one.value).for_each(|found| visit(&mut found.value));
                found.ranges.iter_mut().flat_map(|range| &mut range.rows).flat_map(row_strings).for_each(visit);
            }
            Answer::Cut(CutAnswer::Page(page)) => {
                let intents = page.intents.iter_mut().flat_map(|intent| &mut intent.becomes);
                page.rows.iter_mut().flat_map(row_strings).chain(intents.map(|put| &mut put.value)).for_each(visit);
            }
            _ => {}
        }
    }
}

fn row_strings((key, found): &mut (Bytes, Versioned)) -> [&mut Bytes; 2] {
    [key, &mut found.value]
}

fn sibling_strings(siblings: &mut Siblings) -> impl Iterator<Item = &mut Bytes> {
    siblings.values.iter_mut().map(|sibling| &mut sibling.value).chain([&mut siblings.context])
}
