//! Puts a proxy on loopback in front of each member. The proxy identifies the sender of each connection and can block
//! or delay the connection's data.
//!
//! The system's connection table shows which process holds the other end of a connection. Members therefore need no
//! knowledge of proxies. Each direction of a connection is a separate link. A blocked link holds its data back, like a
//! network that loses every packet and every retransmission. A restored link delivers this data, as retransmissions
//! would. New connections over a blocked link hang. A delayed link forwards every byte after the delay.
//!
//! Not supported: hiding that a connection has closed. When a member dies, its connected peers see their connections
//! close.

use super::super::{Link, Member, ObservedLink};
use super::members::Address;
use anyhow::{Context, Result};
use fulcrum_api::sockets::ReservedPort;
use std::collections::{BTreeMap, HashMap};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::Instant;

/// Maximum number of bytes that the proxy takes from a socket in one read.
const PIECE: usize = 16 * 1024;
/// Maximum number of data chunks (one per socket read) that the proxy buffers, per connection and direction.
const PIECES: usize = 64;
const CONNECT_WITHIN: Duration = Duration::from_secs(1);
/// How long to watch a link for traffic. It is longer than the interval at which members send data to each other.
const LISTEN_FOR: Duration = Duration::from_millis(400);

/// How a link currently treats data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct LinkState {
    partitioned: bool,
    delay: Duration,
}

/// The fault state and counters of a link, shared by its connections.
struct LinkControl {
    state: watch::Sender<LinkState>,
    /// Number of forwarded bytes.
    passed: AtomicU64,
    /// How long the proxy held the most recent chunk of data before forwarding it, in microseconds.
    transit: AtomicU64,
}

type Pids = Arc<Mutex<BTreeMap<Member, i32>>>;
type LinkControls = Arc<Mutex<HashMap<Link, Arc<LinkControl>>>>;

pub(super) struct Proxies {
    addresses: BTreeMap<Member, Address>,
    pids: Pids,
    gates: LinkControls,
    _serving: JoinSet<()>,
    /// Keeps the ports of the members reserved while members are down.
    _members_ports: Vec<ReservedPort>,
}

impl Proxies {
    pub(super) async fn make(members: &[Member]) -> Result<Self> {
        let pids = Pids::default();
        let gates = LinkControls::default();
        let mut serving = JoinSet::new();
        let mut fronts = BTreeMap::new();
        let mut members_ports = Vec::new();
        for member in members {
            let proxy = TcpListener::bind(("127.0.0.1", 0)).await.context("cannot open the port of a proxy")?;
            let front = proxy.local_addr()?;
            let ports = [reserved()?, reserved()?, reserved()?];
            let addresses = [ports[0].address()?, ports[1].address()?, ports[2].address()?];
            members_ports.extend(ports);
            let member_proxy =
                MemberProxy { member: *member, back: addresses[0], front, pids: pids.clone(), gates: gates.clone() };
            serving.spawn(member_proxy.serve(proxy));
            fronts.insert(*member, (front, addresses));
        }
        let etcd = fronts.get(&Member::Etcd).map(|(front, _)| *front).context("the cluster has no etcd")?;
        let address = |(member, (front, [listens, probed, peers])): (&Member, &(SocketAddr, [SocketAddr; 3]))| {
            let probed = match member {
                Member::Etcd => listens,
                _ => probed,
            };
            let address = Address {
                listens: listens.to_string(),
                serves: front.to_string(),
                probed: probed.to_string(),
                etcd: format!("http://{etcd}"),
                peers: peers.to_string(),
            };
            (*member, address)
        };
        Ok(Self {
            addresses: fronts.iter().map(address).collect(),
            pids,
            gates,
            _serving: serving,
            _members_ports: members_ports,
        })
    }

    pub(super) fn address(&self, member: Member) -> Address {
        self.addresses[&member].clone()
    }

    /// Registers the new process of a member.
    pub(super) fn set_process(&self, member: Member, pid: i32) {
        let mut pids = self.pids.lock().unwrap_or_else(PoisonError::into_inner);
        pids.insert(member, pid);
    }

    fn gate(&self, link: Link) -> Arc<LinkControl> {
        gate(&self.gates, link)
    }

    pub(super) fn partition(&self, link: Link) {
        self.gate(link).state.send_modify(|state| state.partitioned = true);
    }

    pub(super) fn mend(&self, link: Link) {
        self.gate(link).state.send_replace(LinkState::OPEN);
    }

    /// Returns all links that are blocked or delayed.
    pub(super) fn partitions(&self) -> Vec<Link> {
        let gates = self.gates.lock().unwrap_or_else(PoisonError::into_inner);
        let hurt = gates.iter().filter(|(_, gate)| *gate.state.borrow() != LinkState::OPEN);
        hurt.map(|(link, _)| *link).collect()
    }

    pub(super) fn delay(&self, link: Link, by: Duration) {
        self.gate(link).state.send_modify(|state| state.delay = by);
    }

    /// Tests whether data passes a link by watching existing traffic. Members constantly send data to each other.
    pub(super) async fn passage(&self, link: Link) -> Result<ObservedLink> {
        let gate = self.gate(link);
        let before = gate.passed.load(Ordering::SeqCst);
        tokio::time::sleep(LISTEN_FOR).await;
        Ok(if gate.passed.load(Ordering::SeqCst) > before { ObservedLink::Open } else { ObservedLink::Closed })
    }

    pub(super) async fn transit(&self, link: Link) -> Result<Duration> {
        let gate = self.gate(link);
        let before = gate.passed.load(Ordering::SeqCst);
        for _ in 0..10 {
            tokio::time::sleep(LISTEN_FOR).await;
            if gate.passed.load(Ordering::SeqCst) > before {
                return Ok(Duration::from_micros(gate.transit.load(Ordering::SeqCst)));
            }
        }
        anyhow::bail!("no data passed {link} within {} ms", (LISTEN_FOR * 10).as_millis())
    }
}

impl LinkState {
    const OPEN: LinkState = LinkState { partitioned: false, delay: Duration::ZERO };
}

fn reserved() -> Result<ReservedPort> {
    ReservedPort::any().context("cannot reserve a port")
}

fn gate(gates: &LinkControls, link: Link) -> Arc<LinkControl> {
    let mut gates = gates.lock().unwrap_or_else(PoisonError::into_inner);
    let made = || {
        Arc::new(LinkControl {
            state: watch::Sender::new(LinkState::OPEN),
            passed: AtomicU64::new(0),
            transit: AtomicU64::new(0),
        })
    };
    gates.entry(link).or_insert_with(made).clone()
}

struct MemberProxy {
    member: Member,
    back: SocketAddr,
    front: SocketAddr,
    pids: Pids,
    gates: LinkControls,
}

impl MemberProxy {
    async fn serve(self, proxy: TcpListener) {
        let mut connections = JoinSet::new();
        loop {
            let Ok((client, from)) = proxy.accept().await else {
                return;
            };
            while connections.try_join_next().is_some() {}
            let caller = self.caller(from);
            connections.spawn(connect(client, self.back, self.links(caller)));
        }
    }

    /// Returns the member that opened the connection. Returns `None` for a client.
    fn caller(&self, from: SocketAddr) -> Option<Member> {
        let pids = self.pids.lock().unwrap_or_else(PoisonError::into_inner).clone();
        let inode = inode_of(from, self.front)?;
        let holds = |pid: i32| holds_socket(pid, &inode);
        pids.into_iter().find(|(_, pid)| holds(*pid)).map(|(member, _)| member)
    }

    /// Returns the controls of the two links between `caller` and this proxy's member, one per direction. Returns
    /// `None` if the caller is a client, because client traffic is never blocked or delayed.
    fn links(&self, caller: Option<Member>) -> Option<[Arc<LinkControl>; 2]> {
        let other = caller?;
        let there = Link { from: other, to: self.member };
        let back = Link { from: self.member, to: other };
        Some([gate(&self.gates, there), gate(&self.gates, back)])
    }
}

async fn connect(client: TcpStream, back: SocketAddr, links: Option<[Arc<LinkControl>; 2]>) {
    if let Some([there, back]) = &links {
        // If one direction is blocked, no connection can be established.
        for gate in [there, back] {
            let mut state = gate.state.subscribe();
            if state.wait_for(|state| !state.partitioned).await.is_err() {
                return;
            }
        }
    }
    let Ok(Ok(server)) = tokio::time::timeout(CONNECT_WITHIN, TcpStream::connect(back)).await else {
        return;
    };
    // Forward small packets without delay.
    let _ = client.set_nodelay(true);
    let _ = server.set_nodelay(true);
    let (from_client, to_client) = client.into_split();
    let (from_server, to_server) = server.into_split();
    let [there, back] = links.map_or([None, None], |[there, back]| [Some(there), Some(back)]);
    tokio::join!(pass(from_client, to_server, there), pass(from_server, to_client, back));
}

/// Forwards data in one direction until one side closes the connection.
async fn pass(from: OwnedReadHalf, mut to: OwnedWriteHalf, gate: Option<Arc<LinkControl>>) {
    let (sender, mut pieces) = mpsc::channel::<(Instant, Vec<u8>)>(PIECES);
    let reading = async move {
        let mut from = from;
        let mut piece = vec![0; PIECE];
        while let Ok(read @ 1..) = from.read(&mut piece).await {
            if sender.send((Instant::now(), piece[..read].to_vec())).await.is_err() {
                return;
            }
        }
    };
    let writing = async {
        while let Some((came, piece)) = pieces.recv().await {
            if let Some(gate) = &gate {
                gate.pass(came, piece.len()).await;
            }
            if to.write_all(&piece).await.is_err() {
                return;
            }
        }
        // Tell the receiver that no more data follows. Ignore errors, because the receiver may have closed the
        // connection already.
        let _ = to.shutdown().await;
    };
    tokio::join!(reading, writing);
}

impl LinkControl {
    /// Waits until the link is not blocked and its delay has passed. The delay counts from `came`, when the data
    /// arrived at the proxy.
    async fn pass(&self, came: Instant, bytes: usize) {
        let mut state = self.state.subscribe();
        loop {
            // `self` owns the sender of the watch channel, so `state.changed()` below cannot fail.
            let LinkState { partitioned, delay } = *state.borrow_and_update();
            if partitioned {
                let _ = state.changed().await;
                continue;
            }
            tokio::select! {
                () = tokio::time::sleep_until(came + delay) => break,
                _ = state.changed() => {}
            }
        }
        let took = u64::try_from(came.elapsed().as_micros()).unwrap_or(u64::MAX);
        self.transit.store(took, Ordering::SeqCst);
        self.passed.fetch_add(u64::try_from(bytes).unwrap_or(u64::MAX), Ordering::SeqCst);
    }
}

/// Looks up the inode of the socket at the other end of a loopback connection in `/proc/net/tcp`.
fn inode_of(own: SocketAddr, peer: SocketAddr) -> Option<String> {
    let table = std::fs::read_to_string("/proc/net/tcp").ok()?;
    let (own, peer) = (in_hex(own)?, in_hex(peer)?);
    table.lines().skip(1).find_map(|line| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let is_it = fields.get(1) == Some(&own.as_str()) && fields.get(2) == Some(&peer.as_str());
        is_it.then(|| fields.get(9).map(|inode| (*inode).to_owned()))?
    })
}

/// Formats an address as in `/proc/net/tcp`, with the machine's byte order.
fn in_hex(address: SocketAddr) -> Option<String> {
    let SocketAddr::V4(address) = address else { return None };
    let number = u32::from_ne_bytes(address.ip().octets());
    Some(format!("{number:08X}:{:04X}", address.port()))
}

fn holds_socket(pid: i32, inode: &str) -> bool {
    let wanted = format!("socket:[{inode}]");
    let Ok(open) = std::fs::read_dir(format!("/proc/{pid}/fd")) else {
        return false;
    };
    open.flatten()
        .filter_map(|entry| std::fs::read_link(entry.path()).ok())
        .any(|target| target.as_os_str() == wanted.as_str())
}

#[cfg(test)]
mod tests {
    use super::*;
    use fulcrum_types::NodeId;

    const NODE: Member = Member::Node(NodeId(1));
    const THERE: Link = Link { from: Member::Etcd, to: NODE };
    const BACK: Link = Link { from: NODE, to: Member::Etcd };

    async fn hears(stream: &mut TcpStream, word: &[u8]) -> bool {
        let mut heard = vec![0; word.len()];
        let read = tokio::time::timeout(Duration::from_millis(300), stream.read_exact(&mut heard)).await;
        read.is_ok_and(|read| read.is_ok()) && heard == word
    }

    /// Connects two members through a proxy. The test process acts as both members.
    async fn connected() -> (Proxies, TcpStream, TcpStream) {
        let proxies = Proxies::make(&[Member::Etcd, NODE]).await.unwrap();
        proxies.set_process(Member::Etcd, i32::try_from(std::process::id()).unwrap());
        let address = proxies.address(NODE);
        let member = TcpListener::bind(&address.listens).await.unwrap();
        let caller = TcpStream::connect(&address.serves).await.unwrap();
        let (called, _) = member.accept().await.unwrap();
        (proxies, caller, called)
    }

    #[tokio::test]
    async fn a_partition_blocks_one_direction_and_delivers_its_data_later() {
        let (proxies, mut caller, mut called) = connected().await;
        caller.write_all(b"one").await.unwrap();
        assert!(hears(&mut called, b"one").await);
        proxies.partition(THERE);
        caller.write_all(b"two").await.unwrap();
        assert!(!hears(&mut called, b"two").await, "the link is partitioned");
        called.write_all(b"back").await.unwrap();
        assert!(hears(&mut caller, b"back").await, "the other direction is open");
        assert_eq!(proxies.passage(THERE).await.unwrap(), ObservedLink::Closed);
        proxies.mend(THERE);
        assert!(hears(&mut called, b"two").await, "blocked data arrives after the link is restored");
    }

    #[tokio::test]
    async fn a_delayed_link_forwards_data_after_the_delay() {
        let (proxies, mut caller, mut called) = connected().await;
        let by = Duration::from_millis(80);
        proxies.delay(BACK, by);
        let measured = tokio::join!(proxies.transit(BACK), async {
            called.write_all(b"late").await.unwrap();
            hears(&mut caller, b"late").await
        });
        assert!(measured.0.unwrap() >= by && measured.1);
        proxies.delay(THERE, by);
        proxies.mend(THERE);
        caller.write_all(b"at once").await.unwrap();
        assert!(hears(&mut called, b"at once").await);
        assert!(proxies.gate(THERE).transit.load(Ordering::SeqCst) < 80_000);
    }
}
