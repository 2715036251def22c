//! The end of a run with a leaderless keyspace. All faults end, and then these properties must hold in this order:
//!
//! 1. Every replica is in sync, and every request has its response.
//! 2. Background repair alone makes all replicas equal. Each of them then reflects every acknowledged write.
//! 3. Every session can read, and every replica can prove a staleness bound.
//! 4. Overwrites with a context leave one value, and a context of at most N actors.
//! 5. After all keys are deleted or expired, no disk contains any of them.

use super::clients::{Call, ClientRequest, KeyWrite};
use super::ledger::Kind;
use crate::checks::disks::is_older;
use crate::environment::time::{MS, SEC, Time};
use crate::world::World;
use bytes::Bytes;
use fulcrum_replication::leaderless::context_entries;
use fulcrum_storage::Space;
use fulcrum_types::{Answer, Conflicts, GroupId, Level, NodeId, RequestError};
use std::time::Duration;

/// The common prefix of all keys of a run.
const KEY_PREFIX: &[u8] = b"key ";

/// Ends all faults and runs the final checks.
pub(crate) fn finish(world: &mut World) {
    world.heal();
    world.run_until(world.now + 300 * MS);
    world.has_load = false;
    world.leaderless.drops_requests = true;
    // Writes wait up to 20 ms to be coalesced.
    world.run_until(world.now + 25 * MS);

    let steps =
        [World::converge, World::continue_sessions, World::await_disk_checks, World::overwrite_all, World::delete_all];
    for step in steps {
        step(world, world.now + world.plan.recovery_limit);
    }
    world.finish_splits(world.now + world.plan.recovery_limit);
    world.check_leaderless_replicas();
}

impl World {
    /// Waits until background repair has made all replicas equal, and then scans each replica.
    fn converge(&mut self, due: Time) {
        self.drain_requests(due);
        self.await_equal_replicas(due);

        for (group, node) in self.all_replicas() {
            let mut call = Call::new(0, group, ClientRequest::Scan(100, Level::Eventual), 0);
            call.is_final = true;
            self.call_until_answered("progress (a scan at each replica)", &call, (group, node), due);
        }
    }

    /// Waits until all replicas are in sync and no request or message from the time of the faults is left.
    fn drain_requests(&mut self, due: Time) {
        self.wait("progress (replicas in sync)", due, World::is_settled);
        self.wait("progress (every request answered)", due, |world| {
            world.hosts.values().all(|host| host.callers.is_empty())
        });
        // An iteration that was paused or stalled before the faults ended still waits for its planned time.
        self.wait("progress (no stalled iteration)", due, |world| world.hosts.values().all(|host| !host.is_busy));
        // A healed link keeps its order, so a delayed message would hold back the responses to the final checks.
        self.run_until(self.now.max(self.network.last_arrival()));
    }

    fn await_equal_replicas(&mut self, due: Time) {
        // A removed replica can still supply a write that no member has. Members give up after at most 4 s of silence.
        let latest = self.now + 8 * SEC;
        while self.failure.is_none() && self.now < latest && self.is_handing_over() {
            self.run_until(self.now + 20 * MS);
        }
        self.wait("convergence", due, World::is_quiet);

        // Reads can make the values of a counter equal before repair, which starts within 3 s, has delivered the marks.
        let latest = self.now + 8 * SEC;
        while self.failure.is_none() && self.now < latest && self.has_duplicate_increment() {
            self.run_until(self.now + 20 * MS);
            self.wait("convergence", due, World::is_quiet);
        }
    }

    /// Returns whether a removed replica may have writes that the members lack.
    fn is_handing_over(&self) -> bool {
        self.plan.groups.iter().any(|plan| {
            let removed = self.hosts.keys().filter(|node| !plan.replicas.contains(node));
            let mut statuses = removed.filter_map(|node| self.leaderless_status(plan.group, *node));
            statuses.any(|status| !status.handed_over)
        })
    }

    /// Returns whether a replica counts two copies of an increment, one of which it must cancel.
    fn has_duplicate_increment(&self) -> bool {
        let ledger = &self.leaderless.ledger;
        let has_copies = |(group, node): (GroupId, NodeId)| {
            self.stored_values(group, node).into_iter().flatten().any(|(name, values)| {
                let key = ledger.keys.iter().position(|key| key.group == group && key.name == name);
                key.is_some_and(|key| ledger.writes_in(key, &values).is_ok_and(|all| ledger.has_copies(key, all)))
            })
        };
        self.keyspace().conflicts == Conflicts::Counter && self.all_replicas().into_iter().any(has_copies)
    }

    /// Waits for the nodes that have started on an older disk without the metadata store. Such a node reopens its
    /// replicas when it reaches the store, so the writes in flight then have an unknown outcome.
    fn await_disk_checks(&mut self, due: Time) {
        let has_older_disk = |world: &World, node: NodeId| {
            let host = &world.hosts[&node];
            is_older(&host.disk, host.disk_version)
        };
        for (_, node) in self.all_replicas() {
            if self.without_store.is_unchecked(node) && has_older_disk(self, node) {
                self.wait("progress (an older disk detected)", due, |world| {
                    !has_older_disk(world, node) && world.is_settled()
                });
            }
        }
    }

    /// Checks that every replica serves a bounded read and a session read.
    fn continue_sessions(&mut self, due: Time) {
        let bounded = Level::Bounded(Duration::from_secs(5));
        for (number, (group, node)) in self.all_replicas().into_iter().enumerate() {
            let call = Call::new(0, group, ClientRequest::Scan(100, bounded), 0);
            self.call_until_answered("progress (a bounded read)", &call, (group, node), due);
            let client = number % self.leaderless.clients();
            let call = Call::new(client, group, ClientRequest::Scan(100, Level::Session), 0);
            self.call_until_answered("progress (a session read)", &call, (group, node), due);
        }
    }

    /// Overwrites every key twice, each time with the context of a read from all replicas.
    fn overwrite_all(&mut self, due: Time) {
        let kind = match self.keyspace().conflicts {
            Conflicts::Counter => Kind::Increment,
            Conflicts::Siblings | Conflicts::LastWriterWins => Kind::Put(None),
        };
        for key in 0..self.leaderless.ledger.keys.len() {
            self.read_and_write(key, kind, due);
            self.read_and_write(key, kind, due);
            if let Err(reason) = self.await_pruned_context(key, due) {
                return self.fail("convergence (overwrites)", format!("{reason}:\n{}", self.describe()));
            }
        }
    }

    /// Waits until the context of an overwritten key has at most N actors. The actors of earlier incarnations leave the
    /// context after some rounds of repair. The key must have one value throughout.
    fn await_pruned_context(&mut self, key: usize, due: Time) -> Result<(), String> {
        let factor = self.keyspace().replication_factor;
        while let Some((siblings, context)) = self.read_from_all(key, due) {
            let actors = context_entries(&context).unwrap_or(usize::MAX);
            if siblings == 1 && actors <= factor as usize {
                break;
            }
            if siblings != 1 || self.now > due {
                return Err(format!("key {key} has {siblings} values and a context of {actors} actors"));
            }
            self.run_until(self.now + 200 * MS);
        }
        Ok(())
    }

    /// Deletes every key or lets it expire, and waits until garbage collection has removed it from all disks.
    fn delete_all(&mut self, due: Time) {
        let may_expire = self.keyspace().conflicts != Conflicts::Counter;
        for key in 0..self.leaderless.ledger.keys.len() {
            let expires = may_expire && key % 3 == 2;
            self.read_and_write(key, if expires { Kind::Put(Some(100 * MS)) } else { Kind::Delete }, due);
        }

        while let Some(record) = self.record_with_a_key().filter(|_| self.failure.is_none()) {
            if self.now > due {
                return self.fail("garbage collection", format!("{record}:\n{}", self.describe()));
            }
            self.run_until(self.now + 200 * MS);
        }
    }

    /// Describes a record on any disk that contains a key of the run.
    fn record_with_a_key(&self) -> Option<String> {
        let has_key = |bytes: &Bytes| bytes.windows(KEY_PREFIX.len()).any(|part| part == KEY_PREFIX);
        self.hosts.values().find_map(|host| {
            let mut records = Space::ALL.into_iter().flat_map(|space| host.disk.dump(space));
            let record = records.find(|(key, value)| has_key(key) || has_key(value))?;
            Some(format!("the disk of {} still has {record:?}", host.id))
        })
    }

    /// Sends a call for one key with the quorum N. Successive writes of the key go to different replicas, and each
    /// follows a read at the same replica.
    fn call_with_full_quorum(&mut self, key: usize, request: ClientRequest, due: Time) -> Option<Answer> {
        let group = self.leaderless.ledger.keys[key].group;
        let replicas = self.plan.map.replicas(group);
        let node = replicas[self.leaderless.ledger.writes_of(key) % replicas.len()];
        let call = Call::new(0, group, request, self.keyspace().replication_factor);
        self.call_until_answered("progress (a request to all replicas)", &call, (group, node), due)
    }

    /// Returns the number of values of a key, and its context.
    fn read_from_all(&mut self, key: usize, due: Time) -> Option<(usize, Bytes)> {
        match self.call_with_full_quorum(key, ClientRequest::Get(vec![key], Level::Eventual), due)? {
            Answer::Objects(objects) => objects.first().map(|object| (object.values.len(), object.context.clone())),
            _ => None,
        }
    }

    /// Reads a key from all replicas, and writes it with the context of that read.
    fn read_and_write(&mut self, key: usize, kind: Kind, due: Time) {
        self.read_from_all(key, due);
        let is_counter = self.keyspace().conflicts == Conflicts::Counter;
        let context = self.leaderless.clients[0].contexts[key].last().filter(|_| !is_counter);
        let write = KeyWrite { key, kind, context: context.cloned().unwrap_or_default(), number: None };
        self.call_with_full_quorum(key, ClientRequest::Write(vec![write]), due);
    }

    /// Repeats a call until it succeeds. All faults have ended, so no write may have an unknown outcome.
    fn call_until_answered(
        &mut self,
        property: &'static str,
        call: &Call,
        (group, node): (GroupId, NodeId),
        due: Time,
    ) -> Option<Answer> {
        while self.failure.is_none() {
            let mut call = call.clone();
            let operation = self.begin_call(&mut call);
            let result = self.call_node(node, group, operation, 2 * SEC);
            self.end_leaderless_call(&call, &result);
            match result {
                Ok(answered) => return Some(answered.answer),
                Err(error) if matches!(error, RequestError::Unknown { .. }) || self.now > due => {
                    self.fail(property, format!("{node} answers: {error}\n{}", self.describe()));
                }
                Err(_) => self.run_until(self.now + 500 * MS),
            }
        }
        None
    }
}
