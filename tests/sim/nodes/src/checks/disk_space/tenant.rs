//! A client with a keyspace of its own, which sends one request at a time and remembers its acknowledged writes.

use super::{Verdict, ensure};
use crate::environment::time::{MS, SEC, Time};
use crate::faults::limited_disks::RESERVE;
use crate::plan::parameters;
use crate::world::{RunFailure, World};
use bytes::Bytes;
use fulcrum_cluster::ClusterMap;
use fulcrum_cluster::keyspace::KeyspaceOptions;
use fulcrum_placement::AddKeyspace;
use fulcrum_types::{
    Answer, ConfigVersion, Conflicts, GroupConfiguration, GroupId, KeyRange, KeyspaceId, Level, Mutation, NodeId,
    Operation, Query, ReadRequest, RequestError, ScanQuery, WriteOp, WriteRequest,
};
use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

/// A group must accept a write within this time, if enough of its members are healthy and have room.
pub(super) const WRITES_WITHIN: Time = 10 * SEC;
/// This many large values have the size of the reserve.
pub(super) const VALUES_PER_RESERVE: u64 = 32;
pub(super) const VALUE_BYTES: u64 = RESERVE / VALUES_PER_RESERVE;

pub(super) struct Tenant<'a> {
    pub(super) world: &'a mut World,
    pub(super) keyspace: KeyspaceId,
    /// The first group of the keyspace.
    pub(super) group: GroupId,
    /// The last acknowledged value of each key. `None` stands for a delete.
    acknowledged: BTreeMap<Bytes, Option<Bytes>>,
}

pub(super) fn write_of(key: Bytes, mutation: Mutation) -> Operation {
    Operation::Write(vec![WriteRequest::new(None, vec![WriteOp::new(key, mutation)])])
}

pub(super) fn key_of(number: u64) -> Bytes {
    Bytes::from(format!("bulk {number}"))
}

impl World {
    /// Creates a keyspace with one group, and with the mode and the quorums of the first keyspace.
    pub(super) fn add_keyspace(&mut self, name: &str, history: Duration) -> Result<(KeyspaceId, GroupId), RunFailure> {
        let mut map = ClusterMap::clone(&self.plan.map);
        let first = map.keyspaces()[&KeyspaceId(1)].options.clone();
        let conflicts = if first.mode.is_ordered() { first.conflicts } else { Conflicts::LastWriterWins };
        let options = KeyspaceOptions { groups: 1, conflicts, history, history_bytes: 0, ..first };
        let keyspace = map.add_keyspace(name, options).expect("the options are those of the first keyspace");
        let plan = parameters::groups(&map, keyspace, 0).remove(0);
        self.store_map(map, || format!("a tenant creates the keyspace {name}"));

        let group = plan.group;
        let configuration = GroupConfiguration { replicas: plan.replicas.clone(), ..GroupConfiguration::default() };
        self.metadata.create(group, configuration.stored_in(ConfigVersion(self.plan.map.version().0)));
        self.plan.groups.push(plan);
        self.await_all_replicas("progress (a new keyspace)")?;
        Ok((keyspace, group))
    }
}

impl<'a> Tenant<'a> {
    pub(super) fn new(world: &'a mut World) -> Result<Self, RunFailure> {
        let (keyspace, group) = world.add_keyspace("bulk", Duration::ZERO)?;
        Ok(Self { world, keyspace, group, acknowledged: BTreeMap::new() })
    }

    pub(super) fn replicas(&self) -> Vec<NodeId> {
        self.world.plan.map.replicas(self.group).to_vec()
    }

    /// Sends one attempt to the primary, or to any replica of a group without one.
    pub(super) fn attempt(&mut self, group: GroupId, operation: Operation) -> Result<Answer, RequestError> {
        let any = self.world.disks.rng.one_of(self.world.plan.map.replicas(group));
        let node = self.world.newest_configuration(group).primary.unwrap_or(any);
        Ok(self.world.call_node(node, group, operation, SEC + self.world.plan.travel())?.answer)
    }

    /// Repeats a request, which must succeed within [`WRITES_WITHIN`] after `since`.
    pub(super) fn require(&mut self, group: GroupId, operation: &Operation, since: Time) -> Result<Answer, RunFailure> {
        loop {
            let error = match self.attempt(group, operation.clone()) {
                Ok(answer) => return Ok(answer),
                Err(error) => error,
            };
            let reason = || format!("{group} has enough healthy members with room, but answers after 10 s: {error}");
            ensure(self.world.now < since + WRITES_WITHIN, "disk space (writes in time)", reason)?;
            self.world.pass(100 * MS)?;
        }
    }

    /// Returns a value that differs from all earlier ones.
    pub(super) fn new_value(&self, bytes: u64) -> Bytes {
        Bytes::from(self.world.now.to_be_bytes().repeat(bytes as usize / 8))
    }

    pub(super) fn put(&mut self, numbers: Range<u64>, bytes: u64) -> Verdict {
        numbers.into_iter().try_for_each(|number| self.write(key_of(number), Some(self.new_value(bytes))))
    }

    pub(super) fn delete(&mut self, numbers: Range<u64>) -> Verdict {
        numbers.into_iter().try_for_each(|number| self.write(key_of(number), None))
    }

    fn write(&mut self, key: Bytes, value: Option<Bytes>) -> Verdict {
        let group = self.world.plan.map.keyspaces()[&self.keyspace].group_of(&key);
        let write = write_of(key.clone(), value.clone().map_or(Mutation::Delete, Mutation::put));
        self.require(group, &write, self.world.now)?;

        // Small quorums do not wait for the other replicas. No real client writes a whole reserve in one round trip.
        let is_large = value.as_ref().is_some_and(|value| value.len() as u64 == VALUE_BYTES);
        self.acknowledged.insert(key, value);
        self.world.pass(if is_large { 20 * MS + self.world.plan.travel() / 4 } else { 0 })
    }

    /// Returns the keys and values of a group. A key appears once for each of its siblings.
    pub(super) fn scan(&mut self, group: GroupId) -> Result<Vec<(Bytes, Bytes)>, RunFailure> {
        let mut found = Vec::new();
        let mut start = Some(Bytes::new());
        while let Some(first) = start {
            let scan = Query::Scan(ScanQuery::new(KeyRange::new(first, Bytes::new()), 1_000, 1 << 20));
            let read = Operation::Read(ReadRequest::new(Level::Eventual, scan));
            start = match self.require(group, &read, self.world.now)? {
                Answer::Rows { rows, next } => {
                    found.extend(rows.into_iter().map(|(key, row)| (key, row.value)));
                    next
                }
                Answer::ObjectRows { rows, next } => {
                    for (key, row) in rows {
                        found.extend(row.values.into_iter().map(|sibling| (key.clone(), sibling.value)));
                    }
                    next
                }
                other => {
                    return Err(RunFailure::new("disk space", format!("unexpected response to a scan: {other:?}")));
                }
            };
        }
        Ok(found)
    }

    /// Checks that no acknowledged write is lost, also in `async`.
    pub(super) fn check_acknowledged_writes(&mut self) -> Verdict {
        let mut stored = BTreeMap::new();
        for group in self.world.plan.map.clone().groups_of(self.keyspace) {
            stored.extend(self.scan(group)?);
        }
        self.acknowledged.iter().try_for_each(|(key, value)| {
            let reason = || format!("the last acknowledged write of {key:?} is lost");
            ensure(stored.get(key) == value.as_ref(), "disk space (no write is lost)", reason)
        })
    }
}
