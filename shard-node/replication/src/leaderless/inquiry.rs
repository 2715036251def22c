//! An inquiry asks the peers which of some marks they have.
//!
//! A *mark* records that a request was applied or replaced, so that a retry changes nothing. A retry at a replica
//! without the mark can leave a second *copy* of the write.
//!
//! A write inquires whether an earlier attempt was applied. A read inquires whether one of its versions is the copy of
//! a replaced request. The replica merges the responses into its store, where the request then finds the marks.

use super::contract::Fault;
use super::marks;
use super::message::{Body, Entry, KnownMarks};
use super::replica::Replica;
use super::request::Mark;
use super::step::Step;
use bytes::Bytes;
use fulcrum_types::{Mono, NodeId};
use std::collections::BTreeSet;

/// Maximum size of the objects in a response.
const RESPONSE_BYTES: usize = 4 * 1024 * 1024;

/// Pairs of a key and a mark of a request that wrote this key.
pub(super) type MarkSet = BTreeSet<(Bytes, Mark)>;

/// The progress of one inquiry.
#[derive(Debug, Default)]
pub(super) struct Inquiry {
    marks: MarkSet,
    sent_at: Option<Mono>,
    responders: Vec<NodeId>,
}

impl Inquiry {
    pub fn new(marks: MarkSet) -> Self {
        Self { marks, sent_at: None, responders: Vec::new() }
    }

    pub fn marks(&self) -> &MarkSet {
        &self.marks
    }

    pub fn is_sent(&self) -> bool {
        self.sent_at.is_some()
    }

    /// The peers whose marks this replica now has.
    pub fn responders(&self) -> &[NodeId] {
        &self.responders
    }

    pub fn add_responder(&mut self, node: NodeId) {
        if !self.responders.contains(&node) {
            self.responders.push(node);
        }
    }

    /// Stops counting the responses of replicas that are no longer members.
    pub fn forget_removed_responders(&mut self, replica: &Replica) {
        self.responders.retain(|node| replica.membership().is_in_sync(*node));
    }

    /// Sends the inquiry to all members, unless it was sent less than `retry_after` ago.
    pub fn send(&mut self, replica: &mut Replica, step: &mut Step<'_>, id: u64) -> Result<(), Fault> {
        let now = step.now.mono;
        if self.sent_at.is_some_and(|at| now.since(at) < replica.options.retry_after) {
            return Ok(());
        }

        // A response can be too large for one message. A repeated inquiry therefore omits what has arrived.
        let mut marks = Vec::new();
        for (key, mark) in &self.marks {
            if !self.is_sent() || !marks::is_stored(step, *mark)? {
                marks.push((key.clone(), *mark));
            }
        }

        self.sent_at = Some(now);
        replica.ask_members(now, &Body::Inquire { id, marks });
        Ok(())
    }
}

/// Answers a peer with each mark that this replica has, and the object that shows the effect of the marking write.
pub(super) fn answer(
    replica: &mut Replica,
    step: &mut Step<'_>,
    from: NodeId,
    id: u64,
    marks: Vec<(Bytes, Mark)>,
) -> Result<(), Fault> {
    // A replica that is not ready reports no mark. A response that would be too large ends early, and says so.
    let mut entries = Vec::new();
    let mut bytes = 0;
    let mut is_complete = true;
    for (key, mark) in marks {
        if !replica.state.ready || !marks::is_stored(step, mark)? {
            continue;
        }
        let record = step.object_record(&key)?;
        let mut entry = Entry::new(key, record);
        entry.marks.push(mark);

        bytes += entry.size();
        if bytes > RESPONSE_BYTES && !entries.is_empty() {
            is_complete = false;
            break;
        }
        entries.push(entry);
    }

    let known =
        KnownMarks { id, responder: replica.state.responder(), objects: replica.with_floor(entries), is_complete };
    replica.post(from, &Body::Known(known));
    Ok(())
}
