//! The simulated etcd: the state of the embedded store, behind connections that fail.

use super::Situation;
use super::history::{FIRST_VALUE, with_number};
use super::world::{GROUP, Handle, MAP, TOKENS, TRACKED, World, address_of, cluster};
use crate::format::encode;
use crate::rollback::key_of;
use crate::state::MetadataChange;
use crate::timers::ETCD_REQUEST_TIMEOUT;
use crate::{
    Compare, KeyValue, LeaseId, Listing, Metadata, MetadataError, Op, Revision, TokenTable, TxnOutcome, WatchError,
    WatchEvent, WatchStream, check_txn,
};
use async_trait::async_trait;
use fulcrum_api::task;
use fulcrum_cluster::{ClusterMap, NodeInfo};
use fulcrum_types::{GroupConfiguration, Member, Mono, NodeId, Release};
use futures::{StreamExt, stream};
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

/// The id of the cluster instance.
pub(super) const INSTANCE: &str = "simulated";

impl World {
    /// Writes the keys of a cluster with one `sync` group. All nodes are in its in-sync set.
    pub(super) fn found_cluster(&mut self) {
        let mut map = ClusterMap::new(cluster());
        map.cluster_version = Release::current().newest;
        let mut group = GroupConfiguration::default();
        for node in 1..self.machines.len() {
            map.set_node(NodeId(node as u64), NodeInfo::new(address_of(node)));
            group.in_sync.push(Member::new(node as u64, 1));
        }

        let tokens = TokenTable::default().tokens;
        let mut ops = vec![Op::put(self.keys.cluster_instance(), INSTANCE)];
        for (key, value) in [(TOKENS, encode("", &tokens)), (MAP, encode("", &map)), (GROUP, encode("", &group))] {
            ops.push(Op::put(TRACKED[key], with_number(&value.unwrap(), FIRST_VALUE)));
        }
        self.apply(self.store.plan_transaction(ops, Vec::new()));
    }

    pub(super) fn mono(&self) -> Mono {
        Mono::default() + self.elapsed()
    }

    pub(super) fn apply(&mut self, change: MetadataChange) {
        self.store.apply(change, self.mono());
        self.changed.notify_waiters();
    }

    /// Ends leases. Only repairs have one.
    pub(super) fn end_leases(&mut self, leases: Vec<LeaseId>) {
        if !leases.is_empty() && self.is_marked() {
            self.note(Situation::InterruptedRepair);
        }
        self.apply(self.store.plan_end_of_leases(leases));
    }

    pub(super) fn stop_store(&mut self, until: u32) {
        self.store_down_until = self.store_down_until.max(until);
        self.machines.iter_mut().for_each(|machine| machine.resets += 1);
    }

    fn reaches_store(&self, machine: usize) -> bool {
        self.tick >= self.store_down_until.max(self.machines[machine].cut_until)
    }

    fn transact(&mut self, machine: usize, compare: &[Compare], ops: Vec<Op>) -> Result<TxnOutcome, MetadataError> {
        if self.tick < self.read_only_until {
            return Err(MetadataError::Unavailable("the store is full".to_owned()));
        }
        for op in &ops {
            if let Op::Put { lease: Some(lease), .. } = op
                && !self.store.has_lease(*lease)
            {
                return Err(MetadataError::NoSuchLease { lease: *lease });
            }
        }
        if !self.store.holds(compare) {
            return Ok(TxnOutcome::Failed { revision: self.store.revision() });
        }

        for op in &ops {
            // The keys of a saved copy contain an id that does not come from the seed.
            let key = key_of(op).split_inclusive("copies/").next().unwrap_or_default();
            let revision = self.store.revision().next();
            self.trace(format_args!("m{machine} changes {key} at {revision}"));
            self.check_applied(op);
        }
        self.apply(self.store.plan_transaction(ops, Vec::new()));
        Ok(TxnOutcome::Succeeded { revision: self.store.revision() })
    }
}

/// What a call does in the store.
type Work<T> = Box<dyn FnOnce(&mut World) -> Result<T, MetadataError> + Send>;

impl Handle {
    /// Sends a call to the store. As with etcd, it can arrive after its time limit or after the caller's crash.
    async fn call<T: Send + 'static>(
        &self,
        name: &'static str,
        is_write: bool,
        work: Work<T>,
    ) -> Result<T, MetadataError> {
        let unreachable = || MetadataError::Unavailable("no connection".to_owned());
        let (is_sent, resets, there, back) = {
            let mut world = self.world.lock();
            if !world.is_alive(self) {
                return Err(unreachable());
            }
            (world.reaches_store(self.machine), world.machines[self.machine].resets, world.latency(), world.latency())
        };
        if !is_sent {
            sleep(there.min(ETCD_REQUEST_TIMEOUT)).await;
            return Err(unreachable());
        }

        let Self { world, machine, .. } = self.clone();
        if is_write {
            let mut world = world.lock();
            world.last_arrival = world.last_arrival.max(Instant::now() + there);
        }
        let request = task::spawn(async move {
            sleep(there).await;
            let mut world = world.lock();
            if world.tick < world.store_down_until {
                return None;
            }
            world.trace(format_args!("m{machine} calls {name}"));
            if is_write && there > ETCD_REQUEST_TIMEOUT {
                world.note(Situation::LateWrite);
            }
            Some(work(&mut world))
        });

        let response = async {
            let response = request.await.unwrap();
            sleep(back).await;
            let world = self.world.lock();
            response.filter(|_| world.reaches_store(machine) && world.machines[machine].resets == resets)
        };
        match timeout(ETCD_REQUEST_TIMEOUT, response).await {
            Ok(Some(response)) => response,
            _ if is_write => Err(MetadataError::Unknown("no response".to_owned())),
            _ => Err(unreachable()),
        }
    }

    /// Waits for the next events of a watch. Also returns the revision after them. A cut link keeps the watch silent.
    async fn next_events(
        &self,
        prefix: &str,
        from: Revision,
        resets: u32,
    ) -> Result<(Vec<WatchEvent>, Revision), WatchError> {
        let changed = self.world.lock().changed.clone();
        let (found, latency) = loop {
            {
                let mut world = self.world.lock();
                let machine = &world.machines[self.machine];
                let is_silent = world.tick < machine.cut_until;
                if !world.is_alive(self) || (!is_silent && machine.resets != resets) {
                    return Err(WatchError::Unavailable("the connection was reset".to_owned()));
                }
                if !is_silent {
                    // A limit of one revision lets a watch break between any two.
                    let limit = if world.percent(50) { 1 } else { usize::MAX };
                    let found = world.store.events_from(prefix, from, limit)?;
                    if !found.0.is_empty() {
                        break (found, world.latency());
                    }
                }
            }
            changed.notified().await;
        };
        sleep(latency).await;
        Ok(found)
    }
}

#[async_trait]
impl Metadata for Handle {
    async fn get(&self, key: &str) -> Result<Option<KeyValue>, MetadataError> {
        let key = key.to_owned();
        self.call("get", false, Box::new(move |world| Ok(world.store.get(&key).cloned()))).await
    }

    async fn list(&self, prefix: &str) -> Result<Listing, MetadataError> {
        let prefix = prefix.to_owned();
        self.call("list", false, Box::new(move |world| Ok(world.store.list(&prefix)))).await
    }

    async fn txn(&self, compare: Vec<Compare>, ops: Vec<Op>) -> Result<TxnOutcome, MetadataError> {
        check_txn(&compare, &ops)?;
        let machine = self.machine;
        self.call("txn", true, Box::new(move |world| world.transact(machine, &compare, ops))).await
    }

    async fn watch(&self, prefix: &str, from: Revision) -> Result<WatchStream, MetadataError> {
        let machine = self.machine;
        let resets = self.call("watch", false, Box::new(move |world| Ok(world.machines[machine].resets))).await?;
        let batches = stream::unfold(Some((self.clone(), prefix.to_owned(), from)), move |watch| async move {
            let (handle, prefix, from) = watch?;
            Some(match handle.next_events(&prefix, from, resets).await {
                Ok((events, from)) => (events.into_iter().map(Ok).collect(), Some((handle, prefix, from))),
                Err(error) => (vec![Err(error)], None),
            })
        });
        Ok(batches.flat_map(stream::iter).boxed())
    }

    async fn grant_lease(&self, ttl: Duration) -> Result<LeaseId, MetadataError> {
        let grant = move |world: &mut World| {
            let lease = world.store.next_lease();
            world.apply(MetadataChange::Grant { lease, ttl });
            Ok(lease)
        };
        self.call("grant_lease", true, Box::new(grant)).await
    }

    async fn keep_alive(&self, lease: LeaseId) -> Result<(), MetadataError> {
        let renew = move |world: &mut World| {
            let now = world.mono();
            world.store.keep_alive(lease, now).then_some(()).ok_or(MetadataError::NoSuchLease { lease })
        };
        self.call("keep_alive", true, Box::new(renew)).await
    }

    async fn revoke_lease(&self, lease: LeaseId) -> Result<(), MetadataError> {
        let revoke = move |world: &mut World| {
            world.end_leases(vec![lease]);
            Ok(())
        };
        self.call("revoke_lease", true, Box::new(revoke)).await
    }
}
