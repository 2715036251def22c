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

use anyhow::{Context, Result};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, watch};
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::Instant;

/// Maximum number of bytes that the proxy takes from a socket in one read.
const PIECE: usize = 64 * 1024;
/// Maximum number of data chunks (one per socket read) that the proxy buffers, per connection and direction. It
/// must exceed the chunks that arrive during one delay, or the link would be slower than intended.
const PIECES: usize = 4_096;
/// The timers of the runtime can be late by this much. A thread sleeps through this last part of a delay.
const TIMER_ERROR: Duration = Duration::from_millis(2);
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
    /// The delay that the link has without a fault.
    distance: Mutex<Duration>,
    /// Number of forwarded bytes.
    passed: AtomicU64,
    /// How long the proxy held the most recent chunk of data before forwarding it, in microseconds.
    transit: AtomicU64,
}

/// What the proxies share.
struct Shared<M> {
    /// The member of each process.
    members: Mutex<BTreeMap<u32, M>>,
    links: Mutex<BTreeMap<(M, M), Arc<LinkControl>>>,
}

/// The proxies of one cluster. `M` names a member: one process, or all processes of a zone. A link is a pair of sender
/// and receiver.
pub struct Proxies<M> {
    shared: Arc<Shared<M>>,
    serving: JoinSet<()>,
}

impl<M> Default for Proxies<M> {
    fn default() -> Self {
        let shared = Arc::new(Shared { members: Mutex::default(), links: Mutex::default() });
        Self { shared, serving: JoinSet::new() }
    }
}

impl<M: Copy + Ord + Send + 'static> Proxies<M> {
    /// Starts a proxy for a port of a member. Returns the address of the proxy.
    ///
    /// # Errors
    /// The system has no free port.
    pub async fn add(&mut self, member: M, back: SocketAddr) -> Result<SocketAddr> {
        let listener = TcpListener::bind(("127.0.0.1", 0)).await.context("cannot open the port of a proxy")?;
        let front = listener.local_addr()?;
        self.serving.spawn(serve(self.shared.clone(), member, listener, front, back));
        Ok(front)
    }

    /// Registers a new process of a member. The connections of other processes are never blocked or delayed.
    pub fn set_process(&self, member: M, pid: u32) {
        locked(&self.shared.members).insert(pid, member);
    }

    /// Gives a link a permanent delay, which is no fault. [`Self::delay`] adds to it, and [`Self::mend`] keeps it.
    pub fn set_distance(&self, link: (M, M), one_way: Duration) {
        *locked(&self.shared.link(link).distance) = one_way;
    }

    /// Blocks a link.
    pub fn partition(&self, link: (M, M)) {
        self.shared.link(link).state.send_modify(|state| state.partitioned = true);
    }

    /// Delays the data of a link.
    pub fn delay(&self, link: (M, M), by: Duration) {
        self.shared.link(link).state.send_modify(|state| state.delay = by);
    }

    /// Ends the block and the delay of a link.
    pub fn mend(&self, link: (M, M)) {
        self.shared.link(link).state.send_replace(LinkState::OPEN);
    }

    /// Returns all links that are blocked or delayed.
    pub fn impaired(&self) -> Vec<(M, M)> {
        let links = locked(&self.shared.links);
        links.iter().filter(|(_, control)| *control.state.borrow() != LinkState::OPEN).map(|(link, _)| *link).collect()
    }

    /// Watches a link for 400 ms. If data passes, returns how long the proxy held the last chunk.
    pub async fn transit(&self, link: (M, M)) -> Option<Duration> {
        let control = self.shared.link(link);
        let before = control.passed.load(Ordering::SeqCst);
        tokio::time::sleep(LISTEN_FOR).await;
        let has_passed = control.passed.load(Ordering::SeqCst) > before;
        has_passed.then(|| Duration::from_micros(control.transit.load(Ordering::SeqCst)))
    }
}

impl LinkState {
    const OPEN: LinkState = LinkState { partitioned: false, delay: Duration::ZERO };
}

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl<M: Copy + Ord> Shared<M> {
    fn link(&self, link: (M, M)) -> Arc<LinkControl> {
        let made = || {
            let state = watch::Sender::new(LinkState::OPEN);
            Arc::new(LinkControl {
                state,
                distance: Mutex::default(),
                passed: AtomicU64::new(0),
                transit: AtomicU64::new(0),
            })
        };
        locked(&self.links).entry(link).or_insert_with(made).clone()
    }

    /// Returns both links between `member` and the member that opened a connection. Returns `None` for a client.
    fn links_of(&self, member: M, from: SocketAddr, front: SocketAddr) -> Option<[Arc<LinkControl>; 2]> {
        let inode = inode_of(from, front)?;
        let members = locked(&self.members).clone();
        let (_, caller) = members.into_iter().find(|(pid, _)| holds_socket(*pid, &inode))?;
        Some([self.link((caller, member)), self.link((member, caller))])
    }
}

async fn serve<M>(shared: Arc<Shared<M>>, member: M, listener: TcpListener, front: SocketAddr, back: SocketAddr)
where
    M: Copy + Ord + Send + 'static,
{
    let mut connections = JoinSet::new();
    while let Ok((client, from)) = listener.accept().await {
        while connections.try_join_next().is_some() {}
        let shared = shared.clone();
        // Reading the connection table takes milliseconds, which must not delay other connections.
        let links = spawn_blocking(move || shared.links_of(member, from, front));
        connections.spawn(async move { connect(client, back, links.await.ok().flatten()).await });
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
        let distance = *locked(&self.distance);
        let mut state = self.state.subscribe();
        loop {
            // `self` owns the sender of the watch channel, so `state.changed()` below cannot fail.
            let LinkState { partitioned, delay } = *state.borrow_and_update();
            if partitioned {
                let _ = state.changed().await;
                continue;
            }
            // A partition also holds the data whose delay has just ended.
            tokio::select! {
                biased;
                _ = state.changed() => {}
                () = sleep_until(came + distance + delay) => break,
            }
        }
        let took = u64::try_from(came.elapsed().as_micros()).unwrap_or(u64::MAX);
        self.transit.store(took, Ordering::SeqCst);
        self.passed.fetch_add(u64::try_from(bytes).unwrap_or(u64::MAX), Ordering::SeqCst);
    }
}

/// Sleeps with an error of about 0.1 ms.
#[expect(clippy::disallowed_methods, reason = "the sleep blocks a thread of its own")]
async fn sleep_until(due: Instant) {
    if due > Instant::now() + TIMER_ERROR {
        tokio::time::sleep_until(due - TIMER_ERROR).await;
    }
    if due > Instant::now() {
        let _ = spawn_blocking(move || std::thread::sleep(due.saturating_duration_since(Instant::now()))).await;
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

fn holds_socket(pid: u32, inode: &str) -> bool {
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

    const THERE: (u8, u8) = (1, 2);
    const BACK: (u8, u8) = (2, 1);

    async fn hears(stream: &mut TcpStream, word: &[u8]) -> bool {
        let mut heard = vec![0; word.len()];
        let read = tokio::time::timeout(Duration::from_millis(300), stream.read_exact(&mut heard)).await;
        read.is_ok_and(|read| read.is_ok()) && heard == word
    }

    /// Connects two members through a proxy. The test process acts as both members.
    async fn connected() -> (Proxies<u8>, TcpStream, TcpStream) {
        let mut proxies = Proxies::default();
        proxies.set_process(1, std::process::id());
        let member = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let front = proxies.add(2, member.local_addr().unwrap()).await.unwrap();
        let caller = TcpStream::connect(front).await.unwrap();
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
        assert_eq!(proxies.transit(THERE).await, None);
        proxies.mend(THERE);
        assert!(hears(&mut called, b"two").await, "blocked data arrives after the link is restored");
    }

    #[tokio::test]
    async fn a_distance_is_no_fault_and_outlasts_one() {
        let (proxies, mut caller, mut called) = connected().await;
        let distance = Duration::from_millis(80);
        proxies.set_distance(THERE, distance);
        assert!(proxies.impaired().is_empty());
        proxies.mend(THERE);

        let sent = Instant::now();
        caller.write_u8(1).await.unwrap();
        called.read_u8().await.unwrap();
        assert!(sent.elapsed() >= distance);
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
        assert!(proxies.shared.link(THERE).transit.load(Ordering::SeqCst) < 80_000);
    }
}
