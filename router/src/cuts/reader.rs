//! A reader of a cut, which tells the groups when it is dropped.

use super::Snapshots;
use bytes::Bytes;
use fulcrum_types::{GroupCut, Participant, SnapshotToken};
use std::sync::Arc;

/// What the groups learn at the end of a reader.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Farewell {
    /// No client has the token, so the pins can end.
    Release,
    /// A client has the token, and will probably not use it again.
    Leave,
}

/// A reader of a cut.
pub(crate) struct Reader {
    pub(super) snapshots: Arc<Snapshots>,
    pub(super) groups: Vec<Participant>,
    pub(crate) token: SnapshotToken,
    /// `None` if a client goes on reading.
    pub(crate) farewell: Option<Farewell>,
}

impl Reader {
    /// Returns the token with which a client keeps and ends the snapshot of a whole read. It has no positions, because
    /// that snapshot need not be whole for other keys.
    pub(crate) fn handle(&self) -> Bytes {
        let groups = self.groups.iter().map(|at| (at.group, GroupCut::default())).collect();
        SnapshotToken { groups, ..self.token }.encode()
    }

    /// Returns a future that renews the pins once. A failure only lets them expire sooner.
    pub(crate) fn keep(&self) -> impl Future<Output = ()> + Send + use<> {
        let cutter = self.snapshots.cutter().clone();
        let id = self.token.id;
        let groups = self.groups.clone();
        async move { drop(cutter.keep(id, groups).await) }
    }
}

impl Drop for Reader {
    fn drop(&mut self) {
        if let Some(farewell) = self.farewell {
            self.snapshots.send_soon(farewell, self.token.id, self.groups.drain(..));
        }
    }
}
