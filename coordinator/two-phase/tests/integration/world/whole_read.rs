//! A router that reads keys or a prefix in one round. It fails unless the production rule calls the result whole.
//!
//! The router begins with the present position of every group. A real one knows less, and accepts fewer results.

use super::replica::{Operation, Response};
use super::shared::Shared;
use super::{Flight, Source, World, receipt, show};
use bytes::Bytes;
use fulcrum_two_phase::{CallId, Input, PlannedRange, PlannedRead, Reply, RequestId};
use fulcrum_types::{
    GroupId, Observations, Observed, ObservedRange, Receipt, RequestError, ScanQuery, VersionedValue, WholeRead,
};
use std::collections::BTreeMap;

#[derive(Clone, Debug)]
pub struct RunningRead {
    proof: WholeRead,
    /// The values by group and key.
    values: BTreeMap<(u64, Bytes), VersionedValue>,
}

impl RunningRead {
    fn observations(&self, read: &PlannedRead) -> Observations {
        let group = read.participant.group.0;
        let observed =
            |key: &Bytes| Observed { value: self.values.get(&(group, key.clone())).cloned(), ..Observed::default() };
        let range = |_: &PlannedRange| {
            let rows = self.values.iter().filter(|((owner, _), _)| *owner == group);
            ObservedRange {
                rows: rows.map(|((_, key), row)| (key.clone(), row.clone())).collect(),
                ..Default::default()
            }
        };
        let observed = read.keys.iter().map(observed).collect();
        Observations { observed, ranges: read.ranges.iter().map(range).collect(), met_intents: false }
    }
}

impl World {
    pub(super) fn begin_whole_read(&mut self, request: RequestId, reads: &[PlannedRead]) {
        let applied = self.groups.iter().map(|(number, group)| (GroupId(*number), group.replica.position()));
        let read = RunningRead { proof: WholeRead::begin(applied.collect()), values: BTreeMap::new() };
        self.whole_reads.insert(request, Shared::new(read));

        for read in reads {
            let operation = match read.ranges.first() {
                Some(PlannedRange { query, .. }) => {
                    let scan = ScanQuery::new(query.range.clone(), u32::MAX, query.max_bytes);
                    Operation::Scan(ScanQuery { direction: query.direction, ..scan })
                }
                None => Operation::Get(read.keys.clone()),
            };
            self.send_read(request, read.participant.group.0, operation);
        }
    }

    fn send_read(&mut self, request: RequestId, to: u64, operation: Operation) {
        self.note(|| format!("r{} asks g{to} to {}", request.0, show::operation(&operation)));
        self.flights.push(Flight::new(Source::Reader(request), CallId(0), to, Shared::new(operation), u64::MAX));
    }

    pub(super) fn reader_answered(&mut self, request: RequestId, flight: &Flight, response: &Response) {
        let Some(read) = self.whole_reads.remove(&request) else { return };
        let Some(page) = &response.page else {
            return self.end_whole_read(request, Err(RequestError::Unknown { reason: "a group has failed".into() }));
        };

        let mut read = RunningRead::clone(&read);
        let epoch = page.position.epoch;
        read.proof.add(&Receipt {
            epoch,
            last_transaction: page.last_transaction,
            ..receipt(flight.to, response.index)
        });
        read.values.extend(page.rows.iter().filter_map(|(key, row)| Some(((flight.to, key.clone()), row.clone()?))));
        if let (Operation::Scan(scan), Some(next)) = (&*flight.operation, page.next.clone()) {
            let range = scan.range.rest(scan.direction, next);
            self.send_read(request, flight.to, Operation::Scan(ScanQuery { range, ..scan.clone() }));
        }

        if self.flights.iter().any(|other| other.from == flight.from && !other.is_copy) {
            self.whole_reads.insert(request, Shared::new(read));
        } else if read.proof.is_whole() {
            self.situations.push(if read.values.is_empty() { "whole and empty" } else { "whole with rows" });
            let reply = self.values_of(request, &read);
            self.end_whole_read(request, Ok(reply));
        } else {
            self.end_whole_read(request, Err(RequestError::NotWhole { reason: String::new() }));
        }
    }

    fn values_of(&self, request: RequestId, read: &RunningRead) -> Reply {
        let input = self.requests.iter().find(|begun| begun.id == request).map(|begun| &*begun.input);
        let Some(Input::Read { parts, .. }) = input else { unreachable!("r{} must be a read", request.0) };
        Reply::Values { parts: parts.iter().map(|part| read.observations(part)).collect(), receipts: Vec::new() }
    }

    fn end_whole_read(&mut self, request: RequestId, result: Result<Reply, RequestError>) {
        self.flights.retain(|flight| flight.from != Source::Reader(request));
        self.note(|| format!("router answers r{}: {}", request.0, show::client_result(&result)));
        self.reported.push((request, Shared::new(result)));
    }
}
