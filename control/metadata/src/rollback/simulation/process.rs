//! A simulated router or shard-node. It starts as the programs do, follows the metadata, and changes it on request.

use super::history::{number_of, with_number};
use super::store::INSTANCE;
use super::world::{
    GROUP, Handle, MAP, Observations, Process, ROUTER, SharedWorld, TOKENS, TRACKED, World, address_of, cluster,
};
use crate::rollback::copy::StoreCopy;
use crate::rollback::host::Host;
use crate::{
    ClusterEvent, ClusterStore, Compare, GuardedMetadata, Metadata, MetadataPeerService, Op, Revision, StoreError,
    TxnOutcome,
};
use async_trait::async_trait;
use fulcrum_api::task;
use fulcrum_types::NodeId;
use futures::FutureExt;
use futures::StreamExt;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

/// Starts the process of a machine, with the copy on its disk.
pub(super) fn start(world: &SharedWorld, machine: usize) {
    let handle = Handle { world: world.clone(), machine, crashes: world.lock().machines[machine].crashes };
    let shared = Arc::new(handle.clone());
    let node = (machine != ROUTER).then(|| (NodeId(machine as u64), PathBuf::new()));
    let guarded = GuardedMetadata::with_host(shared.clone(), &cluster(), node, shared.clone());

    let mut world = world.lock();
    let mut seeds = Vec::new();
    if machine == ROUTER {
        seeds.extend((1..world.machines.len()).map(address_of));
    } else {
        guarded.bind_to_instance(INSTANCE);
    }

    let mut tasks = JoinSet::new();
    tasks.spawn(guarded.clone().follow_peers_over(shared, seeds, |_| {}).boxed());
    tasks.spawn(serve(handle.clone(), guarded.clone(), world.episode.saved_tokens).boxed());
    tasks.spawn(check_trust(handle.clone(), guarded.clone(), world.episode.saved_tokens).boxed());
    let service = Arc::new(MetadataPeerService::new(guarded.clone(), Default::default()));
    let observed = Observations::default();
    world.machines[machine].process = Some(Process { handle, guarded, service, tasks, is_serving: false, observed });
    world.trace(format_args!("m{machine} starts"));
    world.observe(machine);
    world.classify(machine);
}

impl World {
    /// Ends the process of a machine without a last write to its disk.
    pub(super) fn crash(&mut self, machine: usize, until: u32) {
        self.observe(machine);
        self.trace(format_args!("m{machine} is down until tick {until}"));
        let machine = &mut self.machines[machine];
        machine.process = None;
        machine.crashes += 1;
        machine.down_until = machine.down_until.max(until);
    }

    /// Lets the process of a machine change a key in the background, if it serves.
    pub(super) fn request_change(&mut self, machine: usize, key: usize) {
        if let Some(process) = self.machines[machine].process.as_mut().filter(|process| process.is_serving) {
            process.tasks.spawn(change(process.handle.clone(), process.guarded.clone(), key).boxed());
        }
    }
}

/// Returns `None` if a node must exit, because the store lacks its cluster.
async fn open(handle: &Handle, guarded: &GuardedMetadata) -> Result<Option<ClusterStore>, StoreError> {
    if handle.machine != ROUTER && guarded.get(&guarded.shared.keys.cluster_instance()).await?.is_none() {
        return Ok(None);
    }
    ClusterStore::open(Arc::new(guarded.clone()), cluster()).await.map(Some)
}

/// Waits for the store or a confirmed copy, and then follows the metadata. A majority had saved the value
/// `saved_tokens` when the process began.
async fn serve(handle: Handle, guarded: GuardedMetadata, saved_tokens: usize) {
    let store = loop {
        match open(&handle, &guarded).await {
            Ok(Some(store)) => break store,
            Ok(None) => {
                let mut world = handle.world.lock();
                let restart = world.tick + 4;
                return world.crash(handle.machine, restart);
            }
            Err(_) if guarded.serves_from_copy() => {
                handle.world.lock().check_start_from_copy(handle.machine, saved_tokens);
                break ClusterStore::new(Arc::new(guarded), cluster());
            }
            Err(_) => sleep(Duration::from_millis(300)).await,
        }
    };

    let mut events = store.watch();
    while let Some(event) = events.next().await {
        let (key, version, is_listed) = match event {
            ClusterEvent::Tokens { table, asked } => (TOKENS, table.revision.0, asked.is_some()),
            ClusterEvent::Map(map) => (MAP, map.version().0, false),
            ClusterEvent::Configuration(_, configuration) => (GROUP, configuration.version.0, false),
            other => panic!("{other:?}"),
        };
        handle.world.lock().record_event(handle.machine, key, Revision(version), is_listed);
    }
}

/// Checks the tokens that a process would accept first.
async fn check_trust(handle: Handle, guarded: GuardedMetadata, saved_tokens: usize) {
    guarded.wait_for_trust().await;
    handle.world.lock().check_trust(handle.machine, saved_tokens);
}

/// Replaces the value of a key by compare-and-swap.
async fn change(handle: Handle, guarded: GuardedMetadata, key: usize) {
    let Ok(Some(found)) = guarded.get(TRACKED[key]).await else { return };
    let known_values = TRACKED.map(|key| number_of(guarded.shared.memory.lock().copy.get(key)));
    let value = handle.world.lock().history.add_child(number_of(Some(&found)), known_values);
    let known = guarded.shared.memory.lock().copy.revision;

    let unchanged = Compare::new(TRACKED[key], found.mod_revision);
    let outcome = guarded.txn(vec![unchanged], vec![Op::put(TRACKED[key], with_number(&found.value, value))]).await;
    handle.world.lock().check_outcome(handle.machine, value, known, &outcome);

    // A router acknowledges a change of the tokens only after this wait.
    if let (TOKENS, Ok(TxnOutcome::Succeeded { revision })) = (key, outcome) {
        let store = ClusterStore::new(Arc::new(guarded), cluster());
        if store.tokens().wait_until_saved(revision, Instant::now() + Duration::from_millis(500)).await.is_ok() {
            handle.world.lock().record_saved_tokens(value);
        }
    }
}

#[async_trait]
impl Host for Handle {
    fn read_copy(&self, _: &Path) -> io::Result<Option<(u64, StoreCopy)>> {
        Ok(self.world.lock().machines[self.machine].disk.clone())
    }

    fn write_copy(&self, _: &Path, canary: u64, copy: &StoreCopy) -> io::Result<()> {
        let mut world = self.world.lock();
        if world.is_alive(self) {
            world.machines[self.machine].disk = Some((canary, copy.clone()));
        }
        Ok(())
    }

    async fn run_blocking(&self, work: Box<dyn FnOnce() + Send>) {
        let latency = Duration::from_millis(self.random() % 10);
        let task = async move {
            sleep(latency).await;
            work();
        };
        task::spawn(task).await.unwrap();
    }

    fn random(&self) -> u64 {
        self.world.lock().rng.u64(..)
    }
}
