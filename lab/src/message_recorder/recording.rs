//! The events of one recording in order, within a limit in bytes, and the Lamport clocks of their parties.
//!
//! The Lamport clocks count only foreground messages that are not reads. All other events have the time [`UNCOUNTED`].
//! A recording is *thinned* from half of its limit on: it then omits heartbeats and the workload.

use super::event::{Content, Event, Message, MessageId, Party, Stamp, TimedEvent, Traffic};
use fulcrum_types::GroupId;
use serde_json::{Value, json};
use std::collections::{BTreeMap, HashMap};
use tokio::time::Instant;

/// A recording ends at this size. From half of it on, it omits heartbeats and the messages of the workload.
pub(super) const BYTES_MAX: usize = 16 * 1024 * 1024;
/// What an event may cost in the tables of the tracker.
const TRACKING_BYTES: usize = 128;
/// Maximum number of events that the page gets in one response.
const PAGE_EVENTS: usize = 2_000;
/// The Lamport time of an event that the clocks do not count. It is below all other times.
const UNCOUNTED: u64 = 0;

/// What the recorder has seen between a start and a finish.
#[derive(Debug)]
pub(super) struct Recording {
    /// 0 before the first recording.
    pub(super) id: u64,
    /// Whether the diagram shows Lamport times.
    pub(super) shows_lamport: bool,
    pub(super) shows_replication: bool,
    began: Instant,
    is_running: bool,
    /// The groups that each diagram shows.
    diagrams: Vec<Vec<GroupId>>,
    /// The id of a message is the position of its sending in this list.
    events: Vec<TimedEvent>,
    /// The estimated memory of the events. See [`BYTES_MAX`].
    bytes: usize,
    /// The Lamport clock of each party.
    clocks: HashMap<Party, u64>,
    /// The last counted event of each party, if it was a sending.
    last_sent: HashMap<Party, MessageId>,
}

impl Default for Recording {
    /// An empty recording that has already ended.
    fn default() -> Self {
        Self { is_running: false, ..Self::new(0, Instant::now()) }
    }
}

impl Recording {
    pub(super) fn new(id: u64, began: Instant) -> Self {
        Self {
            id,
            shows_lamport: false,
            shows_replication: true,
            began,
            is_running: true,
            diagrams: Vec::new(),
            events: Vec::new(),
            bytes: 0,
            clocks: HashMap::new(),
            last_sent: HashMap::new(),
        }
    }

    /// Adds a diagram of these groups, whose messages are recorded from now on.
    pub(super) fn draw(&mut self, groups: &[GroupId]) {
        if self.is_running && !self.diagrams.iter().any(|drawn| drawn == groups) {
            self.diagrams.push(groups.to_vec());
        }
    }

    /// Ends the recording. Its events remain readable.
    pub(super) fn finish(&mut self) {
        self.is_running = false;
    }

    /// The groups that are being recorded. A group can appear twice.
    pub(super) fn groups(&self) -> impl Iterator<Item = GroupId> {
        let running = if self.is_running { self.diagrams.as_slice() } else { &[] };
        running.iter().flatten().copied()
    }

    pub(super) fn records(&self, group: GroupId) -> bool {
        self.groups().any(|recorded| recorded == group)
    }

    /// Records an event that is no message.
    pub(super) fn push(&mut self, event: Event) {
        self.append(UNCOUNTED, event);
    }

    /// Records the start of a scenario's step, and returns its time.
    pub(super) fn mark_step(&mut self, text: &str) -> Option<Stamp> {
        let position = self.append(UNCOUNTED, Event::Step { text: text.to_owned() })?;
        Some(self.events[position].stamp)
    }

    /// Records the sending of a message, if there is room for it.
    pub(super) fn send(&mut self, from: Party, to: Party, group: GroupId, content: Content) -> Option<MessageId> {
        if content.traffic != Traffic::Foreground && self.is_thinned() {
            return None;
        }
        if !is_counted(&content) {
            return self.append(UNCOUNTED, Event::Sent { from, to, group, content });
        }

        let lamport = match self.time_of_broadcast(from, to, &content) {
            Some(lamport) => lamport,
            None => self.tick(from, UNCOUNTED),
        };
        let id = self.append(lamport, Event::Sent { from, to, group, content })?;
        self.last_sent.insert(from, id);
        Some(id)
    }

    /// The Lamport time of the party's last event, if it sent the same content to another recipient. All copies of a
    /// broadcast are one event.
    fn time_of_broadcast(&self, from: Party, to: Party, content: &Content) -> Option<u64> {
        let TimedEvent { stamp, event } = self.events.get(*self.last_sent.get(&from)?)?;
        let Event::Sent { to: other, content: last, .. } = event else { return None };
        let is_copy = (last.kind, last.epoch, &last.text) == (content.kind, content.epoch, &content.text);
        (is_copy && *other != to).then_some(stamp.lamport)
    }

    /// Records the arrival of a message that its recipient accepts.
    pub(super) fn arrive(&mut self, message: MessageId) {
        let is_rejected = false;
        self.record_arrival(message, is_rejected);
    }

    /// Records an arrival. A replica rejects a message of an older epoch.
    pub(super) fn record_arrival(&mut self, message: MessageId, is_rejected: bool) {
        let Some(TimedEvent { stamp, event: Event::Sent { to, content, .. } }) = self.events.get(message) else {
            return;
        };
        let to = *to;
        let sent_at = stamp.lamport;
        let lamport = if is_counted(content) { self.tick(to, sent_at) } else { UNCOUNTED };
        self.append(lamport, Event::Arrived { message, is_rejected });
    }

    /// The description of a recorded message.
    pub(super) fn content(&self, message: MessageId) -> Option<&Content> {
        match &self.events.get(message)?.event {
            Event::Sent { content, .. } => Some(content),
            _ => None,
        }
    }

    /// The sender and the recipient of a recorded message.
    pub(super) fn parties(&self, message: MessageId) -> Option<(Party, Party)> {
        match self.events.get(message)?.event {
            Event::Sent { from, to, .. } => Some((from, to)),
            _ => None,
        }
    }

    /// Records the sending of the response to `request`. Returns the response and its recipient.
    pub(super) fn respond(&mut self, request: MessageId, response: Content) -> Option<(MessageId, Party)> {
        let Event::Sent { from, to, group, content } = &self.events.get(request)?.event else { return None };
        let response =
            Content { traffic: content.traffic, is_read: content.is_read, request: Some(request), ..response };
        let requester = *from;
        let responder = *to;
        let group = *group;
        Some((self.send(responder, requester, group, response)?, requester))
    }

    /// Joins the sendings from `since` on with their arrivals. Returns the foreground and the rejected messages.
    pub(super) fn messages(&self, since: Instant) -> Vec<Message> {
        let since_us = self.micros_since_start(since);

        // An arrival always follows its sending, so one pass is enough.
        let mut found = BTreeMap::new();
        for (id, TimedEvent { stamp, event }) in self.events.iter().enumerate() {
            match event {
                Event::Sent { from, to, group, content } if stamp.at_us >= since_us => {
                    let message = Message {
                        from: *from,
                        to: *to,
                        group: *group,
                        kind: content.kind,
                        epoch: content.epoch.0,
                        text: content.text.clone(),
                        sent: *stamp,
                        arrived: None,
                        is_rejected: false,
                    };
                    found.insert(id, (content.traffic, message));
                }
                Event::Arrived { message, is_rejected } => {
                    if let Some((_, message)) = found.get_mut(message) {
                        message.arrived = Some(*stamp);
                        message.is_rejected = *is_rejected;
                    }
                }
                _ => {}
            }
        }

        // A rejected heartbeat matters too, because it shows fencing.
        let shown =
            found.into_values().filter(|(traffic, message)| *traffic == Traffic::Foreground || message.is_rejected);
        shown.map(|(_, message)| message).collect()
    }

    /// The state of the recording without its events, for the page.
    pub(super) fn summary(&self) -> Value {
        json!({
            "id": self.id,
            "is_running": self.is_running,
            "is_thinned": self.is_thinned(),
            "is_full": self.bytes >= BYTES_MAX,
            "shows_lamport": self.shows_lamport,
            "shows_replication": self.shows_replication,
            "diagrams": self.diagrams,
            "events": self.events.len(),
        })
    }

    /// Returns the id of the recording, and up to 2,000 events from the position `from` on.
    pub(super) fn page(&self, from: usize) -> (u64, Vec<TimedEvent>) {
        (self.id, self.events.iter().skip(from).take(PAGE_EVENTS).cloned().collect())
    }

    fn is_thinned(&self) -> bool {
        self.bytes >= BYTES_MAX / 2
    }

    /// Advances a Lamport clock beyond its own time and `seen`.
    fn tick(&mut self, party: Party, seen: u64) -> u64 {
        if party == Party::Client {
            return UNCOUNTED;
        }
        self.last_sent.remove(&party);
        let clock = self.clocks.entry(party).or_default();
        *clock = seen.max(*clock) + 1;
        *clock
    }

    /// Adds an event and returns its position, unless the recording has ended. Ends the recording when it is full.
    fn append(&mut self, lamport: u64, event: Event) -> Option<usize> {
        if !self.is_running {
            return None;
        }

        let event = TimedEvent { stamp: Stamp { at_us: self.micros_since_start(Instant::now()), lamport }, event };
        // The length of the JSON stands for the texts and lists of the event.
        self.bytes +=
            size_of::<TimedEvent>() + TRACKING_BYTES + serde_json::to_vec(&event).map_or(0, |json| json.len());
        self.events.push(event);
        if self.bytes >= BYTES_MAX {
            self.finish();
        }
        Some(self.events.len() - 1)
    }

    fn micros_since_start(&self, at: Instant) -> u64 {
        u64::try_from(at.saturating_duration_since(self.began).as_micros()).unwrap_or(u64::MAX)
    }
}

/// Whether the Lamport clocks count a message. Their times stay small that way.
fn is_counted(content: &Content) -> bool {
    content.traffic == Traffic::Foreground && !content.is_read
}
