//! The network between the zones of a local cluster. It delays every connection from a router, coordinator or node to a
//! node.
//!
//! The services open their connections through a [`Detour`]. A thread of this module forwards the bytes, in order and
//! after half a round trip. A fault holds the bytes back, as TCP does when packets are lost. Clients are beside their
//! router, and the metadata store has no delay.

use crate::fault::ZoneFault;
use crate::local_cluster::topology::{Topology, Zone};
use fulcrum_api::sockets;
use fulcrum_metadata::StartError;
use fulcrum_server::lifecycle::ServiceThread;
use fulcrum_server::tls::Detour;
use futures::FutureExt;
use futures::future::BoxFuture;
use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, DuplexStream};
use tokio::runtime::Handle;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::{CancellationToken, DropGuard};

/// Maximum size of one read from a connection.
const CHUNK_BYTES: usize = 16 * 1024;
/// Maximum number of chunks in transit, per connection and direction.
const CHUNKS_MAX: usize = 1024;

/// Controls the delays and the faults of the zones. Clones share their state.
#[derive(Clone)]
pub struct ZoneNetwork {
    state: watch::Sender<State>,
    handle: Handle,
    /// Stops the forwarding thread with the last clone.
    _stop: Arc<DropGuard>,
}

#[derive(Debug, Default)]
struct State {
    topology: Topology,
    faults: BTreeMap<Zone, ZoneFault>,
    /// The zone of each address that a node has or had.
    addresses: BTreeMap<String, Zone>,
}

impl State {
    /// Whether a fault holds back the bytes between a caller in one zone and a node in the same or another zone.
    fn blocks(&self, caller: Zone, node: Zone, caller_survives: bool) -> bool {
        match (self.faults.get(&caller), self.faults.get(&node)) {
            (_, Some(ZoneFault::Lost)) => true,
            (Some(ZoneFault::Partitioned), _) | (_, Some(ZoneFault::Partitioned)) => caller != node,
            (Some(ZoneFault::Lost), None) => !caller_survives,
            (None, None) => false,
        }
    }
}

impl ZoneNetwork {
    pub(super) async fn start(topology: Topology) -> Result<Self, StartError> {
        let stop = CancellationToken::new();
        let stopped = stop.clone().cancelled_owned();
        let open = move || async move { Ok((Handle::current(), stopped.map(Ok))) };
        let (handle, _thread) = ServiceThread::start("zone-network".to_owned(), Duration::ZERO, open).await?;

        let state = watch::Sender::new(State { topology, ..State::default() });
        Ok(Self { state, handle, _stop: Arc::new(stop.drop_guard()) })
    }

    /// The current topology.
    #[must_use]
    pub fn topology(&self) -> Topology {
        self.state.borrow().topology
    }

    /// Changes the delays of all connections, including the bytes in transit.
    pub fn set_topology(&self, topology: Topology) {
        self.state.send_modify(|state| state.topology = topology);
    }

    /// Replaces the faults of all zones.
    pub fn set_faults(&self, faults: BTreeMap<Zone, ZoneFault>) {
        self.state.send_modify(|state| state.faults = faults);
    }

    /// Records the address of a node. Connections to the address wait until then.
    pub(super) fn register(&self, address: SocketAddr, zone: Zone) {
        self.state.send_modify(|state| _ = state.addresses.insert(address.to_string(), zone));
    }

    /// Returns the detour for a service in `zone`. If `survives` is true, the loss of the zone spares the service.
    #[must_use]
    pub fn detour(&self, zone: Zone, survives: bool) -> Arc<dyn Detour> {
        Arc::new(Caller { state: self.state.subscribe(), handle: self.handle.clone(), zone, survives })
    }
}

/// A service that opens connections.
#[derive(Clone, Debug)]
struct Caller {
    state: watch::Receiver<State>,
    handle: Handle,
    zone: Zone,
    /// Whether the service keeps its connections to other zones when its own zone is lost.
    survives: bool,
}

impl Detour for Caller {
    fn connect(&self, address: &str) -> BoxFuture<'static, io::Result<DuplexStream>> {
        Box::pin(self.clone().open(address.to_owned()))
    }
}

impl Caller {
    /// Connects to a node with the delays of the network, and starts to forward both directions.
    async fn open(mut self, address: String) -> io::Result<DuplexStream> {
        // The delay depends on the node's zone, so wait until the node is registered.
        let is_known = |state: &State| state.addresses.contains_key(&address);
        let to =
            self.state.wait_for(is_known).await.map(|state| state.addresses[&address]).map_err(io::Error::other)?;

        // The handshake of TCP takes one round trip, and so does a refusal.
        self.travel(to, Instant::now()).await;
        self.travel(to, Instant::now()).await;
        let node = self.handle.spawn(sockets::connect(address)).await??;

        // The caller gets one end of a pipe in memory. The forwarding thread connects the other end to the node.
        let (caller_end, network_end) = tokio::io::duplex(4 * CHUNK_BYTES);
        let (from_caller, to_caller) = tokio::io::split(network_end);
        let (from_node, to_node) = tokio::io::split(node);
        self.handle.spawn(self.clone().forward(to, from_caller, to_node).boxed());
        self.handle.spawn(self.clone().forward(to, from_node, to_caller).boxed());
        Ok(caller_end)
    }

    /// Forwards one direction of a connection to a node in `zone`. An empty chunk stands for the end of the stream.
    async fn forward(mut self, zone: Zone, mut from: impl AsyncRead + Unpin, mut to: impl AsyncWrite + Unpin) {
        let (sender, mut chunks) = mpsc::channel(CHUNKS_MAX);
        // The reader stamps each chunk with its time. The writer delays each chunk from that time on.
        let reading = async move {
            let mut buffer = vec![0; CHUNK_BYTES];
            loop {
                // A read error ends the stream too.
                let length = from.read(&mut buffer).await.unwrap_or(0);
                if sender.send((Instant::now(), buffer[..length].to_vec())).await.is_err() || length == 0 {
                    return;
                }
            }
        };

        let writing = async move {
            while let Some((sent, chunk)) = chunks.recv().await {
                self.travel(zone, sent).await;
                if chunk.is_empty() || to.write_all(&chunk).await.is_err() {
                    break;
                }
            }
            // The receiver may have closed the connection already.
            let _ = to.shutdown().await;
        };

        tokio::join!(reading, writing);
    }

    /// Waits until bytes that were sent at the time `sent` have travelled between the caller and `zone`.
    async fn travel(&mut self, zone: Zone, sent: Instant) {
        loop {
            let (is_blocked, due) = {
                let state = self.state.borrow_and_update();
                let is_blocked = state.blocks(self.zone, zone, self.survives);
                (is_blocked, sent + state.topology.round_trip(self.zone, zone) / 2)
            };

            if !is_blocked && due <= Instant::now() {
                return;
            }

            // Wait until the bytes are due. A change of the faults or of the topology calls for a new check.
            tokio::select! {
                () = sleep_until(due), if !is_blocked => return,
                changed = self.state.changed() => if changed.is_err() { return },
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use fulcrum_api::platform::Socket;
    use fulcrum_api::sockets::ReservedPort;
    use tokio::time::timeout;

    /// Connects a service in zone a to a node in `zone`.
    async fn connect(network: &ZoneNetwork, survives: bool, zone: Zone) -> (DuplexStream, Socket) {
        let port = ReservedPort::any().unwrap();
        let address = port.address().unwrap();
        let node = port.listen().unwrap();
        network.register(address, zone);
        let caller = network.detour(Zone::A, survives).connect(&address.to_string()).await.unwrap();
        (caller, (node.accept().await.unwrap().open)().unwrap())
    }

    #[fulcrum_sim_hosts::test]
    async fn bytes_and_the_end_of_a_stream_arrive_in_order_after_half_a_round_trip() {
        let network = ZoneNetwork::start(Topology::OneRoom).await.unwrap();
        let (mut caller, mut node) = connect(&network, false, Zone::C).await;
        network.set_topology(Topology::ThreeRegions);
        let began = Instant::now();
        caller.write_u8(1).await.unwrap();
        assert_eq!(node.read_u8().await.unwrap(), 1);
        assert!(began.elapsed() >= Duration::from_millis(40));

        let (sent, mut received): (Vec<u8>, _) = ((0..=250).cycle().take(1 << 20).collect(), Vec::new());
        node.write_all(&sent).await.unwrap();
        drop(node);
        caller.read_to_end(&mut received).await.unwrap();
        assert!(received == sent && began.elapsed() >= Duration::from_millis(80));
    }

    #[fulcrum_sim_hosts::test]
    async fn a_fault_holds_bytes_back_until_it_ends() {
        let network = ZoneNetwork::start(Topology::OneRoom).await.unwrap();
        for (fault, survives, zone, passes) in [
            ((Zone::A, ZoneFault::Partitioned), true, Zone::A, true),
            ((Zone::A, ZoneFault::Partitioned), true, Zone::B, false),
            ((Zone::A, ZoneFault::Lost), true, Zone::A, false),
            ((Zone::A, ZoneFault::Lost), true, Zone::B, true),
            ((Zone::A, ZoneFault::Lost), false, Zone::B, false),
            ((Zone::B, ZoneFault::Partitioned), true, Zone::B, false),
            ((Zone::B, ZoneFault::Lost), false, Zone::C, true),
        ] {
            let (mut caller, mut node) = connect(&network, survives, zone).await;
            network.set_faults([fault].into());
            caller.write_u8(1).await.unwrap();
            if !passes {
                assert!(timeout(Duration::from_millis(50), node.read_u8()).await.is_err(), "{fault:?} to {zone}");
                network.set_faults(BTreeMap::new());
            }
            assert_eq!(timeout(Duration::from_secs(30), node.read_u8()).await.unwrap().unwrap(), 1);
            network.set_faults(BTreeMap::new());
        }
    }
}
