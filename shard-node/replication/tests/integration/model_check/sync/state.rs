//! One state of the model: three replicas, the record in the metadata store, and all packets in flight.

use super::Bounds;
use super::actions::{Action, Channel, Delay, Fault};
use super::replica::{Event, Keyed, Packet, Packets, Replica, Runner, take_packets};
use crate::world::World;
use crate::world::guarantees::History;
use foldhash::quality::FixedState;
use fulcrum_test_support::search::Model;
use fulcrum_types::{GroupConfiguration, Index, NodeId};
use std::cell::RefCell;
use std::hash::BuildHasher;
use std::rc::Rc;

const IDS: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];

#[derive(Clone)]
pub struct State {
    replicas: [Rc<Replica>; 3],
    record: Rc<Keyed<GroupConfiguration>>,
    /// Sorted by channel, and within a channel by age.
    packets: Packets,
    delays: Vec<Delay>,
    history: Rc<Keyed<History>>,
    kinds: &'static [Fault],
    /// What remains of the bounds.
    left: Bounds,
    /// What was notable about the last action.
    situations: Vec<&'static str>,
    runner: Rc<RefCell<Runner>>,
}

impl Model for State {
    type Action = Action;

    fn actions(&self) -> Vec<Action> {
        let mut actions = Vec::new();
        self.add_arrivals(&mut actions);
        for (id, replica) in IDS.into_iter().zip(&self.replicas) {
            if replica.has_pending_writes {
                actions.push(Action::Persist(id));
            }
            if replica.leads && self.left.writes > 0 {
                actions.push(Action::Write(id));
            }
        }
        if self.left.steps > 0 && self.due_channels().next().is_none() {
            actions.push(Action::Pass(None));
        }

        if self.left.faults > 0 {
            let is_in_scope = |action: &Action| action.fault().is_some_and(|kind| self.kinds.contains(&kind));
            actions.extend(self.faults().into_iter().filter(is_in_scope));
        }
        actions
    }

    fn after(&self, action: &Action) -> Result<Self, String> {
        let mut next = self.clone();
        next.situations.clear();
        next.left.faults -= u8::from(action.fault().is_some());
        next.apply(*action)?;
        for replica in &next.replicas {
            replica.holdings.check(&next.history.value, &next.record.value)?;
        }
        Ok(next)
    }

    fn key(&self) -> u64 {
        let [a, b, c] = &self.replicas;
        let Bounds { writes, faults, .. } = self.left;
        let mut words = vec![a.key, b.key, c.key, self.record.key, self.history.key, writes.into(), faults.into()];
        for (channel, packet) in &self.packets {
            words.extend_from_slice(&[channel.number(), packet.key]);
        }
        FixedState::default().hash_one((words, &self.delays))
    }

    fn situations(&self) -> Vec<&'static str> {
        self.situations.clone()
    }
}

impl State {
    /// Takes a world apart. Each of its held links begins as a delay.
    pub fn new(mut world: World, kinds: &'static [Fault], bounds: Bounds) -> Self {
        let mut runner = Runner::new(&world);
        let packets = take_packets(&mut world);
        let mut state = Self {
            replicas: IDS.map(|id| runner.take_replica(&mut world, id)),
            record: Keyed::new(world.configuration),
            packets: Vec::new(),
            delays: world.held.iter().map(|(from, to)| Delay::Link(*from, *to)).collect(),
            history: keyed(History::of(&world.checks)),
            kinds,
            left: bounds,
            situations: Vec::new(),
            runner: Rc::new(RefCell::new(runner)),
        };
        state.send(&packets);
        state
    }

    // ---- possible actions ----

    /// Adds the arrival of the oldest packet of each channel, and of every late compare-and-swap.
    fn add_arrivals(&self, actions: &mut Vec<Action>) {
        for queue in self.packets.chunk_by(|a, b| a.0 == b.0) {
            match queue[0].0 {
                Channel::Link(from, to) => actions.push(Action::Deliver(from, to)),
                Channel::Answers(id) => actions.push(Action::Answer(id)),
                Channel::Swaps(id) => actions.push(Action::Swap(id)),
                Channel::Late(id) => actions.extend((0..queue.len()).map(|number| Action::Land(id, number))),
            }
        }
    }

    /// The channels whose packets must arrive before time passes.
    fn due_channels(&self) -> impl Iterator<Item = Channel> {
        let may_wait = |channel| matches!(channel, Channel::Late(_)) || self.delays.iter().any(|d| d.covers(channel));
        self.packets.iter().map(|(channel, _)| *channel).filter(move |channel| !may_wait(*channel))
    }

    fn faults(&self) -> Vec<Action> {
        let mut faults = Vec::new();
        for queue in self.packets.chunk_by(|a, b| a.0 == b.0) {
            match queue[0].0 {
                Channel::Link(from, to) if queue.len() == 1 => faults.push(Action::Drop(from, to)),
                Channel::Link(from, to) => faults.extend([Action::Drop(from, to), Action::Overtake(from, to)]),
                Channel::Swaps(id) => faults.push(Action::Timeout(id)),
                Channel::Answers(_) | Channel::Late(_) => {}
            }
        }
        for (id, replica) in IDS.into_iter().zip(&self.replicas) {
            faults.extend([Action::Watch(id), Action::Restart(id), Action::Wipe(id), Action::Read(id)]);
            faults.extend((!replica.is_slow).then_some(Action::Slow(id)));
            faults.push(if replica.leads { Action::HandOver(id) } else { Action::Leave(id) });
            for peer in IDS.into_iter().filter(|peer| replica.leads && *peer != id) {
                faults.extend([Action::Disconnect(id, peer), Action::Disconnect(peer, id)]);
            }
        }
        if self.left.steps > 0 && self.kinds.contains(&Fault::Delay) {
            faults.extend(self.sufficient_delays().into_iter().map(|delay| Action::Pass(Some(delay))));
        }
        faults
    }

    /// Each delay that would let time pass although packets are due.
    fn sufficient_delays(&self) -> Vec<Delay> {
        let mut delays = match self.due_channels().next() {
            Some(Channel::Link(from, to)) => vec![Delay::Link(from, to), Delay::Peers(from), Delay::Peers(to)],
            Some(Channel::Answers(id) | Channel::Swaps(id)) => vec![Delay::Store(id)],
            Some(Channel::Late(_)) | None => Vec::new(),
        };
        delays.retain(|delay| self.due_channels().all(|channel| delay.covers(channel)));
        delays
    }

    // ---- their effects ----

    fn apply(&mut self, action: Action) -> Result<(), String> {
        match action {
            Action::Pass(delay) => {
                self.left.steps -= 1;
                self.delays.extend(delay);
                self.delays.sort_unstable();
                self.packets.dedup_by(|a, b| a.0 == b.0 && matches!(a.0, Channel::Link(..)));
                IDS.into_iter().try_for_each(|id| self.run(id, Action::Pass(None), None))
            }
            Action::Deliver(from, to) => self.arrive(to, action, Channel::Link(from, to), 0),
            Action::Answer(id) => self.arrive(id, action, Channel::Answers(id), 0),
            Action::Swap(id) | Action::Timeout(id) => self.arrive(id, action, Channel::Swaps(id), 0),
            Action::Land(id, number) => self.arrive(id, action, Channel::Late(id), number),
            Action::Drop(from, to) => {
                self.packets.remove(self.queue(Channel::Link(from, to)).start);
                Ok(())
            }
            Action::Overtake(from, to) => {
                let queue = self.queue(Channel::Link(from, to));
                self.packets[queue].rotate_right(1);
                Ok(())
            }
            Action::Write(id) => {
                self.left.writes -= 1;
                self.run(id, action, None)
            }
            Action::Restart(id) | Action::Wipe(id) => {
                self.packets.drain(self.queue(Channel::Answers(id)));
                let swaps = self.packets.drain(self.queue(Channel::Swaps(id)));
                let late = swaps.map(|(_, swap)| (Channel::Late(id), swap)).collect();
                self.send(&late);
                self.run(id, action, None)
            }
            Action::Persist(id)
            | Action::Watch(id)
            | Action::Disconnect(_, id)
            | Action::Slow(id)
            | Action::Read(id)
            | Action::HandOver(id)
            | Action::Leave(id) => self.run(id, action, None),
        }
    }

    /// The places of a channel's packets.
    fn queue(&self, channel: Channel) -> std::ops::Range<usize> {
        self.packets.partition_point(|other| other.0.number() < channel.number())
            ..self.packets.partition_point(|other| other.0.number() <= channel.number())
    }

    fn send(&mut self, packets: &Packets) {
        for (channel, packet) in packets {
            let end = self.packets.partition_point(|other| other.0.number() <= channel.number());
            self.packets.insert(end, (*channel, packet.clone()));
        }
    }

    fn arrive(&mut self, id: NodeId, action: Action, channel: Channel, number: usize) -> Result<(), String> {
        let start = self.packets.partition_point(|other| other.0.number() < channel.number());
        let (_, packet) = self.packets.remove(start + number);
        self.delays.retain(|delay| !delay.covers(channel));
        self.run(id, action, Some(&packet))
    }

    fn run(&mut self, id: NodeId, action: Action, packet: Option<&Keyed<Packet>>) -> Result<(), String> {
        let replica = &mut self.replicas[id.0 as usize - 1];
        let is_read = matches!(action, Action::Read(_));
        let committed = Index(if is_read { self.history.value.committed.len() as u64 } else { 0 });
        let event = Event { replica, record: &self.record, action, packet, committed };
        let outcome = self.runner.borrow_mut().outcome(&event);
        if let Some(broken) = &outcome.broken {
            return Err(broken.clone());
        }

        *replica = outcome.replica.clone();
        self.record = outcome.record.clone();
        self.send(&outcome.sent);
        self.situations.extend_from_slice(&outcome.situations);
        if let Some(news) = &outcome.news {
            let mut history = self.history.value.clone();
            history.extend(news)?;
            self.history = keyed(history);
        }
        Ok(())
    }
}

fn keyed(history: History) -> Rc<Keyed<History>> {
    Rc::new(Keyed { key: FixedState::default().hash_one(&history), value: history })
}
