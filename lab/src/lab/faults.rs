//! Breaks and heals the lab's cluster.
//!
//! Every control changes one [`FaultState`]. The cluster and the console both follow that state, so the page cannot
//! show other faults than those in effect. Faults of links affect only messages between shard-nodes. Only faults of
//! zones also affect routers. They also keep the nodes of the zone from the metadata store.

mod coordinator;
mod state;

pub(crate) use state::{Part, links_of};

use crate::fault::{Fault, ZoneFault};
use crate::lab::{Lab, LabError};
use crate::local_cluster::{LocalCluster, Network, NodeFaults, Topology, Zone, ZoneNetwork};
use crate::message_recorder::Party;
use crate::mutex::lock;
use fulcrum_metadata::EmbeddedMetadata;
use fulcrum_os::{Clock, SystemClock};
use fulcrum_types::NodeId;
use serde_json::{Value, json};
use state::{FaultHistory, FaultState, Link, all_links, set_membership};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};

/// The faults, and the parts of the cluster that simulate them.
pub(crate) struct Faults {
    state: Mutex<FaultState>,
    history: Mutex<FaultHistory>,
    network: Network,
    zone_network: ZoneNetwork,
    metadata: EmbeddedMetadata,
    nodes: Vec<(NodeId, Arc<NodeFaults>)>,
    /// The routers that fail with their zones. The first router survives, because it serves the page.
    routers: [(Zone, Party); 2],
    /// The address of the second router, while it runs.
    coordinator: Mutex<Option<SocketAddr>>,
}

impl Faults {
    pub(crate) fn of(cluster: &LocalCluster) -> Result<Self, LabError> {
        let nodes = cluster.nodes();
        Ok(Self {
            zone_network: cluster.zone_network().cloned().ok_or_else(|| LabError("the lab has no zones".to_owned()))?,
            state: Mutex::default(),
            history: Mutex::default(),
            network: cluster.network().clone(),
            metadata: cluster.metadata().clone(),
            nodes: nodes.filter_map(|node| Some((node, cluster.node_faults(node)?))).collect(),
            routers: [Zone::B, Zone::C].map(|zone| (zone, Party::router(cluster.router_address_in(zone)))),
            coordinator: Mutex::default(),
        })
    }
}

impl Lab {
    /// Changes the fault state, applies it to the cluster and records it in the history.
    fn change(&self, change: impl FnOnce(&mut FaultState)) {
        let faults = &self.inner.faults;
        let mut state = lock(&faults.state);
        let was_stopped = state.metadata_stopped;
        change(&mut state);

        // Apply the whole state, not only the difference. Setting a fault twice has no further effect.
        for (from, to) in all_links(&self.nodes()) {
            match state.links.get(&(from, to)) {
                None | Some(Link::Flapping) => faults.network.heal_one_way(from, to),
                Some(Link::Cut) => faults.network.partition_one_way(from, to),
                Some(Link::Slow(delay)) => faults.network.delay_one_way(from, to, *delay),
            }
        }

        faults.network.set_flapping(state.links_in(Link::Flapping).collect());
        faults.zone_network.set_faults(state.zones.clone());
        faults.network.delay_votes(state.late_votes);

        // Faults of single nodes. The state has the offsets of clocks in seconds, and the node takes milliseconds.
        for (node, node_faults) in &faults.nodes {
            faults.network.set_paused(*node, state.paused.contains(node));
            node_faults.partition_metadata(state.lacks_metadata(*node));
            node_faults.shift_wall_clock(state.clocks.get(node).map_or(0, |seconds| seconds.saturating_mul(1000)));
        }

        // The store is stopped or resumed only if that part of the state has changed.
        match (was_stopped, state.metadata_stopped) {
            (false, true) => faults.metadata.stop(),
            (true, false) => faults.metadata.resume(),
            _ => {}
        }

        // The diagram and the console's time line show the new state.
        self.recorder().set_faults(state.for_recording(&self.nodes(), &faults.routers));
        lock(&faults.history).update(state.labels(&self.nodes()), SystemClock.now().wall_ms);
    }

    /// Begins a fault. Panics unless the lab can apply it to this part, which [`FaultState::set`] decides.
    pub(crate) async fn begin(&self, fault: Fault, part: impl Into<Part>) {
        match (fault, part.into()) {
            (Fault::Kill, Part::Node(node)) => self.kill(node).await,
            (_, part) => self.change(|state| state.set(fault, part, &self.nodes(), true)),
        }
    }

    /// Ends a fault. The kill of a node ends only by [`Self::restart`], because a start can fail.
    pub(crate) fn end(&self, fault: Fault, part: impl Into<Part>) {
        self.change(|state| state.set(fault, part.into(), &self.nodes(), false));
    }

    /// Cuts the links whose sender and receiver `is_selected` accepts, for a partition that has no single target.
    pub(crate) fn cut_links(&self, is_selected: impl Fn(NodeId, NodeId) -> bool) {
        let mut links = all_links(&self.nodes());
        links.retain(|&(from, to)| is_selected(from, to));
        self.change(|state| state.set_links(links, Some(Link::Cut)));
    }

    /// Ends the isolation of a node. Its links to other isolated nodes stay cut.
    pub(crate) fn reconnect(&self, node: NodeId) {
        self.change(|state| state.reconnect(node, &self.nodes()));
    }

    /// Crashes a node. The node loses what it has not synced.
    async fn kill(&self, node: NodeId) {
        let Ok(mut cluster) = self.cluster().await else { return };
        if cluster.node_address(node).is_none() {
            return;
        }

        // The peers notice the crash before it is complete, so the recording must have the kill first.
        self.change(|state| set_membership(&mut state.killed, node, true));
        cluster.crash_node(node).await;
        // A paused node must not run again before its crash.
        self.change(|state| set_membership(&mut state.paused, node, false));
    }

    /// Resumes a paused node, or starts a killed node on its data.
    ///
    /// # Errors
    /// The node cannot start, or cannot register its new address in the metadata store.
    pub async fn restart(&self, node: NodeId) -> Result<(), LabError> {
        let mut cluster = self.cluster().await?;
        let state = lock(&self.inner.faults.state).clone();
        if state.killed.contains(&node) && (state.metadata_stopped || state.lacks_metadata(node)) {
            return Err(LabError(format!(
                "{node} was not restarted, because it must register its new address; let it reach the metadata store"
            )));
        }

        if state.killed.contains(&node) {
            self.recorder().record_restart(node);
        }
        let restarted = cluster.restart_node(node).await;
        self.change(|state| {
            state.paused.remove(&node);
            set_membership(&mut state.killed, node, cluster.node_address(node).is_none());
        });
        Ok(restarted?)
    }

    /// The delays between the zones.
    #[must_use]
    pub fn topology(&self) -> Topology {
        self.inner.faults.zone_network.topology()
    }

    /// Changes the delays between the zones. They are no fault, so [`Self::heal`] keeps them.
    pub fn set_topology(&self, topology: Topology) {
        self.inner.faults.zone_network.set_topology(topology);
    }

    /// Ends every fault and restarts the killed nodes. [`Self::settle`] waits until the groups have recovered.
    ///
    /// # Errors
    /// A node cannot start.
    pub async fn heal(&self) -> Result<(), LabError> {
        self.change(|state| {
            // A node counts as killed until its restart has succeeded.
            let killed = std::mem::take(&mut state.killed);
            *state = FaultState { killed, ..FaultState::default() };
        });

        let killed = lock(&self.inner.faults.state).killed.clone();
        for node in killed {
            self.restart(node).await?;
        }
        Ok(())
    }

    /// The faults in effect and their history, for the page.
    pub(crate) fn faults_json(&self) -> Value {
        let state = lock(&self.inner.faults.state);
        // The page draws the nodes, and the links that are not open.
        let nodes = self.nodes().into_iter().map(|node| node_json(&state, node));
        let links = state.links.iter().map(|((from, to), link)| {
            let delay_ms = match link {
                Link::Slow(delay) => delay.as_millis(),
                Link::Cut | Link::Flapping => 0,
            };
            let flapping = *link == Link::Flapping;
            json!({ "from": from.0, "to": to.0, "cut": *link == Link::Cut, "flapping": flapping, "delay_ms": delay_ms })
        });

        // It also offers a control for each zone, and a choice of topologies.
        let zones =
            Zone::ALL.map(|zone| json!({ "id": zone, "lost": state.zones.get(&zone) == Some(&ZoneFault::Lost) }));
        let topologies =
            Topology::ALL.map(|id| json!({ "id": id, "round_trips_ms": BTreeMap::from(id.round_trips_ms()) }));

        json!({
            "topology": self.topology(),
            "topologies": topologies,
            "zones": zones,
            "metadata": !state.metadata_stopped,
            "nodes": nodes.collect::<Value>(),
            "links": links.collect::<Value>(),
            "faults": *lock(&self.inner.faults.history),
        })
    }
}

/// The faults of one node, for the page.
fn node_json(state: &FaultState, node: NodeId) -> Value {
    let running = if state.killed.contains(&node) {
        "down"
    } else if state.paused.contains(&node) {
        "paused"
    } else {
        "up"
    };
    json!({
        "id": node.0,
        "zone": Zone::of(node),
        "state": running,
        "clock_s": state.clocks.get(&node).unwrap_or(&0),
        "metadata": !state.without_metadata.contains(&node),
    })
}
