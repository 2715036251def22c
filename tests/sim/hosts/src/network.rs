//! Links, ports, and the TCP connections between them.
//!
//! A connection consists of two [`Pipe`]s. A pipe delivers its segments in order, and loses none. While its link is cut,
//! it tries again every 200 ms. Real TCP doubles that time, so it can need longer after a long fault.

use crate::host::Host;
use crate::world::{self, now_ms};
use bytes::BytesMut;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::task::Waker;
use std::time::Duration;

/// The minimum retransmission timeout of Linux.
const RETRANSMIT_AFTER_MS: u64 = 200;
const FIRST_FREE_PORT: u16 = 10_000;

/// One direction between two hosts.
#[derive(Clone, Copy, Debug, Default)]
pub struct Link {
    /// Whether the link works.
    pub state: LinkState,
    /// Time for a segment to arrive. Every segment needs at least the 1 ms until the next step.
    pub delay: Duration,
    /// Maximum random addition to the delay.
    pub jitter: Duration,
    /// The bandwidth, which all connections share. `None` is unlimited.
    pub bytes_per_second: Option<u64>,
}

/// Whether a link works.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum LinkState {
    /// Segments arrive.
    #[default]
    Up,
    /// Segments vanish without an error.
    Cut,
    /// A firewall resets the connections, and refuses new ones.
    Rejecting,
}

/// Sends each new connection to `service` to a random one of `endpoints`, as a Kubernetes Service does. Open
/// connections do not change. Without endpoints, connections are refused.
pub fn set_endpoints(service: SocketAddr, endpoints: Vec<SocketAddr>) {
    world::with(|world| world.network.services.insert(service, endpoints));
}

/// Identifies a pipe, and the end of the connection that writes to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct PipeId(pub(crate) u64);

impl PipeId {
    pub(crate) fn opposite(self) -> Self {
        Self(self.0 ^ 1)
    }
}

pub(crate) enum Segment {
    /// Asks this port for a connection.
    Open(u16),
    Accept,
    Data(Vec<u8>),
    /// The end of the data.
    Finish,
    Reset,
}

/// One direction of a connection.
#[derive(Default)]
pub(crate) struct Pipe {
    hosts: (Host, Host),
    /// With the earliest step of their arrival.
    in_transit: VecDeque<(u64, Segment)>,
    pub(crate) arrived: BytesMut,
    /// The data in transit and in `arrived`.
    pub(crate) unread_bytes: usize,
    pub(crate) is_accepted: bool,
    pub(crate) is_finished: bool,
    pub(crate) is_reset: bool,
    /// Whether the reading end has closed its socket.
    is_abandoned: bool,
    pub(crate) reader: Option<Waker>,
    pub(crate) writer: Option<Waker>,
}

/// A port that is or was bound. All hosts share one range of ports, and IP addresses mean nothing.
#[derive(Default)]
pub(crate) struct PortState {
    pub(crate) host: Host,
    /// The connections that wait to be accepted. `None` unless the port listens.
    pub(crate) backlog: Option<VecDeque<PipeId>>,
    pub(crate) acceptor: Option<Waker>,
}

#[derive(Default)]
pub(crate) struct Network {
    links: BTreeMap<(Host, Host), Link>,
    /// When each link with a limited bandwidth has sent its queue, in microseconds.
    idle_at: BTreeMap<(Host, Host), u64>,
    services: BTreeMap<SocketAddr, Vec<SocketAddr>>,
    ports: BTreeMap<u16, PortState>,
    pipes: Vec<Pipe>,
    /// The pipes with segments in transit.
    busy: BTreeSet<PipeId>,
}

impl Network {
    pub(crate) fn link(&mut self, from: Host, to: Host) -> &mut Link {
        self.links.entry((from, to)).or_default()
    }

    pub(crate) fn set_link(&mut self, from: Host, to: Host, link: Link) {
        *self.link(from, to) = link;
        if link.state != LinkState::Rejecting {
            return;
        }
        for id in (0..self.pipes.len() as u64).map(PipeId) {
            if self.pipe(id).hosts == (from, to) {
                self.receive(id, Segment::Reset);
                self.receive(id.opposite(), Segment::Reset);
            }
        }
    }

    /// Number of connections that `client` has tried to open to `server`.
    pub(crate) fn connections(&self, client: Host, server: Host) -> usize {
        self.pipes.iter().step_by(2).filter(|pipe| pipe.hosts == (client, server)).count()
    }

    pub(crate) fn host_at(&self, address: SocketAddr) -> Option<Host> {
        Some(self.ports.get(&address.port())?.host)
    }

    pub(crate) fn port(&mut self, number: u16) -> &mut PortState {
        self.ports.entry(number).or_default()
    }

    pub(crate) fn unused_port(&self) -> u16 {
        (FIRST_FREE_PORT..=u16::MAX).find(|number| !self.ports.contains_key(number)).expect("all ports are used")
    }

    pub(crate) fn pipe(&mut self, id: PipeId) -> &mut Pipe {
        &mut self.pipes[id.0 as usize]
    }

    /// Begins the handshake of a connection. Returns the client's end.
    pub(crate) fn open(&mut self, client: Host, mut address: SocketAddr) -> io::Result<PipeId> {
        if let Some(endpoints) = self.services.get(&address) {
            address = fastrand::choice(endpoints).copied().unwrap_or(address);
        }
        let server = self.host_at(address).unwrap_or(client);
        if self.link(client, server).state == LinkState::Rejecting {
            return Err(ErrorKind::ConnectionRefused.into());
        }

        let id = PipeId(self.pipes.len() as u64);
        self.pipes.extend([(client, server), (server, client)].map(|hosts| Pipe { hosts, ..Pipe::default() }));
        self.send(id, Segment::Open(address.port()));
        Ok(id)
    }

    /// Closes one end of a connection. As in TCP, unread data causes a reset.
    pub(crate) fn close(&mut self, id: PipeId) {
        let incoming = self.pipe(id.opposite());
        incoming.is_abandoned = true;
        let unread = std::mem::take(&mut incoming.arrived);
        self.send(id, if unread.is_empty() { Segment::Finish } else { Segment::Reset });
    }

    pub(crate) fn send(&mut self, id: PipeId, segment: Segment) {
        let (from, to) = self.pipe(id).hosts;
        let link = *self.link(from, to);

        let mut leaves_at = now_ms();
        if let (Some(rate), Segment::Data(data)) = (link.bytes_per_second, &segment) {
            let idle_at = self.idle_at.entry((from, to)).or_default();
            *idle_at = (*idle_at).max(now_ms() * 1_000) + data.len() as u64 * 1_000_000 / rate;
            leaves_at = *idle_at / 1_000;
        }

        // The jitter depends only on the pipe and the step. A further segment thus changes no later random number.
        let jitter = fastrand::Rng::with_seed((id.0 << 32) + now_ms()).u64(..=link.jitter.as_millis() as u64);
        self.pipe(id).in_transit.push_back((leaves_at + link.delay.as_millis() as u64 + jitter, segment));
        self.busy.insert(id);
    }

    /// Delivers the segments that are due in this step.
    pub(crate) fn deliver(&mut self) {
        for id in std::mem::take(&mut self.busy) {
            let (from, to) = self.pipe(id).hosts;
            while let Some((_, segment)) = self.pipe(id).in_transit.pop_front_if(|(due, _)| *due <= now_ms()) {
                if self.link(from, to).state == LinkState::Cut {
                    self.pipe(id).in_transit.push_front((now_ms() + RETRANSMIT_AFTER_MS, segment));
                } else {
                    self.receive(id, segment);
                }
            }
            if !self.pipe(id).in_transit.is_empty() {
                self.busy.insert(id);
            }
        }
    }

    fn receive(&mut self, id: PipeId, segment: Segment) {
        let pipe = self.pipe(id);
        wake(&mut pipe.reader);
        match segment {
            _ if pipe.is_reset => {}
            Segment::Open(port) => self.answer_open(id.opposite(), port),
            Segment::Accept => pipe.is_accepted = true,
            Segment::Data(_) if pipe.is_abandoned => self.send(id.opposite(), Segment::Reset),
            Segment::Data(data) => pipe.arrived.extend_from_slice(&data),
            Segment::Finish => pipe.is_finished = true,
            Segment::Reset => {
                pipe.is_reset = true;
                wake(&mut self.pipe(id.opposite()).writer);
            }
        }
    }

    /// The kernel completes the handshake, also for a process that does not run.
    fn answer_open(&mut self, server_end: PipeId, port: u16) {
        let port = self.port(port);
        let Some(backlog) = &mut port.backlog else { return self.send(server_end, Segment::Reset) };
        backlog.push_back(server_end);
        wake(&mut port.acceptor);
        self.send(server_end, Segment::Accept);
    }
}

pub(crate) fn wake(waiting: &mut Option<Waker>) {
    if let Some(waker) = waiting.take() {
        waker.wake();
    }
}
