//! Records the real messages of chosen groups, and the states of their replicas, for the page's space-time diagram.
//!
//! Nodes and routers report to a [`Recorder`] through optional taps, which only the lab installs. Messages carry no
//! id for it. The recorder finds the sending that belongs to an arrival by the content of the message.
//!
//! A diagram is longer than the screen. A scenario therefore chooses its **opening position**, which the page shows first.
//!
//! - `event` defines what a recording contains.
//! - `describe` reduces a message to its kind and a few words.
//! - `recording` keeps the events within a limit in bytes, and assigns Lamport times.
//! - `tracker` pairs sendings with arrivals and requests with responses, and records the losses of messages.
//! - `taps` connects nodes and routers to the tracker.

mod describe;
mod event;
mod recording;
mod taps;
#[cfg(test)]
mod tests;
mod tracker;

pub(crate) use event::Faults;
pub use event::{Kind, Message, Party, Stamp};
pub(crate) use taps::PartyTap;

use crate::mutex::lock;
use event::Event;
use fulcrum_shard_node::Network;
use fulcrum_types::{GroupId, NodeId};
use serde_json::Value;
use std::sync::{Arc, Mutex};
use tokio::time::Instant;
use tracker::Tracker;

/// Keeps one recording of at most 16 MiB. Clones refer to the same recorder.
#[derive(Clone, Debug, Default)]
pub struct Recorder(Arc<Mutex<Tracker>>);

impl Recorder {
    /// Replaces the recording by an empty one, whose times count from `began`. It records nothing until
    /// [`Self::add_diagram`] names groups.
    pub fn begin(&self, began: Instant) {
        lock(&self.0).begin(began);
    }

    /// Adds one diagram that shows these groups together, and records them from now on.
    pub fn add_diagram(&self, groups: &[GroupId]) {
        lock(&self.0).recording.draw(groups);
    }

    /// Whether a running recording includes this group.
    pub(crate) fn records(&self, group: GroupId) -> bool {
        lock(&self.0).recording.records(group)
    }

    /// Marks the start of a scenario's step. Returns the time of the mark, unless the recording has ended.
    pub(crate) fn mark_step(&self, text: &str) -> Option<Stamp> {
        lock(&self.0).recording.mark_step(text)
    }

    /// Makes the page open the diagrams at the present moment.
    pub fn open_view_here(&self) {
        self.push(Event::Moment { from_us: None });
    }

    /// Makes the page open the diagrams at the sending of an earlier message.
    pub fn open_view_at(&self, message: &Message) {
        self.push(Event::Moment { from_us: Some(message.sent.at_us) });
    }

    /// Puts a short text on a line of the first diagram.
    pub fn annotate(&self, at: Party, text: String) {
        self.push(Event::Mark { at, text, is_conclusion: false });
    }

    /// Like [`Self::annotate`]. The diagram opens with this text in view, even if it must scroll past its opening position.
    pub fn annotate_result(&self, at: Party, text: String) {
        self.push(Event::Mark { at, text, is_conclusion: true });
    }

    /// Labels the line of a router. The page then hides all routers without a label, such as that of the workload.
    pub fn label_router(&self, at: Party, name: &str) {
        self.push(Event::Named { at, name: name.to_owned() });
    }

    /// Makes the page hide the messages between the replicas of a group when it opens this recording.
    pub fn hide_replication(&self) {
        lock(&self.0).recording.shows_replication = false;
    }

    /// Makes the page show Lamport times when it opens this recording.
    pub fn show_lamport(&self) {
        lock(&self.0).recording.shows_lamport = true;
    }

    /// Stops recording. The recording stays until the next [`Self::begin`].
    pub fn finish(&self) {
        lock(&self.0).recording.finish();
    }

    /// The messages that were sent at or after `since`, in that order. Heartbeats and the messages of the workload are
    /// omitted, unless they were rejected.
    #[must_use]
    pub fn messages(&self, since: Instant) -> Vec<Message> {
        lock(&self.0).recording.messages(since)
    }

    /// Returns the tap for a node or a router.
    pub(crate) fn tap(&self, party: Party) -> Arc<PartyTap> {
        Arc::new(PartyTap { party, tracker: self.0.clone() })
    }

    /// Sets the network that tells which links drop messages.
    pub(crate) fn set_network(&self, network: Network) {
        lock(&self.0).network = network;
    }

    /// Records the faults that are in effect from now on.
    pub(crate) fn set_faults(&self, faults: Faults) {
        lock(&self.0).set_faults(faults);
    }

    /// Records the crash of a router.
    pub(crate) fn record_crash(&self, router: Party) {
        lock(&self.0).router_crashed(router);
    }

    /// Records that a killed node begins to start.
    pub(crate) fn record_restart(&self, node: NodeId) {
        self.push(Event::Restarted { at: Party::Node(node) });
    }

    /// Describes the recording without its events, for the page.
    pub(crate) fn summary(&self) -> Value {
        lock(&self.0).recording.summary()
    }

    /// One page of the events, from the position `from` on.
    pub(crate) fn page(&self, from: usize) -> Value {
        // Encoding takes long, and every node needs the lock in each iteration.
        let (id, events) = lock(&self.0).recording.page(from);
        serde_json::json!({ "id": id, "events": events })
    }

    fn push(&self, event: Event) {
        lock(&self.0).recording.push(event);
    }
}
