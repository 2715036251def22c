//! Outlines a message between replicas, for tools that display it.

use super::contract::Message;
use super::message::{Body, Header, Objects};
use super::object::{BEFORE_ANY_EXPIRY, Object, VisibleValue};
use bytes::Bytes;
use fulcrum_types::{Conflicts, codec};

/// What one body of a message does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BodyKind {
    /// Passes new writes to a peer.
    Store,
    /// Acknowledges them.
    Stored,
    /// Asks a peer for objects, on behalf of a client.
    Get,
    /// Answers that request.
    Got,
    /// Carries objects that the recipient lacks.
    Repair,
    /// Compares the replicas' states.
    Compare,
}

/// One body of a message.
#[derive(Clone, Debug)]
pub struct Outline {
    /// What the body does.
    pub kind: BodyKind,
    /// The number that a request and its response share.
    pub id: Option<u64>,
    /// The keys that the body names, with the values that it carries.
    pub keys: Vec<(Bytes, Vec<VisibleValue>)>,
}

impl Message {
    /// Outlines the bodies of this message, up to the first one that is malformed.
    #[must_use]
    pub fn outline(&self) -> Vec<Outline> {
        let mut rest = self.0.clone();
        if codec::take::<Header>(&mut rest).is_err() {
            return Vec::new();
        }

        let mut outlines = Vec::new();
        while let Ok(body) = codec::take(&mut rest) {
            outlines.push(outline(body));
        }
        outlines
    }
}

fn outline(body: Body) -> Outline {
    match body {
        // A `Store` without an id expects no response, so it is a repair.
        Body::Store { id: None, objects } | Body::Pulled { objects, .. } => {
            Outline { kind: BodyKind::Repair, id: None, keys: values(objects) }
        }
        Body::Store { id, objects } => Outline { kind: BodyKind::Store, id, keys: values(objects) },
        Body::Stored { id, .. } => Outline { kind: BodyKind::Stored, id: Some(id), keys: Vec::new() },
        Body::Get { id, keys, .. } => {
            let keys = keys.into_iter().map(|(key, _)| (key, Vec::new())).collect();
            Outline { kind: BodyKind::Get, id: Some(id), keys }
        }
        Body::Got(page) => Outline { kind: BodyKind::Got, id: Some(page.id), keys: values(page.objects) },
        Body::Fetched(page) => Outline { kind: BodyKind::Repair, id: None, keys: values(page.objects) },
        Body::Fetch(_)
        | Body::Probe(_)
        | Body::Report(_)
        | Body::Pull { .. }
        | Body::Inquire { .. }
        | Body::Known(_) => Outline { kind: BodyKind::Compare, id: None, keys: Vec::new() },
    }
}

/// Decodes the values of each key, including expired ones. A malformed object has none.
fn values(objects: Objects) -> Vec<(Bytes, Vec<VisibleValue>)> {
    let decode =
        |record: &Bytes| Object::decode(record).unwrap_or_default().visible(Conflicts::Siblings, BEFORE_ANY_EXPIRY);
    objects.entries.into_iter().map(|entry| (entry.key, decode(&entry.object))).collect()
}
