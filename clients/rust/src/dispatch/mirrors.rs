//! The open mirrors of a client. They learn of each write before its caller does, so that they show it.

use crate::values::client_id::now;
use crate::values::mirror_state::MirrorState;
use bytes::Bytes;
use fulcrum_api::wire::v1;
use fulcrum_types::KeyRange;
use parking_lot::RwLock;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

/// What the handles of a mirror, its task and the client's writes share.
pub(crate) struct SharedMirror {
    pub(crate) keyspace: String,
    pub(crate) prefix: Bytes,
    /// Read the time of a note under this lock. An earlier time could replace a later one.
    pub(crate) state: RwLock<MirrorState>,
    /// The reads that the mirror has not reported yet. See [`fulcrum_api::wire::v1::MirrorRequest`].
    pub(crate) hits: AtomicU64,
    pub(crate) lowered: AtomicU64,
    pub(crate) misses: AtomicU64,
}

/// The open mirrors of a client.
#[derive(Default)]
pub(crate) struct Mirrors(RwLock<Vec<Arc<SharedMirror>>>);

impl Mirrors {
    pub(crate) fn add(&self, mirror: Arc<SharedMirror>) {
        self.0.write().push(mirror);
    }

    pub(crate) fn remove(&self, mirror: &Arc<SharedMirror>) {
        self.0.write().retain(|other| !Arc::ptr_eq(other, mirror));
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.read().is_empty()
    }

    /// Records that the client may have written a key.
    pub(crate) fn note_write(&self, keyspace: &str, key: &[u8]) {
        for mirror in self.0.read().iter() {
            if mirror.keyspace == keyspace && key.starts_with(&mirror.prefix) {
                mirror.state.write().note_write(key, now());
            }
        }
    }

    /// Like [`Self::note_write`], for a write of a batch or a commit. The key of an append can be any of its prefix.
    pub(crate) fn note_listed_write(&self, keyspace: &str, write: &v1::Write) {
        match write.mutation {
            Some(v1::write::Mutation::Append(_)) => {
                self.note_range_write(Some(keyspace), &KeyRange::prefix(&write.key))
            }
            _ => self.note_write(keyspace, &write.key),
        }
    }

    /// Records that the client may have written any key of a range. Without a keyspace, it applies to all.
    pub(crate) fn note_range_write(&self, keyspace: Option<&str>, range: &KeyRange) {
        for mirror in self.0.read().iter() {
            let overlaps = !KeyRange::prefix(&mirror.prefix).intersect(range.clone()).is_empty();
            if overlaps && keyspace.is_none_or(|keyspace| keyspace == mirror.keyspace) {
                mirror.state.write().note_write_of_all(now());
            }
        }
    }
}

/// Tells the mirrors of a write when it is dropped, and thus also if the caller cancels the write.
pub(crate) struct WriteNotice<F: FnOnce()>(Option<F>);

impl<F: FnOnce()> WriteNotice<F> {
    pub(crate) fn new(note: F) -> Self {
        Self(Some(note))
    }

    /// Ends the write. One that was certainly not applied must not keep its keys from a mirror during an outage.
    pub(crate) fn end(mut self, may_be_applied: bool) {
        self.0.take_if(|_| !may_be_applied);
    }
}

impl<F: FnOnce()> Drop for WriteNotice<F> {
    fn drop(&mut self) {
        if let Some(note) = self.0.take() {
            note();
        }
    }
}
